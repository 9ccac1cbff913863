//! All sessions of a store, indexed by client id, by connection and by their number in the log.
//! *Hot path.*
//!
//! Invariants
//! - Each index contains exactly the sessions that have its kind of key.
//! - A persistent session changes only through [`Note`]s, its change records in the log, both
//!   during recovery and at run time.

use super::{Address, DurableState, Session, SessionKey};
use crate::call_context::Io;
use crate::store_protocol::records::{ADDITION, Addition, Note, Record, to_bytes};
use crate::store_protocol::stream_schema::{state_name, state_number};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::BuildHasher;
use std::num::NonZeroU64;
use std::ops::{Index, IndexMut};
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::Sequence;
use trunkline_protocols::protocol::mqtt::Reason;

/// The estimated memory of a will's state, without its client id and will.
const WILL_STATE_BYTES: u64 = 192;

#[derive(Debug, Default)]
pub(crate) struct SessionTable {
    hasher: KeyedHasher,
    slab: Slab<Session>,
    by_id: KeyTable,
    /// The connected sessions, by connection token.
    by_token: KeyTable,
    /// The sessions that are in the log.
    pub(crate) by_number: BTreeMap<u64, SessionKey>,
    /// The size of the wills that are saved for sessions without a queue, by state number.
    will_sizes: BTreeMap<NonZeroU64, u64>,
    /// The sum of `will_sizes`.
    pub(crate) will_bytes: u64,
    /// The highest session number that is in use, or that anything still refers to.
    pub(crate) last_number: u64,
    /// Whether recovery found a session that it could not read.
    pub(crate) has_unreadable: bool,
    /// The notes of the current call, by session number.
    pending_notes: BTreeMap<u64, Vec<u8>>,
    /// The sessions' timers, in nanoseconds of the monotonic clock.
    pub(super) timers: BTreeSet<(u64, SessionKey)>,
    /// The sessions that may be able to send. Some may have ended.
    pub(crate) ready: VecDeque<SessionKey>,
}

