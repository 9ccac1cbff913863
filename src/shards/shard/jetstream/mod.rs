//! The accounts whose streams live on this shard, and the messages for socketless sessions.
//!
//! An account's JetStream consists of a frontend, which takes its API requests, and a host on each
//! shard that runs some of its streams. A hash of the account's name determines the frontend's
//! shard, so all shards know it without coordination. The account always has a session there
//! (`session::jetstream`). On any other shard, the account gets a session when its first stream is
//! placed there.

mod cluster;
mod frames;
mod stream_moves;
mod tapping;
mod wal;

use crate::message::ShardMessage;
use crate::session::Session;
use crate::session::jetstream::JetStreamSession;
use crate::session::role::{Context, FileCompletion, WalRequest};
use crate::session::settings::Settings;
use crate::shard::Shard;
use crate::shard::sessions::Sessions;
use crate::shard::slots::Slots;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_base::log::Level;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_configuration::config::{Options, Placement};
use trunkline_jetstream::api::Server;
use trunkline_jetstream::catalog::ClaimStatus;
use trunkline_jetstream::config::ServerLimits;
use trunkline_jetstream::consumer::AckFormat;
use trunkline_jetstream::host::{
    HostMessage, JetStreamAccount, Location, PurgeProgress, RecoveredPart, StreamShards, distribute,
};
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::json::{Nanos, UnknownFields};
use trunkline_jetstream::restored::Restored;
use trunkline_log::{Log, StreamDirectory};
use trunkline_wal::Deferral;
use wal::ShardWal;

pub use crate::session::placement::frontend_shard;
pub use stream_moves::HostedStream;
pub use tapping::{TapCursor, TapPage};

/// The JetStream sessions on this shard.
#[derive(Debug)]
pub(super) struct JetStreamAccounts {
    by_account: BTreeMap<AccountId, ConnectionId>,
    /// Stored streams whose accounts have no session yet, by account name.
    waiting: BTreeMap<String, Vec<RecoveredPart>>,
    /// Messages that arrived before the settings that enable JetStream for their account.
    early_messages: BTreeMap<AccountId, Vec<HostMessage>>,
    /// Sessionless streams whose files are being removed, by ID.
    purging: BTreeMap<StreamId, RecoveredPart>,
    /// The accounts for which such a removal failed. An entry stays until the next purge step
    /// reports the failure.
    failed_purges: BTreeSet<String>,
    pub(super) wal: ShardWal,
    /// The sessions that have received messages since the driver last collected the streams' work
    /// statistics.
    active: BTreeSet<Slot>,
    /// The server will stop once it has transferred the leadership of its streams.
    is_leaving: bool,
    /// The server is about to stop.
    is_closing: bool,
    /// Set on the first shard of a clustered server.
    coordinator: Option<ConnectionId>,
    secrets: Secrets,
}

/// A placeholder connection that owns the file operations of streams without a session.
const NO_SESSION: ConnectionId = ConnectionId {
    slot: Slot(u32::MAX),
    generation: 0,
};

/// Maximum number of sessionless streams whose files are removed concurrently.
const MAX_CONCURRENT_PURGES: usize = 8;

impl JetStreamAccounts {
    pub(super) fn new(shard: ShardId, secrets: Secrets) -> JetStreamAccounts {
        JetStreamAccounts {
            by_account: BTreeMap::new(),
            waiting: BTreeMap::new(),
            early_messages: BTreeMap::new(),
            purging: BTreeMap::new(),
            failed_purges: BTreeSet::new(),
            wal: ShardWal::unopened(shard),
            active: BTreeSet::new(),
            is_leaving: false,
            is_closing: false,
            coordinator: None,
            secrets,
        }
    }

    /// The JetStream sessions on this shard, starting at `account`.
    pub(super) fn iter_from<'a>(
        &'a self,
        account: AccountId,
        slots: &'a Slots,
    ) -> impl Iterator<Item = (AccountId, &'a JetStreamAccount)> {
        let jetstream_accounts = self.by_account.range(account..);
        jetstream_accounts.filter_map(|(account, id)| Some((*account, slots.get(*id)?.streams()?)))
    }

    /// Iterates over the accounts whose streams are waiting for a session, in name order, starting
    /// after `account`.
    pub(super) fn waiting_after(
        &self,
        account: &str,
    ) -> impl Iterator<Item = (&str, &[RecoveredPart])> {
        let range = (Bound::Excluded(account), Bound::Unbounded);
        let waiting = self.waiting.range::<str, _>(range);
        waiting.map(|(name, streams)| (&**name, &**streams))
    }

    /// The JetStream of an account, if it has a session on this shard.
    pub(super) fn get<'a>(
        &self,
        account: AccountId,
        slots: &'a Slots,
    ) -> Option<&'a JetStreamAccount> {
        let id = self.by_account.get(&account)?;
        slots.get(*id)?.streams()
    }
}

