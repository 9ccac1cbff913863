//! What a log needs to be one of several replicas. *Hot path* of replicated streams.
//!
//! The log of a leader changes at once, and *records* each change. The owner closes the recorded
//! changes as an *entry*, and says when that is committed. `Log::durable` then means committed.
//! With `durability: written`, it also covers the entries that are *released* before their commit.
//! The log of a follower gets committed entries only (`Log::apply`).
//!
//! Invariants
//! - Files have committed changes only: a batch ends with an entry, and its orders are held until
//!   that entry is committed. So a leader that is deposed opens its files again, as after a crash.
//! - Each batch says which entries the files have then: the state [`MARK_STATE`].

use crate::entry_parts::EntryParts;
use crate::format::changes::Change;
use crate::format::checkpoint::SavedState;
use crate::format::file_op::{FileOp, Ticket};
use crate::messages::Messages;
use crate::states::StateValues;
use crate::{Position, Sequence, Storage};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::codec::{Put, Take};

/// The name of the state with the [`Applied`] of the files. It is not replicated.
pub const MARK_STATE: &[u8] = b".mark";

/// Released entries have at most so many sequences beyond the committed ones.
pub const EARLY_SEQUENCES_MAX: u64 = 1 << 16;

/// Which entries a log has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The number of the Raft group. A stream gets a new one when a majority has lost its data.
    pub group: u64,
    /// All entries up to this one. 0: the log waits for its first copy.
    pub index: u64,
    /// The last entry that has erased a message.
    pub erased_at: u64,
}

/// The state of a log that is a replica.
#[derive(Debug)]
pub struct Replication {
    pub(crate) applied: Applied,
    /// That of the last batch that has begun, and of the last one that is durable.
    submitted: Applied,
    stored: Applied,
    /// Counts recorded changes and reads. The log's own housekeeping does not move it.
    position: u64,
    pub(crate) lead: Option<Box<Lead>>,
    /// The orders of a batch whose last entry is not committed.
    held: Vec<FileOp>,
    /// When the last complete pass of the scrub began, in seconds since 1970. 0 if none has.
    pub(crate) scrubbed_at: u64,
    /// A follower has applied a part of an entry.
    is_amid_entry: bool,
    /// The states of a log in memory.
    pub(crate) states: StateValues,
}

/// What a leader has not committed.
#[derive(Debug)]
pub(crate) struct Lead {
    open: EntryParts,
    has_erased: bool,
    closed: VecDeque<Boundary>,
    closed_bytes: usize,
    /// So many of these are released.
    released: usize,
    /// The open entry must not be released.
    needs_commit: bool,
    pub(crate) committed: Boundary,
    /// For a log in memory, by the position of the change.
    pub(crate) undo: VecDeque<(u64, Undo)>,
}

/// The log at the end of an entry, or at a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Boundary {
    position: u64,
    pub(crate) next: Sequence,
    pub(crate) last_time: u64,
    pub(crate) applied: Applied,
    /// The number of the read that must be confirmed; 0 for an entry.
    read: u64,
    bytes: usize,
    needs_commit: bool,
}

impl Lead {
    /// The last boundary that is committed or released.
    #[inline]
    fn answered(&self) -> &Boundary {
        self.released
            .checked_sub(1)
            .map_or(&self.committed, |last| &self.closed[last])
    }
}

/// What a change has taken away.
#[derive(Debug)]
pub(crate) enum Undo {
    /// A message, as the change that stores it.
    Message(Sequence, Vec<u8>),
    /// The state of this name as it was.
    State(Box<[u8]>, Option<SavedState>),
    /// The state of this name had one change less.
    Change(Box<[u8]>),
}

impl Applied {
    /// What the states of a log say. `None` for a log that has never been a replica.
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
    /// The state of a follower. It goes on from `before`, or else from the log's `changes`.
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

    /// Whether the changes up to this position are committed. It is not enough to release them.
    pub fn is_committed(&self, position: Position) -> bool {
        let lead = self.lead.as_ref();
        lead.is_none_or(|lead| position.0 <= lead.committed.position)
    }

    /// Whether an entry is closed, and not committed.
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

    /// Whether the log has changes that no entry has.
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

    /// The entries that the log would have after a crash. For a log in memory: after a rollback.
    pub(crate) fn stored(&self, storage: Storage) -> Applied {
        match (storage, &self.lead) {
            (Storage::File, _) => self.stored,
            (Storage::Memory, Some(lead)) => lead.committed.applied,
            (Storage::Memory, None) => self.applied,
        }
    }

    /// Whether the log has entries of which no batch tells.
    pub(crate) fn has_unsubmitted(&self) -> bool {
        self.submitted != self.applied
    }

    /// Whether the log has changes that may never be committed.
    pub fn has_uncommitted(&self) -> bool {
        self.uncommitted_bytes() > 0
    }

    /// The bytes of the changes that no entry has. `None` if no read waits for a boundary either.
    pub fn open_bytes(&self) -> Option<usize> {
        let lead = self.lead.as_ref()?;
        let last = lead.closed.back().unwrap_or(&lead.committed);
        (last.position < self.position).then_some(lead.open.len())
    }

    /// The entries that are closed, and neither committed nor released, each with its end and
    /// its index.
    pub fn unanswered_entries(&self) -> Vec<(Position, u64)> {
        let closed = self
            .lead
            .iter()
            .flat_map(|lead| lead.closed.range(lead.released..));
        let entries = closed.filter(|it| it.read == 0);
        entries
            .map(|it| (Position(it.position), it.applied.index))
            .collect()
    }

