//! The sessions of a shard's connections, by slot. *Hot path.*
//!
//! ```text
//! Vacant ──insert──► Open ──start_closing──► Closing
//!   ▲                                           │ socket_closed and subscriptions_ended,
//!   └───────────── the slot is freed ◄──────────┘ in either order
//! ```
//!
//! Invariant: a slot belongs to its connection until the driver has closed the socket and the
//! session's last subscription has ended.

use super::slots::Slots;
use crate::session::Session;
use crate::session::description::ClientView;
use crate::session::route::Route;
use trunkline_base::ids::{ClientNumber, ConnectionId, Slot};

#[derive(Debug, Default)]
pub(super) struct SessionTable {
    entries: Vec<Entry>,
}

/// The current or last connection in a slot.
#[derive(Debug, Default)]
struct Entry {
    state: State,
    generation: u32,
    /// The version of the settings that the session follows.
    settings_version: u32,
    /// The shard's count of complete pushes to other shards, as of the session's last step.
    last_step_push: u64,
}

#[derive(Debug, Default)]
enum State {
    /// The slot is free, or belongs to storage.
    #[default]
    Vacant,
    Open(Session),
    Closing(Closing),
}

/// A connection whose session has ended.
#[derive(Debug)]
struct Closing {
    has_socket: bool,
    has_subscriptions: bool,
}

impl SessionTable {
    /// Inserts a session, which follows version `settings_version` of the settings.
    pub(super) fn insert(&mut self, session: Session, settings_version: u32) {
        let id = session.id();
        if self.entries.len() <= id.slot.index() {
            self.entries
                .resize_with(id.slot.index() + 1, Entry::default);
        }

        let entry = &mut self.entries[id.slot.index()];
        assert!(matches!(entry.state, State::Vacant), "the slot is free");
        entry.state = State::Open(session);
        entry.generation = id.generation;
        entry.settings_version = settings_version;
    }

    #[inline]
    fn entry(&self, id: ConnectionId) -> Option<&Entry> {
        let entry = self.entries.get(id.slot.index())?;
        (entry.generation == id.generation).then_some(entry)
    }

    #[inline]
    fn entry_mut(&mut self, id: ConnectionId) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(id.slot.index())?;
        (entry.generation == id.generation).then_some(entry)
    }

    /// The session of a connection, unless it has ended.
    #[inline]
    pub(super) fn get(&self, id: ConnectionId) -> Option<&Session> {
        self.entry(id)?.session()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Session> {
        match &mut self.entry_mut(id)?.state {
            State::Open(session) => Some(session),
            State::Vacant | State::Closing(_) => None,
        }
    }

    /// Returns a session that is about to take a step. Records the shard's count of complete
    /// pushes, because the step's messages for other shards have all left only after the next one.
    #[inline]
    pub(super) fn start_step(&mut self, id: ConnectionId, pushes: u64) -> Option<&mut Session> {
        let entry = self.entry_mut(id)?;
        let State::Open(session) = &mut entry.state else {
            return None;
        };
        entry.last_step_push = pushes;
        Some(session)
    }

    /// The shard's push count as of the session's last step.
    pub(super) fn last_step_push(&self, id: ConnectionId) -> u64 {
        self.entries[id.slot.index()].last_step_push
    }

    /// The session in a slot, unless it has ended.
    pub(super) fn in_slot(&self, slot: Slot) -> Option<&Session> {
        self.entries.get(slot.index())?.session()
    }

    pub(super) fn route(&self, id: ConnectionId) -> Option<&Route> {
        self.get(id)?.as_route()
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
        session
            .describe()
            .or_else(|| session.as_route()?.describe_leaf())
    }

    /// Iterates over all sessions, which is slow if there are many.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Session> {
        self.entries.iter().filter_map(Entry::session)
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = ClientView<'_>> {
        self.iter().filter_map(|session| session.describe())
    }

    pub(super) fn find_client(&self, number: ClientNumber) -> Option<ClientView<'_>> {
        self.clients().find(|client| client.number() == number)
    }

    /// Whether the slot still belongs to this connection.
    #[inline]
    pub(super) fn is_current(&self, id: ConnectionId) -> bool {
        self.entry(id)
            .is_some_and(|entry| !matches!(entry.state, State::Vacant))
    }

    /// Whether the driver has not closed the socket of this connection yet.
    pub(super) fn has_socket(&self, id: ConnectionId) -> bool {
        self.entry(id).is_some_and(|entry| match &entry.state {
            State::Vacant => false,
            State::Open(_) => true,
            State::Closing(closing) => closing.has_socket,
        })
    }

    /// Records that a connection's session follows this version of the settings. Returns whether
    /// that is a change.
    pub(super) fn set_settings_version(&mut self, id: ConnectionId, version: u32) -> bool {
        let current = &mut self.entries[id.slot.index()].settings_version;
        std::mem::replace(current, version) != version
    }

    /// Gives a connection another role.
    pub(super) fn convert(&mut self, id: ConnectionId, convert: impl FnOnce(Session) -> Session) {
        if let Some(session) = self.start_closing(id) {
            self.entries[id.slot.index()].state = State::Open(convert(session));
        }
    }

    /// Removes a connection's session, and marks its slot as closing.
    pub(super) fn start_closing(&mut self, id: ConnectionId) -> Option<Session> {
        let state = &mut self.entry_mut(id)?.state;
        let closing = State::Closing(Closing {
            has_socket: true,
            has_subscriptions: true,
        });
        match std::mem::replace(state, closing) {
            State::Open(session) => Some(session),
            ended => {
                *state = ended;
                None
            }
        }
    }

    /// Records that the driver has closed the socket.
    pub(super) fn socket_closed(&mut self, id: ConnectionId, slots: &mut Slots) {
        assert!(self.has_socket(id), "a slot is released once");
        self.closing_mut(id).has_socket = false;
        self.free_if_unused(id, slots);
    }

    /// Records that the last subscription of a closing connection has ended.
    pub(super) fn subscriptions_ended(&mut self, id: ConnectionId, slots: &mut Slots) {
        self.closing_mut(id).has_subscriptions = false;
        self.free_if_unused(id, slots);
    }

    fn closing_mut(&mut self, id: ConnectionId) -> &mut Closing {
        match &mut self.entries[id.slot.index()].state {
            State::Closing(closing) => closing,
            State::Vacant | State::Open(_) => {
                unreachable!("a session ends before its slot is free")
            }
        }
    }

    fn free_if_unused(&mut self, id: ConnectionId, slots: &mut Slots) {
        let closing = self.closing_mut(id);
        if !closing.has_socket && !closing.has_subscriptions {
            self.entries[id.slot.index()].state = State::Vacant;
            slots.free(id);
        }
    }
}

impl Entry {
    #[inline]
    fn session(&self) -> Option<&Session> {
        match &self.state {
            State::Open(session) => Some(session),
            State::Vacant | State::Closing(_) => None,
        }
    }
}
