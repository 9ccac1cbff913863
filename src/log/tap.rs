//! A *tap* lets a reader on another thread copy a log while it keeps changing. That reader is the
//! archive, which keeps a continuous copy in an object store. *Control path*, except for recording
//! removals and state changes.
//!
//! ```text
//! Attach ──► Scan, Read ──► Follow, Follow, … ──► a cut ──► Confirm ──► Stored
//!                             ▲                                           │
//!                             └───────────────────────────────────────────┘
//! ```
//!
//! The tap records which states change, and which of the messages already sent to the reader are
//! removed. It retains no messages, so these two lists are all that a slow reader costs.
//!
//! Invariant: a reader that has applied all chunks up to a [`Cut`] has the log as of that moment.

use crate::format::ranges::add_range;
use crate::replication::APPLIED_STATE;
use crate::{Position, Sequence};
use std::collections::BTreeSet;

/// The name of the state that lists erased sequences whose bytes the archive may still hold. Each
/// is a little-endian `u64`.
pub const ERASED_STATE: &[u8] = b".erased";

/// Maximum number of recorded ranges. When it is reached, the tap is detached, and the reader must
/// start over.
const REMOVED_RANGES_MAX: usize = 1 << 18;

/// The changes that a log has recorded for its reader.
#[derive(Debug, Default)]
pub struct Tap {
    /// The reader has received no message from this sequence on.
    pub(crate) first_unsent: Sequence,
    pub(crate) removed: Vec<(Sequence, Sequence)>,
    /// The names of the states that must be resent to the reader.
    pub changed_states: BTreeSet<Box<[u8]>>,
    /// The end of the log at the last cut.
    pub(crate) cut_at: Position,
    /// The last message that had to be read from disk.
    pub(crate) last_disk_read: Option<Sequence>,
    pub archived: Option<Archived>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapRequest {
    /// Requests the states and cut of an unloaded stream, without loading it.
    Peek,
    /// Starts over, as a reader that has nothing.
    Attach,
    /// Requests, as `next`, the first sequence whose message is or will be newer than this time.
    FindNewer(u64),
    /// Requests the sequences in `from..end` that have a message.
    Scan { from: Sequence, end: Sequence },
    /// Requests the messages in `from..end`, up to about `bytes`.
    Read {
        from: Sequence,
        end: Sequence,
        bytes: usize,
    },
    /// Marks all states as changed.
    AllStates,
    /// Requests the messages from `from` on, then the changed states, and then a cut.
    Follow { from: Sequence, bytes: usize },
    /// Checks that the last cut is fully committed, and that the log was still the leader at that
    /// time.
    Confirm,
    /// Reports that the last cut is archived, and that the archive has applied the first `erasures`
    /// entries of that cut's list of erasures.
    Stored {
        archived: Option<Archived>,
        erasures: usize,
    },
}

/// Why a request yielded no chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapError {
    /// The request must wait for the disk or the other replicas.
    Wait,
    /// The stream is not being served on this shard.
    NotServedHere,
    /// The log has no tap, so changes may have been missed.
    Detached,
    Damaged(Sequence),
}

/// The response to a request.
#[derive(Debug, Default)]
pub struct TapChunk {
    /// Messages, encoded as `Change`s.
    pub messages: Vec<u8>,
    /// The sequence ranges of `messages`, or of the messages that a scan found.
    pub present: Vec<(Sequence, Sequence)>,
    /// The `from` of the next request.
    pub next: Sequence,
    /// Ranges from earlier chunks whose messages have since been removed.
    pub removed: Vec<(Sequence, Sequence)>,
    /// Whole states and state removals, encoded as `Change`s.
    pub states: Vec<u8>,
    pub cut: Option<Cut>,
}

/// A consistent point at which the reader has caught up with the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// Wall-clock time, in nanoseconds since the Unix epoch.
    pub time: u64,
    pub next: Sequence,
    pub last_time: u64,
    pub messages: u64,
    /// The content of [`ERASED_STATE`].
    pub erasures: Vec<Sequence>,
    /// The number of entries in the stream's list of losses.
    pub losses: u64,
}

/// How much of a stream can be restored. Times are nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Archived {
    pub last: Sequence,
    pub time: u64,
    /// The time of the stream's first restore point.
    pub since: u64,
    /// How long a point is retained, in nanoseconds.
    pub history: u64,
}

/// A stream that this server is responsible for archiving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TappedStream {
    pub number: u64,
    pub account: String,
    pub name: String,
    /// Nanoseconds since the Unix epoch.
    pub created: u64,
    pub state: TapState,
    /// The content of [`ERASED_STATE`], for an excluded or deleted stream, which gets no cut.
    pub erasures: Vec<Sequence>,
}

/// The streams that a deployment should have, wherever they run.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// Increases with each change to a cluster's catalog.
    pub revision: u64,
    pub streams: Vec<CatalogStream>,
}

#[derive(Clone, Debug)]
pub struct CatalogStream {
    pub number: u64,
    pub account: String,
    pub name: String,
    /// Nanoseconds since the Unix epoch. 0 if a server has yet to add the stream to the catalog.
    pub created: u64,
    pub is_excluded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapState {
    /// No client has used the stream since startup.
    Unloaded,
    /// The stream's files cannot be opened.
    Offline,
    Detached,
    Unchanged,
    /// Holds the estimated size of the new messages.
    Changed(u64),
    /// The stream's metadata excludes it from the archive.
    Excluded,
    /// The stream was deleted. The shard that ran it reports it only once.
    Deleted,
}

impl TappedStream {
    /// Describes a deleted stream that no shard reports.
    pub fn deleted(number: u64, erasures: Vec<Sequence>) -> TappedStream {
        TappedStream {
            number,
            account: String::new(),
            name: String::new(),
            created: 0,
            state: TapState::Deleted,
            erasures,
        }
    }
}

impl Tap {
    /// Records a removal. Returns whether there is capacity for more.
    #[inline(never)]
    pub(crate) fn record_removal(&mut self, first: Sequence, last: Sequence) -> bool {
        if first < self.first_unsent {
            add_range(&mut self.removed, first, last.min(self.first_unsent - 1));
        }
        self.removed.len() < REMOVED_RANGES_MAX
    }

    /// Records a state change. Returns whether there is capacity for more. `state_count` is the
    /// number of the log's states.
    #[inline(never)]
    pub(crate) fn record_state_change(&mut self, name: &[u8], state_count: usize) -> bool {
        if is_tapped(name) && !self.changed_states.contains(name) {
            self.changed_states.insert(name.into());
        }
        self.changed_states.len() < state_count + REMOVED_RANGES_MAX
    }
}

/// Whether a state belongs to the stream, rather than to one replica or to the tap.
pub(crate) fn is_tapped(state_name: &[u8]) -> bool {
    state_name != APPLIED_STATE && state_name != ERASED_STATE
}
