//! A stream's log: its messages in sequence order, indexed and counted by subject. *Hot path.*
//!
//! The log deals in records, and does not interpret messages. It enforces no limits, and knows
//! nothing about consumers. It is sans-IO: it reads no clock, and emits file operations as values.
//!
//! Each module uses only the modules listed below it.
//!
//! | module | purpose |
//! |---|---|
//! | [`testing`] | a simulated disk, and a model of the log |
//! | `recovery` | opens a log from its files: [`LogOpener`] |
//! | `log` | dispatches each change to the components below: [`Log`] |
//! | `files` | writes, reads, caches, compacts, erases, and takes checkpoints |
//! | [`tap`] | records changes for the archive |
//! | `replication` | tracks which of a replica's changes are committed: [`Replication`] |
//! | `entry_parts` | the changes of a leader's next Raft entry: [`EntryParts`] |
//! | `messages` | indexes and searches messages by sequence and subject: [`Messages`] |
//! | `states` | holds the values of the states |
//! | `pending_loss` | a loss whose sequences are not skipped yet: [`PendingLoss`] |
//! | `losses` | lists what the stream has lost: [`Losses`] |
//! | `report` | describes damage: [`DamageReport`] |
//! | `format` | encodes records, checkpoints, changes and file operations |
//! | [`buffers`] | decides when buffers release memory |
//!
//! Using a [`Log`]:
//!
//! - [`Log::append`] stores a message and returns its sequence. The stream decides beforehand
//!   whether to accept it, and afterwards enforces its limits with [`Log::remove`].
//! - [`Messages::next`] finds messages by filter, and [`Log::get`] reads one. If its bytes are not
//!   in memory, the result is [`Lookup::Reading`], and the caller retries in a later turn (pass of
//!   the shard's event loop).
//! - [`Log::read_from`] and [`Log::read_matching`] iterate over a range of in-memory messages with
//!   a single lookup.
//! - Every response of the stream depends on a [`Position`]: the end of the log after the change
//!   that it reports. The response is sent once [`Log::durable`] has reached that position.
//! - Long-running work is done in slices, which are bounded amounts of work.
//!   [`SearchResult::More`], or `None` where documented, means that the caller must call again in a
//!   later slice, with the same cursor.
//! - Searches count their work in [`Messages::meter`]. A loop over searches stops at
//!   [`Messages::slice_end`].
//! - A file log needs [`Log::flush`] at the end of any turn in which something depends on it.
//!   [`Log::take_requests`] then yields the file operations, and [`Log::handle_completion`] accepts
//!   their results. [`LogOpener`] opens a log from existing files.
//! - Failed file operations are retried after [`Log::retry`], which the owner calls once per second
//!   while [`Log::needs_retry`].
//! - A log may be one of several replicas. See `replication.rs`.
//! - [`LogViews::open`] gives a point-in-time view of the messages, unaffected by later removals.
//! - Records stay cached until [`LogCache::evict`] evicts them.
//!
//! Design decisions:
//!
//! - Changes are written in *commit batches*. A commit record ends each batch, and a batch without
//!   one is invalid. See `files/writer.rs`.
//! - Files are named by a counter rather than by their first sequence, because after a failed
//!   write, two files can start with the same sequence.
//! - Consumers, configuration and sources are stored as named *states*, which are opaque to the
//!   log.
//! - A message's offset, size, time and subject form its 24-byte *entry*. A closed segment's
//!   entries may be only on disk, so a search or removal may have to wait. See
//!   `files/indexing/mod.rs`.
//!
//! Invariants:
//!
//! - No sequence is used twice, and message sequences increase.
//! - Counts and first and last messages are always exact, both overall and per subject.
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

pub mod buffers;
mod entry_parts;
mod files;
mod format;
mod log;
mod losses;
mod messages;
mod pending_loss;
mod recovery;
mod replication;
mod report;
mod states;
pub mod tap;
pub mod testing;

pub use entry_parts::EntryParts;
pub use files::cache::LogCache;
pub use files::checkpointing::{
    Checkpointer, OwnerState, OwnerStateCursor, OwnerStateSource, SMALL_LOG_BYTES,
};
pub use files::end::{ends_at_mark, progress_mark};
pub use files::indexing::Pinned;
pub use files::maintenance::Maintenance;
pub use files::space::DiskSpace;
pub use files::status::FileStatus;
pub use files::views::{LogViews, ViewId, ViewItem};
pub use files::writer::EARLY_BATCH_SEQUENCES_MAX;
pub use format::changes::Change;
pub use format::checkpoint::{Checkpoint, CheckpointMatch, SavedState};
pub use format::checksum::{Crc32c, install_crc32c};
pub use format::file_op::{
    FileError, FileNumber, FileOp, FileOpKind, FileResult, StreamDirectory, Ticket, WRITTEN_EARLY,
};
pub use format::record::overwrite_erased_padding;
pub use log::Log;
pub use log::copying::CopyStatus;
pub use log::cursor::Cursor;
pub use log::dropping::RemovalProgress;
pub use log::rollback::Rollback;
pub use log::slice_status::SliceStatus;
pub use losses::{LOSSES_STATE, Loss, LossCause, Losses, PENDING_LOSS_STATE, RECOPY_STATE};
pub use messages::Messages;
pub use messages::content::EvictionReason;
pub use messages::filter::Filter;
pub use messages::listing::ListingCursor;
pub use messages::removing::{DroppedIndex, LeadingSegment};
pub use messages::search::{CountCursor, MatchCache};
pub use messages::subjects::{SubjectId, SubjectState};
pub use pending_loss::PendingLoss;
pub use recovery::opening::{LogOpener, OpenStep, OpenedLog};
pub use recovery::salvage::Salvage;
pub use replication::{APPLIED_STATE, Applied, RELEASED_SEQUENCES_MAX, Replication, Replicator};
pub use report::{DamageReport, FileOffset, Suspicion};
pub use states::{CONFIG_STATE, REMOVED_IDS_PREFIX};

