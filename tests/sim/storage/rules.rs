//! The promises that a run checks, and how a broken one is reported.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    // Messages.
    /// What was acknowledged is there, also after a crash.
    Durable,
    /// So is what a client has seen in any other way.
    SeenIsDurable,
    /// A sequence has one message for all who see it.
    OneHistory,
    /// A message with an id is stored once, and no MQTT message of QoS 2 comes twice.
    Once,
    /// The messages of one publisher keep their order.
    Order,
    /// A message comes with its own bytes, or not at all.
    Integrity,
    /// An atomic batch is whole or absent, also after a crash.
    Atomic,
    /// What consumers, requests or the time have removed is gone.
    Removed,
    /// Limits hold.
    Limits,
    /// A request for a message that is there finds it.
    Found,
    /// Compare-and-set, `MSG.GET` and the requests of the catalog see all that came before them.
    Linearizable,
    /// With that setting, a direct get does too, or gets an error.
    ConsistentReads,
    /// A change that was answered holds, also after a crash.
    Changes,
    /// After the answer to its creation, a stream gets the messages of all clients.
    Ready,
    /// A mirror, a source or a stream behind a republishing one gets each message.
    Copied,

    // Consumers and sessions.
    /// A message is delivered until it is acknowledged.
    Delivered,
    /// An acknowledged message does not come again.
    Settled,
    /// No other client gets a message, or has a part in a session, while one still holds it.
    OneHolder,
    /// A message that is given up or terminated has a dead letter before it leaves.
    DeadLetters,
    /// No message is delivered after a later one of its key, and no delivery is forgotten.
    KeyOrder,
    /// A message is delivered only when the one before it of its key is finished.
    OneInFlight,
    /// Each message of a key is delivered, unless it is removed.
    NothingSkipped,
    /// A stuck key holds up no other.
    OthersGoOn,

    // MQTT.
    /// "Session present" tells the truth.
    Present,
    /// No two deliveries in flight have one identifier, and they fit into the window.
    Identifiers,
    /// A subscription gets the last retained message, and no older one after a newer one.
    Retained,
    /// A will comes once, when it is due, and never after a goodbye.
    Will,
    /// After `SUBACK`, a connection gets all messages that are published.
    Subscribed,
    /// One member of a shared subscription gets each message.
    OneMember,
    /// Queues keep their limit, and the stream keeps no message that all sessions are done with.
    Bounded,
    /// Nothing passes that permissions forbid.
    Permitted,
    /// A message comes as it was published, and only for a subscription that wants it.
    Wanted,

    // Service.
    /// Where no bytes are lost, each request gets one answer, and no connection is closed.
    Answered,
    /// A publish that is refused is not stored.
    TrueRejections,
    /// A majority serves soon after the faults have ended, and changes finish.
    Progress,
    /// A pause of up to 3 s costs no error and no election.
    SlowIsNotDead,
    /// A publisher that is faster than the disk is slowed down, and no other client is.
    Slowed,
    /// Without clients, no frames are sent.
    Rest,

    // Replicas and files.
    /// A term has one leader.
    OneLeader,
    /// A member votes once in a term, and knows that after any crash.
    VotesStay,
    /// A committed entry never changes.
    CommittedStays,
    ReplicasAgree,
    /// The files of a stream go only after its deletion, a move, damage, or for a new group.
    FilesStay,
    /// A clean stop leaves checkpoints that fit the files.
    Checkpointed,
    /// The cache, and the entries, windows and copies of a server stay within their budgets.
    Budget,
    /// A stream takes only what a majority has room for. No server gets a stream that it cannot
    /// hold.
    Room,
    /// When all is deleted, budgets, files and tables are back where they began. No pull outlasts
    /// its client.
    NothingStays,

    // Verdicts.
    /// The numbers that the server shows are exact.
    Counts,
    /// The ledgers agree with what clients know, and stored lost work stays.
    Accounted,
    /// A stream reports each loss, and none without a cause.
    LossIsReported,
    /// A server is healthy just when its streams have what was acknowledged before its start.
    Health,
    /// What the archive calls stored can be restored, and equals the stream.
    Archived,
}

#[derive(Clone, Debug)]
pub(super) struct Broken {
    pub(super) rule: Rule,
    pub(super) text: String,
}

pub(super) type Checked<T = ()> = Result<T, Broken>;

impl Rule {
    /// An error unless `holds`.
    pub(super) fn check(self, holds: bool, text: impl FnOnce() -> String) -> Checked {
        if holds { Ok(()) } else { self.broken(text()) }
    }

    pub(super) fn broken<T>(self, text: impl Into<String>) -> Checked<T> {
        Err(Broken {
            rule: self,
            text: text.into(),
        })
    }
}

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {:.1500}", self.rule, self.text)
    }
}
