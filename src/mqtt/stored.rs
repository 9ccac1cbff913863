//! The log of a session store, for a program that reads or writes it while no store runs.
//!
//! The log has the messages under [`QUEUED`] and [`RETAINED`], and one state for each persistent
//! session. A state is a run of [`Note`]s.

use crate::sessions::{Durable, Session};
use crate::store_protocol::records::{Layout, Note, PartitionState, Sent, Subscription};
use crate::store_protocol::stream_schema::{number_in, state_of};
use trunkline_log::{Log, SavedState, Sequence};

pub use crate::store_protocol::stream_schema::{QUEUED, RETAINED};

/// Returns the name and the value of the state of a session that has had these notes. The first is
/// a [`Note::Held`]. Each session of a log has another `number`, from 1 on.
pub fn session_state(number: u64, notes: &[Note<'_>]) -> (Vec<u8>, Vec<u8>) {
    let mut session = Session::default();
    session.durable.get_or_insert_default();
    notes.iter().for_each(|note| session.apply(note));
    (state_of(number), session.whole())
}

/// The session stores of an account, by the log of its first one. A spreading that is not finished
/// does not count: the old stores still have all.
pub fn layout_of(first: &Log) -> Layout {
    match PartitionState::of_log(first) {
        Some(PartitionState { family, count, .. }) if count > 1 => Layout { family, count },
        _ => Layout::ONE,
    }
}

/// A session or a shared subscription as the log has it. It is always persistent.
#[derive(Debug)]
pub struct StoredSession(Session);

impl StoredSession {
    /// Returns `None` if the state of this name is no session, or cannot be read.
    pub fn read(name: &[u8], saved: &SavedState) -> Option<StoredSession> {
        Session::read(number_in(name)?, saved).map(StoredSession)
    }

    pub fn client_id(&self) -> &[u8] {
        &self.0.id
    }

    /// Returns the name and the pattern, if it is a shared subscription.
    pub fn as_group(&self) -> Option<(&[u8], &[u8])> {
        self.0.as_group()
    }

    /// Whether this session of a further store is a part of that one of the first store.
    pub fn is_part_of(&self, first: &StoredSession) -> bool {
        self.0.id == first.0.id && self.0.stamp.birth == first.0.stamp.birth
    }

    pub fn has_will(&self) -> bool {
        self.0.will.is_some()
    }

    /// Whether the session ends some time after its connection.
    pub fn expires(&self) -> bool {
        self.0.ends()[1].is_some()
    }

    /// Whether the session is over at `now`, in nanoseconds since the Unix epoch. A connection that
    /// holds it counts as just closed.
    pub fn has_ended(&self, now: u64) -> bool {
        if self.0.is_held() {
            self.0.terms.expiry_seconds == 0
        } else {
            self.0.ends()[1].is_some_and(|at| at <= now)
        }
    }

    /// Whether messages may be queued for a subscription that one of QoS 0 has replaced.
    pub fn has_replaced_queue(&self) -> bool {
        let durable = self.durable();
        durable.replaced.iter().any(|(.., end)| *end > durable.next)
    }

    /// Whether the client has published a message of QoS 2 that it has not released.
    pub fn has_unreleased_publish(&self) -> bool {
        !self.durable().accepted.is_empty()
    }

    /// Returns the subscriptions, each with the sequence at which its queue begins.
    pub fn subscriptions(&self) -> impl Iterator<Item = (Subscription<'_>, Sequence)> {
        let durable = self.durable();
        (durable.subscriptions())
            .map(|(subscription, since)| (subscription, durable.next.max(since)))
    }

    /// Returns where the queue of its own subscription to this pattern begins.
    pub fn start_of(&self, pattern: &[u8]) -> Option<Sequence> {
        let durable = self.durable();
        let (.., own) = &durable.subscriptions[durable.find(b"", pattern).ok()?];
        Some(durable.next.max(own.since))
    }

    /// Returns the deliveries that the client has not acknowledged, the oldest first.
    pub fn in_flight(&self) -> impl Iterator<Item = &Sent> {
        self.0.in_flight()
    }

    fn durable(&self) -> &Durable {
        self.0
            .durable
            .as_ref()
            .expect("a stored session is persistent")
    }
}