impl Shard {
    /// Adopts a stream that was recovered after a restart. [`distribute_streams`] decides which
    /// shard gets it. If its account has no JetStream or is not known yet, the stream waits until
    /// the account gets a session.
    ///
    /// # Errors
    /// If the stream cannot be used, with the reason. Its files are left untouched.
    pub fn inherit(&mut self, recovered: RecoveredPart) -> Result<ClaimStatus, &'static str> {
        self.sessions.inherit(recovered)
    }

    /// Like [`Shard::inherit`], but logs any problem.
    pub fn inherit_or_warn(&mut self, recovered: RecoveredPart) {
        self.sessions.inherit_or_warn(recovered);
    }

    /// Performs the next step of deleting all streams of an account. The account need not have
    /// JetStream, or even exist.
    pub fn purge_some_streams(&mut self, account: &str) -> PurgeProgress {
        let id = self
            .sessions
            .settings
            .accounts
            .find_by_name(account.as_bytes());
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let jetstream = id.and_then(|id| jetstream_accounts.by_account.get(&id).copied());
        let mut progress = self.purge_waiting(account);
        if let (PurgeProgress::Done, Some(jetstream)) = (progress, jetstream) {
            self.sessions
                .with_jetstream_session(jetstream, |jetstream, context| {
                    progress = jetstream.purge_some(context)
                });
        }
        self.sessions.settle();
        progress
    }

    /// Performs the next purge step for the streams that are waiting for a session.
    fn purge_waiting(&mut self, account: &str) -> PurgeProgress {
        let jetstream_accounts = &mut self.sessions.members.jetstream_accounts;
        if jetstream_accounts.failed_purges.remove(account) {
            return PurgeProgress::Failed;
        }
        if jetstream_accounts.purging.len() >= MAX_CONCURRENT_PURGES {
            return PurgeProgress::Waiting;
        }
        let waiting = jetstream_accounts.waiting.get_mut(account);
        let has_files = |entry: &mut RecoveredPart| entry.has_files();
        let Some(next) = waiting.and_then(|waiting| waiting.extract_if(.., has_files).next())
        else {
            if (jetstream_accounts.purging.values()).any(|entry| entry.directory.account == account)
            {
                return PurgeProgress::Waiting;
            }
            let mut remaining = jetstream_accounts
                .waiting
                .get(account)
                .into_iter()
                .flatten();
            return if remaining.any(RecoveredPart::is_unlisted) {
                PurgeProgress::Failed
            } else {
                PurgeProgress::Done
            };
        };
        let stream = StreamId(next.directory.number);
        let mut log = Log::in_files(Arc::clone(&next.directory), 1, 0);
        let mut file_ops = Vec::new();
        log.delete();
        log.take_requests(&mut file_ops);
        debug_assert_eq!(
            file_ops.len(),
            1,
            "deleting a stream takes one file operation"
        );
        jetstream_accounts.purging.insert(stream, next.purge());

        let wal_requests = file_ops.into_iter().map(|op| WalRequest::File {
            log: LogId::Stream(stream),
            op,
            deferral: Deferral::None,
        });
        let requests = &mut self.sessions.requests.wal;
        requests.extend(wal_requests.map(|request| (NO_SESSION, request)));
        PurgeProgress::More
    }

    /// Starts transferring the leadership of this server's streams, because it will stop. Returns
    /// whether a stream on this shard still has a leadership to transfer or a response to send.
    pub fn hand_over_streams(&mut self) -> bool {
        let sessions = &mut self.sessions;
        if !std::mem::replace(&mut sessions.members.jetstream_accounts.is_leaving, true) {
            sessions.update_coordinator();
        }
        let jetstream_accounts = &sessions.members.jetstream_accounts;
        let mut hosts = jetstream_accounts.iter_from(AccountId::default(), &sessions.slots);
        sessions.settings.options.jetstream.is_some()
            && hosts.any(|(_, jetstream)| jetstream.needs_leader_transfer(sessions.now))
    }

    /// Has the JetStream sessions respond to pending pull requests, because the server is about to
    /// stop.
    pub fn shut_down_streams(&mut self) {
        // Do this now: by the time the clients are closed, the streams and links of other shards
        // may have ended.
        let clients = self.sessions.slots.clients().map(|client| client.id());
        for id in clients.collect::<Vec<_>>() {
            self.sessions.step(id, |session, context| {
                if let Session::Client(client) = session {
                    client.release_unacked_deliveries(context);
                }
                Ok(())
            });
        }
        self.sessions.members.jetstream_accounts.is_closing = true;
        let jetstream_accounts = self.sessions.members.jetstream_accounts.by_account.values();
        for jetstream in jetstream_accounts.copied().collect::<Vec<_>>() {
            self.sessions
                .with_jetstream_session(jetstream, JetStreamSession::shut_down);
        }
        self.sessions.settle();
    }

    /// Has the JetStream sessions write out data that would otherwise wait to be batched, because
    /// the server is stopping.
    pub(super) fn stop_jetstream(&mut self) {
        let accounts = &self.sessions.members.jetstream_accounts;
        let jetstream_accounts = accounts.by_account.values().chain(&accounts.coordinator);
        for jetstream in jetstream_accounts.copied().collect::<Vec<_>>() {
            self.sessions.step(jetstream, |session, context| {
                session.stop(context);
                Ok(())
            });
            self.sessions.enqueue(jetstream);
        }
    }

    /// Panics if the state of the shard's WAL, links, devices or streams is inconsistent. Visits
    /// all of that state, so only tests call it.
    pub fn check_invariants(&self) {
        let Self {
            sessions,
            // No invariants for these fields.
            lane_times: _,
            lane_cache_hints: _,
            unpacking: _,
            stuck_check_at: _,
            counted_subscription_bytes: _,
            jobs: _,
            rng: _,
        } = self;
        sessions.members.jetstream_accounts.wal.check_invariants();
        sessions.router.links.check_invariants();
        let slots = &sessions.slots;
        for session in (0..slots.bound()).filter_map(|slot| slots.in_slot(Slot(slot))) {
            match session {
                Session::JetStream(inner) => inner.streams().check_invariants(),
                Session::Client(inner) => inner.check_invariants(),
                Session::Coordinator(inner) => inner.coordinator().check_invariants(),
                _ => {}
            }
        }
    }
}

