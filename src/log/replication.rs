//! The state that a log needs as one of several replicas. *Hot path* of replicated streams.
//!
//! A leader's log applies each change immediately, and *records* it. The log's owner closes the
//! recorded changes into a Raft *entry*, and reports when that is committed. `Log::durable` then
//! means committed. With `durability: written`, it also covers entries that are *released*: a
//! majority has written them, but not yet synced them. A *read* is a boundary without changes,
//! which only confirms that the log is still the leader. A follower's log receives only committed
//! entries (`Log::apply`).
//!
//! ```text
//!             record            close_entry            release             commit
//! change ───────────► open ───────────────► closed ─────────► released ─────────► committed
//!                                              └───────────────── commit ────────────▲
//! ```
//!
//! Invariants:
//!
//! - Files contain only committed changes. A commit batch ends at an entry boundary, and its file
//!   operations are held until that entry is committed. A deposed leader therefore just reopens its
//!   files, as after a crash.
//! - Each batch records which entries the files then contain, in the state [`APPLIED_STATE`].

use crate::entry_parts::EntryParts;
use crate::format::changes::Change;
use crate::format::checkpoint::SavedState;
use crate::format::file_op::{FileOp, Ticket};
use crate::messages::Messages;
use crate::states::StateValues;
use crate::{Position, Sequence, Storage};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::codec::{Put, Take};

/// The name of the state that holds the files' [`Applied`]. It is not replicated.
pub const MARK_STATE: &[u8] = b".mark";

/// Maximum number of sequences in released entries beyond the committed ones.
pub const EARLY_SEQUENCES_MAX: u64 = 1 << 16;

/// The Raft entries that a log has applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The number of the Raft group. A stream gets a new one when a majority has lost its data.
    pub group: u64,
    /// The last applied index. 0 means that the log is waiting for its first Raft snapshot.
    pub index: u64,
    /// The index of the last entry that erased a message.
    pub erased_at: u64,
}

/// The replication state of a log.
#[derive(Debug)]
pub struct Replication {
    pub(crate) applied: Applied,
    /// `applied` as of the last submitted commit batch. `stored` is `applied` as of the last
    /// durable one.
    submitted: Applied,
    stored: Applied,
    /// Counts recorded changes and reads. The log's own housekeeping does not advance it.
    position: u64,
    pub(crate) lead: Option<Box<LeaderState>>,
    /// The file operations of a batch whose last entry is not yet committed.
    held: Vec<FileOp>,
    /// When the last complete scrub pass started, in Unix seconds. 0 if there was none.
    pub(crate) scrubbed_at: u64,
    /// Whether a follower has applied only part of an entry.
    is_amid_entry: bool,
    /// The states of a memory log.
    pub(crate) states: StateValues,
}

/// A leader's uncommitted changes.
#[derive(Debug)]
pub(crate) struct LeaderState {
    open: EntryParts,
    has_erased: bool,
    closed: VecDeque<Boundary>,
    closed_bytes: usize,
    /// How many of the `closed` boundaries are released.
    released: usize,
    /// Whether the open entry must not be released before its commit.
    needs_commit: bool,
    pub(crate) committed: Boundary,
    /// Undo data for a memory log, with the position of each change.
    pub(crate) undo: VecDeque<(u64, Undo)>,
}

/// The state of the log at the end of an entry, or at a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Boundary {
    position: u64,
    pub(crate) next: Sequence,
    pub(crate) last_time: u64,
    pub(crate) applied: Applied,
    /// The number of the read to be confirmed, or 0 for an entry.
    read: u64,
    bytes: usize,
    needs_commit: bool,
}

impl LeaderState {
    /// The last boundary that is committed or released.
    #[inline]
    fn answered(&self) -> &Boundary {
        self.released
            .checked_sub(1)
            .map_or(&self.committed, |last| &self.closed[last])
    }
}

/// What a change removed or replaced.
#[derive(Debug)]
pub(crate) enum Undo {
    /// A message, encoded as the change that appends it.
    Message(Sequence, Vec<u8>),
    /// The previous value of the named state.
    State(Box<[u8]>, Option<SavedState>),
    /// The named state had one change fewer.
    Change(Box<[u8]>),
}

