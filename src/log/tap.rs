//! A *tap* lets a reader on another thread copy a log that goes on changing. The archive is that
//! reader. *Control path*, but for two notes.
//!
//! ```text
//! Attach ──► Scan, Read ──► Follow, Follow, … ──► a cut ──► Confirm ──► Stored
//!                             ▲                                           │
//!                             └───────────────────────────────────────────┘
//! ```
//!
//! The tap notes which states change, and which of the messages that the reader has got are
//! removed. It keeps no message, so a slow reader costs the log nothing else.
//!
//! Invariant: a reader that has applied all chunks up to a [`Cut`] has the log of that moment.

use crate::replication::MARK_STATE;
use crate::{Position, Sequence};
use std::collections::BTreeSet;

/// The name of a state with the erased sequences whose bytes the archive may still refer to. Each
/// has eight bytes, the lowest first.
pub const ERASED_STATE: &[u8] = b".erased";

/// A tap that has noted so many ranges detaches itself.
const REMOVED_RANGES_MAX: usize = 1 << 18;

/// The notes of a log for its reader.
#[derive(Debug, Default)]
pub struct Tap {
    /// The reader has no message from this sequence on.
    pub(crate) horizon: Sequence,
    pub(crate) removed: Vec<(Sequence, Sequence)>,
    /// The names of the states that the reader must get again.
    pub changed_states: BTreeSet<Box<[u8]>>,
    /// The end of the log at the last cut.
    pub(crate) cut_at: Position,
    /// The last message that had to be read from the disk.
    pub(crate) awaited: Option<Sequence>,
    pub archived: Option<Archived>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapRequest {
    /// Asks a stream that is not loaded for its states and its cut, and leaves it so.
    Peek,
    /// Begins anew, as a reader that has nothing.
    Attach,
    /// Asks which sequences from `from` on and before `end` have a message.
    Scan { from: Sequence, end: Sequence },
    /// Asks for these messages, until they have `bytes`.
    Read {
        from: Sequence,
        end: Sequence,
        bytes: usize,
    },
    /// Lets all states count as changed.
    AllStates,
    /// Asks for the messages from `from` on, then for the changed states, and then for a cut.
    Follow { from: Sequence, bytes: usize },
    /// Asks whether all of the last cut is committed, and whether the log still led at that time.
    Confirm,
    /// The last cut is in the archive, which no longer refers to so many of its first erasures.
    Stored {
        archived: Option<Archived>,
        erasures: usize,
    },
}

/// Why a request has got no chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapRefusal {
    /// The disk or the other replicas must do their work first.
    Wait,
    /// The stream does not serve on this shard.
    Elsewhere,
    /// The log has no tap, so changes may have gone unnoted.
    Detached,
    Damaged(Sequence),
}

/// The answer to a request.
#[derive(Debug, Default)]
pub struct Chunk {
    /// Messages, as `Change`s.
    pub messages: Vec<u8>,
    /// The ranges of their sequences, or of those that a scan has found.
    pub present: Vec<(Sequence, Sequence)>,
    /// The `from` of the next request.
    pub next: Sequence,
    /// Ranges of earlier chunks that have no messages any more.
    pub removed: Vec<(Sequence, Sequence)>,
    /// Whole states and their removals, as `Change`s.
    pub states: Vec<u8>,
    pub cut: Option<Cut>,
}

/// The reader has caught up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// The time of day, in nanoseconds since the Unix epoch.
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
    /// The time of its first restore point.
    pub since: u64,
    /// The nanoseconds for which a point is kept.
    pub history: u64,
}

/// A stream for which this server answers to the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TappedStream {
    pub number: u64,
    pub account: String,
    pub name: String,
    /// Nanoseconds since the Unix epoch.
    pub created: u64,
    pub state: TapState,
    /// The content of [`ERASED_STATE`], if it is excluded or deleted, and so gets no cut.
    pub erasures: Vec<Sequence>,
}

/// The streams that a deployment should have, wherever they run.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// A later catalog of a cluster has a higher one.
    pub revision: u64,
    pub streams: Vec<CatalogStream>,
}

#[derive(Clone, Debug)]
pub struct CatalogStream {
    pub number: u64,
    pub account: String,
    pub name: String,
    /// Nanoseconds since the Unix epoch. 0 if a server has yet to bring it into the catalog.
    pub created: u64,
    pub is_excluded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapState {
    /// No client has needed it since the start.
    Unloaded,
    /// Its files cannot be opened.
    Offline,
    Detached,
    Unchanged,
    /// With an estimate of the bytes of its new messages.
    Changed(u64),
    /// Its metadata keeps it out of the archive.
    Excluded,
    /// Its host lists it only once.
    Deleted,
}

impl TappedStream {
    /// A deleted stream of which no host tells.
    pub fn deleted(number: u64, erasures: Vec<Sequence>) -> TappedStream {
        let (account, name) = Default::default();
        TappedStream {
            number,
            account,
            name,
            created: 0,
            state: TapState::Deleted,
            erasures,
        }
    }
}

impl Tap {
    /// Returns whether it has room for further notes.
    #[inline(never)]
    pub(crate) fn note_removal(&mut self, first: Sequence, last: Sequence) -> bool {
        if first < self.horizon {
            add_range(&mut self.removed, first, last.min(self.horizon - 1));
        }
        self.removed.len() < REMOVED_RANGES_MAX
    }

    /// Returns whether it has room for further notes. `count` is the number of the log's states.
    #[inline(never)]
    pub(crate) fn note_state(&mut self, name: &[u8], count: usize) -> bool {
        if is_tapped(name) && !self.changed_states.contains(name) {
            self.changed_states.insert(name.into());
        }
        self.changed_states.len() < count + REMOVED_RANGES_MAX
    }
}

/// Whether a state belongs to the stream, and not to one replica or to the tap.
pub(crate) fn is_tapped(state: &[u8]) -> bool {
    state != MARK_STATE && state != ERASED_STATE
}

#[inline]
pub(crate) fn add_range(ranges: &mut Vec<(Sequence, Sequence)>, first: Sequence, last: Sequence) {
    match ranges.last_mut() {
        Some(range) if range.1 + 1 == first => range.1 = last,
        _ => ranges.push((first, last)),
    }
}
