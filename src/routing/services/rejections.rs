//! "No responders" for JetStream requests that pass through service imports. *Off the hot path.*
//!
//! An account's JetStream subscribes to all its requests and acks. If it lacks the stream or
//! consumer, it *rejects* the request: it responds with status 503, as if nothing had subscribed.
//! Through imports, however, a request may reach the JetStream of several accounts, as well as
//! other subscribers.
//!
//! Invariant: the requester gets a single 503, with the subject that it used, and only if every
//! recipient rejected the request. The requester's shard counts the rejections.

use super::Services;
use crate::interest::Scope;
use crate::router::{OtherResponders, Router, Sender};
use crate::services::is_for_jetstream;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::reply::{no_responders_headers, no_responders_subject};

/// A JetStream request, as it was made in the importing account.
#[derive(Debug)]
pub(super) struct RequestOrigin {
    pub(super) subject: Box<[u8]>,
    /// The number of the import that it passed through.
    pub(super) import: usize,
    /// The number of imports that lead to a subscriber, plus one if the account itself has any.
    pub(super) responders: usize,
}

/// The rejections of one request.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    /// The imports through which rejections came. `None` stands for the account's own JetStream.
    imports: Vec<Option<usize>>,
    /// [`RequestOrigin::responders`], once a rejection has come through an import. This is the
    /// number of rejections to wait for.
    responders: Option<usize>,
}

impl Services {
    /// Inspects a response that the JetStream in `slot` is about to send to `reply`. Returns `true`
    /// if the response rejects a request that other recipients also received. The caller must then
    /// not publish the response.
    #[inline]
    pub fn intercepts_rejection(
        &mut self,
        router: &mut Router,
        account: AccountId,
        slot: Slot,
        reply: &[u8],
        headers: &[u8],
    ) -> bool {
        let Some(subject) =
            no_responders_subject(headers).filter(|candidate| is_for_jetstream(candidate))
        else {
            return false;
        };
        router.charge(cost::LOOKUP);
        let others = router.other_responders(account, slot, subject);
        if others == OtherResponders::Imports {
            for peer in router
                .interest
                .peer_shards_for(Scope::published(account), reply)
                .iter()
            {
                router.lanes.send_responder(peer, account, reply, headers);
            }
            self.count_local_rejection(router, account, reply, subject);
        }
        others != OtherResponders::None
    }

    /// Counts a rejection by the JetStream of the requester's own account.
    pub(super) fn count_local_rejection(
        &mut self,
        router: &mut Router,
        account: AccountId,
        reply: &[u8],
        subject: &[u8],
    ) {
        self.count_rejection(router, account, reply, subject, None);
    }

    /// Counts a rejection, which came through an import if `via_import` is set. Sends the 503 once
    /// every recipient has rejected the request.
    pub(super) fn count_rejection(
        &mut self,
        router: &mut Router,
        account: AccountId,
        reply: &[u8],
        subject: &[u8],
        via_import: Option<&RequestOrigin>,
    ) {
        router.charge(cost::IMPORT);
        let request_key = [reply, b" ", subject].concat();
        let mut rejections = self
            .rejections
            .take(account, &request_key)
            .unwrap_or_default();
        let from = via_import.map(|origin| origin.import);
        if !rejections.imports.contains(&from) {
            rejections.imports.push(from);
        }
        rejections.responders = via_import
            .map(|origin| origin.responders)
            .or(rejections.responders);
        if rejections
            .responders
            .is_none_or(|total| rejections.imports.len() < total)
        {
            let bytes = size_of_val(&*rejections.imports);
            return self
                .rejections
                .insert(account, &request_key, rejections, bytes);
        }
        if let Some(reply) = self.apply_mappings(router, account, reply) {
            let headers = no_responders_headers(subject);
            let mut tail = Vec::new();
            let message = Message::write(&reply, b"", &headers, b"", &mut tail);
            let sender = Sender::server(router.lanes.shard());
            self.publish_shown(router, account, sender, &message, None);
        }
    }
}
