//! Deliberate mistakes. Each is made where it would show: on a disk, on a link, in a configuration
//! or in a client's ears. `mutants.rs` says which rule must catch it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    None,

    // The files of a single server.
    /// The server says that messages are stored, and syncs them later.
    AnswerBeforeSync,
    /// The same, with publishers that want no answers.
    DeliverBeforeSync,
    NoDirectorySync,
    /// What follows a damaged record is cut off.
    CutAtDamage,
    /// Records that were written to the wrong file are valid there.
    IgnoreSalt,
    /// A start does not look for what was written after the checkpoint.
    TrustOldCheckpoint,
    StopWithoutCheckpoint,
    /// Damage that a read finds is not shown in the stream's state.
    SilentDamage,

    // Streams and their consumers.
    /// Bytes from the disk are not checked.
    WrongByte,
    /// A removed message is there again after a restart.
    ForgetRemoval,
    AnswerTwice,
    /// A purge does not change the number of messages that a consumer has left.
    ForgetPurge,
    /// A restart forgets the ids of messages.
    ForgetIds,
    /// A message that no client has acknowledged counts as done.
    FloorPastPending,
    /// The creation of a stream is answered before all shards know its subjects.
    AnswerBeforeSubjects,
    /// The messages of an atomic batch are stored one by one.
    HalfBatch,
    /// A message whose index cannot be read counts as absent.
    IndexAsAbsence,
    /// Messages expire only with a whole segment.
    ExpireSegments,
    /// The server goes on reading from publishers that it should hold.
    ReadOn,
    /// A publish is dropped while the disk is behind.
    DropInFlood,
    /// All streams of an account wait for the slowest one.
    OneQueue,

    // Verdicts.
    /// The figures of an account leave out the streams of other shards.
    ForgetHost,
    /// A terminated message counts as acknowledged, so the ledger's own sum still holds.
    TermAsAck,
    /// A restart forgets the lost work of consumers.
    ForgetLosses,
    /// So does a new leader.
    LeaderForgetsLosses,
    /// A server calls itself healthy while its replicas catch up.
    AlwaysHealthy,
    /// A stream reports a loss that has not happened.
    FalseAlarm,
    /// The deletion of a stream leaves its files.
    KeepFiles,

    // Replication.
    /// No sync does anything.
    AckAtWritten,
    /// A Raft log does not keep what it has written about a vote.
    UnwrittenVote,
    /// The Raft log lets entries go that the stream has only written.
    EarlyCompaction,
    /// A copy has messages that are none of the committed ones.
    UncommittedCopy,
    /// A member loses its newest entries, and goes on under its id.
    OldId,
    /// A message that was rolled back counts as stored when it comes again.
    IdsSurvive,
    /// A leader that is cut off believes that the others confirm its reads.
    NoReadIndex,
    /// The replicas ignore the setting for consistent reads.
    OrdinaryGets,
    /// A follower that is cut off takes an old index for the answer of its leader.
    OwnReadIndex,
    /// A leader that has lost its lead says nothing of the entries whose fate it does not know.
    SilentLeader,
    /// A leader says that a message is not stored when its commit takes long.
    FalseRejection,
    /// A server counts as down after a silence of one second.
    HastyDetector,
    /// The servers have no limit for their memory.
    NoBudget,
    /// The servers with little room say that they have much.
    FalseRoom,
    /// Frames have no digest, and copies no checks.
    UncheckedHistory,
    /// A server's clock has no witness, because the two others report wrong ones.
    OwnClock,
    /// A start takes a power cut for a kill.
    SamePageCache,
    /// No write of an early log reaches the kernel.
    AckInMemory,
    /// A start takes a damaged last write for one that was never finished.
    NoDoubt,

    // Disasters.
    /// The pull of a client that has left another server is not withdrawn.
    KeepPulls,
    /// The list of losses lacks the uncommitted messages of a survivor.
    TrustSurvivor,
    /// A stream that lacks a replica raises no alert.
    SilentLack,

    // Order by key.
    /// The consumer does not get the setting.
    NoOrder,
    /// The key is the whole subject.
    KeyIsSubject,
    /// All messages have one key, so a stuck message holds up all others.
    OneKey,
    /// A nak reaches the server as a term.
    NakFrees,
    /// A filter leaves out some messages of each key.
    SkipsOfKey,
    /// Now and then the consumer goes back to its ack floor, as a new leader with an old state
    /// would.
    GoesBack,
    /// No sync does anything, so deliveries leave before they are durable.
    KeyBeforeSync,

    // MQTT.
    /// The disk says that it has synced a session, and has not.
    SessionBeforeSync,
    /// `PUBREC` comes at once, before the message is stored.
    AnswerBeforeDurable,
    /// `PUBCOMP` comes, and the session store still has the identifier.
    CompleteBeforeRelease,
    /// A repeated message of QoS 2 counts as a new one.
    ForgetIdentifiers,
    /// A delivery has the identifier of one that is in flight.
    ReuseIdentifier,
    IgnoreWindow,
    /// A new connection is accepted while the old one goes on.
    EvictNotAwaited,
    /// A retained message comes after a live one.
    WalkAfterFresh,
    HashMatchesDollar,
    ResendOutOfOrder,
    IgnoreNoLocal,
    /// A session that should be resumed begins anew.
    ForgetSession,
    IgnoreGoodbye,
    ForgetWill,
    /// `SUBACK` comes, and the subscription is not there.
    SubackTooEarly,
    /// Each member of a shared subscription gets all messages.
    ShareWithAll,
    EndlessQueue,
    NothingIsDenied,

    // The other workloads.
    /// A key outlives its TTL.
    IgnoreTtl,
    /// The stream of the dead letters acknowledges them, and keeps only the last one.
    LostLetters,
    /// Only the messages of one subject are published again.
    RepublishSome,
    /// A source leaves out the messages of some subjects.
    SourceSkips,
    /// A durable subscription of NATS Streaming goes on at the end of its channel.
    ForgetDurable,
    /// A restore succeeds without the first message of its backup.
    RestoreSkips,
    /// A fill acknowledges a record that it has not stored.
    FillSkips,
    /// The bucket acknowledges segments, and does not store them.
    LostSegments,
}
