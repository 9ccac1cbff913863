//! Everything that a coordinator wants its shard to do. *Control path.*
//!
//! Invariant: outputs leave in the order of the variants of [`Output`], and those of one variant in
//! the order in which they were made. So a subscription begins before the message that invites
//! others to use it.

use std::collections::{BTreeSet, VecDeque};
use trunkline_api::history::Event;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::log::Level;
use trunkline_jetstream::cluster::FromCoordinator;
use trunkline_jetstream::cluster::messages::HostCommand;
use trunkline_jetstream::ids::LogId;
use trunkline_jetstream::interest::InterestChange;
use trunkline_log::FileOp;
use trunkline_wal::Update;

/// The JetStream of an account on a shard. `None`: on the shard of its front.
pub type Address = (AccountId, Option<ShardId>);

/// A host on this server.
pub(super) type HostId = (AccountId, ShardId);

/// One thing that the shard does for its coordinator.
#[derive(Debug)]
pub enum Output {
    Log(Level, String),
    /// An event for the history of a stream.
    History(Box<Event>),
    /// A subscription in the system account begins or ends.
    Interest(InterestChange),
    Command(Address, FromCoordinator),
    /// A subject of the system account, and a payload.
    Publish(String, Vec<u8>),
    File(LogId, FileOp),
    /// An update for the write-ahead log.
    Update(Update),
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    log: VecDeque<(Level, String)>,
    events: VecDeque<Event>,
    interests: VecDeque<InterestChange>,
    commands: VecDeque<(Address, FromCoordinator)>,
    messages: VecDeque<(String, Vec<u8>)>,
    file_ops: VecDeque<(LogId, FileOp)>,
    updates: VecDeque<Update>,
    /// The texts that [`Outbox::log_once`] has logged.
    logged: BTreeSet<String>,
}

const LOGGED_MAX: usize = 4096;

impl Outbox {
    pub(super) fn log(&mut self, level: Level, text: String) {
        self.log.push_back((level, text));
    }

    /// Logs an error, unless it has been logged since the start.
    pub(super) fn log_once(&mut self, text: &str) {
        if self.logged.len() < LOGGED_MAX && self.logged.insert(text.to_owned()) {
            self.log(Level::Error, text.to_owned());
        }
    }

    pub(super) fn record(&mut self, events: impl IntoIterator<Item = Event>) {
        self.events.extend(events);
    }

    pub(super) fn change_interest(&mut self, change: InterestChange) {
        self.interests.push_back(change);
    }

    pub(super) fn send_to_host(&mut self, (account, shard): HostId, command: HostCommand) {
        let command = FromCoordinator(command);
        self.commands.push_back(((account, Some(shard)), command));
    }

    pub(super) fn send_to_front(&mut self, account: AccountId, command: HostCommand) {
        let command = FromCoordinator(command);
        self.commands.push_back(((account, None), command));
    }

    /// Publishes a message in the system account.
    pub(super) fn publish(&mut self, subject: String, payload: Vec<u8>) {
        self.messages.push_back((subject, payload));
    }

    /// Queues operations for the files of a log.
    pub(super) fn submit(&mut self, log: LogId, ops: impl IntoIterator<Item = FileOp>) {
        self.file_ops.extend(ops.into_iter().map(|op| (log, op)));
    }

    pub(super) fn update_wal(&mut self, update: Update) {
        self.updates.push_back(update);
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        if let Some((level, text)) = self.log.pop_front() {
            Some(Output::Log(level, text))
        } else if let Some(event) = self.events.pop_front() {
            Some(Output::History(Box::new(event)))
        } else if let Some(change) = self.interests.pop_front() {
            Some(Output::Interest(change))
        } else if let Some((to, command)) = self.commands.pop_front() {
            Some(Output::Command(to, command))
        } else if let Some((subject, payload)) = self.messages.pop_front() {
            Some(Output::Publish(subject, payload))
        } else if let Some((id, op)) = self.file_ops.pop_front() {
            Some(Output::File(id, op))
        } else {
            self.updates.pop_front().map(Output::Update)
        }
    }
}
