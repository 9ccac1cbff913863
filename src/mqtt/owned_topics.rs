//! The partition of an account's topics that one session store owns, and whether the store is
//! serving it. `count` is the number of stores that own topics, and `target` the number that will.
//! A *family* is one incarnation of the first store's stream.
//!
//! | the store's index, given its [`PartitionState`] | the store |
//! |---|---|
//! | `index < count == target` | serves |
//! | `index < count < target` | pauses, and transfers to the new stores |
//! | `count <= index < target` | receives |
//! | `target <= index` | waits for a plan |
//!
//! Invariant: within a family, `target` and `count` only increase, and `count` never exceeds
//! `target`.

use crate::call_context::SECOND;
use crate::store_protocol::layout::jump_hash;
use crate::store_protocol::records::{Layout, PartitionState, Record};
use crate::store_protocol::share_header::{Addressees, GROUPS_HEADER};
use crate::store_protocol::stream_schema::{RETAINED, state_name};
use trunkline_configuration::config::mqtt::SESSION_STORES_MAX;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::{Log, SavedState};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope;

/// The tag byte of the saved [`PartitionState`]. No session change record uses this tag.
const PARTITION_KIND: u8 = 0xff;

#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) index: u8,
    pub(crate) state: PartitionState,
    /// The id shared by the account's session stores. It is stable across restarts and replicas,
    /// and never 0.
    pub(crate) id: u64,
}

impl PartitionState {
    pub(crate) fn from_saved(saved: &SavedState) -> Option<PartitionState> {
        let state = PartitionState::read(&mut saved.value.strip_prefix(&[PARTITION_KIND])?)?;
        let is_valid = state.count <= state.target && state.target <= SESSION_STORES_MAX;
        is_valid.then_some(state)
    }

    pub(crate) fn from_log(log: &Log) -> Option<PartitionState> {
        log.states()
            .get(&state_name(0)[..])
            .and_then(PartitionState::from_saved)
    }
}

impl Partition {
    /// `created` is the stream's creation time.
    pub(crate) fn new(index: u8, log: &Log, created: u64) -> Partition {
        let single_store = PartitionState {
            family: created,
            count: 1,
            target: 1,
            ..PartitionState::default()
        };
        let state = match PartitionState::from_log(log) {
            Some(state) => state,
            None if index == 0 => single_store,
            None => PartitionState::default(),
        };
        Partition {
            index,
            state,
            id: state.family % SECOND + 1,
        }
    }

    #[inline]
    pub(crate) fn layout(&self) -> Layout {
        match self.state {
            PartitionState { count: ..=1, .. } => Layout::ONE,
            PartitionState { family, count, .. } => Layout { family, count },
        }
    }

    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        self.state.count == self.state.target && self.index < self.state.count
    }

    pub(crate) fn is_receiving(&self) -> bool {
        (self.state.count..self.state.target).contains(&self.index)
    }

    #[inline]
    pub(crate) fn owns(&self, subject: &[u8]) -> bool {
        self.layout().store_of(subject) == self.index
    }

    /// The store that will own a topic once the current spreading (the redistribution of topics
    /// over more stores) completes.
    pub(crate) fn next_owner_of(&self, subject: &[u8]) -> u8 {
        jump_hash(self.state.target, subject)
    }

    pub(crate) fn save(&self, log: &mut ServiceLog<'_>) {
        let mut value = vec![PARTITION_KIND];
        self.state.write(&mut value);
        log.put_state(&state_name(0), &value);
    }

    pub(crate) fn set_site(&mut self, site: u32) {
        self.id = envelope::store_id_at(site, self.id);
    }

    /// Whether this store may exchange messages with the stores of other JetStreams.
    #[inline]
    pub(crate) fn has_peers(&self) -> bool {
        envelope::site_of(self.id) != 0
    }

    /// The id by which other JetStreams distinguish this store. `id` is shared by the account's
    /// stores.
    pub(crate) fn peer_id(&self) -> u64 {
        self.id + u64::from(self.index)
    }

    /// Adopts the first store's id. All stores of an account share it, so devices can recognize
    /// their messages.
    pub(crate) fn adopt_id(&mut self) {
        let local_id = self.state.family % SECOND + 1;
        self.id = self.id & !u64::from(u32::MAX) | local_id;
    }

    #[inline]
    pub(crate) fn addressees<'a>(&self, block: &'a [u8]) -> Addressees<'a> {
        if !self.has_peers() {
            return Addressees::default();
        }
        let found = headers::iter(block).find(|(name, _)| *name == GROUPS_HEADER.as_bytes());
        Addressees(found.map_or(&[], |(_, value)| value))
    }

    /// Whether the retained message stored under the log subject `name` now belongs to another
    /// store.
    pub(crate) fn has_transferred(&self, name: &[u8]) -> bool {
        (name.strip_prefix(RETAINED)).is_some_and(|subject| !self.owns(subject))
    }

    pub(crate) fn accepts_transfer_from(&self, sender: u8) -> bool {
        self.is_receiving() && sender < SESSION_STORES_MAX && self.state.received & 1 << sender == 0
    }
}
