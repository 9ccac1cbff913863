//! Responses that contain consumer info. Each waits until its consumer has counted its remaining
//! messages, which may need disk reads. *Control path.*

use super::Watch;
use super::definitions::awaits_catalog;
use super::feeding::{expected_identity, identity_headers};
use crate::api::{self, ConsumerInfo, ConsumerList, ConsumerStatus, Page, Reset};
use crate::config::extensions::OF_CONSUMERS;
use crate::config::{Retention, add_server};
use crate::consumer::config::ConsumerConfig;
use crate::errors::{self, ApiError};
use crate::history::{Action, Event, FieldChange};
use crate::stream::admission::Declined;
use crate::stream::core::{Core, backlog};
use crate::stream::sourcing::Mark;
use crate::stream::{Request, Rest};
use std::fmt::Debug;
use trunkline_api::ledger::{Attempt, Cause};
use trunkline_log::Sequence;

/// The response to a request that created, updated or queried a consumer.
#[derive(Debug)]
pub(in crate::stream) struct ConsumerInfoJob {
    name: String,
    change: Change,
    to: Box<[u8]>,
    answer: &'static str,
    /// Whether the requester is a source, which needs to know which incarnation of the stream
    /// responds.
    tells_identity: bool,
    /// The last message that the requesting mirror or source has copied.
    copied: Option<Mark>,
    pub(super) wants_status: bool,
}

/// What the request changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Nothing,
    Created,
    Updated,
    /// Holds the sequence at which delivery resumes.
    Reset(Sequence),
}

impl ConsumerInfoJob {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn give_up(&self, core: &mut Core) {
        core.give_up(&self.to, self.answer, self.change != Change::Nothing);
    }

    pub(super) fn new(name: String, change: Change, request: &Request<'_>) -> ConsumerInfoJob {
        ConsumerInfoJob {
            name,
            change,
            to: request.reply.into(),
            answer: request.call.answer,
            tells_identity: expected_identity(request).is_some(),
            copied: Mark::among(request.headers),
            wants_status: false,
        }
    }

    pub(super) fn run(&self, stream: &mut Core, watch: Option<&Watch>) -> Rest {
        let is_queue = stream.config.retention == Retention::WorkQueue;
        if self.change == Change::Created && is_queue && stream.has_change_in_progress() {
            // The new consumer must not deliver messages that a previous consumer acknowledged, so
            // wait until their removal has finished.
            return if stream.can_continue_change() {
                Rest::More
            } else {
                Rest::Reading
            };
        }
        let is_defining = matches!(self.change, Change::Created | Change::Updated);
        if is_defining && awaits_catalog(stream, watch, &self.name) {
            return Rest::Reading;
        }
        let info = match stream.consumers.prepare(&self.name, &stream.log) {
            // A new consumer reports its counts from before its first delivery.
            Rest::Idle => consumer_info_response(stream, &self.name, self.wants_status).map(Some),
            Rest::Reading
                if self.change == Change::Nothing && stream.log.files().index_has_failed() =>
            {
                Err(Declined::Unread.into_error())
            }
            rest => return rest,
        };
        stream
            .ledger
            .attempts
            .succeed(Attempt::ConsumerRequest, info.is_ok().into());
        let payload = match self.change {
            Change::Reset(reset_seq) => {
                api::answer(self.answer, info.map(|info| Reset { info, reset_seq }))
            }
            _ => api::answer(self.answer, info),
        };
        match self.change {
            Change::Nothing => stream.inform(&self.to, b"", &payload),
            _ if self.tells_identity => {
                stream.answer(&self.to, &identity_headers(stream.created), &payload)
            }
            _ => {
                let headers = self.copied.and_then(|mark| mark.reuse_headers(stream));
                stream.answer(&self.to, &headers.unwrap_or_default(), &payload);
            }
        }
        if self.change == Change::Created {
            stream.consumers.start(&self.name);
        }
        Rest::Idle
    }
}

/// A request to reset a consumer. Validating it may require reading a message's timestamp.
#[derive(Debug)]
pub(in crate::stream) struct ResetConsumer {
    from: Option<Sequence>,
    show: ConsumerInfoJob,
    event: Option<Event>,
}

impl ResetConsumer {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn give_up(&self, core: &mut Core) {
        self.show.give_up(core);
    }

    pub(super) fn new(
        from: Option<Sequence>,
        request: &Request<'_>,
        stream: &Core,
    ) -> ResetConsumer {
        let name = request.call.consumer.to_owned();
        let show = ConsumerInfoJob::new(name, Change::Nothing, request);
        let event = stream.consumer_event(Action::ConsumerReset, request.call.consumer);
        ResetConsumer { from, show, event }
    }

