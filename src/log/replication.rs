//! What a log needs to be one of several replicas. *Hot path* of replicated streams.
//!
//! The log of a leader changes at once, and *records* each change. The owner closes the recorded
//! changes as an *entry*, and says when that is committed. [`Log::durable`] then means committed.
//! The log of a follower gets committed entries only ([`Log::apply`]).
//!
//! Invariants
//! - Files have committed changes only: a wave ends with an entry, and its orders are held until
//!   that entry is committed. So a leader that is deposed opens its files again, as after a crash.
//! - Each wave says which entries the files have then: the state [`MARK_STATE`].

use super::{FileOp, Log, Position, SavedState, Sequence};
use crate::codec::{Put, Take};
use crate::files::checkpointing::Checkpoints;
use crate::format::changes::Change;
use crate::format::record::Record;
use crate::log::rollback::Undo;
use std::collections::{BTreeMap, VecDeque};

/// The name of the state with the [`Applied`] of the files. It is not replicated.
pub const MARK_STATE: &[u8] = b".mark";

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

#[derive(Debug)]
pub(crate) struct Replication {
    applied: Applied,
    /// That of the last wave that has begun, and of the last one that is durable.
    submitted: Applied,
    stored: Applied,
    /// Counts recorded changes and reads. The log's own housekeeping does not move it.
    position: u64,
    pub(crate) lead: Option<Box<Lead>>,
    /// The orders of a wave whose last entry is not committed.
    held: Vec<FileOp>,
    /// A follower has applied a part of an entry.
    is_amid_entry: bool,
    /// The states of a log in memory.
    pub(crate) states: Checkpoints,
}

/// What a leader has not committed.
#[derive(Debug)]
pub(crate) struct Lead {
    open: Vec<u8>,
    has_erased: bool,
    closed: VecDeque<Boundary>,
    closed_bytes: usize,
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
    pub(crate) fn end(&self) -> Position {
        Position(self.position)
    }

    pub(crate) fn durable(&self) -> Position {
        let lead = self.lead.as_ref();
        Position(lead.map_or(self.position, |lead| lead.committed.position))
    }

    pub(crate) fn position_of(&self, sequence: Sequence) -> Position {
        let Some(lead) = &self.lead else {
            return self.end();
        };
        let mut boundaries = std::iter::once(&lead.committed).chain(&lead.closed);
        let first = boundaries.find(|boundary| sequence < boundary.next);
        first.map_or_else(|| self.end(), |boundary| Position(boundary.position))
    }

    /// Whether the log has changes that no entry has.
    pub(crate) fn has_open_changes(&self) -> bool {
        self.is_amid_entry || self.lead.as_ref().is_some_and(|lead| !lead.open.is_empty())
    }

    pub(crate) fn uncommitted_bytes(&self) -> u64 {
        let lead = self.lead.as_ref();
        lead.map_or(0, |lead| (lead.open.len() + lead.closed_bytes) as u64)
    }

    pub(crate) fn wave_is_durable(&mut self) {
        self.stored = self.submitted;
    }
}

impl Log {
    /// Makes the log a replica that follows. `stored` is what its files say, if anything.
    pub fn replicate(&mut self, applied: Applied, stored: Option<Applied>) {
        let before = self.replication.take();
        assert!(
            before.as_ref().is_none_or(|own| own.lead.is_none()),
            "it does not lead"
        );
        let position = before.as_ref().map_or(self.changes, |own| own.position);
        let submitted = before.as_ref().map(|own| own.submitted).or(stored);
        self.changes += u64::from(stored != Some(applied));
        self.replication = Some(Box::new(Replication {
            applied,
            submitted: submitted.unwrap_or_default(),
            stored: stored.unwrap_or_default(),
            position,
            lead: None,
            held: Vec::new(),
            is_amid_entry: false,
            states: before.map(|own| own.states).unwrap_or_default(),
        }));
    }

    pub fn has_wave_out(&self) -> bool {
        self.files
            .as_ref()
            .is_some_and(|files| files.orders.wave().is_some())
    }

    /// Begins to lead a log that has just become a replica, with all that it has as entry 1. That
    /// entry is committed when the group has begun. No wave may be out.
    pub fn lead_new_group(&mut self) {
        let (durable, files) = (self.written(), self.files.as_ref());
        let (next, _) = files.map_or((self.next, 0), |files| files.waves.durable_end());
        self.lead();
        let (own, lead) = self.leading();
        let whole = Boundary {
            position: own,
            ..lead.committed
        };
        lead.closed.push_back(whole);
        (lead.committed.position, lead.committed.next) = (durable.0.min(own), next);
        self.hold_back_waves(false);
        self.widen_first_entry();
    }

