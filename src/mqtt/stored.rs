//! Offline access to a session store's log, for a program that reads or writes it while no store
//! runs.
//!
//! The log has the messages under [`QUEUED`] and [`RETAINED`], and one state for each persistent
//! session. A state is a sequence of [`Note`]s.

use crate::sessions::{DurableState, Session};
use crate::store_protocol::records::{Layout, Note, PartitionState, Sent, Subscription};
use crate::store_protocol::stream_schema::{state_name, state_number};
use trunkline_log::{Log, SavedState, Sequence};

pub use crate::store_protocol::stream_schema::{QUEUED, RETAINED};

/// Returns the name and value of the saved state that results from applying `notes`. The first note
/// is a [`Note::Held`]. Each session in a log has a distinct `number`, starting at 1.
pub fn session_state(number: u64, notes: &[Note<'_>]) -> (Vec<u8>, Vec<u8>) {
    let mut session = Session::default();
    session.durable.get_or_insert_default();
    notes.iter().for_each(|note| session.apply(note));
    (state_name(number), session.snapshot())
}

/// Reads an account's layout from the log of its first store. An unfinished spreading
/// (repartitioning over more stores) is ignored, because the old stores still have all the data.
pub fn read_layout(first_log: &Log) -> Layout {
    match PartitionState::from_log(first_log) {
        Some(PartitionState { family, count, .. }) if count > 1 => Layout { family, count },
        _ => Layout::ONE,
    }
}

/// A session or a shared subscription as stored in the log. It is always persistent.
#[derive(Debug)]
pub struct StoredSession(Session);

impl StoredSession {
    /// Parses a saved state. Returns `None` if it is not a session, or is unreadable.
    pub fn read(name: &[u8], saved: &SavedState) -> Option<StoredSession> {
        Session::read(state_number(name)?, saved).map(StoredSession)
    }

    pub fn client_id(&self) -> &[u8] {
        &self.0.id
    }

    /// Returns the group name and the pattern, if this is a shared subscription.
    pub fn as_group(&self) -> Option<(&[u8], &[u8])> {
        self.0.as_group()
    }

    /// Whether this session, read from an additional store, is the same session as `first`, read
    /// from the first store.
    pub fn is_part_of(&self, first: &StoredSession) -> bool {
        self.0.id == first.0.id && self.0.stamp.birth_epoch == first.0.stamp.birth_epoch
    }

    pub fn has_will(&self) -> bool {
        self.0.will.is_some()
    }

    /// Whether the session expires some time after its connection ends.
    pub fn expires(&self) -> bool {
        self.0.expires_at().is_some()
    }

    /// Whether the session has ended by `now`, in nanoseconds since the Unix epoch. A connection
    /// that still owns it is treated as just closed.
    pub fn has_ended(&self, now: u64) -> bool {
        if self.0.is_owned() {
            self.0.settings.expiry_seconds == 0
        } else {
            self.0.expires_at().is_some_and(|at| at <= now)
        }
    }

    /// Whether messages may still be queued for a subscription that was replaced by a QoS 0 one.
    pub fn has_replaced_queue(&self) -> bool {
        let durable = self.durable();
        durable.replaced.iter().any(|old| old.end > durable.next)
    }

    /// Whether the client has published a QoS 2 message that it has not released.
    pub fn has_unreleased_publish(&self) -> bool {
        !self.durable().accepted.is_empty()
    }

    /// Returns the subscriptions, each with the first sequence of its queue.
    pub fn subscriptions(&self) -> impl Iterator<Item = (Subscription<'_>, Sequence)> {
        let next = self.durable().next;
        self.0
            .subscriptions()
            .iter()
            .map(move |entry| (entry.to_subscription(), next.max(entry.subscribed.since)))
    }

    /// Returns the first sequence of the queue of the session's unshared subscription to `pattern`.
    pub fn queue_start(&self, pattern: &[u8]) -> Option<Sequence> {
        let since = self.0.subscribed(b"", pattern)?.since;
        Some(self.durable().next.max(since))
    }

    /// Returns the unacknowledged deliveries, oldest first.
    pub fn in_flight(&self) -> impl Iterator<Item = &Sent> {
        self.0.in_flight()
    }

    fn durable(&self) -> &DurableState {
        self.0
            .durable
            .as_ref()
            .expect("a stored session is persistent")
    }
}