    pub(super) fn run(&mut self, stream: &mut Core, watch: Option<&Watch>) -> Rest {
        if self.show.change == Change::Nothing {
            let ConsumerInfoJob { to, answer, .. } = &self.show;
            let refusal = |error| api::answer(answer, Err::<Reset, _>(error));
            match self.reset(stream) {
                Ok(next) => self.show.change = Change::Reset(next),
                Err(Declined::Unread) if !stream.log.files().index_has_failed() => {
                    return Rest::Reading;
                }
                Err(declined) => {
                    stream.refuse(to, declined.into_error(), refusal);
                    return Rest::Idle;
                }
            }
        }
        self.show.run(stream, watch)
    }

    /// Resets the consumer, and returns the sequence at which it resumes.
    fn reset(&self, stream: &mut Core) -> Result<Sequence, Declined> {
        let name = &self.show.name;
        let time = stream.time;
        let consumer = stream.consumers.get(name);
        let consumer = consumer.ok_or(errors::CONSUMER_NOT_FOUND)?;
        let next = consumer.position_after_reset(self.from, &stream.log)?;
        let next = next.ok_or(Declined::Unread)?;
        let filter = consumer.filter().clone();
        let removal = self.event.clone().map(|event| {
            let event = Event {
                unfinished: backlog(consumer),
                changes: vec![FieldChange {
                    field: "next_seq".to_owned(),
                    old: (consumer.counts(time).ack_floor.stream_sequence + 1).into(),
                    new: next.into(),
                }],
                ..event
            };
            stream.begin_removal(event, Cause::Abandoned)
        });
        stream.with_consumer(name, time, |consumer, log, outputs| {
            consumer.reset(next, time);
            // Write the progress now, so that the response waits until it is durable.
            consumer.note(log, outputs);
        });
        stream.interest_ended(filter, Cause::Abandoned);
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
    prepared: usize,
    to: Box<[u8]>,
    answer: &'static str,
}

impl ListConsumers {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn give_up(&self, core: &mut Core) {
        core.give_up(&self.to, self.answer, false);
    }

    pub(super) fn new(list: ConsumerList<String>, request: &Request<'_>) -> ListConsumers {
        ListConsumers {
            page: list.page,
            names: list.consumers,
            prepared: 0,
            to: request.reply.into(),
            answer: request.call.answer,
        }
    }

    pub(super) fn run(&mut self, stream: &mut Core) -> Rest {
        let slice = stream.log.slice();
        while let Some(name) = self.names.get(self.prepared) {
            match stream.consumers.prepare(name, &stream.log) {
                Rest::Idle => self.prepared += 1,
                Rest::Reading if stream.log.files().index_has_failed() => {
                    let error = Declined::Unread.into_error();
                    let refusal =
                        |error| api::answer(self.answer, Err::<ConsumerList<String>, _>(error));
                    stream.refuse(&self.to, error, refusal);
                    return Rest::Idle;
                }
                rest => return rest,
            }
            if stream.log.meter.has_reached(slice) {
                return Rest::More;
            }
        }
        let all = self
            .names
            .iter()
            .filter_map(|name| stream.consumers.get(name));
        let count = api::fitting(all.clone().map(|one| shown_bytes(one.config())));
        let shown = all.take(count);
        let infos = shown.filter_map(|consumer| stream.consumer_info(consumer.name()));
        let consumers: Vec<_> = infos
            .map(|it| it.for_client(stream.server.is_strict))
            .collect();
        let page = self.page.cut_to(consumers.len());
        let payload = api::answer(self.answer, Ok(ConsumerList { page, consumers }));
        stream.inform(&self.to, b"", &payload);
        Rest::Idle
    }
}

/// Returns the approximate size of a configuration in a list.
fn shown_bytes(config: &ConsumerConfig) -> usize {
    let texts = config.filter_subjects.iter().chain(&config.priority_groups);
    let others = [
        &config.description,
        &config.filter_subject,
        &config.deliver_subject,
    ];
    api::listed_bytes(texts.chain(others), &config.metadata) + size_of_val(&*config.backoff)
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
    add_server(&mut info.config.metadata, &stream.server.version);
    let warning = OF_CONSUMERS.show_warning(&mut info.config.metadata);
    info.status = wants_status.then(|| {
        Box::new(ConsumerStatus {
            num_deferred: info.num_deferred,
            order_by: info.order_by.clone(),
            warning,
        })
    });
    Ok(info.for_client(stream.server.is_strict))
}