    /// Makes the changes so far a part of entry 1, unless the first wave is out. That wave may have
    /// failed, and no group closes entries before it is durable.
    pub fn widen_first_entry(&mut self) {
        if self.has_wave_out() {
            return;
        }
        let (next, last_time) = (self.next, self.last_time);
        let (position, lead) = self.leading();
        assert_eq!(lead.closed.len(), 1, "the group has not begun");
        lead.open.clear();
        let first = &mut lead.closed[0];
        (first.position, first.next, first.last_time) = (position, next, last_time);
        self.flush();
        self.submit();
    }

    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.replication.is_some()
    }

    /// Whether it is a replica that records its changes.
    pub fn is_leading(&self) -> bool {
        self.replication
            .as_ref()
            .is_some_and(|own| own.lead.is_some())
    }

    /// The entries that it has in memory.
    pub fn applied(&self) -> Applied {
        self.replication
            .as_ref()
            .map(|own| own.applied)
            .unwrap_or_default()
    }

    /// The entries that it would have after a crash. For a log in memory: after a rollback.
    pub fn stored(&self) -> Applied {
        match (&self.replication, &self.files) {
            (None, _) => Applied::default(),
            (Some(own), Some(_)) => own.stored,
            (Some(own), None) => own
                .lead
                .as_ref()
                .map_or(own.applied, |it| it.committed.applied),
        }
    }

    /// A follower has applied all of an entry, or of a copy.
    pub fn set_applied(&mut self, applied: Applied) {
        let own = self.replication.as_mut().expect("it is a replica");
        assert!(own.lead.is_none(), "a leader applies nothing");
        own.applied = applied;
    }

    /// While a follower has applied only a part of an entry, no wave begins.
    pub fn set_amid_entry(&mut self, is_amid: bool) {
        self.replication
            .as_mut()
            .expect("it is a replica")
            .is_amid_entry = is_amid;
    }

    /// Whether it has changes that are no whole entry.
    pub fn is_amid_entry(&self) -> bool {
        self.replication
            .as_ref()
            .is_some_and(|own| own.has_open_changes())
    }

    /// Lets a wave say which entries the log has, even if these have changed nothing.
    pub fn store_applied(&mut self) {
        let own = self.replication.as_ref().expect("it is a replica");
        self.changes += u64::from(own.submitted != own.applied);
        self.flush();
    }

    /// Begins to record. All that the log has is committed.
    pub fn lead(&mut self) {
        let own = self.replication.as_mut().expect("it is a replica");
        let committed = Boundary {
            position: own.position,
            next: self.next,
            last_time: self.last_time,
            applied: own.applied,
            read: 0,
            bytes: 0,
        };
        own.lead = Some(Box::new(Lead {
            open: Vec::new(),
            has_erased: false,
            closed: VecDeque::new(),
            closed_bytes: 0,
            committed,
            undo: VecDeque::new(),
        }));
    }

    /// Whether it has changes that may never be committed.
    pub fn has_uncommitted(&self) -> bool {
        self.replication
            .as_ref()
            .is_some_and(|own| own.uncommitted_bytes() > 0)
    }

    /// Ceases to record. All that the log has is committed.
    pub fn follow(&mut self) {
        assert!(!self.has_uncommitted(), "such a log is rolled back");
        self.replication.as_mut().expect("it is a replica").lead = None;
    }

    /// What is said from now on waits until the group has confirmed that this log still leads.
    pub fn confirm_lead(&mut self) {
        if let Some(own) = self.replication.as_mut().filter(|own| own.lead.is_some()) {
            own.position += 1;
        }
    }

    /// The bytes of the changes that no entry has. `None` if no read waits for a boundary either.
    pub fn open_bytes(&self) -> Option<usize> {
        let own = self.replication.as_ref()?;
        let lead = own.lead.as_ref()?;
        let last = lead.closed.back().unwrap_or(&lead.committed);
        (last.position < own.position).then_some(lead.open.len())
    }

    /// Entries and reads that are closed, and not committed.
    pub fn closed_count(&self) -> usize {
        let lead = self.replication.as_ref().and_then(|own| own.lead.as_ref());
        lead.map_or(0, |lead| lead.closed.len())
    }

    /// Ends the open entry. `propose` gets its changes, and returns its index. Without changes it
    /// returns the number of a read.
    pub fn close_entry(&mut self, propose: impl FnOnce(Vec<u8>) -> u64) {
        let own = self.replication.as_mut().expect("it is a replica");
        let lead = own.lead.as_mut().expect("it leads");
        let (bytes, mut read) = (lead.open.len(), 0);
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
            next: self.next,
            last_time: self.last_time,
            applied: own.applied,
            read,
            bytes,
        });
    }

    /// The entries up to `index` are committed, and the reads up to `read` are confirmed. Returns
    /// whether that is news.
    pub fn commit(&mut self, index: u64, read: u64) -> bool {
        let (_, lead) = self.leading();
        let before = lead.closed.len();
        while let Some(next) = lead.closed.front().copied()
            && next.applied.index <= index
            && next.read <= read
        {
            lead.closed.pop_front();
            lead.closed_bytes -= next.bytes;
            lead.committed = next;
        }
        let done = lead
            .undo
            .partition_point(|(at, _)| *at <= lead.committed.position);
        lead.undo.drain(..done);
        lead.closed.len() < before
    }

    /// The states as the changes so far have them. A log in memory has them only as a replica.
    pub fn states(&self) -> &BTreeMap<Box<[u8]>, SavedState> {
        static NONE: BTreeMap<Box<[u8]>, SavedState> = BTreeMap::new();
        match (&self.files, &self.replication) {
            (Some(files), _) => &files.checkpoints.values,
            (None, Some(own)) => &own.states.values,
            (None, None) => &NONE,
        }
    }

    /// Writes a state anew as it is. Other replicas do not hear of that.
    pub fn rewrite_state(&mut self, name: &[u8]) {
        let Some(SavedState { value, changes }) = self.states().get(name).cloned() else {
            return self.write_state(&Record::RemoveState { name });
        };
        self.write_state(&Record::PutState {
            name,
            value: &value,
        });
        for change in &changes {
            self.write_state(&Record::ChangeState { name, change });
        }
    }

    /// The position and the part of a log that leads.
    fn leading(&mut self) -> (u64, &mut Lead) {
        let own = self.replication.as_mut().expect("it is a replica");
        (own.position, own.lead.as_mut().expect("it leads"))
    }

    /// Notes a change that is about to be made, if the log leads.
    #[inline]
    pub(crate) fn record(&mut self, change: &Change<'_>) {
        if self.is_leading() {
            self.record_now(change);
        }
    }

    #[inline(never)]
    fn record_now(&mut self, change: &Change<'_>) {
        let undo = self.files.is_none().then(|| self.undo_of(change));
        let own = self.replication.as_mut().expect("it is a replica");
        let lead = own.lead.as_mut().expect("it leads");
        own.position += 1;
        if lead.open.capacity() == 0 {
            // Entries of a busy stream are alike.
            let before = lead
                .closed
                .iter()
                .chain([&lead.committed])
                .map(|it| it.bytes);
            lead.open
                .reserve(before.max().unwrap_or(0).min(1 << 20) / 4 * 5);
        }
        change.write(&mut lead.open);
        lead.has_erased |= matches!(change, Change::Erase(_));
        lead.undo
            .extend(undo.flatten().map(|undo| (own.position, undo)));
    }

    /// Adds the mark to the wave that begins.
    pub(crate) fn append_mark(&mut self) {
        let Some(own) = &mut self.replication else {
            return;
        };
        own.submitted = own.applied;
        let Applied {
            group,
            index,
            erased_at,
        } = own.applied;
        let mut value = Vec::new();
        value.numbers(&[group, index, erased_at]);
        let name = MARK_STATE;
        self.write_state(&Record::PutState {
            name,
            value: &value,
        });
    }

    /// Holds the orders of a wave, among those from `from` on, until its last entry is committed.
    pub(crate) fn hold_uncommitted(&mut self, orders: &mut Vec<FileOp>, from: usize) {
        let Some(own) = &mut self.replication else {
            return;
        };
        let lead = own.lead.as_ref();
        match lead.is_some_and(|lead| lead.committed.applied.index < own.submitted.index) {
            true => own
                .held
                .extend(orders.extract_if(from.., |order| order.is_append)),
            false => orders.append(&mut own.held),
        }
    }

    /// The log is a replica no more. A wave that was held never begins.
    pub fn end_replication(&mut self) {
        let held = self.replication.take().map(|own| own.held);
        if let (Some(files), Some(first)) = (&mut self.files, held.unwrap_or_default().first()) {
            files.orders.cancel(first.ticket);
        }
    }
}
