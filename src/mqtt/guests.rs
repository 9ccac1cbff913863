//! The members of shared subscriptions that have no queue. *Control path.*
//!
//! Such a *guest* has a clean session or QoS 0, and gets its messages from the router. Once the
//! subscription has a queue, for another member, each message would come on both ways. So the
//! session store asks the guests to join the queue. It also does if another session store has one
//! (`sharing`).
//!
//! Invariant: a guest has a connection, which names its subscriptions again on a new channel.

use super::records::{News, Word, packed};
use super::session::{Text, group_id};
use super::sharing::ALL;
use super::{Io, Key, SessionStore};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::price;

/// What an entry takes beside its two copies of the id.
const ENTRY_BYTES: u64 = 128;

#[derive(Debug, Default)]
pub(super) struct Guests {
    /// By the ids of the shared subscriptions.
    by_group: BTreeMap<Text, BTreeSet<Key>>,
    by_session: BTreeMap<Key, BTreeSet<Text>>,
    bytes: u64,
}

impl Guests {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn insert(&mut self, key: Key, id: Text) {
        if self.by_session.entry(key).or_default().insert(id.clone()) {
            self.bytes += bytes_of(&id);
            self.by_group.entry(id).or_default().insert(key);
        }
    }

    pub(super) fn remove(&mut self, key: Key, group: &[u8], pattern: &[u8]) {
        if let Some(ids) = self.by_session.get_mut(&key)
            && let Some(id) = ids.take(&group_id(group, pattern)[..])
        {
            self.leave_group(key, &id);
        }
    }

    pub(super) fn remove_all_of(&mut self, key: Key) {
        for id in self.by_session.remove(&key).into_iter().flatten() {
            self.leave_group(key, &id);
        }
    }

    fn leave_group(&mut self, key: Key, id: &[u8]) {
        let keys = self.by_group.get_mut(id).expect("a guest is in both maps");
        keys.remove(&key);
        if keys.is_empty() {
            self.by_group.remove(id);
        }
        self.bytes -= bytes_of(id);
    }
}

fn bytes_of(id: &[u8]) -> u64 {
    ENTRY_BYTES + 2 * id.len() as u64
}

impl SessionStore {
    pub(super) fn add_guest(&mut self, key: Key, group: &[u8], pattern: &[u8], io: &Io<'_>) {
        let id = group_id(group, pattern);
        if self.with_id(&id).is_some() {
            return self.invite(key, group, pattern);
        } else if self.has_peers() && !self.guests.by_group.contains_key(&id[..]) {
            self.send_word(ALL, &packed(&Word::Guests { group, pattern }), io);
        }
        self.guests.insert(key, id.into());
    }

    /// A shared subscription has got a queue, here or at another session store.
    pub(super) fn invite_guests(&mut self, group: &[u8], pattern: &[u8], io: &Io<'_>) {
        let keys = self.guests.by_group.get(&group_id(group, pattern)[..]);
        for key in keys.cloned().unwrap_or_default() {
            io.log.meter.count(price::LOOK_UP);
            self.guests.remove(key, group, pattern);
            self.invite(key, group, pattern);
        }
    }

    fn invite(&mut self, key: Key, group: &[u8], pattern: &[u8]) {
        self.tell(key, |handle| News::Join {
            handle,
            group,
            pattern,
        });
    }
}
