//! A shard's storage: the hosts of its streams, the coordinator, and the write-ahead log (WAL).
//!
//! An account's JetStream consists of a frontend, which takes its API requests, and a host on each
//! shard that runs some of its streams. The account always has a host on its frontend's shard. On
//! any other shard, it gets one when its first stream is placed there.
//!
//! | file | contents |
//! |---|---|
//! | `part` | the interface that a host and the coordinator share |
//! | `host` | runs an account's JetStream |
//! | `coordinator`, `cluster` | runs the coordinator; starts it, and passes it messages |
//! | `port` | a part's sink, its subscriptions, and its way to publish |
//! | `wal` | the WAL, and the results of file operations |
//! | `recovered` | streams from the store, and those whose account has no host |
//! | `setup` | the settings as hosts and the coordinator see them; the shards that they run on |
//! | `stream_moves` | moves streams to other shards |
//! | `tapping` | the archive's access to streams |
//!
//! Invariant: every call that may give a part work queues it afterwards ([`Storage::with_host`]).

mod cluster;
mod coordinator;
mod host;
mod part;
mod port;
mod recovered;
mod setup;
mod stream_moves;
mod tapping;
mod wal;

use super::Shard;
use super::common::Common;
use super::slots::{Owner, Slots};
use crate::message::ShardMessage;
use crate::session::Session;
use crate::session::role::Context;
use coordinator::ClusterCoordinator;
use host::Host;
use part::Part;
use recovered::Unhosted;
use setup::{location_of, server_settings};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_base::secrets::Secrets;
use trunkline_base::slab::Slab;
use trunkline_jetstream::host::{HostMessage, JetStreamAccount};
use wal::ShardWal;

pub use setup::{distribute_streams, frontend_shard, stream_shards};
pub use stream_moves::HostedStream;
pub use tapping::{TapCursor, TapPage};

/// A key in [`Storage::hosts`].
type HostKey = u32;

#[derive(Debug)]
pub(super) struct Storage {
    /// A host is never removed. If its account loses JetStream, it is suspended.
    hosts: Slab<Box<Host>>,
    by_account: BTreeMap<AccountId, HostKey>,
    /// Set on the first shard of a clustered server.
    coordinator: Option<Box<ClusterCoordinator>>,
    pub(super) wal: ShardWal,
    pub(super) unhosted: Unhosted,
    /// Messages that arrived before the settings that enable JetStream for their account.
    early_messages: BTreeMap<AccountId, Vec<HostMessage>>,
    /// The hosts that have received messages since the driver last collected the streams' work
    /// statistics.
    active: BTreeMap<Slot, HostKey>,
    /// The server will stop once it has transferred the leadership of its streams.
    is_leaving: bool,
    /// The server is about to stop.
    is_closing: bool,
    secrets: Secrets,
}

impl Storage {
    pub(super) fn new(shard: ShardId, secrets: Secrets) -> Storage {
        Storage {
            hosts: Slab::new(),
            by_account: BTreeMap::new(),
            coordinator: None,
            wal: ShardWal::unopened(shard),
            unhosted: Unhosted::default(),
            early_messages: BTreeMap::new(),
            active: BTreeMap::new(),
            is_leaving: false,
            is_closing: false,
            secrets,
        }
    }

    /// The host or the coordinator that holds a slot.
    #[inline]
    pub(super) fn part(&mut self, slots: &Slots, id: ConnectionId) -> Option<&mut dyn Part> {
        match slots.owner(id)? {
            Owner::Connection => None,
            Owner::Host(key) => Some(&mut *self.hosts[key]),
            Owner::Coordinator => Some(self.coordinator.as_deref_mut()?),
        }
    }

    /// The JetStream of an account, if it has a host on this shard.
    pub(super) fn account(&self, account: AccountId) -> Option<&JetStreamAccount> {
        Some(self.hosts[self.find_host(account)?].streams())
    }

    /// The accounts that have a host on this shard, starting at `from`.
    pub(super) fn accounts_from(
        &self,
        from: AccountId,
    ) -> impl Iterator<Item = (AccountId, &JetStreamAccount)> {
        self.by_account
            .range(from..)
            .map(|(account, key)| (*account, self.hosts[*key].streams()))
    }