impl Sessions {
    /// Handles the completed removal of a stream without a session.
    fn handle_purged(&mut self, done: &FileCompletion) {
        let jetstream_accounts = &mut self.members.jetstream_accounts;
        let purged = jetstream_accounts.purging.remove(&done.log.stream());
        if let Some(stream) = purged.filter(|_| done.result.is_err()) {
            let account = stream.directory.account.clone();
            jetstream_accounts.failed_purges.insert(account);
            // The stream waits for its account again, or goes to a session that has started in the
            // meantime.
            self.inherit_or_warn(stream);
        }
    }

    fn inherit(&mut self, recovered: RecoveredPart) -> Result<ClaimStatus, &'static str> {
        let name = &recovered.directory.account;
        let account = self.settings.accounts.find_by_name(name.as_bytes());
        let Some(jetstream) = account.and_then(|account| self.jetstream_session_for(account))
        else {
            let has_files = recovered.has_files() || recovered.is_unlisted();
            let waiting = self.members.jetstream_accounts.waiting.entry(name.clone());
            if recovered.is_end_of_listing() {
                waiting.or_default().retain(|entry| !entry.is_unlisted())
            } else {
                waiting.or_default().push(recovered)
            }
            // A stream is recovered in several parts. Only the part with the files reports the
            // error, so that it is reported once.
            return if has_files {
                Err("its account has no JetStream")
            } else {
                Ok(ClaimStatus::Exclusive)
            };
        };
        let mut result = Ok(ClaimStatus::Exclusive);
        self.with_jetstream_session(jetstream, |jetstream, context| {
            result = jetstream.adopt_recovered(recovered, context)
        });
        result
    }

    /// Calls a JetStream session, and schedules it to run.
    fn with_jetstream_session(
        &mut self,
        id: ConnectionId,
        call: impl FnOnce(&mut JetStreamSession, &mut Context<'_>),
    ) {
        self.step(id, |session, context| {
            let Session::JetStream(jetstream) = session else {
                unreachable!("a JetStream session keeps its slot");
            };
            call(jetstream, context);
            Ok(())
        });
        self.enqueue(id);
    }

    /// Passes a message from shard `from`, which may be this one, to its recipient.
    #[cold]
    pub(super) fn dispatch_message(
        &mut self,
        from: ShardId,
        account: AccountId,
        message: ShardMessage,
    ) {
        let links = &mut self.requests.replica_links;
        match message {
            ShardMessage::Host(message) => self.deliver_host_message(account, message),
            ShardMessage::Coordinator(message) => self.send_to_coordinator(message),
            ShardMessage::Wal(message) => self.handle_wal_message(message),
            ShardMessage::Switch(switch) => self.handle_switch(account, switch),
            ShardMessage::Frame(target, frame) => links.arrived.push_back((account, target, frame)),
            ShardMessage::Placement(placement) => links.record_placement(account, placement),
            ShardMessage::Throttle(notice) => self.router.apply_remote_throttle(notice),
            ShardMessage::Link(control) => self.handle_link_control(from, control),
            ShardMessage::Requester(info) => self.services.record_requester(account, info),
        }
    }

    fn deliver_host_message(&mut self, account: AccountId, message: HostMessage) {
        let jetstream = self.jetstream_session_for(account);
        let jetstream_accounts = &mut self.members.jetstream_accounts;
        if (jetstream.is_none() || jetstream_accounts.is_closing)
            && let Some((to, rejection)) = message.decline_move()
        {
            return ShardMessage::Host(rejection).send(&mut self.router.lanes, to, account);
        }
        let Some(jetstream) = jetstream else {
            return jetstream_accounts
                .early_messages
                .entry(account)
                .or_default()
                .push(message);
        };
        jetstream_accounts.active.insert(jetstream.slot);
        self.with_jetstream_session(jetstream, |jetstream, context| {
            jetstream.queue_host_message(message, context)
        });
    }

    fn inherit_or_warn(&mut self, recovered: RecoveredPart) {
        let directory = Arc::clone(&recovered.directory);
        let problem = match self.inherit(recovered) {
            Ok(ClaimStatus::Exclusive) => return,
            Ok(ClaimStatus::Shared) => {
                "shares subjects with another stream: update or delete one of them".to_owned()
            }
            Err(reason) => format!("is not loaded, and its files are kept: {reason}"),
        };
        let stream = &directory.stream;
        let account = &directory.account;
        let text = format!("Stream {stream:?} of account {account:?} {problem}");
        self.log.add(Level::Warn, text);
    }

    /// Starts the JetStream sessions that the settings require on this shard, and suspends the
    /// others. Considers only the `changed` accounts, or all if it is `None`.
    pub(super) fn update_jetstream(&mut self, changed: Option<&BTreeSet<AccountId>>) {
        self.update_coordinator();
        let accounts = &self.settings.accounts;
        let server = server_settings(&self.settings).map(Arc::new);
        let all_ids = || accounts.iter().map(|(id, _)| id).collect();
        let ids: Vec<AccountId> = changed.map_or_else(all_ids, |ids| ids.iter().copied().collect());
        for id in ids {
            let account = self.settings.accounts.get(id);
            let jetstream_accounts = &self.members.jetstream_accounts;
            if let Some(jetstream) = jetstream_accounts.by_account.get(&id).copied() {
                let config =
                    account.and_then(|account| Some((account.jetstream?, server.clone()?)));
                self.step(jetstream, |session, context| {
                    session.configure_jetstream(config, context);
                    Ok(())
                });
                self.enqueue(jetstream);
            } else if account.is_some_and(|account| {
                let location = self.location_of(&account.name);
                location.shard == location.frontend
                    || jetstream_accounts.waiting.contains_key(&*account.name)
                    || jetstream_accounts.early_messages.contains_key(&id)
            }) {
                self.jetstream_session_for(id);
            }
        }
    }

    /// Returns an account's session on this shard, creating it if necessary. `None` if the account
    /// has no JetStream, and has never had it here.
    fn jetstream_session_for(&mut self, account: AccountId) -> Option<ConnectionId> {
        if let Some(id) = self.members.jetstream_accounts.by_account.get(&account) {
            return Some(*id);
        }
        let config = self.settings.accounts.get(account)?;
        let limits = config.jetstream?;
        let server = Arc::new(server_settings(&self.settings)?);
        let name = config.name.to_string();
        let location = self.location_of(&config.name);
        let seed = self.members.jetstream_accounts.secrets.next_u64();
        let jetstream = if self.settings.options.is_replicated() {
            JetStreamAccount::in_cluster(account, &name, server, limits, location, seed)
        } else {
            JetStreamAccount::new(&name, server, limits, location, seed)
        }
        .with_services(crate::SERVICES);
        let id = self.add(|id, context| Session::jetstream(id, account, jetstream, context));
        self.members
            .jetstream_accounts
            .by_account
            .insert(account, id);
        self.router.interest.watches.set_watched(account, true);
        self.enqueue(id);
        for recovered in self
            .members
            .jetstream_accounts
            .waiting
            .remove(&name)
            .unwrap_or_default()
        {
            self.inherit_or_warn(recovered);
        }
        let early = self
            .members
            .jetstream_accounts
            .early_messages
            .remove(&account);
        for message in early.unwrap_or_default() {
            self.deliver_host_message(account, message);
        }
        Some(id)
    }

    fn location_of(&self, account: &str) -> Location {
        let shards = self.stream_shards();
        Location {
            shard: self.router.lanes.shard(),
            frontend: frontend_shard(account, shards.count),
            shards,
        }
    }

    fn stream_shards(&self) -> StreamShards {
        stream_shards(
            &self.settings.options,
            self.router.lanes.peers().count() + 1,
        )
    }

    /// Notifies JetStream sessions that clients of their accounts have subscribed or unsubscribed.
    pub(super) fn notify_jetstream_of_interest(&mut self) {
        while let Some((account, patterns)) = self.router.interest.watches.next_changed() {
            let jetstream_accounts = &self.members.jetstream_accounts;
            let coordinator = jetstream_accounts
                .coordinator
                .filter(|_| self.settings.system == Some(account));
            if let Some(id) =
                coordinator.or_else(|| jetstream_accounts.by_account.get(&account).copied())
            {
                self.step(id, |session, _| {
                    session.handle_interest_change(&patterns);
                    Ok(())
                });
                self.enqueue(id);
            }
        }
    }

    /// Lets a socketless session read its sink, the queue that it has instead of a socket.
    pub(super) fn read_sink(&mut self, slot: Slot) {
        let id = self.slots.id_of(slot);
        if self
            .slots
            .get(id)
            .is_some_and(|session| session.streams().is_some())
        {
            self.members.jetstream_accounts.active.insert(slot);
        }
        self.step(id, |session, context| session.handle_sink_ready(context));
        self.enqueue(id);
    }
}

