//! The slot table that maps a shard's connections to their sessions. *Hot path.*
//!
//! ```text
//! free ──insert──► Open ──start_closing──► Closing
//!   ▲                                         │ socket_closed and subscriptions_ended,
//!   └──────────── generation + 1 ◄────────────┘ in either order
//! ```
//!
//! Invariants
//! - A slot belongs to its connection until the driver has closed the socket and the session's last
//!   subscription has ended.
//! - A stale [`ConnectionId`] finds nothing, because the slot's next connection has a different
//!   `generation`.

use crate::session::Session;
use crate::session::description::ClientView;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::slab::Slab;

/// The connections of a shard, by slot.
#[derive(Debug, Default)]
pub(super) struct Slots {
    entries: Slab<Entry>,
    meta: Vec<SlotMeta>,
}

#[derive(Debug)]
enum Entry {
    Open(Session),
    Closing(Closing),
}

/// A connection whose session has ended.
#[derive(Debug)]
struct Closing {
    has_socket: bool,
    has_subscriptions: bool,
}

/// Metadata about the current or last connection in a slot.
#[derive(Clone, Copy, Debug, Default)]
struct SlotMeta {
    /// The slot's generation: how often it has been used before.
    generation: u32,
    /// The version of the settings that the session follows.
    settings_version: u32,
    /// The shard's count of complete pushes to other shards, as of the session's last step.
    last_step_push: u64,
}

impl Slots {
    /// The ID that the next connection will get.
    pub(super) fn next_id(&mut self) -> ConnectionId {
        let slot = Slot(self.entries.next_key());
        if self.meta.len() <= slot.index() {
            self.meta.resize(slot.index() + 1, SlotMeta::default());
        }
        self.id_of(slot)
    }

    /// Inserts the session for [`Slots::next_id`], which follows version `settings_version` of the
    /// settings.
    pub(super) fn insert(&mut self, session: Session, settings_version: u32) {
        let id = session.id();
        let slot = Slot(self.entries.insert(Entry::Open(session)));
        assert_eq!(slot, id.slot, "the session has the name of its slot");
        self.meta[slot.index()].settings_version = settings_version;
    }

    /// The session of a connection, unless it has ended.
    #[inline]
    pub(super) fn get(&self, id: ConnectionId) -> Option<&Session> {
        self.in_slot(id.slot)
            .filter(|_| self.matches_generation(id))
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Session> {
        if !self.matches_generation(id) {
            return None;
        }
        match self.entries.get_mut(id.slot.0) {
            Some(Entry::Open(session)) => Some(session),
            Some(Entry::Closing(_)) | None => None,
        }
    }

    /// Returns a session that is about to take a step. Records the shard's count of complete
    /// pushes, because the step's messages for other shards have all left only after the next one.
    #[inline]
    pub(super) fn start_step(&mut self, id: ConnectionId, pushes: u64) -> Option<&mut Session> {
        if !self.matches_generation(id) {
            return None;
        }
        let Some(Entry::Open(session)) = self.entries.get_mut(id.slot.0) else {
            return None;
        };
        self.meta[id.slot.index()].last_step_push = pushes;
        Some(session)
    }

    /// The shard's push count as of the session's last step.
    pub(super) fn last_step_push(&self, id: ConnectionId) -> u64 {
        self.meta[id.slot.index()].last_step_push
    }

    /// The session in a slot, unless it has ended.
    pub(super) fn in_slot(&self, slot: Slot) -> Option<&Session> {
        match self.entries.get(slot.0) {
            Some(Entry::Open(session)) => Some(session),
            Some(Entry::Closing(_)) | None => None,
        }
    }

    /// The monitoring view of the client in a slot.
    pub(super) fn client_in(&self, slot: Slot) -> Option<ClientView<'_>> {
        self.in_slot(slot)?.describe()
    }