    fn find_host(&self, account: AccountId) -> Option<HostKey> {
        self.by_account.get(&account).copied()
    }

    /// Calls a host, and queues it to run.
    fn with_host<T>(
        &mut self,
        common: &mut Common,
        key: HostKey,
        call: impl FnOnce(&mut Host, &mut Context<'_>) -> T,
    ) -> T {
        let host = &mut *self.hosts[key];
        let result = call(host, &mut common.context());
        host.enqueue(&mut common.scheduler);
        result
    }

    /// Returns an account's host on this shard, starting it if necessary. `None` if the account has
    /// no JetStream, and has never had it here.
    fn find_or_start_host(&mut self, common: &mut Common, account: AccountId) -> Option<HostKey> {
        if let Some(key) = self.find_host(account) {
            return Some(key);
        }

        let config = common.settings.accounts.get(account)?;
        let limits = config.jetstream?;
        let server = Arc::new(server_settings(&common.settings)?);
        let name = config.name.to_string();
        let location = location_of(common, &name);
        let seed = self.secrets.next_u64();
        let jetstream = if common.settings.options.is_replicated() {
            JetStreamAccount::in_cluster(account, &name, server, limits, location, seed)
        } else {
            JetStreamAccount::new(&name, server, limits, location, seed)
        };

        let key = self.hosts.next_key();
        let port = port::Port::open(common, Owner::Host(key), account);
        let mut host = Host::new(port, jetstream.with_services(crate::SERVICES));
        host.enqueue(&mut common.scheduler);
        self.hosts.insert(Box::new(host));
        self.by_account.insert(account, key);
        common.router.interest.watches.set_watched(account, true);

        // Give the host everything that has been waiting for it.
        for recovered in self.unhosted.take(&name) {
            self.inherit_or_warn(common, recovered);
        }
        for message in self.early_messages.remove(&account).unwrap_or_default() {
            self.send_to_host(common, account, message);
        }
        Some(key)
    }

    /// Starts the hosts that the settings require on this shard, and reconfigures or suspends the
    /// others. Considers only the `changed` accounts, or all if it is `None`.
    pub(super) fn apply_settings(
        &mut self,
        common: &mut Common,
        changed: Option<&BTreeSet<AccountId>>,
    ) {
        self.update_coordinator(common);

        let server = server_settings(&common.settings).map(Arc::new);
        let accounts: Vec<AccountId> = match changed {
            Some(changed) => changed.iter().copied().collect(),
            None => common.settings.accounts.iter().map(|(id, _)| id).collect(),
        };
        for account in accounts {
            if let Some(key) = self.find_host(account) {
                let config = common.settings.accounts.get(account);
                let limits = config.and_then(|config| config.jetstream);
                self.with_host(common, key, |host, context| {
                    host.configure(limits.zip(server.as_ref()), context);
                });
            } else if self.needs_host(common, account) {
                self.find_or_start_host(common, account);
            }
        }
    }

    /// Whether an account has its frontend on this shard, or something here waits for its host.
    fn needs_host(&self, common: &Common, account: AccountId) -> bool {
        let Some(config) = common.settings.accounts.get(account) else {
            return false;
        };
        let location = location_of(common, &config.name);
        location.shard == location.frontend
            || self.unhosted.contains(&config.name)
            || self.early_messages.contains_key(&account)
    }

    pub(super) fn send_to_host(
        &mut self,
        common: &mut Common,
        account: AccountId,
        message: HostMessage,
    ) {
        let key = self.find_or_start_host(common, account);

        // A stream must not move to a shard that would not run it.
        if (key.is_none() || self.is_closing)
            && let Some((to, rejection)) = message.decline_move()
        {
            return ShardMessage::Host(rejection).send(&mut common.router.lanes, to, account);
        }

        let Some(key) = key else {
            let early = self.early_messages.entry(account).or_default();
            return early.push(message);
        };
        self.mark_active(key);
        self.with_host(common, key, |host, context| {
            host.queue_host_message(message, context);
        });
    }

    /// Dispatches the Raft frames that replica links have received to the hosts of their accounts.
    /// A frame thus reaches its group in the turn in which it is read.
    pub(super) fn dispatch_frames(&mut self, common: &mut Common) {
        while let Some(arrived) = common.requests.replica_links.arrived.front() {
            if let Some(key) = self.find_host(arrived.account) {
                self.mark_active(key);
                self.with_host(common, key, Host::receive_frames);
            } else {
                common.requests.replica_links.arrived.pop_front();
            }
        }
    }

    /// Records that the owner of a slot has received messages, if it is a host.
    pub(super) fn record_activity(&mut self, slots: &Slots, id: ConnectionId) {
        if let Some(Owner::Host(key)) = slots.owner(id) {
            self.mark_active(key);
        }
    }

    fn mark_active(&mut self, key: HostKey) {
        self.active.insert(self.hosts[key].id().slot, key);
    }

    /// Notifies the parts that clients of their accounts have subscribed or unsubscribed.
    pub(super) fn notify_of_interest(&mut self, common: &mut Common) {
        while let Some((account, patterns)) = common.router.interest.watches.next_changed() {
            let part: &mut dyn Part = if common.settings.system == Some(account)
                && let Some(coordinator) = self.coordinator.as_deref_mut()
            {
                coordinator
            } else if let Some(key) = self.by_account.get(&account) {
                &mut *self.hosts[*key]
            } else {
                continue;
            };

            part.handle_interest_change(&patterns);
            part.enqueue(&mut common.scheduler);
        }
    }

    /// Has the hosts, and then the coordinator, write out their data. The WAL stops after they have
    /// run.
    pub(super) fn stop_parts(&mut self, common: &mut Common) {
        for key in self.host_keys() {
            self.with_host(common, key, Host::stop);
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.stop(&mut common.context());
            coordinator.enqueue(&mut common.scheduler);
        }
    }

    /// The keys of all hosts, in the order of their accounts.
    fn host_keys(&self) -> Vec<HostKey> {
        self.by_account.values().copied().collect()
    }

    pub(super) fn check_invariants(&self, slots: &Slots) {
        let Self {
            hosts,
            by_account,
            coordinator,
            wal,
            early_messages,
            // No invariants for these fields.
            unhosted: _,
            active: _,
            is_leaving: _,
            is_closing: _,
            secrets: _,
        } = self;

        wal.check_invariants();
        assert_eq!(hosts.len(), by_account.len());
        for (account, key) in by_account {
            let host = &hosts[*key];
            assert_eq!(slots.owner(host.id()), Some(Owner::Host(*key)));
            assert!(!early_messages.contains_key(account));
            host.streams().check_invariants();
        }
        if let Some(coordinator) = coordinator {
            coordinator.coordinator().check_invariants();
        }
    }
}

impl Shard {
    /// Starts transferring the leadership of this server's streams, because it will stop. Returns
    /// whether a stream on this shard still has a leadership to transfer or a response to send.
    pub fn hand_over_streams(&mut self) -> bool {
        if !self.storage.is_leaving {
            self.storage.is_leaving = true;
            self.storage.update_coordinator(&mut self.common);
        }

        let mut accounts = self.storage.accounts_from(AccountId::default());
        self.common.settings.options.jetstream.is_some()
            && accounts.any(|(_, jetstream)| jetstream.needs_leader_transfer(self.common.now))
    }

    /// Has the hosts respond to pending pull requests, because the server is about to stop.
    pub fn shut_down_streams(&mut self) {
        let common = &mut self.common;

        // Do this first: by the time the clients are closed, the streams and links of other shards
        // may have ended.
        let clients = self.connections.sessions.clients();
        for id in clients.map(|client| client.id()).collect::<Vec<_>>() {
            self.connections.notify(common, id, |session, context| {
                if let Session::Client(client) = session {
                    client.release_unacked_deliveries(context);
                }
            });
        }

        self.storage.is_closing = true;
        for key in self.storage.host_keys() {
            self.storage.with_host(common, key, Host::shut_down);
        }
        self.settle();
    }
}