use trunkline_base::subject::Subject;

/// A message's sequence number in its stream, starting at 1.
pub type Sequence = u64;

/// The highest sequence that a client may choose for the next message. No stream lives long enough
/// to overflow from there.
pub const CLIENT_SEQUENCE_MAX: Sequence = (1 << 63) - 1;

/// The highest valid sequence. A record with a higher one counts as damaged.
const SEQUENCE_MAX: Sequence = CLIENT_SEQUENCE_MAX + (1 << 62);

/// Maximum combined size of a message's subject, headers and payload. Streams reject larger
/// messages.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Where messages are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    Memory,
    File,
}

/// A message to store.
#[derive(Clone, Copy, Debug)]
pub struct NewMessage<'a> {
    pub subject: Subject<'a>,
    /// In wire format, including the final empty line. Empty if there are no headers.
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    /// Nanoseconds since the Unix epoch. Must not precede the previous message's time, or searches
    /// by time become inexact.
    pub time: u64,
}

/// A stored message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored<'a> {
    pub sequence: Sequence,
    pub time: u64,
    pub subject: &'a [u8],
    headers_length: usize,
    body: &'a [u8],
}

impl<'a> Stored<'a> {
    pub fn headers(&self) -> &'a [u8] {
        self.body.get(..self.headers_length).unwrap_or_default()
    }

    pub fn payload(&self) -> &'a [u8] {
        // Omit the trailing CR LF.
        let end = self.body.len().saturating_sub(2);
        self.body.get(self.headers_length..end).unwrap_or_default()
    }

    /// The headers, payload and CR LF as one slice, ready for delivery.
    pub fn body(&self) -> &'a [u8] {
        self.body
    }

    /// The message as it was appended. `None` if its subject is invalid.
    #[inline]
    fn to_message(self) -> Option<NewMessage<'a>> {
        Some(NewMessage {
            subject: Subject::new(self.subject)?,
            headers: self.headers(),
            payload: self.payload(),
            time: self.time,
        })
    }
}

/// The result of [`Log::get`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    Ready(Stored<'a>),
    /// The message is being loaded, so retry in a later turn. If reads fail, this remains the
    /// result until one succeeds. A caller that cannot wait checks [`FileStatus::is_unreadable`].
    Reading,
    /// The message was read, and is corrupt. It is kept so that an operator can inspect the file,
    /// and [`Log::damage`] lists it. A replica that repairs itself returns `Reading` instead.
    Damaged,
    /// The message was never stored, or was removed.
    NotFound,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchResult {
    Message(Sequence),
    /// No match before this sequence. Resume from there in a later slice.
    More(Sequence),
    /// No match up to the end of the log.
    End,
}

/// A removed message. Its subject's name remains readable until the log's next change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Removed {
    pub sequence: Sequence,
    pub subject: SubjectId,
    /// The amount by which [`LogState::bytes`] decreased.
    pub bytes: u64,
}

/// How a message is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalMode {
    /// The message's bytes may remain on disk until their space is reclaimed.
    Plain,
    /// The bytes are overwritten as soon as the removal is durable.
    Erase,
}

/// The approximate memory that a log uses besides its records, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogMemory {
    /// For the locations and subjects of messages.
    pub index: u64,
    /// For states that were removed in a later file than the one that created them.
    pub removed_states: u64,
}

/// The state that a stream reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The sequence of the first message, or `last + 1` in an empty log.
    pub first: Sequence,
    /// The first message's time, or 0 in an empty log.
    pub first_time: u64,
    /// The last sequence used, even if its message was removed.
    pub last: Sequence,
    /// The last message's time, even if it was removed. 0 before the first message.
    pub last_time: u64,
    pub messages: u64,
    /// The size as nats-server counts it, for stream and account limits.
    pub bytes: u64,
    pub subjects: u64,
}

impl LogState {
    /// The number of sequences between `first` and `last` that have no message.
    pub fn deleted(&self) -> u64 {
        (self.last + 1 - self.first).saturating_sub(self.messages)
    }
}

/// A point in a log's history. A position is durable once all changes before it are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

impl Storage {
    /// A message's size by nats-server's rules (`filestore.go`, `memstore.go`), which stream and
    /// account limits use.
    pub fn message_bytes(self, message: &NewMessage<'_>) -> u64 {
        let subject = message.subject.as_bytes().len();
        let content = subject + message.headers.len() + message.payload.len();
        self.counted_bytes(content, !message.headers.is_empty())
    }

    fn counted_bytes(self, content: usize, has_headers: bool) -> u64 {
        let overhead = match (self, has_headers) {
            (Storage::Memory, _) => 16,
            (Storage::File, false) => 30,
            (Storage::File, true) => 34,
        };
        (overhead + content) as u64
    }
}

#[cfg(test)]
mod tests;
