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
use trunkline_base::codec::{Decode, Encode};

/// The name of the state that holds the files' [`Applied`]. It is not replicated.
pub const APPLIED_STATE: &[u8] = b".mark";

/// Maximum number of sequences in released entries beyond the committed ones.
pub const RELEASED_SEQUENCES_MAX: u64 = 1 << 16;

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
    pub(crate) leader: Option<Box<LeaderState>>,
    /// The file operations of a batch whose last entry is not yet committed.
    held_requests: Vec<FileOp>,
    /// When the last complete scrub pass started, in Unix seconds. 0 if there was none.
    pub(crate) scrubbed_at: u64,
    /// Whether a follower has applied only part of an entry.
    is_mid_entry: bool,
    /// The states of a memory log.
    pub(crate) states: StateValues,
}

/// A leader's uncommitted changes.
#[derive(Debug)]
pub(crate) struct LeaderState {
    open_entry: EntryParts,
    has_erased: bool,
    closed: VecDeque<Boundary>,
    closed_bytes: usize,
    /// How many of the `closed` boundaries are released.
    released: usize,
    /// Whether the open entry must not be released before its commit.
    needs_commit: bool,
    pub(crate) committed: Boundary,
    /// Undo data for a memory log, oldest first.
    pub(crate) undo: VecDeque<UndoEntry>,
}

/// The undo data of one change.
#[derive(Debug)]
pub(crate) struct UndoEntry {
    /// The log's position after the change.
    position: u64,
    pub(crate) undo: Undo,
}

/// The state of the log at the end of an entry, or at a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Boundary {
    position: u64,
    pub(crate) next: Sequence,
    pub(crate) last_time: u64,
    pub(crate) applied: Applied,
    /// The number of the read to be confirmed, or 0 for an entry.
    read_id: u64,
    bytes: usize,
    needs_commit: bool,
}

impl LeaderState {
    /// The last boundary that is committed or released.
    #[inline]
    fn last_acked(&self) -> &Boundary {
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
    pub fn from_states(states: &BTreeMap<Box<[u8]>, SavedState>) -> Option<Applied> {
        let mut rest = &states.get(APPLIED_STATE)?.value[..];
        let [group, index, erased_at] = rest.take_varints().unwrap_or_default();
        Some(Applied {
            group,
            index,
            erased_at,
        })
    }
}

impl Replication {
    /// Creates a follower's state, continuing from `previous`, or else from the log's `changes`.
    pub(crate) fn new(
        previous: Option<Box<Replication>>,
        applied: Applied,
        stored: Option<Applied>,
        changes: u64,
    ) -> Replication {
        let mut replication = Replication {
            applied,
            submitted: stored.unwrap_or_default(),
            stored: stored.unwrap_or_default(),
            position: changes,
            leader: None,
            held_requests: Vec::new(),
            scrubbed_at: 0,
            is_mid_entry: false,
            states: StateValues::default(),
        };

        if let Some(previous) = previous {
            assert!(previous.leader.is_none(), "it does not lead");
            replication.submitted = previous.submitted;
            replication.position = previous.position;
            replication.scrubbed_at = previous.scrubbed_at;
            replication.states = previous.states;
        }
        replication
    }

    pub(crate) fn end(&self) -> Position {
        Position(self.position)
    }

    pub(crate) fn durable(&self) -> Position {
        let leader = self.leader.as_ref();
        Position(leader.map_or(self.position, |leader| leader.last_acked().position))
    }

    /// Whether the changes up to `position` are committed, not merely released.
    pub fn is_committed(&self, position: Position) -> bool {
        let leader = self.leader.as_ref();
        leader.is_none_or(|leader| position.0 <= leader.committed.position)
    }

    /// Whether any entry is closed but not committed.
    pub fn has_closed_entries(&self) -> bool {
        let mut closed = self.leader.iter().flat_map(|leader| &leader.closed);
        closed.any(|boundary| boundary.read_id == 0)
    }

    pub(crate) fn position_of(&self, sequence: Sequence) -> Position {
        let Some(leader) = &self.leader else {
            return self.end();
        };

        let mut boundaries =
            std::iter::once(leader.last_acked()).chain(leader.closed.range(leader.released..));
        let first = boundaries.find(|boundary| sequence < boundary.next);
        first.map_or_else(|| self.end(), |boundary| Position(boundary.position))
    }

    /// Whether the log has changes that are not part of a complete entry.
    pub fn has_open_changes(&self) -> bool {
        let leader = self.leader.as_ref();
        self.is_mid_entry || leader.is_some_and(|leader| !leader.open_entry.is_empty())
    }

    pub(crate) fn uncommitted_bytes(&self) -> u64 {
        let leader = self.leader.as_ref();
        leader.map_or(0, |leader| {
            (leader.open_entry.len() + leader.closed_bytes) as u64
        })
    }

    pub(crate) fn handle_batch_durable(&mut self) {
        self.stored = self.submitted;
    }

