//! Runs a stream's consumers, and dispatches their clients' pull requests and acks to them. *Hot
//! path.*

mod dead_letters;

use super::consumer_api::{Definitions, Watch};
use super::core::Core;
use super::{Request, Rest};
use crate::api::needs_higher_level;
use crate::consumer::{ClientAck, Consumer, Interest, Moment, Output, PlainAck, Status};
use std::fmt::Debug;
use trunkline_log::Log;

pub(super) use dead_letters::LetterInbox;

/// The interface through which the host (which runs the account's streams on a shard) drives a
/// stream's consumers.
#[derive(Debug)]
pub struct Dispatcher<'a> {
    core: &'a mut Core,
    watch: &'a mut Option<Box<Watch>>,
    letter_inbox: &'a mut Option<Box<LetterInbox>>,
}

impl<'a> Dispatcher<'a> {
    #[inline]
    pub(super) fn new(
        core: &'a mut Core,
        watch: &'a mut Option<Box<Watch>>,
        letter_inbox: &'a mut Option<Box<LetterInbox>>,
    ) -> Self {
        Dispatcher {
            core,
            watch,
            letter_inbox,
        }
    }

    /// Does one slice (a bounded amount) of the consumers' work.
    pub fn run_consumers(&mut self, time: Moment, interest: &mut dyn Interest) -> Rest {
        if !self.core.is_active() {
            return Rest::Idle;
        }
        self.core.time = time;
        let terms = self.core.consumer_context();
        let core = &mut *self.core;
        let check_owner = |config: &_| {
            let checked = core.server.owners.check(&core.config, config);
            checked.map_err(|error| error.description.into())
        };
        let rest = (core.consumers).run(&mut core.log, terms, check_owner, time, interest);
        self.core.begin_releases();
        if !self.core.consumers.dead_letters.is_empty() {
            self.post_dead_letters();
        }
        for name in std::mem::take(&mut self.core.consumers.inactive) {
            Definitions::new(self.core, self.watch).remove_inactive_consumer(&name);
        }
        // The removals above may have notified consumers, which makes them ready to run again.
        match rest {
            Rest::Idle if self.core.consumers.has_ready() => Rest::More,
            rest => rest,
        }
    }

    /// Handles a pull request. Returns whether the consumer exists. If not, the client gets "no
    /// responders".
    pub fn next_messages(
        &mut self,
        request: &Request<'_>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> bool {
        self.core
            .with_consumer(request.call.consumer, time, |consumer, _, outputs| {
                if needs_higher_level(request.headers) {
                    consumer.reject_api_level(request.reply, outputs)
                } else {
                    consumer.request(request.body, request.reply, time, interest, outputs)
                }
            })
    }

    /// Passes an ack to a consumer. Returns whether the consumer exists and accepts acks. If not,
    /// the client gets "no responders".
    #[inline]
    pub fn ack(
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
    pub fn plain_acks<'b>(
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
        tell: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        let mut are_taken = false;
        self.core
            .with_consumer(name, time, |consumer, log, outputs| {
                are_taken = consumer.accepts_acks();
                if are_taken {
                    tell(consumer, log, outputs);
                }
            });
        are_taken
    }

    /// Makes push consumers without a subscriber check again, because the account has new
    /// subscriptions.
    pub fn look_for_receivers(&mut self, subjects: std::ops::RangeInclusive<u64>) {
        self.core.consumers.look_for_receivers(subjects);
    }

    /// Takes the next update for the host: the hash of a deliver subject, and whether a consumer is
    /// now waiting for a subscriber to that subject.
    #[inline]
    pub fn next_unheard(&mut self) -> Option<(u64, bool)> {
        self.core.consumers.next_unheard()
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