impl Applied {
    /// Reads the applied position from a log's states. `None` if the log has never been a replica.
    pub fn among(states: &BTreeMap<Box<[u8]>, SavedState>) -> Option<Applied> {
        let mut rest = &states.get(MARK_STATE)?.value[..];
        let [group, index, erased_at] = rest.numbers().unwrap_or_default();
        Some(Applied {
            group,
            index,
            erased_at,
        })
    }
}

impl Replication {
    /// Creates a follower's state, continuing from `before`, or else from the log's `changes`.
    pub(crate) fn new(
        before: Option<Box<Replication>>,
        applied: Applied,
        stored: Option<Applied>,
        changes: u64,
    ) -> Replication {
        assert!(
            before.as_ref().is_none_or(|own| own.lead.is_none()),
            "it does not lead"
        );
        let position = before.as_ref().map_or(changes, |own| own.position);
        let submitted = before.as_ref().map(|own| own.submitted).or(stored);
        Replication {
            applied,
            submitted: submitted.unwrap_or_default(),
            stored: stored.unwrap_or_default(),
            position,
            lead: None,
            held: Vec::new(),
            scrubbed_at: before.as_ref().map_or(0, |own| own.scrubbed_at),
            is_amid_entry: false,
            states: before.map(|own| own.states).unwrap_or_default(),
        }
    }

    pub(crate) fn end(&self) -> Position {
        Position(self.position)
    }

    pub(crate) fn durable(&self) -> Position {
        let lead = self.lead.as_ref();
        Position(lead.map_or(self.position, |lead| lead.answered().position))
    }

    /// Whether the changes up to `position` are committed, not merely released.
    pub fn is_committed(&self, position: Position) -> bool {
        let lead = self.lead.as_ref();
        lead.is_none_or(|lead| position.0 <= lead.committed.position)
    }

    /// Whether any entry is closed but not committed.
    pub fn has_closed_entries(&self) -> bool {
        let mut closed = self.lead.iter().flat_map(|lead| &lead.closed);
        closed.any(|it| it.read == 0)
    }

    pub(crate) fn position_of(&self, sequence: Sequence) -> Position {
        let Some(lead) = &self.lead else {
            return self.end();
        };
        let mut boundaries =
            std::iter::once(lead.answered()).chain(lead.closed.range(lead.released..));
        let first = boundaries.find(|boundary| sequence < boundary.next);
        first.map_or_else(|| self.end(), |boundary| Position(boundary.position))
    }

    /// Whether the log has changes that are not part of a complete entry.
    pub fn has_open_changes(&self) -> bool {
        self.is_amid_entry || self.lead.as_ref().is_some_and(|lead| !lead.open.is_empty())
    }

    pub(crate) fn uncommitted_bytes(&self) -> u64 {
        let lead = self.lead.as_ref();
        lead.map_or(0, |lead| (lead.open.len() + lead.closed_bytes) as u64)
    }

    pub(crate) fn batch_is_durable(&mut self) {
        self.stored = self.submitted;
    }

    /// The entries that would survive a crash or, for a memory log, a rollback.
    pub(crate) fn stored(&self, storage: Storage) -> Applied {
        match (storage, &self.lead) {
            (Storage::File, _) => self.stored,
            (Storage::Memory, Some(lead)) => lead.committed.applied,
            (Storage::Memory, None) => self.applied,
        }
    }

    /// Whether the log has applied entries that no batch records yet.
    pub(crate) fn has_unsubmitted(&self) -> bool {
        self.submitted != self.applied
    }

    /// Whether the log has changes that may never be committed.
    pub fn has_uncommitted(&self) -> bool {
        self.uncommitted_bytes() > 0
    }

    /// The size of the open entry. `None` if it is empty and no read is waiting for a boundary.
    pub fn open_bytes(&self) -> Option<usize> {
        let lead = self.lead.as_ref()?;
        let last = lead.closed.back().unwrap_or(&lead.committed);
        (last.position < self.position).then_some(lead.open.len())
    }

    /// The end position and index of each closed entry that is neither committed nor released.
    pub fn unacknowledged_entries(&self) -> Vec<(Position, u64)> {
        let closed = self
            .lead
            .iter()
            .flat_map(|lead| lead.closed.range(lead.released..));
        let entries = closed.filter(|it| it.read == 0);
        entries
            .map(|it| (Position(it.position), it.applied.index))
            .collect()
    }

    /// The number of entries and reads that are closed but not committed.
    pub fn closed_count(&self) -> usize {
        self.lead.as_ref().map_or(0, |lead| lead.closed.len())
    }