    /// The entries that would survive a crash or, for a memory log, a rollback.
    pub(crate) fn stored(&self, storage: Storage) -> Applied {
        match (storage, &self.leader) {
            (Storage::File, _) => self.stored,
            (Storage::Memory, Some(leader)) => leader.committed.applied,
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
        let leader = self.leader.as_ref()?;
        let last = leader.closed.back().unwrap_or(&leader.committed);
        (last.position < self.position).then_some(leader.open_entry.len())
    }

    /// The end position and index of each closed entry that is neither committed nor released.
    pub fn unacknowledged_entries(&self) -> Vec<(Position, u64)> {
        self.leader
            .iter()
            .flat_map(|leader| leader.closed.range(leader.released..))
            .filter(|boundary| boundary.read_id == 0)
            .map(|boundary| (Position(boundary.position), boundary.applied.index))
            .collect()
    }

    /// The number of entries and reads that are closed but not committed.
    pub fn closed_count(&self) -> usize {
        self.leader.as_ref().map_or(0, |leader| leader.closed.len())
    }

    /// The number of closed entries and reads that are neither committed nor released.
    pub fn unacked_count(&self) -> usize {
        self.leader
            .as_ref()
            .map_or(0, |leader| leader.closed.len() - leader.released)
    }

    /// Makes the end of a leader's log durable only once it is committed.
    pub(crate) fn require_commit(&mut self) {
        if self.has_uncommitted()
            && let Some(leader) = &mut self.leader
        {
            leader.needs_commit = true;
            self.position += 1;
        }
    }

    /// Advances a leader's position, so that it becomes durable only after a confirmed read.
    pub(crate) fn confirm_leadership(&mut self) {
        self.position += u64::from(self.leader.is_some());
    }

    /// Adds a leader's change to the open entry. `undo` reverts it in a memory log.
    #[inline]
    pub(crate) fn record(&mut self, change: &Change<'_>, undo: Option<Undo>) {
        let leader = self.leader.as_mut().expect("the log is the leader");
        self.position += 1;
        leader.open_entry.push(change, || {
            // Recent entries are similar in a busy stream, so estimate the size from the largest of
            // them, plus a quarter.
            let recent = leader.closed.range(leader.released.saturating_sub(1)..);
            let sizes = recent.map(|boundary| boundary.bytes);
            sizes.fold(leader.committed.bytes, usize::max) / 4 * 5
        });

        leader.has_erased |= matches!(change, Change::Erase(_));
        if let Some(undo) = undo {
            let position = self.position;
            leader.undo.push_back(UndoEntry { position, undo });
        }
    }

    /// Records that a batch is starting, and returns the value that the batch stores in
    /// [`APPLIED_STATE`].
    pub(crate) fn submit_applied(&mut self) -> Vec<u8> {
        self.submitted = self.applied;

        let applied = self.applied;
        let mut value = Vec::new();
        value.put_varints(&[
            applied.group,
            applied.index,
            applied.erased_at,
            self.scrubbed_at,
        ]);
        value
    }

    /// Withholds a batch's operations, among `requests[from..]`, until its last entry is committed.
    pub(crate) fn hold_uncommitted(&mut self, requests: &mut Vec<FileOp>, from: usize) {
        let leader = self.leader.as_ref();
        if leader.is_some_and(|leader| leader.committed.applied.index < self.submitted.index) {
            let appends = requests.extract_if(from.., |request| request.is_append);
            self.held_requests.extend(appends);
        } else {
            requests.append(&mut self.held_requests);
        }
    }

    /// The ticket of the first held operation.
    pub(crate) fn first_held_ticket(&self) -> Option<Ticket> {
        self.held_requests.first().map(|request| request.ticket)
    }

    pub(crate) fn check_invariants(&self, next: Sequence) {
        let Self {
            applied,
            stored,
            position,
            leader,
            // No invariants are checked for these.
            submitted: _,
            held_requests: _,
            scrubbed_at: _,
            is_mid_entry: _,
            states: _,
        } = self;
        assert!(
            stored.group != applied.group || stored.index <= applied.index,
            "the files have only entries that the log has had"
        );
        let Some(leader) = leader else {
            return;
        };

        let boundaries = || std::iter::once(&leader.committed).chain(&leader.closed);
        assert!(
            boundaries().is_sorted_by_key(|boundary| boundary.position),
            "entries are committed in order"
        );
        assert!(
            boundaries().all(|boundary| boundary.position <= *position && boundary.next <= next)
        );
        let closed_bytes: usize = leader.closed.iter().map(|boundary| boundary.bytes).sum();
        assert_eq!(leader.closed_bytes, closed_bytes);
        assert!(
            leader.last_acked().next - leader.committed.next <= RELEASED_SEQUENCES_MAX,
            "a loss is bounded"
        );
        assert!(leader.undo.iter().is_sorted_by_key(|entry| entry.position));

        let committed = leader.committed.applied;
        assert!(
            stored.group != committed.group || stored.index <= committed.index,
            "the files of a leader have only committed entries"
        );
    }

    #[inline]
    fn expect_leader(&mut self) -> &mut LeaderState {
        self.leader.as_mut().expect("the log is the leader")
    }
}

/// The interface through which a Raft group drives its log, as leader or follower.
#[derive(Debug)]
pub struct Replicator<'a> {
    pub(crate) replication: &'a mut Replication,
    pub(crate) messages: &'a Messages,
}

impl Replicator<'_> {
    /// Records that a follower has applied a whole entry or Raft snapshot.
    pub fn set_applied(&mut self, applied: Applied) {
        assert!(
            self.replication.leader.is_none(),
            "a leader applies nothing"
        );
        self.replication.applied = applied;
    }

