//! Runs a stream's consumers, and dispatches their clients' pull requests and acks to them. *Hot
//! path.*

mod dead_letters;

use super::consumer_api::{DefinitionWatch, Definitions};
use super::core::Core;
use super::{Request, SliceStatus};
use crate::api::requires_higher_level;
use crate::consumer::{ClientAck, Consumer, Interest, Moment, Output, PlainAck, Status};
use std::fmt::Debug;
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_log::Log;

pub(super) use dead_letters::DeadLetterInbox;

/// With this many consumers, copying a large new message once to share it costs less than copying
/// it for each consumer's shard.
const SHARING_CONSUMERS_MIN: usize = 4;

/// The interface through which the host (which runs the account's streams on a shard) drives a
/// stream's consumers.
#[derive(Debug)]
pub struct Dispatcher<'a> {
    core: &'a mut Core,
    watch: &'a mut Option<Box<DefinitionWatch>>,
    dead_letter_inbox: &'a mut Option<Box<DeadLetterInbox>>,
}

impl<'a> Dispatcher<'a> {
    #[inline]
    pub(super) fn new(
        core: &'a mut Core,
        watch: &'a mut Option<Box<DefinitionWatch>>,
        dead_letter_inbox: &'a mut Option<Box<DeadLetterInbox>>,
    ) -> Self {
        Dispatcher {
            core,
            watch,
            dead_letter_inbox,
        }
    }

    /// Does one slice (a bounded amount) of the consumers' work.
    pub fn run_consumers(&mut self, time: Moment, interest: &mut dyn Interest) -> SliceStatus {
        if !self.core.is_active() {
            return SliceStatus::Idle;
        }

        self.core.time = time;
        let context = self.core.consumer_context();
        let core = &mut *self.core;
        if core.consumers.len() >= SHARING_CONSUMERS_MIN {
            core.log.share_newest(SHARED_TAIL_BYTES);
        }

        let check_owner = |config: &_| {
            let checked = core.server.owners.check(&core.config, config);
            checked.map_err(|error| error.description.into())
        };
        let status = (core.consumers).run(&mut core.log, context, check_owner, time, interest);

        // Act on the outputs that are addressed to the stream.
        self.core.start_releases();
        if !self.core.consumers.dead_letters.is_empty() {
            self.queue_dead_letters();
        }
        for name in std::mem::take(&mut self.core.consumers.inactive) {
            Definitions::new(self.core, self.watch).remove_inactive_consumer(&name);
        }

        // The removals above may have notified consumers, which makes them ready to run again.
        if matches!(status, SliceStatus::Idle) && self.core.consumers.has_ready() {
            return SliceStatus::More;
        }
        status
    }

    /// Handles a pull request. Returns whether the consumer exists. If not, the client gets "no
    /// responders".
    pub fn handle_pull_request(
        &mut self,
        request: &Request<'_>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> bool {
        let Request { body, reply, .. } = *request;
        let name = request.call.consumer;
        self.core.with_consumer(name, time, |consumer, _, outputs| {
            if requires_higher_level(request.headers) {
                consumer.reject_api_level(reply, outputs);
            } else {
                consumer.handle_pull_request(body, reply, time, interest, outputs);
            }
        })
    }

    /// Passes an ack to a consumer. Returns whether the consumer exists and accepts acks. If not,
    /// the client gets "no responders".
    #[inline]
    pub fn handle_ack(
        &mut self,
        name: &str,
        ack: &ClientAck<'_>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> bool {
        self.with_acking_consumer(name, time, |consumer, log, outputs| {
            consumer.handle_ack(ack, log, time, interest, outputs);
        })
    }

    /// Like `handle_ack`, for a batch of plain acks. If the consumer does not exist or accepts no
    /// acks, `acks` is not consumed.
    #[inline]
    pub fn handle_plain_acks<'b>(
        &mut self,
        name: &str,
        acks: impl Iterator<Item = PlainAck<'b>>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> bool {
        self.with_acking_consumer(name, time, |consumer, log, outputs| {
            consumer.handle_plain_acks(acks, log, time, interest, outputs);
        })
    }

    /// Calls `call` if the consumer exists and accepts acks. Returns whether it did.
    #[inline]
    fn with_acking_consumer(
        &mut self,
        name: &str,
        time: Moment,
        call: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        let mut accepts_acks = false;
        self.core
            .with_consumer(name, time, |consumer, log, outputs| {
                accepts_acks = consumer.accepts_acks();
                if accepts_acks {
                    call(consumer, log, outputs);
                }
            });
        accepts_acks
    }

    /// Makes push consumers without a subscriber check again, because the account has new
    /// subscriptions.
    pub fn recheck_push_interest(&mut self, subject_hashes: std::ops::RangeInclusive<u64>) {
        self.core.consumers.recheck_push_interest(subject_hashes);
    }

    /// Takes the next update for the host: the hash of a deliver subject, and whether a consumer is
    /// now waiting for a subscriber to that subject.
    #[inline]
    pub fn poll_awaited_subject(&mut self) -> Option<(u64, bool)> {
        self.core.consumers.poll_awaited_subject()
    }

    /// Writes the progress of all consumers to the log.
    pub fn save_consumers(&mut self) {
        self.core.consumers.save_all_progress(&mut self.core.log);
    }

    /// Stops push deliveries after the server has closed its clients. A delivery that finds no
    /// client is retried immediately, which would keep the shard from exiting.
    pub fn stop(&mut self) {
        self.core.consumers.is_stopped = true;
        self.save_consumers();
    }

    /// Ends all waiting pull requests because the server is stopping, so that their clients retry
    /// elsewhere.
    pub fn shut_down(&mut self) {
        self.core
            .consumers
            .shut_down(Status::ServerShutdown, &self.core.log);
    }
}