    /// The number of closed entries and reads that are neither committed nor released.
    pub fn unanswered_count(&self) -> usize {
        self.lead
            .as_ref()
            .map_or(0, |lead| lead.closed.len() - lead.released)
    }

    /// Makes the end of a leader's log durable only once it is committed.
    pub(crate) fn require_commit(&mut self) {
        if self.has_uncommitted()
            && let Some(lead) = &mut self.lead
        {
            lead.needs_commit = true;
            self.position += 1;
        }
    }

    /// Advances a leader's position, so that it becomes durable only after a confirmed read.
    pub(crate) fn confirm_lead(&mut self) {
        self.position += u64::from(self.lead.is_some());
    }

    /// Adds a leader's change to the open entry. `undo` reverts it in a memory log.
    #[inline]
    pub(crate) fn record(&mut self, change: &Change<'_>, undo: Option<Undo>) {
        let lead = self.lead.as_mut().expect("the log is the leader");
        self.position += 1;
        lead.open.push(change, || {
            // Estimate the size from recent entries, which are similar in a busy stream, and add 25
            // %.
            let before = lead
                .closed
                .range(lead.released.saturating_sub(1)..)
                .chain([&lead.committed]);
            before.map(|it| it.bytes).max().unwrap_or(0) / 4 * 5
        });
        lead.has_erased |= matches!(change, Change::Erase(_));
        lead.undo.extend(undo.map(|undo| (self.position, undo)));
    }

    /// Records that a batch is starting, and returns the value that the batch stores in
    /// [`APPLIED_STATE`].
    pub(crate) fn submit_mark(&mut self) -> Vec<u8> {
        self.submitted = self.applied;
        let Applied {
            group,
            index,
            erased_at,
        } = self.applied;
        let mut value = Vec::new();
        value.numbers(&[group, index, erased_at, self.scrubbed_at]);
        value
    }

    /// Withholds a batch's operations, among `orders[from..]`, until its last entry is committed.
    pub(crate) fn hold_uncommitted(&mut self, orders: &mut Vec<FileOp>, from: usize) {
        let lead = self.lead.as_ref();
        if lead.is_some_and(|lead| lead.committed.applied.index < self.submitted.index) {
            self.held
                .extend(orders.extract_if(from.., |order| order.is_append))
        } else {
            orders.append(&mut self.held)
        }
    }

    /// The ticket of the first held operation.
    pub(crate) fn first_held(&self) -> Option<Ticket> {
        self.held.first().map(|order| order.ticket)
    }

    pub(crate) fn check_invariants(&self, next: Sequence) {
        let Self {
            applied: own_applied,
            stored: own_stored,
            position: own_position,
            lead: own_lead,
            // No invariants are checked for these.
            submitted: _,
            held: _,
            scrubbed_at: _,
            is_amid_entry: _,
            states: _,
        } = self;
        let is_behind =
            |it: &Applied| it.group != own_applied.group || it.index <= own_applied.index;
        assert!(
            is_behind(own_stored),
            "the files have only entries that the log has had"
        );
        let Some(lead) = own_lead else {
            return;
        };
        let boundaries = || std::iter::once(&lead.committed).chain(&lead.closed);
        assert!(
            boundaries().is_sorted_by_key(|it| it.position),
            "entries are committed in order"
        );
        assert!(boundaries().all(|it| it.position <= *own_position && it.next <= next));
        assert_eq!(
            lead.closed_bytes,
            lead.closed.iter().map(|it| it.bytes).sum::<usize>()
        );
        assert!(
            lead.answered().next - lead.committed.next <= EARLY_SEQUENCES_MAX,
            "a loss is bounded"
        );
        assert!(lead.undo.iter().is_sorted_by_key(|(position, _)| position));
        let committed = lead.committed.applied;
        assert!(
            own_stored.group != committed.group || own_stored.index <= committed.index,
            "the files of a leader have only committed entries"
        );
    }
}

/// The interface through which a Raft group drives its log, as leader or follower.
#[derive(Debug)]
pub struct Replicator<'a> {
    pub(crate) own: &'a mut Replication,
    pub(crate) messages: &'a Messages,
}

