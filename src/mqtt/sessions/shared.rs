//! The members and the queue of a shared subscription (MQTT 5 §4.8.2). *Hot path.*
//!
//! A shared subscription is identified by its name and its filter. At the moment when the first
//! persistent member joins clean ones, a message can reach two members, or none. A NATS member does
//! not read from the queue, so a queued message also goes to a device. The devices of a mixed group
//! should therefore subscribe with QoS 0.
//!
//! Invariant: a shared subscription and each of its members list each other as partners.

use super::table::SessionTable;
use super::{DurableState, SessionKey};
use crate::store_protocol::records::{Note, Sent};
use trunkline_log::Sequence;

/// Maximum number of messages in an offer, a batch that is handed over to another session store.
pub(crate) const OFFER_MESSAGES_MAX: usize = 128;
/// The backoff between queries for a recipient starts at two seconds, and doubles for this many
/// queries. After them, about a minute in total, a queue without members is removed.
pub(crate) const QUERIES_MAX: u32 = 5;
/// After this many receipt timeouts, an offer's messages may go to another session store.
const RECEIPT_TIMEOUTS_MAX: u32 = 4;

/// A shared subscription's view of other session stores. Not persisted in the log.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    /// Whether another session store has announced a queue.
    pub(crate) has_peer_queue: bool,
    /// The session store that is willing to take messages.
    pub(crate) recipient: Option<u64>,
    /// The messages of the last offer, until its receipt arrives.
    pub(crate) offered: Vec<Sequence>,
    /// The session store that received that offer. `offer_number` identifies the offer.
    pub(crate) offered_to: u64,
    pub(crate) offer_number: u64,
    /// Number of timeouts since the offer was sent.
    pub(crate) receipt_timeouts: u32,
    pub(crate) awaits_receipt: bool,
    /// Number of unanswered queries for a recipient.
    pub(crate) query_count: u32,
    /// The earliest time at which an incoming copy triggers another announcement of the queue.
    pub(crate) reannounce_at: u64,
}

impl SessionTable {
    /// A client's shared subscriptions, or a shared subscription's members.
    pub(crate) fn partners(&self, key: SessionKey) -> impl Iterator<Item = SessionKey> {
        self[key]
            .durable
            .iter()
            .flat_map(|durable| durable.partners.iter().copied())
    }

    /// The shared subscription with this id.
    pub(crate) fn find_group(&self, id: &[u8]) -> Option<SessionKey> {
        self.find_by_id(id)
            .filter(|key| self[*key].as_group().is_some())
    }

    /// The shared subscription with this id, if it still has members.
    pub(crate) fn find_with_members(&self, id: &[u8]) -> Option<SessionKey> {
        self.find_group(id)
            .filter(|key| self.partners(*key).next().is_some())
    }

    pub(crate) fn connected_members(
        &self,
        group_key: SessionKey,
    ) -> impl Iterator<Item = SessionKey> {
        let members = self.partners(group_key);
        members.filter(|key| self[*key].address.is_some())
    }

    pub(crate) fn has_connected_member(&self, group_key: SessionKey) -> bool {
        self.connected_members(group_key).next().is_some()
    }

    /// Whether the last member has left. Always `false` if recovery could not read some session,
    /// because that session may be a member.
    pub(crate) fn is_abandoned(&self, group_key: SessionKey) -> bool {
        self.partners(group_key).next().is_none() && !self.has_unreadable
    }

    /// Whether a session currently accepts messages. A shared subscription accepts none while all
    /// its members have QoS 0 and are offline.
    #[inline]
    pub(crate) fn accepts_messages(&self, key: SessionKey) -> bool {
        let Some((group, pattern)) = self[key].as_group() else {
            return true;
        };

        self.partners(key).any(|member| {
            let session = &self[member];
            session.is_owned()
                || session
                    .subscribed(group, pattern)
                    .is_none_or(|subscribed| subscribed.options.qos() > 0)
        })
    }

    /// The state of a session that is in the log, as every session with a queue is.
    #[inline]
    pub(crate) fn durable_mut(&mut self, key: SessionKey) -> &mut DurableState {
        let durable = self[key].durable.as_mut();
        durable.expect("a session with a queue is in the log")
    }

    pub(crate) fn handover_mut(&mut self, group_key: SessionKey) -> &mut HandoverState {
        self.durable_mut(group_key).handover.get_or_insert_default()
    }

    /// A shared subscription's undelivered messages, in delivery order.
    pub(crate) fn undelivered(&self, group_key: SessionKey) -> impl Iterator<Item = Sequence> {
        let durable = self[group_key].durable.iter();
        durable.flat_map(|durable| durable.returned.iter().chain(&durable.queue).copied())
    }

    pub(crate) fn has_undelivered(&self, group_key: SessionKey) -> bool {
        self.undelivered(group_key).next().is_some()
    }

    /// The messages of an unconfirmed offer that are still at the front of the queue.
    pub(crate) fn still_offered(&self, group_key: SessionKey) -> Vec<Sequence> {
        if let Some(durable) = &self[group_key].durable
            && let Some(handover) = &durable.handover
            && !handover.offered.is_empty()
        {
            let returned = durable.returned.iter().take(OFFER_MESSAGES_MAX);
            returned
                .chain(durable.queue.iter().take(OFFER_MESSAGES_MAX))
                .copied()
                .filter(|sequence| handover.offered.contains(sequence))
                .take(OFFER_MESSAGES_MAX)
                .collect()
        } else {
            Vec::new()
        }
    }

    /// Records that the store `store_id` has announced a queue for this shared subscription, and
    /// makes it the recipient if it is eligible. `is_served` means that it has a connected member.
    pub(crate) fn record_peer_queue(
        &mut self,
        group_key: SessionKey,
        store_id: u64,
        is_served: bool,
    ) {
        let is_abandoned = self.is_abandoned(group_key);
        let has_open_offer = !self.still_offered(group_key).is_empty();
        let handover = self.handover_mut(group_key);

        let is_last_chance = is_abandoned && handover.query_count == QUERIES_MAX;
        let is_eligible_recipient = if has_open_offer && store_id == handover.offered_to {
            // Only a receipt from that store can reveal whether it has the messages.
            true
        } else if has_open_offer
            && handover.receipt_timeouts < RECEIPT_TIMEOUTS_MAX
            && !is_last_chance
        {
            false
        } else {
            is_served || is_abandoned
        };

        handover.has_peer_queue = true;
        if is_eligible_recipient && !handover.awaits_receipt {
            handover.recipient = Some(store_id);
            self.wake(group_key);
        }
    }

    /// Returns a departed client's unacknowledged QoS 1 messages to their shared subscriptions.
    /// Unless `is_permanent`, only to those that have another connected member.
    pub(crate) fn requeue_shared(&mut self, key: SessionKey, is_permanent: bool) {
        let deliveries: Vec<Sent> = self[key]
            .in_flight()
            .filter(|sent| sent.group > 0 && sent.qos == 1 && sent.needs_message())
            .copied()
            .collect();
        if deliveries.is_empty() {
            return;
        }

        for group_key in self.partners(key).collect::<Vec<_>>() {
            if !is_permanent && !self.has_connected_member(group_key) {
                continue;
            }

            let number = self[group_key]
                .durable
                .as_ref()
                .map(|durable| durable.number);
            for sent in deliveries.iter().filter(|sent| Some(sent.group) == number) {
                let Sent { id, sequence, .. } = *sent;
                self.record(key, Note::Done { id });
                self.record(group_key, Note::Returned { sequence });
            }
            self.wake(group_key);
        }
    }
}
