//! Message batches: consecutive messages for one subscription, which the host (the part that runs
//! an account's streams on one shard) dispatches with a single lookup. *Hot path.*
//!
//! The first message of a batch is always consumed. The stream consumes as many of the others as it
//! can handle in the same way, and the rest start the next batch.
//!
//! Invariant: the result is the same as handling the messages one by one, in order.

use super::interests::SubscriptionRole;
use super::stream_host::StreamHost;
use super::{FIRST_HOST_INTEREST, JetStreamAccount};
use crate::consumer::{Interest, Moment};
use crate::interest::InterestId;
use crate::stream::{MessageBatch, Publication};

impl JetStreamAccount {
    /// Handles `first`, and any number of the following messages for the same subscription. The
    /// following messages may come from other publishers of the same kind, so `clients` only
    /// identifies the publisher of `first`.
    ///
    /// The caller charges `cost::BATCHED_MESSAGE` for each further message that is consumed, and
    /// for its bytes. [`JetStreamAccount::take_steps`] reports any work beyond that.
    #[inline]
    pub fn handle_batch<'a>(
        &mut self,
        id: InterestId,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        if id < FIRST_HOST_INTEREST {
            return self.handle_message(id, first, time, clients);
        }
        self.host.context.responder.time = time;
        self.host.handle_batch(id, first, rest, clients);
    }
}

impl StreamHost {
    #[inline]
    fn handle_batch<'a>(
        &mut self,
        id: InterestId,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let (key, role) = match self.context.interests.get(id) {
            Some((key, role)) if !role.is_cluster_only() && self.streams[key].is_open() => {
                (key, role)
            }
            _ => return self.handle_message(id, first, clients),
        };

        match role {
            SubscriptionRole::Messages => self.handle_publishes(key, first, rest, clients),
            SubscriptionRole::Acks | SubscriptionRole::AcksV2 => {
                let is_v2 = role == SubscriptionRole::AcksV2;
                self.view(key).handle_ack_batch(first, rest, is_v2, clients)
            }
            SubscriptionRole::DirectGets => self.handle_direct_gets(key, first, rest, clients),
            _ => self.dispatch(key, role, first, clients),
        }
    }
}