impl Replicator<'_> {
    /// Records that a follower has applied a whole entry or Raft snapshot.
    pub fn set_applied(&mut self, applied: Applied) {
        assert!(self.own.lead.is_none(), "a leader applies nothing");
        self.own.applied = applied;
    }

    /// Sets whether a follower has applied only part of an entry, during which no batch starts.
    pub fn set_amid_entry(&mut self, is_amid: bool) {
        self.own.is_amid_entry = is_amid;
    }

    /// Stops recording changes. Everything in the log must be committed.
    pub fn follow(&mut self) {
        assert!(!self.own.has_uncommitted(), "such a log is rolled back");
        self.own.lead = None;
    }

    /// Starts recording changes. Everything in the log must be committed.
    pub fn lead(&mut self) {
        let own = &mut *self.own;
        let committed = Boundary {
            position: own.position,
            next: self.messages.next,
            last_time: self.messages.last_time,
            applied: own.applied,
            read: 0,
            bytes: 0,
            needs_commit: false,
        };
        own.lead = Some(Box::new(LeaderState {
            open: EntryParts::default(),
            has_erased: false,
            closed: VecDeque::new(),
            closed_bytes: 0,
            released: 0,
            needs_commit: false,
            committed,
            undo: VecDeque::new(),
        }));
    }

    /// Closes the open entry. `propose` receives the entry's changes, and returns the entry's Raft
    /// index. If there are no changes, it returns the id of a read instead.
    pub fn close_entry(&mut self, propose: impl FnOnce(EntryParts) -> u64) {
        let own = &mut *self.own;
        let lead = own.lead.as_mut().expect("the log is the leader");
        let bytes = lead.open.len();
        let mut read = 0;
        let number = propose(std::mem::take(&mut lead.open));
        match bytes {
            0 => read = number,
            _ => own.applied.index = number,
        }
        if std::mem::take(&mut lead.has_erased) {
            own.applied.erased_at = number;
        }
        lead.closed_bytes += bytes;
        lead.closed.push_back(Boundary {
            position: own.position,
            next: self.messages.next,
            last_time: self.messages.last_time,
            applied: own.applied,
            read,
            bytes,
            needs_commit: std::mem::take(&mut lead.needs_commit),
        });
    }

    /// Marks the entries up to `index` as committed, and the reads up to `read` as confirmed.
    /// Returns whether anything changed.
    pub fn commit(&mut self, index: u64, read: u64) -> bool {
        let lead = self.own.lead.as_mut().expect("the log is the leader");
        let before = lead.closed.len();
        while let Some(next) = lead.closed.front().copied()
            && next.applied.index <= index
            && next.read <= read
        {
            lead.closed.pop_front();
            lead.closed_bytes -= next.bytes;
            lead.committed = next;
            lead.released = lead.released.saturating_sub(1);
        }
        let done = lead
            .undo
            .partition_point(|(at, _)| *at <= lead.committed.position);
        lead.undo.drain(..done);
        lead.closed.len() < before
    }

    /// Like [`Replicator::commit`], for entries that a majority has written but not fsynced.
    pub fn release(&mut self, index: u64, read: u64) -> bool {
        let lead = self.own.lead.as_mut().expect("the log is the leader");
        let may_leave = |it: &&Boundary| {
            let is_near = it.next - lead.committed.next <= EARLY_SEQUENCES_MAX;
            it.applied.index <= index && it.read <= read && is_near && !it.needs_commit
        };
        let count = lead
            .closed
            .range(lead.released..)
            .take_while(may_leave)
            .count();
        lead.released += count;
        count > 0
    }

    /// Starts leading, with the log's entire content as one uncommitted entry. Only the changes
    /// before the position `durable`, and the messages before `next`, count as committed.
    pub(crate) fn lead_with_first_entry(&mut self, durable: Position, next: Sequence) {
        self.lead();
        let position = self.own.position;
        let lead = self.own.lead.as_mut().expect("the log is the leader");
        lead.closed.push_back(Boundary {
            position,
            ..lead.committed
        });
        lead.committed.position = durable.0.min(position);
        lead.committed.next = next;
    }

    /// Adds the changes so far to entry 1.
    pub(crate) fn widen_first_entry(&mut self) {
        let lead = self.own.lead.as_mut().expect("the log is the leader");
        assert_eq!(lead.closed.len(), 1, "the group has not begun");
        lead.open = EntryParts::default();
        let first = &mut lead.closed[0];
        first.position = self.own.position;
        first.next = self.messages.next;
        first.last_time = self.messages.last_time;
    }
}
