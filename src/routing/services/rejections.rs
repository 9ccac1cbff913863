//! "No responders" for JetStream requests that pass through service imports. *Off the hot path.*
//!
//! An account's JetStream subscribes to all its requests and acks. If it lacks the stream or
//! consumer, it *rejects* the request: it responds with status 503, as if nothing had subscribed.
//! Through imports, however, a request may reach the JetStream of several accounts, as well as
//! other subscribers.
//!
//! Invariant: the requester gets a single 503, with the subject that it used, and only if every
//! recipient rejected the request. The requester's shard counts the rejections.

use super::latency::Failure;
use super::{Services, is_for_jetstream};
use crate::interest::Scope;
use crate::router::{OtherResponders, Router, Sender};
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
        let Some(subject) = no_responders_subject(headers) else {
            return false;
        };
        if !is_for_jetstream(subject) {
            return false;
        }

        router.charge(cost::LOOKUP);
        let others = router.other_responders(account, slot, subject);
        if others == OtherResponders::Imports {
            // Only the requester's shard counts the rejections that come through the imports.
            let peers = router
                .interest
                .peer_shards_for(Scope::published(account), reply);
            for peer in peers.iter() {
                router.lanes.send_responder(peer, account, reply, headers);
            }
            self.count_rejection(router, account, reply, subject, None);
        }
        others != OtherResponders::None
    }

    /// Handles a rejection that came through an import, as the response to the entry `key`.
    pub(super) fn handle_imported_rejection(
        &mut self,
        router: &mut Router,
        key: u32,
        origin: &RequestOrigin,
    ) {
        let pending = self.replies.remove(key).expect("the entry was just found");
        self.report_failure(router, &pending, Failure::Unavailable);

        if self.admit_relay(router) {
            let (account, reply) = pending.requester();
            self.count_rejection(router, account, reply, &origin.subject, Some(origin));
        }
    }

    /// Counts a rejection, which came through an import if `via_import` is set, and otherwise from
    /// the JetStream of `account`. Sends the 503 once every recipient has rejected the request.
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
        if let Some(origin) = via_import {
            rejections.responders = Some(origin.responders);
        }

        let count = rejections.imports.len();
        if rejections.responders.is_none_or(|total| count < total) {
            let bytes = size_of_val(&*rejections.imports);
            self.rejections
                .insert(account, &request_key, rejections, bytes);
            return;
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