impl SessionTable {
    pub(crate) fn new(seed: u64) -> SessionTable {
        SessionTable {
            hasher: KeyedHasher::with_seed(seed),
            ..SessionTable::default()
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slab.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionKey, &Session)> {
        self.slab.iter()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, key: SessionKey) -> Option<&mut Session> {
        self.slab.get_mut(key)
    }

    /// Sets a session's address to that of the connection that has its token.
    pub(crate) fn connect(&mut self, key: SessionKey, address: Address) {
        let session = &mut self.slab[key];
        session.address = Some(address);
        self.by_token
            .insert(self.hasher.hash_one(session.token), key);
    }

    /// Clears a session's address, and returns the old one.
    pub(crate) fn disconnect(&mut self, key: SessionKey) -> Option<Address> {
        let session = &mut self.slab[key];
        self.by_token
            .remove(self.hasher.hash_one(session.token), key);
        session.address.take()
    }

    pub(crate) fn remove(&mut self, key: SessionKey, log: &mut ServiceLog<'_>) -> Session {
        self.remove_will_state(key, log);
        let session = self
            .slab
            .remove(key)
            .expect("a session is removed only once");

        self.by_id.remove(self.hasher.hash_bytes(&session.id), key);
        if let Some(durable) = &session.durable {
            self.by_number.remove(&durable.number);
            self.pending_notes.remove(&durable.number);
            log.remove_state(&state_name(durable.number));
        }
        session
    }

    /// Writes the notes of the current call to the log.
    #[inline]
    pub(crate) fn write_notes(&mut self, log: &mut ServiceLog<'_>) {
        for (number, notes) in std::mem::take(&mut self.pending_notes) {
            log.change_state(&state_name(number), &notes);
        }
    }

    pub(crate) fn find_by_id(&self, id: &[u8]) -> Option<SessionKey> {
        let hash = self.hasher.hash_bytes(id);
        self.by_id.find(hash, |key| *self[key].id == *id)
    }

    /// The session that the connection with this token owns.
    #[inline]
    pub(crate) fn find_by_token(&self, token: u64) -> Option<SessionKey> {
        let hash = self.hasher.hash_one(token);
        self.by_token.find(hash, |key| self[key].token == token)
    }

    pub(crate) fn insert(&mut self, session: Session) -> SessionKey {
        let hash = self.hasher.hash_bytes(&session.id);
        let number = session.durable.as_ref().map(|durable| durable.number);
        let key = self.slab.insert(session);
        self.by_id.insert(hash, key);
        if let Some(number) = number {
            self.by_number.insert(number, key);
        }
        self.count_will_state(key);
        key
    }

    /// Returns an unused state number.
    pub(crate) fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Creates a session. The caller must save a persistent one.
    pub(crate) fn create(&mut self, id: &[u8], is_persistent: bool, io: &Io<'_>) -> SessionKey {
        let key = self.insert(Session {
            id: id.into(),
            ..Session::default()
        });
        if is_persistent {
            // `false`: the session is not transient, and so outlives its connection.
            self.make_durable(key, false, io);
        }
        key
    }

    /// Assigns a session a number in the log. The caller must save it.
    pub(crate) fn make_durable(&mut self, key: SessionKey, is_transient: bool, io: &Io<'_>) {
        // The session's state replaces that of its will.
        let will_state = self.take_will_state(key);
        let number = will_state.unwrap_or_else(|| self.new_number());
        let durable = DurableState {
            number,
            is_transient,
            next: io.log.next_sequence(),
            ..DurableState::default()
        };

        let previous = self[key].durable.replace(Box::new(durable));
        assert!(previous.is_none(), "a session has one state");
        self.by_number.insert(number, key);
    }

    pub(crate) fn keys(&self) -> Vec<SessionKey> {
        self.iter().map(|(key, _)| key).collect()
    }

    /// Applies a change to a session and, if the session is in the log, buffers the note for
    /// writing.
    pub(crate) fn record(&mut self, key: SessionKey, note: Note<'_>) {
        let session = &mut self.slab[key];
        session.apply(&note);
        if let Some(durable) = &session.durable {
            note.write(self.pending_notes.entry(durable.number).or_default());
        }
    }

    /// Records a newer kind of change. It is stored as an unsubscription, which earlier versions
    /// ignore.
    pub(crate) fn record_addition(&mut self, key: SessionKey, addition: &Addition<'_>) {
        let group = ADDITION;
        let pattern = &*to_bytes(addition);
        self.record(key, Note::Unsubscribed { group, pattern });
    }

    /// Writes a session's full state, which replaces its earlier notes. A clean session without a
    /// queue is saved only while it has a will.
    pub(crate) fn save(&mut self, key: SessionKey, log: &mut ServiceLog<'_>) {
        let session = &self.slab[key];
        if let Some(durable) = &session.durable {
            self.pending_notes.remove(&durable.number);
            log.put_state(&state_name(durable.number), &session.snapshot());
            return;
        }

        self.remove_will_state(key, log);
        if self[key].will.is_some() {
            let number = self.new_number();
            self[key].will_state = NonZeroU64::new(number);
            self.count_will_state(key);
            log.put_state(&state_name(number), &self[key].snapshot());
        }
    }

    /// Adds a session's saved will, if any, to `will_bytes`.
    fn count_will_state(&mut self, key: SessionKey) {
        let session = &self.slab[key];
        if let Some(number) = session.will_state {
            let will_len = session.will.as_deref().map_or(0, <[u8]>::len);
            let bytes = WILL_STATE_BYTES + (session.id.len() + will_len) as u64;
            self.will_sizes.insert(number, bytes);
            self.will_bytes += bytes;
        }
    }

    /// Detaches a session from the state of its will, and returns the number of that state.
    fn take_will_state(&mut self, key: SessionKey) -> Option<u64> {
        let number = self[key].will_state.take()?;
        self.will_bytes -= self
            .will_sizes
            .remove(&number)
            .expect("a saved will is counted");
        Some(number.get())
    }

    fn remove_will_state(&mut self, key: SessionKey, log: &mut ServiceLog<'_>) {
        if let Some(number) = self.take_will_state(key) {
            log.remove_state(&state_name(number));
        }
    }

    /// Returns the state called `name` as a single snapshot, without deltas.
    pub(crate) fn state_snapshot(&self, name: &[u8]) -> Option<Vec<u8>> {
        let key = self.by_number.get(&state_number(name)?)?;
        Some(self[*key].snapshot())
    }

    /// Whether a message belongs in a session's queue.
    pub(crate) fn wants(&self, key: SessionKey, subject: &[u8], sequence: Sequence) -> bool {
        let durable = self[key].durable.as_ref();
        durable.is_some_and(|durable| {
            durable.next <= sequence && durable.matching(subject, sequence).next().is_some()
        })
    }

    pub(crate) fn is_persistent(&self, key: SessionKey) -> bool {
        let durable = self[key].durable.as_ref();
        !durable
            .expect("only durable sessions have patterns")
            .is_transient
    }

    /// Handles a `PUBREL`, which frees the packet identifier of a QoS 2 publish.
    pub(crate) fn free_id(&mut self, key: SessionKey, id: u16) -> Reason {
        let durable = self[key].durable.as_ref();
        if !durable.is_some_and(|durable| durable.accepted.contains(&id)) {
            return Reason::ID_NOT_FOUND;
        }
        self.record(key, Note::Freed { id });
        Reason::SUCCESS
    }

    pub(crate) fn check_invariants(&self) {
        let Self {
            by_id,
            by_token,
            by_number,
            will_sizes,
            will_bytes,
            last_number,
            timers,
            ready,
            // No invariants to check.
            hasher: _,
            slab: _,
            has_unreadable: _,
            pending_notes: _,
        } = self;

        let mut connected = 0;
        let mut in_log = 0;
        let mut timer_count = 0;
        for (key, session) in self.iter() {
            session.check_invariants();
            assert_eq!(
                self.find_by_id(&session.id),
                Some(key),
                "a client id has one session"
            );

            connected += usize::from(session.address.is_some());
            if let Some(durable) = &session.durable {
                assert_eq!(by_number.get(&durable.number), Some(&key));
                assert!(durable.number <= *last_number, "no number is used twice");
                in_log += 1;
            }

            if session.timer_at != 0 {
                assert!(timers.contains(&(session.timer_at, key)), "a timer is set");
                timer_count += 1;
            }

            assert!(
                !session.is_ready || ready.contains(&key),
                "a ready session gets its turn"
            );
            for partner in self.partners(key) {
                assert!(
                    self.partners(partner).any(|other| other == key),
                    "partners list each other"
                );
            }
        }

        let with_will_state = self
            .iter()
            .filter(|(_, session)| session.will_state.is_some());
        assert_eq!(will_sizes.len(), with_will_state.count());
        assert_eq!(*will_bytes, will_sizes.values().sum::<u64>());
        assert_eq!(by_id.len(), self.len());
        assert_eq!(by_token.len(), connected);
        assert_eq!(by_number.len(), in_log);
        assert_eq!(timers.len(), timer_count);
    }
}

impl Index<SessionKey> for SessionTable {
    type Output = Session;

    #[inline]
    fn index(&self, key: SessionKey) -> &Session {
        &self.slab[key]
    }
}

impl IndexMut<SessionKey> for SessionTable {
    #[inline]
    fn index_mut(&mut self, key: SessionKey) -> &mut Session {
        &mut self.slab[key]
    }
}
