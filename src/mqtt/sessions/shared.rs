//! The members and the queue of a shared subscription (MQTT 5 §4.8.2). *Hot path.*
//!
//! Invariant: a shared subscription and each of its members list each other as partners.

use super::table::SessionTable;
use super::{Durable, Key};
use crate::store_protocol::records::{Note, Sent};
use trunkline_log::Sequence;

/// Maximum number of messages in an offer, a batch that is handed over to another session store.
pub(crate) const OFFERED_MAX: usize = 128;
/// The backoff between queries for a recipient starts at two seconds, and doubles for this many
/// queries. After them, about a minute in total, a queue without members is removed.
pub(crate) const QUESTIONS_MAX: u32 = 5;
/// After this many receipt timeouts, an offer's messages may go to another session store.
const RECEIPT_TIMEOUTS_MAX: u32 = 4;

/// A shared subscription's view of other session stores. Not persisted in the log.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    /// Whether another session store has announced a queue.
    pub(crate) is_shared: bool,
    /// The session store that is willing to take messages.
    pub(crate) taker: Option<u64>,
    /// The messages of the last offer, until its receipt arrives.
    pub(crate) offered: Vec<Sequence>,
    /// The session store that received that offer. `offer_number` identifies the offer.
    pub(crate) offered_to: u64,
    pub(crate) number: u64,
    /// Number of timeouts since the offer was sent.
    pub(crate) silences: u32,
    pub(crate) awaits_receipt: bool,
    /// Number of unanswered queries for a recipient.
    pub(crate) questions: u32,
    /// The earliest time at which an incoming copy triggers another announcement of the queue.
    pub(crate) remind_at: u64,
}

impl SessionTable {
    /// A client's shared subscriptions, or a shared subscription's members.
    pub(crate) fn partners(&self, key: Key) -> impl Iterator<Item = Key> {
        self[key]
            .durable
            .iter()
            .flat_map(|durable| durable.partners.iter().copied())
    }

    /// The shared subscription with this id, if it still has members.
    pub(crate) fn with_members(&self, id: &[u8]) -> Option<Key> {
        let is_shared = |key: &Key| self[*key].as_group().is_some();
        let shared = self.with_id(id).filter(is_shared);
        shared.filter(|key| self.partners(*key).next().is_some())
    }

    pub(crate) fn connected_members(&self, shared: Key) -> impl Iterator<Item = Key> {
        let members = self.partners(shared);
        members.filter(|key| self[*key].address.is_some())
    }

    pub(crate) fn is_served(&self, shared: Key) -> bool {
        self.connected_members(shared).next().is_some()
    }

    /// Whether the last member has left. Always `false` if recovery could not read some session,
    /// because that session may be a member.
    pub(crate) fn is_deserted(&self, shared: Key) -> bool {
        self.partners(shared).next().is_none() && !self.has_unreadable
    }

    /// Whether a session currently accepts messages. A shared subscription accepts none while all
    /// its members have QoS 0 and are offline.
    #[inline]
    pub(crate) fn takes_messages(&self, key: Key) -> bool {
        let Some((group, pattern)) = self[key].as_group() else {
            return true;
        };
        let is_absent_with_qos_0 = |member: Key| {
            let session = &self[member];
            let has_qos_0 = |durable: &Durable| {
                let place = durable.find(group, pattern);
                place.is_ok_and(|at| durable.subscriptions[at].2.options.qos() == 0)
            };
            !session.is_held() && session.durable.as_deref().is_some_and(has_qos_0)
        };
        !self.partners(key).all(is_absent_with_qos_0)
    }

    pub(crate) fn durable_of(&mut self, shared: Key) -> &mut Durable {
        let durable = self[shared].durable.as_mut();
        durable.expect("a shared subscription is persistent")
    }

    pub(crate) fn handover(&mut self, shared: Key) -> &mut HandoverState {
        self.durable_of(shared).handover.get_or_insert_default()
    }

    /// A shared subscription's undelivered messages, in delivery order.
    pub(crate) fn waiting(&self, shared: Key) -> impl Iterator<Item = Sequence> {
        let durable = self[shared].durable.iter();
        durable.flat_map(|durable| durable.returned.iter().chain(&durable.queue).copied())
    }

    /// The messages of an unconfirmed offer that are still at the front of the queue.
    pub(crate) fn still_offered(&self, shared: Key) -> Vec<Sequence> {
        let Some(durable) = &self[shared].durable else {
            return Vec::new();
        };
        let Some(handover) = durable
            .handover
            .as_ref()
            .filter(|it| !it.offered.is_empty())
        else {
            return Vec::new();
        };
        let returned = durable.returned.iter().take(OFFERED_MAX);
        let front = returned
            .chain(durable.queue.iter().take(OFFERED_MAX))
            .copied();
        front
            .filter(|it| handover.offered.contains(it))
            .take(OFFERED_MAX)
            .collect()
    }

    pub(crate) fn note_other_queue(&mut self, shared: Key, store_id: u64, is_served: bool) {
        let is_deserted = self.is_deserted(shared);
        let is_open = !self.still_offered(shared).is_empty();
        let handover = self.handover(shared);
        let is_last_chance = is_deserted && handover.questions == QUESTIONS_MAX;
        let would_take = if is_open && store_id == handover.offered_to {
            // Only a receipt from that store can reveal whether it has the messages.
            true
        } else if is_open && handover.silences < RECEIPT_TIMEOUTS_MAX && !is_last_chance {
            false
        } else {
            is_served || is_deserted
        };
        handover.is_shared = true;
        if would_take && !handover.awaits_receipt {
            handover.taker = Some(store_id);
            self.wake(shared);
        }
    }

    /// Returns a departed client's unacknowledged QoS 1 messages to their shared subscriptions.
    /// Unless `is_for_good`, only to those that have another connected member.
    pub(crate) fn return_shared(&mut self, key: Key, is_for_good: bool) {
        let shared = self[key]
            .in_flight()
            .filter(|it| it.group > 0 && it.qos == 1);
        let shared: Vec<Sent> = shared.filter(|it| it.needs_message()).copied().collect();
        for group in self
            .partners(key)
            .filter(|_| !shared.is_empty())
            .collect::<Vec<_>>()
        {
            let number = self[group].durable.as_ref().map(|durable| durable.number);
            if is_for_good || self.partners(group).any(|it| self[it].address.is_some()) {
                for Sent { id, sequence, .. } in shared.iter().filter(|it| Some(it.group) == number)
                {
                    self.note(key, Note::Done { id: *id });
                    self.note(
                        group,
                        Note::Returned {
                            sequence: *sequence,
                        },
                    );
                }
                self.wake(group);
            }
        }
    }
}
