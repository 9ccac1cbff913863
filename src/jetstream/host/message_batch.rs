//! Message batches: consecutive messages for one subscription, which the host (the part that runs
//! an account's streams on one shard) dispatches with a single lookup. *Hot path.*
//!
//! The first message of a batch is always consumed. The stream consumes as many of the others as it
//! can handle in the same way, and the rest start the next batch.
//!
//! Invariant: the result is the same as handling the messages one by one, in order.

use super::interests::Role;
use super::stream_host::StreamHost;
use super::{FIRST_OF_HOST, JetStreamAccount};
use crate::consumer::{Interest, Moment};
use crate::interest::InterestId;
use crate::stream::{MessageBatch, Publication};

impl JetStreamAccount {
    /// Handles `first`, and any number of the following messages for the same subscription. The
    /// following messages may come from other publishers of the same kind, so `clients` only
    /// identifies the publisher of `first`.
    ///
    /// The caller charges `price::BATCHED_MESSAGE` for each further message that is consumed, and
    /// for its bytes. [`JetStreamAccount::take_steps`] reports any work beyond that.
    #[inline]
    pub fn take_run<'a>(
        &mut self,
        id: InterestId,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        if id < FIRST_OF_HOST {
            return self.take(id, first, time, clients);
        }
        self.host.context.responder.time = time;
        self.host.take_run(id, first, rest, clients);
    }
}

impl StreamHost {
    #[inline]
    fn take_run<'a>(
        &mut self,
        id: InterestId,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let known = self.context.interests.get(id);
        let is_open =
            |&(key, role): &(u32, Role)| !role.is_of_cluster() && self.streams[key].is_open();
        let Some((key, role)) = known.filter(is_open) else {
            return self.take(id, first, clients);
        };
        match role {
            Role::Messages => self.handle_publishes(key, first, rest, clients),
            Role::Acks | Role::NewerAcks => self.handle_acks(key, role, first, rest, clients),
            Role::DirectGets => self.handle_direct_gets(key, first, rest, clients),
            _ => self.handle(key, role, first, clients),
        }
    }

    /// Passes a batch of acks to the consumers of an open stream.
    #[inline]
    fn handle_acks<'a>(
        &mut self,
        key: u32,
        role: Role,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let is_newer = role == Role::NewerAcks;
        self.view(key).ack_batch(first, rest, is_newer, clients);
    }
}
