//! The log of a stream: its messages in the order of their sequences, by subject, counted. *Hot
//! path.*
//!
//! The log knows records, not what a message means. It enforces no limit, and it does not know
//! consumers. It does no I/O: it reads no clock, and work for files goes out as values.
//!
//! Each module uses only those in the rows below its own.
//!
//! | module | what it does |
//! |---|---|
//! | [`testing`] | simulates a disk, and has a model of the log |
//! | `recovery` | makes a log of its files: [`Opening`] |
//! | `log` | passes each change to the parts below: [`Log`] |
//! | `files` | writes, reads, caches, compacts, erases, and takes checkpoints |
//! | [`tap`] | notes changes for the archive |
//! | `replication` | knows which changes of a replica are committed: [`Replication`] |
//! | `entry_parts` | has the changes of a leader's next entry: [`EntryParts`] |
//! | `messages` | indexes the messages by sequence and subject, and searches: [`Messages`] |
//! | `states` | keeps the values of the states |
//! | `losses` | lists what the stream has lost: [`Losses`] |
//! | `report` | describes damage: [`Report`] |
//! | `format` | encodes records, checkpoints, changes, and work on files |
//! | [`buffers`] | says when buffers give memory back |
//!
//! How to use a [`Log`]
//! - [`Log::append`] stores a message and returns its sequence. Whether it may be stored is for the
//!   stream to say. Then the stream removes what its limits do not allow, with
//!   [`Log::remove`].
//! - [`Messages::next`] finds messages by filter, [`Log::get`] reads one. The bytes may not be in
//!   memory: then the answer is [`Lookup::Reading`], and the caller asks again in a later turn.
//! - [`Log::read_from`] and [`Log::read_matching`] give a range of the messages in memory, with one
//!   look-up for all of them.
//! - Whatever the stream says to the outside rests on a [`Position`]: the end of the log after the
//!   change that it states. It leaves when [`Log::durable`] has reached this position.
//! - Long work is done in slices. [`Found::More`], or `None` where it says so, means: call again in
//!   a later slice, with the same value.
//! - Searches count their work in [`Messages::meter`]. A loop over searches ends at
//!   [`Messages::slice`].
//! - A log in files needs [`Log::flush`] at the end of a turn in which something rests on it. Then
//!   [`Log::take_orders`] gives the work for files, and [`Log::completed`] takes the results.
//!   [`Opening`] makes a log of the files that are there.
//! - Work on files that has failed is tried again after [`Log::retry`]. The owner calls that once a
//!   second while [`Log::wants_retry`].
//! - A log may be one of several replicas: `replication.rs`.
//! - [`LogViews::open`] gives the messages of one moment, whatever is removed meanwhile.
//! - Records of files stay in memory until [`LogCache::free`] frees them.
//!
//! Choices that shape it
//! - Changes are written in *commit batches*. A commit record ends each batch, and its absence
//!   makes the batch invalid. See `files/writer.rs`.
//! - Files have a number as their name, not the first sequence: after a failed write, two files can
//!   begin with the same sequence.
//! - Consumers, configuration and sources are *states* under a name. The log does not look into
//!   them.
//! - The place, size, time and subject of a message are its *entry*, 24 bytes. Those of a closed
//!   segment may be on the disk only, so a search or a removal may have to wait:
//!   `files/indexing/mod.rs`.
//!
//! Invariants
//! - No sequence is used twice, and the sequences of messages ascend.
//! - Counts, first and last messages are exact at any time, in all and by subject.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod buffers;
mod entry_parts;
mod files;
mod format;
mod log;
mod losses;
mod messages;
mod recovery;
mod replication;
mod report;
mod states;
pub mod tap;
pub mod testing;

pub use entry_parts::EntryParts;
pub use files::cache::LogCache;
pub use files::checkpointing::{Checkpointer, Memo, MemoPlace, MemoSource, SMALL_LOG_BYTES};
pub use files::end::ends_at_mark;
pub use files::indexing::Pinned;
pub use files::space::DiskSpace;
pub use files::status::FileStatus;
pub use files::upkeep::Upkeep;
pub use files::views::{InView, LogViews, ViewId};
pub use files::writer::EARLY_BATCH_SEQUENCES_MAX;
pub use format::changes::Change;
pub use format::checkpoint::{Checkpoint, Fit, SavedState};
pub use format::checksum::{Crc32c, lend_crc32c};
pub use format::file_op::{
    FileError, FileNumber, FileOp, FileResult, StreamDirectory, Ticket, WRITTEN_EARLY, Work,
};
pub use format::record::refill_erased;
pub use log::Log;
pub use log::copying::Copied;
pub use log::cursor::Cursor;
pub use log::dropping::Forgotten;
pub use log::rest::Rest;
pub use log::rollback::Rollback;
pub use losses::{LOSS_STATE, LOSSES_STATE, Loss, LossCause, Losses, RECOPY_STATE};
pub use messages::Messages;
pub use messages::content::Shortage;
pub use messages::filter::Filter;
pub use messages::listing::Listing;
pub use messages::removing::{Dropped, Leading};
pub use messages::search::{Count, Verdicts};
pub use messages::subjects::{SubjectId, SubjectState};
pub use recovery::opening::{Opened, Opening, Step};
pub use recovery::salvage::Salvage;
pub use replication::{Applied, EARLY_SEQUENCES_MAX, MARK_STATE, Replication, Replicator};
pub use report::{Doubt, FileOffset, Report};
pub use states::CONFIG_STATE;

