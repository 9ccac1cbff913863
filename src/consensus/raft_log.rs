//! What a member keeps on its disk: its id, its vote, and the entries that the files of its stream
//! may lack. *Hot path.*
//!
//! It is a [`Log`] without messages, in a directory of its own, with one state.
//!
//! ```text
//! value:  cluster, group, member, base index, base term, members, then as a change
//! change: term, vote, commit, the index before the entries, then each entry: term, bytes
//! ```
//!
//! The entries of a change take the place of those with the same or later indexes. When a segment
//! is full, a new value leaves out the entries that the stream has stored, and the segment goes.

use super::window::{NUMBER_MAX, Window, read_entries, write_entries};
use super::{Identity, Members, Next};
use raft::eraftpb::Entry;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::codec::{Put, Take};
use trunkline_base::ids::RAFT_ACCOUNT;
use trunkline_log::{
    FileOp, FileResult, Log, Opened, Position, Report, SavedState, Shortage, StreamDirectory,
    Ticket,
};

#[derive(Debug)]
pub struct RaftLog {
    log: Log,
    /// Bytes since the last value.
    changed_bytes: usize,
    /// For the next change. It keeps its room while the group is busy.
    buffer: Vec<u8>,
    /// When failed work is tried again.
    retry_at: Now,
    /// Work on its files that is not done.
    orders_out: usize,
    /// Its files must go before another member uses its directory.
    is_damaged: bool,
    is_deleted: bool,
}

/// What the files of a member say.
#[derive(Debug)]
pub struct Saved {
    pub identity: Identity,
    pub(super) window: Window,
}

const STATE: &[u8] = b"raft";

/// Written records that stay in memory. Nothing reads them.
const CACHED_BYTES_MAX: u64 = 512 << 10;
/// A group that rests keeps so many bytes of entries on the disk.
const RESTING_BYTES_MAX: usize = 256 << 10;
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Saved {
    fn read(state: &SavedState) -> Option<Saved> {
        let mut rest = &state.value[..];
        let [cluster, group, member, index, term] = rest.numbers()?;
        let mut window = Window::default();
        window.reset((index, term), Members::read(&mut rest)?);
        for mut rest in std::iter::once(rest).chain(state.changes.iter().map(Vec::as_slice)) {
            let [term, vote, commit, before] = rest.numbers()?;
            if !(index..=window.last().0).contains(&before) || before.max(term) > NUMBER_MAX {
                return None;
            }
            window.append(read_entries(rest, (before, 0))?);
            (window.hard.term, window.hard.vote) = (term, vote);
            window.hard.commit = commit.clamp(index, window.last().0);
        }
        let identity = Identity {
            cluster,
            group,
            member,
        };
        (member != 0).then_some(Saved { identity, window })
    }

    /// The index before its first entry.
    pub fn base(&self) -> u64 {
        self.window.base.0
    }

    /// The index and the term of its last entry.
    pub fn last(&self) -> (u64, u64) {
        self.window.last()
    }

    /// What follows an index that is not before the base, committed or not.
    pub fn next_after(&self, index: u64) -> Next {
        self.window.next_after(index, self.last().0)
    }

    /// The members after its last entry.
    pub fn members(&self) -> Members {
        self.window.at(self.last().0).1
    }
}

impl RaftLog {
    /// The directory for the Raft log of the log in another one.
    pub fn directory_for(stream: &str, number: u64) -> Arc<StreamDirectory> {
        Arc::new(StreamDirectory {
            account: RAFT_ACCOUNT.to_owned(),
            stream: stream.to_owned(),
            number: !number,
        })
    }

    /// One whose files cannot be opened.
    pub fn unreadable(directory: Arc<StreamDirectory>) -> RaftLog {
        RaftLog {
            is_damaged: true,
            ..RaftLog::new(directory, 0)
        }
    }

    /// One without files so far.
    pub fn new(directory: Arc<StreamDirectory>, seed: u64) -> RaftLog {
        RaftLog::with(Log::in_files(directory, 1, seed))
    }

    /// The log of a start, and what it says. `None` if it is damaged or says nothing.
    pub fn opened(opened: Opened) -> (RaftLog, Option<Saved>) {
        let Opened {
            log,
            states,
            report,
        } = opened;
        // A crash in the first commit batch of a segment leaves a file in quarantine.
        let is_sound = Report {
            quarantined: Vec::new(),
            ..report
        } == Report::default();
        let saved = states.get(STATE).filter(|_| is_sound).and_then(Saved::read);
        (
            RaftLog {
                is_damaged: !is_sound,
                ..RaftLog::with(log)
            },
            saved,
        )
    }

