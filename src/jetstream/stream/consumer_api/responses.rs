//! Responses that contain consumer info. Each waits until its consumer has counted its remaining
//! messages, which may need disk reads. *Control path.*

use super::DefinitionWatch;
use super::definitions::awaits_catalog;
use super::feeding::{expected_identity, identity_headers};
use crate::api::{self, ConsumerInfo, ConsumerList, ConsumerStatus, Page, ResetResponse};
use crate::config::extensions::CONSUMER_EXTENSIONS;
use crate::config::{Retention, add_server_info};
use crate::consumer::Consumer;
use crate::consumer::config::ConsumerConfig;
use crate::errors::{self, ApiError};
use crate::history::{Action, Changes, Event, FieldChange};
use crate::stream::admission::NotAccepted;
use crate::stream::core::{Core, backlog};
use crate::stream::sourcing::CopyMark;
use crate::stream::{Request, SliceStatus};
use serde::Serialize;
use std::fmt::Debug;
use trunkline_api::ledger::{Attempt, Cause};
use trunkline_log::Sequence;

/// The response to a request that created, updated or queried a consumer.
#[derive(Debug)]
pub(in crate::stream) struct ConsumerInfoJob {
    name: String,
    change: ConsumerChange,
    reply: Box<[u8]>,
    response_type: &'static str,
    /// Whether the requester is a source, which needs to know which incarnation of the stream
    /// responds.
    reports_identity: bool,
    /// The last message that the requesting mirror or source has copied.
    last_copied: Option<CopyMark>,
    pub(super) wants_status: bool,
}

/// What the request changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConsumerChange {
    Nothing,
    Created,
    Updated,
    /// Holds the sequence at which delivery resumes.
    Reset(Sequence),
}

impl ConsumerInfoJob {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn abort(&self, core: &mut Core) {
        match self.change {
            ConsumerChange::Nothing => core.abort_query(&self.reply, self.response_type),
            _ => core.abort_change(&self.reply, self.response_type),
        }
    }

    pub(super) fn new(
        name: String,
        change: ConsumerChange,
        request: &Request<'_>,
    ) -> ConsumerInfoJob {
        ConsumerInfoJob {
            name,
            change,
            reply: request.reply.into(),
            response_type: request.call.response_type,
            reports_identity: expected_identity(request).is_some(),
            last_copied: CopyMark::from_headers(request.headers),
            wants_status: false,
        }
    }

    pub(super) fn run(&self, core: &mut Core, watch: Option<&DefinitionWatch>) -> SliceStatus {
        let is_work_queue = core.config.retention == Retention::WorkQueue;
        if self.change == ConsumerChange::Created && is_work_queue && core.has_change_in_progress()
        {
            // The new consumer must not deliver messages that a previous consumer acknowledged, so
            // wait until their removal has finished.
            return if core.can_continue_change() {
                SliceStatus::More
            } else {
                SliceStatus::Reading
            };
        }

        let is_defining = matches!(
            self.change,
            ConsumerChange::Created | ConsumerChange::Updated
        );
        if is_defining && awaits_catalog(core, watch, &self.name) {
            return SliceStatus::Reading;
        }

        let mut headers = if self.reports_identity {
            identity_headers(core.created)
        } else {
            Vec::new()
        };
        if let Some(mark) = self.last_copied
            && mark.report_reuse(core, &mut headers).is_err()
        {
            return SliceStatus::Reading;
        }

        // The info needs the number of remaining messages.
        let info = match core.consumers.prepare(&self.name, &core.log) {
            // A new consumer reports its counts from before its first delivery.
            SliceStatus::Idle => {
                consumer_info_response(core, &self.name, self.wants_status).map(Some)
            }
            SliceStatus::Reading
                if self.change == ConsumerChange::Nothing
                    && core.log.files().has_unreadable_index() =>
            {
                Err(NotAccepted::NeedsRead.into_error())
            }
            state => return state,
        };
        let attempts = &mut core.ledger.attempts;
        attempts.record_success(Attempt::ConsumerRequest, info.is_ok().into());

        let payload = match self.change {
            ConsumerChange::Reset(reset_seq) => api::serialize_response(
                self.response_type,
                info.map(|info| ResetResponse { info, reset_seq }),
            ),
            _ => api::serialize_response(self.response_type, info),
        };
        match self.change {
            ConsumerChange::Nothing => core.respond_informational(&self.reply, b"", &payload),
            _ => core.respond(&self.reply, &headers, &payload),
        }

        if self.change == ConsumerChange::Created {
            core.consumers.start(&self.name);
        }
        SliceStatus::Idle
    }
}

/// A request to reset a consumer. Validating it may require reading a message's timestamp.
#[derive(Debug)]
pub(in crate::stream) struct ResetConsumer {
    from: Option<Sequence>,
    info_job: ConsumerInfoJob,
    event: Option<Event>,
}

impl ResetConsumer {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn abort(&self, core: &mut Core) {
        self.info_job.abort(core);
    }

    pub(super) fn new(from: Option<Sequence>, request: &Request<'_>, core: &Core) -> ResetConsumer {
        let name = request.call.consumer.to_owned();
        let info_job = ConsumerInfoJob::new(name, ConsumerChange::Nothing, request);
        let event = core.consumer_event(Action::ConsumerReset, request.call.consumer);
        ResetConsumer {
            from,
            info_job,
            event,
        }
    }

