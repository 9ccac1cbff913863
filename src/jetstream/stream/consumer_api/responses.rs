//! Responses that contain consumer info. Each waits until its consumer has counted its remaining
//! messages, which may need disk reads. *Control path.*

use super::DefinitionWatch;
use super::definitions::awaits_catalog;
use super::feeding::{expected_identity, identity_headers};
use crate::api::{self, ConsumerInfo, ConsumerList, ConsumerStatus, Page, ResetResponse};
use crate::config::extensions::CONSUMER_EXTENSIONS;
use crate::config::{Retention, add_server_info};
use crate::consumer::config::ConsumerConfig;
use crate::errors::{self, ApiError};
use crate::history::{Action, Changes, Event, FieldChange};
use crate::stream::admission::NotAccepted;
use crate::stream::core::{Core, backlog};
use crate::stream::sourcing::CopyMark;
use crate::stream::{Request, SliceStatus};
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
        core.abort_request(
            &self.reply,
            self.response_type,
            self.change != ConsumerChange::Nothing,
        );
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

    pub(super) fn run(&self, stream: &mut Core, watch: Option<&DefinitionWatch>) -> SliceStatus {
        let is_work_queue = stream.config.retention == Retention::WorkQueue;
        if self.change == ConsumerChange::Created
            && is_work_queue
            && stream.has_change_in_progress()
        {
            // The new consumer must not deliver messages that a previous consumer acknowledged, so
            // wait until their removal has finished.
            return if stream.can_continue_change() {
                SliceStatus::More
            } else {
                SliceStatus::Reading
            };
        }
        let is_defining = matches!(
            self.change,
            ConsumerChange::Created | ConsumerChange::Updated
        );
        if is_defining && awaits_catalog(stream, watch, &self.name) {
            return SliceStatus::Reading;
        }
        let mut headers = if self.reports_identity {
            identity_headers(stream.created)
        } else {
            Vec::new()
        };
        if let Some(mark) = self.last_copied
            && mark.report_reuse(stream, &mut headers).is_err()
        {
            return SliceStatus::Reading;
        }
        let info = match stream.consumers.prepare(&self.name, &stream.log) {
            // A new consumer reports its counts from before its first delivery.
            SliceStatus::Idle => {
                consumer_info_response(stream, &self.name, self.wants_status).map(Some)
            }
            SliceStatus::Reading
                if self.change == ConsumerChange::Nothing
                    && stream.log.files().has_unreadable_index() =>
            {
                Err(NotAccepted::NeedsRead.into_error())
            }
            state => return state,
        };
        stream
            .ledger
            .attempts
            .record_success(Attempt::ConsumerRequest, info.is_ok().into());
        let payload = match self.change {
            ConsumerChange::Reset(reset_seq) => api::serialize_response(
                self.response_type,
                info.map(|info| ResetResponse { info, reset_seq }),
            ),
            _ => api::serialize_response(self.response_type, info),
        };
        match self.change {
            ConsumerChange::Nothing => stream.respond_informational(&self.reply, b"", &payload),
            _ => stream.respond(&self.reply, &headers, &payload),
        }
        if self.change == ConsumerChange::Created {
            stream.consumers.start(&self.name);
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

    pub(super) fn new(
        from: Option<Sequence>,
        request: &Request<'_>,
        stream: &Core,
    ) -> ResetConsumer {
        let name = request.call.consumer.to_owned();
        let info_job = ConsumerInfoJob::new(name, ConsumerChange::Nothing, request);
        let event = stream.consumer_event(Action::ConsumerReset, request.call.consumer);
        ResetConsumer {
            from,
            info_job,
            event,
        }
    }

    pub(super) fn run(
        &mut self,
        stream: &mut Core,
        watch: Option<&DefinitionWatch>,
    ) -> SliceStatus {
        if self.info_job.change == ConsumerChange::Nothing {
            let ConsumerInfoJob {
                reply,
                response_type,
                ..
            } = &self.info_job;
            let rejection =
                |error| api::serialize_response(response_type, Err::<ResetResponse, _>(error));
            match self.reset(stream) {
                Ok(next) => self.info_job.change = ConsumerChange::Reset(next),
                Err(NotAccepted::NeedsRead) if !stream.log.files().has_unreadable_index() => {
                    return SliceStatus::Reading;
                }
                Err(not_accepted) => {
                    stream.reject(reply, not_accepted.into_error(), rejection);
                    return SliceStatus::Idle;
                }
            }
        }
        self.info_job.run(stream, watch)
    }

    /// Resets the consumer, and returns the sequence at which it resumes.
    fn reset(&self, stream: &mut Core) -> Result<Sequence, NotAccepted> {
        let name = &self.info_job.name;
        let time = stream.time;
        let consumer = stream.consumers.get(name);
        let consumer = consumer.ok_or(errors::CONSUMER_NOT_FOUND)?;
        let next = consumer.position_after_reset(self.from, &stream.log)?;
        let next = next.ok_or(NotAccepted::NeedsRead)?;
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
            stream.start_removal(event, Cause::Abandoned)
        });
        stream.with_consumer(name, time, |consumer, log, outputs| {
            consumer.reset(next, time);
            // Write the progress now, so that the response waits until it is durable.
            consumer.save_progress(log, outputs);
        });
        stream.handle_interest_ended(filter, Cause::Abandoned);
        if let Some(removal) = removal {
            stream.record_removal(*removal);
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
        core.abort_request(&self.reply, self.response_type, false);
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

    pub(super) fn run(&mut self, stream: &mut Core) -> SliceStatus {
        let slice_end = stream.log.slice_end();
        while let Some(name) = self.names.get(self.prepared_count) {
            match stream.consumers.prepare(name, &stream.log) {
                SliceStatus::Idle => self.prepared_count += 1,
                SliceStatus::Reading if stream.log.files().has_unreadable_index() => {
                    let error = NotAccepted::NeedsRead.into_error();
                    let rejection = |error| {
                        api::serialize_response(
                            self.response_type,
                            Err::<ConsumerList<String>, _>(error),
                        )
                    };
                    stream.reject(&self.reply, error, rejection);
                    return SliceStatus::Idle;
                }
                state => return state,
            }
            if stream.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
        let consumers_in_page = self
            .names
            .iter()
            .filter_map(|name| stream.consumers.get(name));
        let count = api::count_fitting(
            consumers_in_page
                .clone()
                .map(|consumer| estimated_json_bytes(consumer.config())),
        );
        let fitting = consumers_in_page.take(count);
        let infos = fitting.filter_map(|consumer| stream.consumer_info(consumer.name()));
        let consumers: Vec<_> = infos
            .map(|it| it.for_client(stream.server.is_strict))
            .collect();
        let page = self.page.truncate(consumers.len());
        let payload =
            api::serialize_response(self.response_type, Ok(ConsumerList { page, consumers }));
        stream.respond_informational(&self.reply, b"", &payload);
        SliceStatus::Idle
    }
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
    stream: &Core,
    name: &str,
    wants_status: bool,
) -> Result<ConsumerInfo, ApiError> {
    if stream.damage.offline_consumers.contains(name) {
        return Err(errors::CONSUMER_OFFLINE.with("its records are damaged"));
    }
    let mut info = stream
        .consumer_info(name)
        .ok_or(errors::CONSUMER_NOT_FOUND)?;
    add_server_info(&mut info.config.metadata, &stream.server.version);
    if wants_status {
        info.status = Some(Box::new(ConsumerStatus {
            num_deferred: info.num_deferred,
            order_by: info.order_by.clone(),
            warning: CONSUMER_EXTENSIONS.warning_sentence(&info.config.metadata),
        }));
    }
    Ok(info.for_client(stream.server.is_strict))
}
