//! The WAL's model of a Raft member, and the updates that its owner submits.

use bytes::Bytes;
use trunkline_base::ids::ShardId;

/// A Raft log entry. Its index is implied by its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub term: u64,
    pub data: Bytes,
}

/// Identifies an entry. Ids sort by index first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryId {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// A member's persistent state, apart from its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The member's id. Entries written under another id are never used for it.
    pub member: u64,
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
    /// The index and term of the entry before the first one that is still needed.
    pub base: (u64, u64),
    /// Opaque bytes of the owner: the cluster, the group, and the membership at the base.
    pub head: Bytes,
    /// Whether the log may have lost its tail. Set by the replay at startup, and cleared by the
    /// owner.
    pub suspicion: Suspicion,
}

/// Why a member's log may have lost its tail, in order of severity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspicion {
    #[default]
    None,
    /// The last write of its WAL never reached its end, so it was never acknowledged to another
    /// server. Only a disk that has dropped fsynced blocks leaves the same traces.
    Interrupted,
    /// The last write of its WAL reached its end, but is invalid. Most likely a power loss tore
    /// that write, and it was never acknowledged. But one corrupted sector looks the same.
    Torn,
    /// The page cache was lost, possibly with entries that had been reported as written.
    Unflushed,
}

/// A member with all of its entries, which start after the base.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub state: MemberState,
    pub entries: Vec<Entry>,
}

/// Identifies the WAL that holds a member. The owner keeps the newest receipt, even when the member
/// moves to another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub(crate) shard: ShardId,
    pub(crate) stamp: u64,
}

/// A change to one member. After a crash, it has been applied either completely or not at all, and
/// only if all earlier updates of the member were.
#[derive(Clone, Debug)]
pub struct MemberUpdate {
    /// The number of the stream's directory. A stream has only one member per server.
    pub stream: u64,
    /// The owner's sequence number for its updates. It is returned in
    /// [`crate::MemberEvent::Durable`].
    pub number: u64,
    pub change: MemberChange,
}

#[derive(Clone, Debug)]
pub enum MemberChange {
    /// Replaces everything that any WAL holds for the stream. This must be the first update of a
    /// new member, and also the first update after the member has moved to a shard other than the
    /// one in its receipt. If `previous` names another shard, no update may be in flight there, and
    /// that WAL is told to drop the member.
    Replace {
        member: Member,
        previous: Option<Receipt>,
    },
    /// Sets the state, and replaces all entries after index `after` with `entries`. `after` must be
    /// between the base and the last index. The base may advance. This WAL must already hold the
    /// member.
    Append {
        state: MemberState,
        after: u64,
        entries: Vec<Entry>,
        /// Whether the owner acknowledges entries before their fsync, and so can make use of
        /// [`crate::MemberEvent::Written`].
        is_early: bool,
    },
    /// The stream's files contain the entries up to the new `base`, which must not be beyond the
    /// last index. This causes no write and no event, and a crash may undo it. A WAL that does not
    /// hold the member ignores it.
    Stored {
        base: (u64, u64),
        head: Bytes,
        /// Whether the entries up to the base contain an erased message, and so must soon be
        /// overwritten in the WAL's files.
        erases: bool,
    },
    /// Ends the member, whichever WAL holds it. Its entries are erased soon after.
    End { previous: Option<Receipt> },
}

impl Entry {
    /// The data of a *hole*, which replaces an entry that was lost to corruption. A hole at the end
    /// of a log means that any number of entries, and a vote, may be missing there.
    pub const HOLE: &[u8] = &[0];

    pub(crate) fn hole(term: u64) -> Entry {
        Entry {
            term: term.max(1),
            data: Bytes::from_static(Entry::HOLE),
        }
    }
}

impl MemberState {
    pub(crate) fn base_id(&self) -> EntryId {
        let (index, term) = self.base;
        EntryId { index, term }
    }
}

impl Member {
    /// The last entry, or the base if there is none.
    pub(crate) fn last(&self) -> EntryId {
        let base = self.state.base_id();
        EntryId {
            index: base.index + self.entries.len() as u64,
            term: self.entries.last().map_or(base.term, |entry| entry.term),
        }
    }
}

impl Receipt {
    /// The receipt of every member found at startup, which the WAL of shard 0 holds.
    pub const RECOVERED: Receipt = Receipt {
        shard: ShardId(0),
        stamp: 1,
    };

    pub fn shard(self) -> ShardId {
        self.shard
    }
}