/// The JetStream part of the settings. `None` if JetStream is disabled.
fn server_settings(settings: &Settings) -> Option<Server> {
    let options = settings.options.jetstream.as_ref()?;
    let duplicate_window = i64::try_from(options.duplicate_window.as_nanos()).unwrap_or(i64::MAX);
    Some(Server {
        name: settings.info.server_name.clone(),
        version: settings.info.version.clone(),
        domain: options.domain.clone(),
        ack_format: AckFormat::new(settings.options.writes_v2_acks),
        owners: settings.owners(),
        site: settings.options.mqtt_site(&settings.info.server_name),
        streaming: settings.options.streaming.clone(),
        unknown_fields: if options.strict {
            UnknownFields::Reject
        } else {
            UnknownFields::Ignore
        },
        is_strict: settings.options.strict_compatibility,
        limits: ServerLimits {
            duplicate_window: Nanos(duplicate_window),
            max_ack_pending: options.max_ack_pending,
            max_request_batch: options.max_request_batch,
            default_max_consumers: options.default_max_consumers,
            batch: options.batch,
            consistent_reads: options.consistent_reads,
            durability: options.durability.unwrap_or_default(),
            has_sync_interval: options.sync_interval != SyncInterval::Always,
            has_archive: options.archive.is_some(),
        },
        max_payload: settings.payload_max,
        max_pending: settings.options.max_pending,
        capacity: Arc::clone(&settings.capacity),
    })
}

/// Distributes a store's streams over the shards, for [`Shard::inherit`].
pub fn distribute_streams(
    recovered: Vec<(Arc<StreamDirectory>, Restored)>,
    shards: StreamShards,
) -> Vec<Vec<RecoveredPart>> {
    distribute(recovered, shards, |account| {
        frontend_shard(account, shards.count)
    })
}

/// The shards on which streams start, on a server with `count` shards.
pub fn stream_shards(options: &Options, count: usize) -> StreamShards {
    StreamShards {
        count,
        is_packed: options.placement == Placement::Pack,
    }
}