    /// Entries and reads that are closed, and not committed.
    pub fn closed_count(&self) -> usize {
        self.lead.as_ref().map_or(0, |lead| lead.closed.len())
    }

    /// Those of them that are not released either.
    pub fn unanswered_count(&self) -> usize {
        self.lead
            .as_ref()
            .map_or(0, |lead| lead.closed.len() - lead.released)
    }

    /// Lets the end of a leader's log become durable only with a commit.
    pub(crate) fn require_commit(&mut self) {
        if self.has_uncommitted()
            && let Some(lead) = &mut self.lead
        {
            lead.needs_commit = true;
            self.position += 1;
        }
    }

    /// Moves the position of a leader, so that it becomes durable only with a confirmed read.
    pub(crate) fn confirm_lead(&mut self) {
        self.position += u64::from(self.lead.is_some());
    }

    /// Adds a change of a leader to the open entry. `undo` takes it back in a log in memory.
    #[inline]
    pub(crate) fn record(&mut self, change: &Change<'_>, undo: Option<Undo>) {
        let lead = self.lead.as_mut().expect("it leads");
        self.position += 1;
        lead.open.push(change, || {
            // Entries of a busy stream are alike.
            let before = lead
                .closed
                .range(lead.released.saturating_sub(1)..)
                .chain([&lead.committed]);
            before.map(|it| it.bytes).max().unwrap_or(0) / 4 * 5
        });
        lead.has_erased |= matches!(change, Change::Erase(_));
        lead.undo.extend(undo.map(|undo| (self.position, undo)));
    }

    /// A batch begins. Returns the value of [`MARK_STATE`] for it.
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

    /// Holds the orders of a batch, among those from `from` on, until its last entry is committed.
    pub(crate) fn hold_uncommitted(&mut self, orders: &mut Vec<FileOp>, from: usize) {
        let lead = self.lead.as_ref();
        if lead.is_some_and(|lead| lead.committed.applied.index < self.submitted.index) {
            self.held
                .extend(orders.extract_if(from.., |order| order.is_append))
        } else {
            orders.append(&mut self.held)
        }
    }

    /// The first of the orders that are held.
    pub(crate) fn first_held(&self) -> Option<Ticket> {
        self.held.first().map(|order| order.ticket)
    }

    pub(crate) fn check_invariants(&self, next: Sequence) {
        let Self {
            applied: own_applied,
            stored: own_stored,
            position: own_position,
            lead: own_lead,
            // These have no rule here.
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

/// Leads or follows with a log that is a replica: the side of the log that its group works on.
#[derive(Debug)]
pub struct Replicator<'a> {
    pub(crate) own: &'a mut Replication,
    pub(crate) messages: &'a Messages,
}

impl Replicator<'_> {
    /// A follower has applied all of an entry, or of a copy.
    pub fn set_applied(&mut self, applied: Applied) {
        assert!(self.own.lead.is_none(), "a leader applies nothing");
        self.own.applied = applied;
    }

    /// While a follower has applied only a part of an entry, no batch begins.
    pub fn set_amid_entry(&mut self, is_amid: bool) {
        self.own.is_amid_entry = is_amid;
    }

    /// Ceases to record. All that the log has is committed.
    pub fn follow(&mut self) {
        assert!(!self.own.has_uncommitted(), "such a log is rolled back");
        self.own.lead = None;
    }

    /// Begins to record. All that the log has is committed.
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
        own.lead = Some(Box::new(Lead {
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

    /// Ends the open entry. `propose` gets its changes, and returns its index. Without changes it
    /// returns the number of a read.
    pub fn close_entry(&mut self, propose: impl FnOnce(EntryParts) -> u64) {
        let own = &mut *self.own;
        let lead = own.lead.as_mut().expect("it leads");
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

    /// The entries up to `index` are committed, and the reads up to `read` are confirmed. Returns
    /// whether that is news.
    pub fn commit(&mut self, index: u64, read: u64) -> bool {
        let lead = self.own.lead.as_mut().expect("it leads");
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

    /// As [`Replicator::commit`], for entries that a majority has only written.
    pub fn release(&mut self, index: u64, read: u64) -> bool {
        let lead = self.own.lead.as_mut().expect("it leads");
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

    /// Begins to lead, with all that the log has as an entry that is not committed. Only what lies
    /// before `durable` and the sequence `next` counts as committed.
    pub(crate) fn lead_with_first_entry(&mut self, durable: Position, next: Sequence) {
        self.lead();
        let position = self.own.position;
        let lead = self.own.lead.as_mut().expect("it leads");
        lead.closed.push_back(Boundary {
            position,
            ..lead.committed
        });
        lead.committed.position = durable.0.min(position);
        lead.committed.next = next;
    }

    /// Makes the changes so far a part of entry 1.
    pub(crate) fn widen_first_entry(&mut self) {
        let lead = self.own.lead.as_mut().expect("it leads");
        assert_eq!(lead.closed.len(), 1, "the group has not begun");
        lead.open = EntryParts::default();
        let first = &mut lead.closed[0];
        first.position = self.own.position;
        first.next = self.messages.next;
        first.last_time = self.messages.last_time;
    }
}
