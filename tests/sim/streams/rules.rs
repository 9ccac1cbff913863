//! The promises of JetStream that the simulator checks, and how a broken one is reported.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// What was acknowledged is there, also after a crash.
    Durable,
    /// What a client has seen is there, also after a crash.
    SeenIsDurable,
    /// A message with an id is stored once.
    Once,
    /// Sequences rise in the order of each publisher, and none has two messages.
    Order,
    /// A message comes with its own bytes, or not at all.
    Integrity,
    /// A consumer delivers a message until it is acknowledged.
    Delivered,
    /// An acknowledged message does not come again.
    Settled,
    /// No other client gets a message while one may still work on it.
    OneHolder,
    /// What consumers or requests have removed is gone.
    Removed,
    /// Limits hold.
    Limits,
    /// The numbers that the server shows are exact.
    Counts,
    /// The server's ledgers agree with what clients know, and stored lost work stays.
    Accounted,
    /// Of messages that expect the same last one, only one is stored.
    OneWinner,
    /// A change that was answered holds, also after a crash.
    Changes,
    /// Each request gets one answer.
    Answers,
    /// Damage is reported, and costs what it hits.
    Damage,
    /// The cache keeps its limit, and becomes empty when no client uses it.
    Memory,
    /// An atomic batch is whole or absent, also after a crash.
    Atomic,
    /// After the answer to its creation, a stream gets the messages of all clients.
    Ready,
    /// A request for a message that is there finds it.
    Found,
    /// A publisher that is faster than the disk is slowed down, and no other client is.
    Slowed,
    /// A clean stop leaves checkpoints that fit the files.
    Checkpointed,
}

#[derive(Debug)]
pub(super) struct Broken {
    pub(super) rule: Rule,
    pub(super) text: String,
}

pub(super) type Checked<T = ()> = Result<T, Broken>;

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.text)
    }
}

pub(super) fn broken<T>(rule: Rule, text: impl Into<String>) -> Checked<T> {
    let text = text.into();
    Err(Broken { rule, text })
}