    pub(super) fn run(&mut self, core: &mut Core, watch: Option<&DefinitionWatch>) -> SliceStatus {
        if self.info_job.change == ConsumerChange::Nothing {
            match self.reset(core) {
                Ok(next) => self.info_job.change = ConsumerChange::Reset(next),
                Err(NotAccepted::NeedsRead) if !core.log.files().has_unreadable_index() => {
                    return SliceStatus::Reading;
                }
                Err(not_accepted) => {
                    let job = &self.info_job;
                    reject::<ResetResponse>(core, &job.reply, job.response_type, not_accepted);
                    return SliceStatus::Idle;
                }
            }
        }
        self.info_job.run(core, watch)
    }

    /// Resets the consumer, and returns the sequence at which it resumes.
    fn reset(&self, core: &mut Core) -> Result<Sequence, NotAccepted> {
        let name = &self.info_job.name;
        let time = core.time;
        let consumer = (core.consumers.get(name)).ok_or(errors::CONSUMER_NOT_FOUND)?;
        let position = consumer.position_after_reset(self.from, &core.log)?;
        let next = position.ok_or(NotAccepted::NeedsRead)?;

        // The history event describes the consumer as it was before the reset.
        let filter = consumer.filter().clone();
        let removal = self.event.clone().map(|event| {
            let event = Event {
                unfinished: backlog(consumer),
                changes: Changes::from_iter([FieldChange {
                    field: "next_seq".to_owned(),
                    old: (consumer.counts(time).ack_floor.stream_sequence + 1).into(),
                    new: next.into(),
                }]),
                ..event
            };
            core.start_removal(event, Cause::Abandoned)
        });

        core.with_consumer(name, time, |consumer, log, outputs| {
            consumer.reset(next, time);
            // Write the progress now, so that the response waits until it is durable.
            consumer.save_progress(log, outputs);
        });
        core.handle_interest_ended(filter, Cause::Abandoned);
        if let Some(removal) = removal {
            core.record_removal(*removal);
        }
        Ok(next)
    }
}

/// The response to a request for a page of consumers.
#[derive(Debug)]
pub(in crate::stream) struct ListConsumers {
    page: Page,
    names: Vec<String>,
    /// The number of consumers in `names` that have finished counting.
    prepared_count: usize,
    reply: Box<[u8]>,
    response_type: &'static str,
}

impl ListConsumers {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn abort(&self, core: &mut Core) {
        core.abort_query(&self.reply, self.response_type);
    }

    pub(super) fn new(list: ConsumerList<String>, request: &Request<'_>) -> ListConsumers {
        ListConsumers {
            page: list.page,
            names: list.consumers,
            prepared_count: 0,
            reply: request.reply.into(),
            response_type: request.call.response_type,
        }
    }

    pub(super) fn run(&mut self, core: &mut Core) -> SliceStatus {
        let slice_end = core.log.slice_end();
        while let Some(name) = self.names.get(self.prepared_count) {
            match core.consumers.prepare(name, &core.log) {
                SliceStatus::Idle => self.prepared_count += 1,
                SliceStatus::Reading if core.log.files().has_unreadable_index() => {
                    let reason = NotAccepted::NeedsRead;
                    reject::<ConsumerList<String>>(core, &self.reply, self.response_type, reason);
                    return SliceStatus::Idle;
                }
                state => return state,
            }
            if core.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }

        // Truncate the page to the consumers that fit into one response.
        let listed = self
            .names
            .iter()
            .filter_map(|name| core.consumers.get(name));
        let configs = listed.clone().map(Consumer::config);
        let count = api::count_fitting(configs.map(estimated_json_bytes));
        let consumers: Vec<_> = listed
            .take(count)
            .filter_map(|consumer| core.consumer_info(consumer.name()))
            .map(|info| info.for_client(core.server.is_strict))
            .collect();

        let page = self.page.truncate(consumers.len());
        let payload =
            api::serialize_response(self.response_type, Ok(ConsumerList { page, consumers }));
        core.respond_informational(&self.reply, b"", &payload);
        SliceStatus::Idle
    }
}

/// Responds with an error, together with the default content of a response of type `T`.
fn reject<T: Serialize + Default>(
    core: &mut Core,
    reply: &[u8],
    response_type: &'static str,
    reason: NotAccepted,
) {
    core.reject(reply, reason.into_error(), |error| {
        api::serialize_response(response_type, Err::<T, _>(error))
    });
}

/// Returns the approximate size of a configuration in a list.
fn estimated_json_bytes(config: &ConsumerConfig) -> usize {
    let texts = config.filter_subjects.iter().chain(&config.priority_groups);
    let strings = [
        &config.description,
        &config.filter_subject,
        &config.deliver_subject,
    ];
    api::listed_bytes(texts.chain(strings), &config.metadata) + size_of_val(&*config.backoff)
}

pub(super) fn consumer_info_response(
    core: &Core,
    name: &str,
    wants_status: bool,
) -> Result<ConsumerInfo, ApiError> {
    if core.damage.offline_consumers.contains(name) {
        return Err(errors::CONSUMER_OFFLINE.with("its records are damaged"));
    }
    let mut info = core.consumer_info(name).ok_or(errors::CONSUMER_NOT_FOUND)?;
    add_server_info(&mut info.config.metadata, &core.server.version);

    if wants_status {
        info.status = Some(Box::new(ConsumerStatus {
            num_deferred: info.num_deferred,
            order_by: info.order_by.clone(),
            warning: CONSUMER_EXTENSIONS.warning_sentence(&info.config.metadata),
        }));
    }
    Ok(info.for_client(core.server.is_strict))
}