    /// Sets whether a follower has applied only part of an entry, during which no batch starts.
    pub fn set_mid_entry(&mut self, is_mid_entry: bool) {
        self.replication.is_mid_entry = is_mid_entry;
    }

    /// Stops recording changes. Everything in the log must be committed.
    pub fn become_follower(&mut self) {
        assert!(
            !self.replication.has_uncommitted(),
            "such a log is rolled back"
        );
        self.replication.leader = None;
    }

    /// Starts recording changes. Everything in the log must be committed.
    pub fn become_leader(&mut self) {
        let replication = &mut *self.replication;
        let committed = Boundary {
            position: replication.position,
            next: self.messages.next,
            last_time: self.messages.last_time,
            applied: replication.applied,
            read_id: 0,
            bytes: 0,
            needs_commit: false,
        };
        replication.leader = Some(Box::new(LeaderState {
            open_entry: EntryParts::default(),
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
        let replication = &mut *self.replication;
        let leader = replication.leader.as_mut().expect("the log is the leader");
        let bytes = leader.open_entry.len();

        let index_or_read_id = propose(std::mem::take(&mut leader.open_entry));
        let mut read_id = 0;
        if bytes == 0 {
            read_id = index_or_read_id;
        } else {
            replication.applied.index = index_or_read_id;
        }
        if std::mem::take(&mut leader.has_erased) {
            replication.applied.erased_at = index_or_read_id;
        }

        leader.closed_bytes += bytes;
        leader.closed.push_back(Boundary {
            position: replication.position,
            next: self.messages.next,
            last_time: self.messages.last_time,
            applied: replication.applied,
            read_id,
            bytes,
            needs_commit: std::mem::take(&mut leader.needs_commit),
        });
    }

    /// Marks the entries up to `index` as committed, and the reads up to `read_id` as confirmed.
    /// Returns whether anything changed.
    pub fn commit(&mut self, index: u64, read_id: u64) -> bool {
        let leader = self.replication.expect_leader();
        let old_len = leader.closed.len();
        while let Some(boundary) = leader.closed.front().copied()
            && boundary.applied.index <= index
            && boundary.read_id <= read_id
        {
            leader.closed.pop_front();
            leader.closed_bytes -= boundary.bytes;
            leader.committed = boundary;
            leader.released = leader.released.saturating_sub(1);
        }

        // A committed change is never rolled back.
        let position = leader.committed.position;
        let committed_count = leader
            .undo
            .partition_point(|entry| entry.position <= position);
        leader.undo.drain(..committed_count);

        leader.closed.len() < old_len
    }

    /// Like [`Replicator::commit`], for entries that a majority has written but not fsynced.
    pub fn release(&mut self, index: u64, read_id: u64) -> bool {
        let leader = self.replication.expect_leader();
        let old_released = leader.released;
        while let Some(boundary) = leader.closed.get(leader.released)
            && boundary.applied.index <= index
            && boundary.read_id <= read_id
            && boundary.next - leader.committed.next <= RELEASED_SEQUENCES_MAX
            && !boundary.needs_commit
        {
            leader.released += 1;
        }
        leader.released > old_released
    }

    /// Starts leading, with the log's entire content as one uncommitted entry. Only the changes
    /// before the position `durable`, and the messages before `next`, count as committed.
    pub(crate) fn lead_with_first_entry(&mut self, durable: Position, next: Sequence) {
        self.become_leader();

        let position = self.replication.position;
        let leader = self.replication.expect_leader();
        leader.closed.push_back(Boundary {
            position,
            ..leader.committed
        });
        leader.committed.position = durable.0.min(position);
        leader.committed.next = next;
    }

    /// Adds the changes so far to entry 1.
    pub(crate) fn extend_first_entry(&mut self) {
        let position = self.replication.position;
        let leader = self.replication.expect_leader();
        assert_eq!(leader.closed.len(), 1, "the group has not begun");
        leader.open_entry = EntryParts::default();

        let first = &mut leader.closed[0];
        first.position = position;
        first.next = self.messages.next;
        first.last_time = self.messages.last_time;
    }
}