use trunkline_base::subject::Subject;

/// The number of a message in its stream. The first one is 1.
pub type Sequence = u64;

/// The highest sequence that a client can choose for the next message. No stream lives long enough
/// to count from there to the end of the type.
pub const CHOSEN_SEQUENCE_MAX: Sequence = (1 << 63) - 1;

/// A file with a higher sequence is damaged.
const SEQUENCE_MAX: Sequence = CHOSEN_SEQUENCE_MAX + (1 << 62);

/// Subject, headers and payload of one message together. Streams refuse larger ones.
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
    /// As the protocol sends them, with the empty line at the end. Empty: no headers.
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    /// Nanoseconds since the Unix epoch. Not before the previous message's, or searches by time
    /// become inexact.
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
        let end = self.body.len().saturating_sub(2);
        self.body.get(self.headers_length..end).unwrap_or_default()
    }

    /// Headers, payload and CR LF in one piece, as a delivery has them.
    pub fn body(&self) -> &'a [u8] {
        self.body
    }
}

/// The answer of [`Log::get`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    Ready(Stored<'a>),
    /// The message is on its way into memory: ask again in a later turn. If reads fail, this is the
    /// answer until one succeeds. A caller that cannot wait asks [`FileStatus::is_unreadable`].
    Reading,
    /// Its bytes were read, and are not what was written. It is kept, so that an operator can look
    /// at the file. [`Log::damage`] names it. A replica that repairs itself says `Reading` instead.
    Damaged,
    /// It was never stored, or it is removed.
    Gone,
}

/// The answer of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    Message(Sequence),
    /// None before this sequence: search on from there in a later slice.
    More(Sequence),
    /// None up to the end of the log.
    End,
}

/// A message that is gone. The name of its subject can be read until the next change of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Removed {
    pub sequence: Sequence,
    pub subject: SubjectId,
    /// By what [`LogState::bytes`] has become smaller.
    pub bytes: u64,
}

/// How a message is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Its bytes may stay on the disk until their place is needed.
    Plain,
    /// Its bytes are overwritten, as soon as a crash cannot bring the message back.
    Erase,
}

/// About the bytes of memory that a log takes beside its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogMemory {
    /// For the places and the subjects of messages.
    pub index: u64,
    /// For states that were removed in another file than their first one.
    pub removed_states: u64,
}

/// What streams show as their state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The sequence of the first message. In an empty log the one after `last`.
    pub first: Sequence,
    /// Its time; 0 in an empty log.
    pub first_time: u64,
    /// The last sequence that was used, also when its message is gone.
    pub last: Sequence,
    /// The time of the last message, also when it is gone; 0 before the first one.
    pub last_time: u64,
    pub messages: u64,
    /// As nats-server counts them, for limits and accounts.
    pub bytes: u64,
    pub subjects: u64,
}

impl LogState {
    /// Sequences between first and last without a message.
    pub fn deleted(&self) -> u64 {
        (self.last + 1 - self.first).saturating_sub(self.messages)
    }
}

/// A point in the history of a log. What happened before it is durable together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

impl Storage {
    /// The size of a message by nats-server's rules (`filestore.go`, `memstore.go`). Limits and
    /// accounts count with it.
    pub fn message_bytes(self, message: &NewMessage<'_>) -> u64 {
        let subject = message.subject.as_bytes().len();
        let content = subject + message.headers.len() + message.payload.len();
        self.counted_bytes(content, !message.headers.is_empty())
    }

    fn counted_bytes(self, content: usize, has_headers: bool) -> u64 {
        let extra = match (self, has_headers) {
            (Storage::Memory, _) => 16,
            (Storage::File, false) => 30,
            (Storage::File, true) => 34,
        };
        (extra + content) as u64
    }
}

#[cfg(test)]
mod tests;