    fn with(mut log: Log) -> RaftLog {
        log.upkeep().forget_state_values();

        RaftLog {
            log,
            changed_bytes: 0,
            buffer: Vec::new(),
            retry_at: Now::NEVER,
            orders_out: 0,
            is_damaged: false,
            is_deleted: false,
        }
    }

    /// Replaces all that it says. The entries up to `from` are left out.
    pub(super) fn rewrite(&mut self, identity: Identity, window: &Window, from: u64) {
        let (term, members) = window.at(from);
        let mut value = Vec::new();
        value.numbers(&[
            identity.cluster,
            identity.group,
            identity.member,
            from,
            term,
        ]);
        members.write(&mut value);
        write_change(window, from, window.after(from), &mut value);
        self.log.put_state(STATE, &value);
        self.changed_bytes = 0;
    }

    /// Adds the vote, and the entries behind `from`.
    pub(super) fn append(&mut self, window: &Window, from: u64) {
        self.buffer.clear();
        write_change(window, from, window.after(from), &mut self.buffer);
        self.log.change_state(STATE, &self.buffer);
        self.changed_bytes += self.buffer.len();
    }

    /// Whether a new value would let a file go.
    pub(super) fn wants_rewrite(&mut self) -> bool {
        self.log.upkeep().outdated_state().is_some()
    }

    pub(super) fn is_too_long_to_rest(&self) -> bool {
        self.changed_bytes > RESTING_BYTES_MAX
    }

    /// Lets what follows go to a new file. Returns `false` while some of the last one is unwritten.
    pub(super) fn begin_file(&mut self) -> bool {
        self.log.begin_segment()
    }

    pub(super) fn end(&self) -> Position {
        self.log.end()
    }

    pub(super) fn durable(&self) -> Position {
        self.log.durable()
    }

    pub fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    pub fn has_fault(&self) -> bool {
        self.log.fault().is_some()
    }

    pub(super) fn free_memory(&mut self) {
        self.buffer = Vec::new();
        self.free_cache();
    }

    fn free_cache(&mut self) {
        // One lap closes the tail, one marks it, and one frees it.
        for _ in 0..3 {
            self.log.cache().free(Shortage::None);
        }
    }

    pub fn into_log(self) -> Log {
        self.log
    }

    /// Removes its directory. [`RaftLog::is_idle`] says when that is done.
    pub fn delete(&mut self) {
        if !std::mem::replace(&mut self.is_deleted, true) {
            self.log.delete();
        }
    }

    /// Whether all that it says is durable, and no work is out.
    pub fn is_idle(&self) -> bool {
        self.orders_out == 0 && self.log.durable() == self.log.end()
    }

    /// When [`RaftLog::take_orders`] has something to do, if no event comes first.
    pub fn next_time(&self) -> Now {
        self.retry_at
    }

    /// Takes out the orders that are due. `now` is [`Now::NEVER`] when the server stops.
    pub fn take_orders(&mut self, now: Now, orders: &mut Vec<FileOp>) {
        let before = orders.len();
        if now == Now::NEVER {
            self.log.upkeep().mark_end();
        } else if self.retry_at <= now {
            self.retry_at = Now::NEVER;
            self.log.retry();
        }
        // The removal of a file may need a further commit batch.
        for _ in 0..2 {
            self.log.flush();
            self.log.take_orders(orders);
        }
        self.orders_out += orders.len() - before;
    }

    pub fn completed(&mut self, ticket: Ticket, result: FileResult, now: Now) {
        self.orders_out -= 1;
        self.log.completed(ticket, result);
        if self.log.files().cache_bytes() > CACHED_BYTES_MAX {
            self.free_cache();
        }
        if self.log.wants_retry() {
            self.retry_at = self.retry_at.min(now.after(RETRY_AFTER));
        }
    }
}

fn write_change<'a>(
    window: &Window,
    from: u64,
    entries: impl Iterator<Item = &'a Entry>,
    out: &mut Vec<u8>,
) {
    out.numbers(&[window.hard.term, window.hard.vote, window.hard.commit, from]);
    write_entries(entries, out);
}
