//! The coordinator's outputs, which its shard executes. *Control path.*
//!
//! Invariant: outputs are returned in the order of the variants of [`Output`], and in FIFO order
//! within a variant. A new subscription therefore takes effect before any message that makes other
//! servers send to it.

use std::collections::{BTreeSet, VecDeque};
use trunkline_api::history::Event;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::log::Level;
use trunkline_jetstream::cluster::FromCoordinator;
use trunkline_jetstream::cluster::messages::HostCommand;
use trunkline_jetstream::ids::LogId;
use trunkline_jetstream::interest::InterestChange;
use trunkline_log::FileOp;
use trunkline_wal::MemberUpdate;

/// An account's JetStream on a given shard. `None` means the shard of the account's frontend, which
/// handles its API requests.
pub type Address = (AccountId, Option<ShardId>);

/// Identifies a host: the part of this server that runs one account's streams on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostId {
    pub(super) account: AccountId,
    pub(super) shard: ShardId,
}

/// An action for the shard to execute on behalf of the coordinator.
#[derive(Debug)]
pub enum Output {
    Log(Level, String),
    /// An event for the history of a stream.
    History(Box<Event>),
    /// Adds or removes a subscription in the system account.
    Interest(InterestChange),
    Command(Address, FromCoordinator),
    /// Publishes a payload to a subject in the system account.
    Publish(String, Vec<u8>),
    File(LogId, FileOp),
    /// An update for the write-ahead log.
    Update(MemberUpdate),
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    log: VecDeque<(Level, String)>,
    events: VecDeque<Event>,
    interest_changes: VecDeque<InterestChange>,
    commands: VecDeque<(Address, FromCoordinator)>,
    messages: VecDeque<(String, Vec<u8>)>,
    file_ops: VecDeque<(LogId, FileOp)>,
    wal_updates: VecDeque<MemberUpdate>,
    /// The texts that [`Outbox::log_once`] has logged.
    logged: BTreeSet<String>,
}

const LOGGED_TEXTS_MAX: usize = 4096;

impl Outbox {
    pub(super) fn log(&mut self, level: Level, text: String) {
        self.log.push_back((level, text));
    }

    /// Logs an error, unless the same text has been logged since startup.
    pub(super) fn log_once(&mut self, text: &str) {
        if self.logged.len() < LOGGED_TEXTS_MAX && self.logged.insert(text.to_owned()) {
            self.log(Level::Error, text.to_owned());
        }
    }

    pub(super) fn record_events(&mut self, events: impl IntoIterator<Item = Event>) {
        self.events.extend(events);
    }

    pub(super) fn change_interest(&mut self, change: InterestChange) {
        self.interest_changes.push_back(change);
    }

    pub(super) fn send_to_host(&mut self, host: HostId, command: HostCommand) {
        let address = (host.account, Some(host.shard));
        self.commands.push_back((address, FromCoordinator(command)));
    }

    pub(super) fn send_to_frontend(&mut self, account: AccountId, command: HostCommand) {
        let command = FromCoordinator(command);
        self.commands.push_back(((account, None), command));
    }

    /// Publishes a message in the system account.
    pub(super) fn publish(&mut self, subject: String, payload: Vec<u8>) {
        self.messages.push_back((subject, payload));
    }

    /// Queues file operations for a log.
    pub(super) fn submit(&mut self, log: LogId, ops: impl IntoIterator<Item = FileOp>) {
        self.file_ops.extend(ops.into_iter().map(|op| (log, op)));
    }

    pub(super) fn update_wal(&mut self, update: MemberUpdate) {
        self.wal_updates.push_back(update);
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        if let Some((level, text)) = self.log.pop_front() {
            Some(Output::Log(level, text))
        } else if let Some(event) = self.events.pop_front() {
            Some(Output::History(Box::new(event)))
        } else if let Some(change) = self.interest_changes.pop_front() {
            Some(Output::Interest(change))
        } else if let Some((to, command)) = self.commands.pop_front() {
            Some(Output::Command(to, command))
        } else if let Some((subject, payload)) = self.messages.pop_front() {
            Some(Output::Publish(subject, payload))
        } else if let Some((id, op)) = self.file_ops.pop_front() {
            Some(Output::File(id, op))
        } else {
            self.wal_updates.pop_front().map(Output::Update)
        }
    }
}
