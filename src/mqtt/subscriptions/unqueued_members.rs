//! The members of shared subscriptions that have no queue. *Control path.*
//!
//! Such a member has a clean session or QoS 0, and gets its messages from the router. Once the
//! subscription has a queue for another member, each message would arrive on both paths. The
//! session store therefore asks unqueued members to join the queue. It also does so if another
//! session store has a queue.
//!
//! Invariant: an unqueued member always has a connection, which repeats its subscriptions on a new
//! channel.

use crate::call_context::Io;
use crate::core::Core;
use crate::federation::shared_subscriptions::{BROADCAST, send_to_peer};
use crate::sessions::table::SessionTable;
use crate::sessions::{SessionKey, Text, group_id};
use crate::store_protocol::records::{ConnectionEvent, PeerMessage, to_bytes};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::cost;

/// Memory used by one entry, excluding its two copies of the id.
const ENTRY_BYTES: u64 = 128;

#[derive(Debug, Default)]
pub(crate) struct UnqueuedMembers {
    /// Keyed by the id of the shared subscription.
    by_group: BTreeMap<Text, BTreeSet<SessionKey>>,
    by_session: BTreeMap<SessionKey, BTreeSet<Text>>,
    bytes: u64,
}

impl UnqueuedMembers {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn insert(&mut self, key: SessionKey, id: Text) {
        if self.by_session.entry(key).or_default().insert(id.clone()) {
            self.bytes += entry_bytes(&id);
            self.by_group.entry(id).or_default().insert(key);
        }
    }

    pub(super) fn remove(&mut self, key: SessionKey, group: &[u8], pattern: &[u8]) {
        if let Some(ids) = self.by_session.get_mut(&key)
            && let Some(id) = ids.take(&group_id(group, pattern)[..])
        {
            self.leave_group(key, &id);
        }
    }

    pub(crate) fn remove_session(&mut self, key: SessionKey) {
        for id in self.by_session.remove(&key).into_iter().flatten() {
            self.leave_group(key, &id);
        }
    }

    fn leave_group(&mut self, key: SessionKey, id: &[u8]) {
        let keys = self
            .by_group
            .get_mut(id)
            .expect("an unqueued member is in both maps");
        keys.remove(&key);
        if keys.is_empty() {
            self.by_group.remove(id);
        }
        self.bytes -= entry_bytes(id);
    }

    /// Registers an unqueued member, or invites it to join the queue if there already is one.
    pub(super) fn add(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        group: &[u8],
        pattern: &[u8],
        io: &Io<'_>,
    ) {
        let id = group_id(group, pattern);
        if core.sessions.find_by_id(&id).is_some() {
            return invite(core, key, group, pattern);
        }

        if core.partition.has_peers() && !self.by_group.contains_key(&id[..]) {
            let message = to_bytes(&PeerMessage::UnqueuedMembers { group, pattern });
            send_to_peer(core, BROADCAST, &message, io);
        }
        self.insert(key, id.into());
    }

    /// Invites all unqueued members to join a shared subscription's new queue. The queue may be in
    /// this session store or in another.
    pub(crate) fn invite_all(
        &mut self,
        core: &mut Core,
        group: &[u8],
        pattern: &[u8],
        io: &Io<'_>,
    ) {
        let keys = self.by_group.get(&group_id(group, pattern)[..]);
        for key in keys.cloned().unwrap_or_default() {
            io.log.meter.count(cost::LOOKUP);
            self.remove(key, group, pattern);
            invite(core, key, group, pattern);
        }
    }

    pub(super) fn check_invariants(&self, sessions: &SessionTable) {
        let Self {
            by_group,
            by_session,
            bytes: total_bytes,
        } = self;

        let mut bytes = 0;
        for (id, members) in by_group {
            for key in members {
                assert!(
                    sessions[*key].address.is_some(),
                    "an unqueued member is connected"
                );
                assert!(by_session[key].contains(id));
                bytes += entry_bytes(id);
            }
        }
        assert_eq!(*total_bytes, bytes);
    }
}

fn invite(core: &mut Core, key: SessionKey, group: &[u8], pattern: &[u8]) {
    core.notify(key, |handle| ConnectionEvent::Join {
        handle,
        group,
        pattern,
    });
}

fn entry_bytes(id: &[u8]) -> u64 {
    ENTRY_BYTES + 2 * id.len() as u64
}
