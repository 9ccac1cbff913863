//! Deliberate mistakes: on the way to the disk, or in a client's ears.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    None,
    /// The server says that messages are stored, and syncs them later.
    AnswerBeforeSync,
    /// The same, with publishers that want no answers.
    DeliverBeforeSync,
    NoDirectorySync,
    /// What follows a damaged record is cut off.
    CutAtDamage,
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
    /// Records that were written to the wrong file are valid there.
    IgnoreSalt,
    /// The creation of a stream is answered before all shards know its subjects.
    AnswerBeforeSubjects,
    /// The messages of an atomic batch are stored one by one.
    HalfBatch,
    /// A message whose index cannot be read counts as absent.
    IndexAsAbsence,
    /// The figures of an account leave out the streams of other shards.
    ForgetHost,
    /// Messages expire only with a whole segment.
    ExpireSegments,
    /// A start does not look for what was written after the checkpoint.
    TrustOldCheckpoint,
    StopWithoutCheckpoint,
    /// Damage that a read finds is not shown in the stream's state.
    SilentDamage,
    /// The server goes on reading from publishers that it should hold.
    ReadOn,
    /// A publish is dropped while the disk is behind.
    DropInFlood,
    /// All streams of an account wait for the slowest one.
    OneQueue,
    /// A terminated message counts as acknowledged, so the ledger's own sum still holds.
    TermAsAck,
    /// A restart forgets the lost work of consumers.
    ForgetLosses,
}