    /// The monitoring view of a connection's client.
    pub(super) fn client(&self, id: ConnectionId) -> Option<ClientView<'_>> {
        self.get(id)?.describe()
    }

    /// The client or the leaf node in a slot. `/connz` lists both.
    pub(super) fn client_or_leaf_in(&self, slot: Slot) -> Option<ClientView<'_>> {
        let session = self.in_slot(slot)?;
        let leaf = || session.as_route()?.describe_leaf();
        session.describe().or_else(leaf)
    }

    /// Iterates over all clients, which is slow if there are many.
    pub(super) fn clients(&self) -> impl Iterator<Item = ClientView<'_>> {
        (0..self.bound()).filter_map(|slot| self.client_in(Slot(slot)))
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// An exclusive upper bound on the slots in use.
    pub(super) fn bound(&self) -> u32 {
        self.entries.key_bound()
    }

    /// The ID of the current connection in a slot, or of the next one if the slot is free.
    pub(super) fn id_of(&self, slot: Slot) -> ConnectionId {
        ConnectionId {
            slot,
            generation: self.meta[slot.index()].generation,
        }
    }

    #[inline]
    fn matches_generation(&self, id: ConnectionId) -> bool {
        let meta = self.meta.get(id.slot.index());
        meta.is_some_and(|meta| meta.generation == id.generation)
    }

    /// Whether the slot still belongs to this connection.
    #[inline]
    pub(super) fn is_current(&self, id: ConnectionId) -> bool {
        self.matches_generation(id) && self.entries.get(id.slot.0).is_some()
    }

    /// Whether the driver has not closed the socket of this connection yet.
    pub(super) fn has_socket(&self, id: ConnectionId) -> bool {
        let is_open = |entry: &Entry| match entry {
            Entry::Open(_) => true,
            Entry::Closing(closing) => closing.has_socket,
        };
        self.matches_generation(id) && self.entries.get(id.slot.0).is_some_and(is_open)
    }

    /// Records that a connection's session follows this version of the settings. Returns whether
    /// that is a change.
    pub(super) fn set_settings_version(&mut self, id: ConnectionId, version: u32) -> bool {
        let current = &mut self.meta[id.slot.index()].settings_version;
        std::mem::replace(current, version) != version
    }

    /// Gives a connection another role.
    pub(super) fn convert(&mut self, id: ConnectionId, convert: impl FnOnce(Session) -> Session) {
        if let Some(session) = self.start_closing(id) {
            self.entries[id.slot.0] = Entry::Open(convert(session));
        }
    }

    /// Removes a connection's session, and marks its slot as closing.
    pub(super) fn start_closing(&mut self, id: ConnectionId) -> Option<Session> {
        let entry = self.entries.get_mut(id.slot.0)?;
        if !matches!(entry, Entry::Open(session) if session.id() == id) {
            return None;
        }
        let closing = Entry::Closing(Closing {
            has_socket: true,
            has_subscriptions: true,
        });
        match std::mem::replace(entry, closing) {
            Entry::Open(session) => Some(session),
            Entry::Closing(_) => None,
        }
    }

    /// Records that the driver has closed the socket.
    pub(super) fn socket_closed(&mut self, id: ConnectionId) {
        assert!(self.is_current(id), "a slot is released once");
        let closing = self.closing_mut(id);
        assert!(closing.has_socket, "a slot is released once");
        closing.has_socket = false;
        self.free_if_unused(id);
    }

    /// Records that the last subscription of a closing connection has ended.
    pub(super) fn subscriptions_ended(&mut self, id: ConnectionId) {
        self.closing_mut(id).has_subscriptions = false;
        self.free_if_unused(id);
    }

    fn closing_mut(&mut self, id: ConnectionId) -> &mut Closing {
        match self.entries.get_mut(id.slot.0) {
            Some(Entry::Closing(closing)) => closing,
            Some(Entry::Open(_)) | None => unreachable!("a session ends before its slot is free"),
        }
    }

    fn free_if_unused(&mut self, id: ConnectionId) {
        let closing = self.closing_mut(id);
        if !closing.has_socket && !closing.has_subscriptions {
            self.entries.remove(id.slot.0);
            self.meta[id.slot.index()].generation = id.generation.wrapping_add(1);
        }
    }
}
