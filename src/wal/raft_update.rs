//! A Raft member as the WAL knows it, and the updates that its owner makes.

use bytes::Bytes;
use trunkline_base::ids::ShardId;

/// An entry of a Raft log. Its index follows from its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub term: u64,
    pub data: Bytes,
}

/// All that a member keeps beside its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The member's id. Entries of another id never count for it.
    pub member: u64,
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
    /// The index and the term of the entry before the first one that is needed.
    pub base: (u64, u64),
    /// The owner's own bytes: the cluster, the group, and the members at the base.
    pub head: Bytes,
    /// A start raises this, and the owner clears it.
    pub suspicion: Suspicion,
}

/// Why a member's log may lack entries at its end, in the order of gravity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspicion {
    #[default]
    None,
    /// The last write of its WAL is incomplete. Most likely a crash has torn that write, and no
    /// other server has heard of it. But damage to a finished write can look the same.
    Torn,
    /// It has lost the page cache, and with that perhaps entries that it had reported as written.
    Unflushed,
}

/// A member with all its entries, which begin behind the base.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub state: State,
    pub entries: Vec<Entry>,
}

/// Says which WAL has a member. The owner keeps the newest one, also when it moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub(crate) shard: ShardId,
    pub(crate) stamp: u64,
}

/// A change of one member. After a crash it has happened wholly or not at all, and only if all
/// earlier ones of the member have.
#[derive(Clone, Debug)]
pub struct Update {
    /// The number of the stream's directory. A stream has one member on a server.
    pub stream: u64,
    /// The owner's count of its updates. It comes back in [`crate::News::Durable`].
    pub number: u64,
    pub change: Change,
}

#[derive(Clone, Debug)]
pub enum Change {
    /// Replaces all that any WAL has for the stream. This is the first update of a new member, and
    /// the first one on another shard than that of its receipt. If `earlier` names another shard,
    /// no update may be on its way there, and that WAL is told to drop the member.
    Whole {
        member: Member,
        earlier: Option<Receipt>,
    },
    /// Sets the state, and puts `entries` in the place of all behind the index `after`, which is
    /// between the base and the last index. The base may move forward. This WAL has the member.
    Append {
        state: State,
        after: u64,
        entries: Vec<Entry>,
        /// The owner can use [`crate::News::Written`].
        is_early: bool,
    },
    /// The stream's files have the entries up to the new `base`, which is not beyond the last
    /// index. It causes no write and no news, and a crash may undo it. A WAL that does not have
    /// the member ignores it.
    Stored {
        base: (u64, u64),
        head: Bytes,
        /// The entries up to the base must soon leave no trace in the WAL's files.
        erases: bool,
    },
    /// Ends the member, in whichever WAL it is. Its entries soon leave no trace.
    End { earlier: Option<Receipt> },
}

impl Entry {
    /// The data of a *hole*, which stands in the place of an entry that damage has destroyed. A
    /// hole at the end of a log says that any number of entries, and a vote, may be missing there.
    pub const HOLE: &[u8] = &[0];

    pub(crate) fn hole(term: u64) -> Entry {
        Entry {
            term: term.max(1),
            data: Bytes::from_static(Entry::HOLE),
        }
    }
}

impl Member {
    /// The index and the term of its last entry.
    pub(crate) fn last(&self) -> (u64, u64) {
        let (index, term) = self.state.base;
        (
            index + self.entries.len() as u64,
            self.entries.last().map_or(term, |it| it.term),
        )
    }
}

impl Receipt {
    /// The receipt of each member that a start has found: the WAL of shard 0 has it.
    pub const FOUND: Receipt = Receipt {
        shard: ShardId(0),
        stamp: 1,
    };

    pub fn shard(self) -> ShardId {
        self.shard
    }
}
