//! The members and the queue of a shared subscription (MQTT 5 §4.8.2). *Hot path.*
//!
//! Invariant: a shared subscription and each of its members list each other as partners.

use super::table::SessionTable;
use super::{Durable, Key};
use crate::store_protocol::records::{Note, Sent};
use trunkline_log::Sequence;

/// The limits of an offer. Its first message may have more bytes.
pub(crate) const OFFERED_MAX: usize = 128;
/// The pause after a question doubles from two seconds on, for so many questions. Then a queue
/// without members ends, after about a minute in all.
pub(crate) const QUESTIONS_MAX: u32 = 5;
/// After so many waits in vain, the messages of an offer may go to another session store.
const SILENCES_MAX: u32 = 4;

/// A shared subscription keeps its knowledge of other session stores here. The log does not have
/// it.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    /// Whether another session store has told of a queue.
    pub(crate) is_shared: bool,
    /// The session store that would take messages.
    pub(crate) taker: Option<u64>,
    /// The messages of the last offer, until its receipt comes.
    pub(crate) offered: Vec<Sequence>,
    /// The session store that has got that offer, and its number.
    pub(crate) offered_to: u64,
    pub(crate) number: u64,
    /// How many waits have ended since it was sent.
    pub(crate) silences: u32,
    pub(crate) awaits_receipt: bool,
    /// How often this session store has asked in vain.
    pub(crate) questions: u32,
    /// When a copy makes this session store tell of its queue again.
    pub(crate) remind_at: u64,
}

impl SessionTable {
    /// The shared subscriptions of a client, or the members of one.
    pub(crate) fn partners(&self, key: Key) -> impl Iterator<Item = Key> {
        self[key]
            .durable
            .iter()
            .flat_map(|durable| durable.partners.iter().copied())
    }

    /// The shared subscription with this id, unless its last member has gone.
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

    /// Whether its last member has gone. A session that cannot be read may be a member.
    pub(crate) fn is_deserted(&self, shared: Key) -> bool {
        self.partners(shared).next().is_none() && !self.has_unreadable
    }

    /// Whether a session takes a message now. A shared subscription does not while all its members
    /// have QoS 0 and are away.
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

    /// The messages of a shared subscription, in the order of their delivery.
    pub(crate) fn waiting(&self, shared: Key) -> impl Iterator<Item = Sequence> {
        let durable = self[shared].durable.iter();
        durable.flat_map(|durable| durable.returned.iter().chain(&durable.queue).copied())
    }

    /// The messages of an offer without a receipt that are still at the front of the queue.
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
            // Only its receipt tells whether it has the messages.
            true
        } else if is_open && handover.silences < SILENCES_MAX && !is_last_chance {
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

    /// Gives the unacknowledged messages of QoS 1 back to the shared subscriptions of a client that
    /// has left. Unless that `is_for_good`, only to those with another member that is there.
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
