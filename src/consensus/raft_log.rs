//! A member's part of its shard's write-ahead log (WAL): its id, its vote, and the entries that may
//! not be in its stream's files yet. *Hot path.*
//!
//! A [`RaftLog`] holds no entry data. It tracks what has not been submitted to the WAL, and at the
//! end of each turn of the shard's event loop builds one update from the member's entry cache.
//!
//! ```text
//! head: cluster, group, the members and the digest at the base
//! ```
//!
//! Invariants
//! - The entry cache contains all entries after the base.
//! - The first update for another shard's WAL contains the complete state. An idle log can
//!   therefore move to any shard.

use super::entry_cache::{Digest, EntryCache, EntryId, NUMBER_MAX, validate_entry};
use super::{Identity, Members, Next};
use bytes::Bytes;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::ids::ShardId;
use trunkline_wal::{self as wal, MemberChange, MemberEvent, MemberState, MemberUpdate, Receipt};

#[derive(Debug, Default)]
pub struct RaftLog {
    /// The stream's number.
    stream: u64,
    /// The shard whose WAL received the last update, and the receipt that identifies the WAL in
    /// which the log is durable.
    shard: Option<ShardId>,
    receipt: Option<Receipt>,
    /// The number of updates submitted, and how many of them are durable.
    submitted: u64,
    durable: u64,
    /// The last update that was reported as written before its fsync.
    written: u64,
    pending: PendingUpdate,
    /// The entry before the first one that is still needed.
    base: EntryId,
    head: Bytes,
    /// The current base has not been submitted to the WAL.
    has_new_base: bool,
    /// The index of the last erasure (a secure deletion of a message) at or before the base, and
    /// whether that erasure still has to be submitted to the WAL.
    erased_at: u64,
    has_new_erasure: bool,
    has_fault: bool,
    is_deleted: bool,
}

/// The required content of the next update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PendingUpdate {
    #[default]
    Nothing,
    /// The vote, and the entries after `index`.
    After {
        index: u64,
        notify_written: bool,
    },
    Everything,
    Delete,
}

/// A member's state as recovered at startup.
#[derive(Debug)]
pub struct SavedMember {
    pub identity: Identity,
    pub(super) cache: EntryCache,
}

impl SavedMember {
    /// Returns `None` if `member` is invalid.
    pub fn decode(member: &wal::Member) -> Option<SavedMember> {
        let state = &member.state;
        let (index, term) = state.base;
        if state.member == 0 || index.max(state.term) > NUMBER_MAX {
            return None;
        }

        let mut head = &state.head[..];
        let [cluster, group] = head.take_varints()?;
        let mut cache = EntryCache::default();
        cache.reset(EntryId { index, term }, Members::read(&mut head)?);
        // If no digest is stored, as in releases before 0.5, the digest starts at the base.
        if let Some([since @ ..NUMBER_MAX, sum]) = head.take_varints() {
            cache.set_digest(index, Digest { since, sum });
        }

        let mut entries = Vec::with_capacity(member.entries.len());
        for saved in &member.entries {
            let previous = entries.last().map_or(cache.base, EntryId::of);
            entries.push(validate_entry(previous, saved.term, saved.data.clone())?);
        }
        cache.append(entries);

        cache.suspicion = state.suspicion;
        cache.hard_state.term = state.term;
        cache.hard_state.vote = state.vote;
        cache.hard_state.commit = state.commit.clamp(index, cache.last().index);

        let identity = Identity {
            cluster,
            group,
            member: state.member,
        };
        Some(SavedMember { identity, cache })
    }

    /// The inverse of [`SavedMember::decode`].
    pub(super) fn to_member(&self) -> wal::Member {
        let mut log = RaftLog::new(0);
        log.rewrite(self.identity, &self.cache);
        log.to_wal_member(self.identity, &self.cache)
    }

    /// Why the member may have lost the tail of its log, even though it can continue under its id.
    pub fn suspicion(&self) -> wal::Suspicion {
        self.cache.suspicion
    }

    /// Whether any entries were, or may have been, lost to corruption.
    pub fn has_holes(&self) -> bool {
        self.cache.hole_after(self.base()).is_some()
    }

    /// The term and index of the last entry that a log with the entries up to `applied` can reach
    /// by replaying this member's entries. `applied` must not be before the base.
    pub fn last_intact(&self, applied: u64) -> (u64, u64) {
        self.cache.last_intact(applied)
    }

    /// The index before the first entry.
    pub fn base(&self) -> u64 {
        self.cache.base.index
    }

    /// The index and term of the last entry.
    pub fn last(&self) -> (u64, u64) {
        let last = self.cache.last();
        (last.index, last.term)
    }

    /// The next proposal after `index`, whether committed or not. `index` must not be before the
    /// base.
    pub fn next_after(&self, index: u64) -> Next {
        self.cache.next_after(index, self.cache.last().index)
    }

    /// The membership as of the last entry.
    pub fn members(&self) -> Members {
        self.cache.members_at(self.cache.last().index)
    }
}

impl RaftLog {
    /// Creates the log for a member of `stream` that no WAL contains yet.
    pub fn new(stream: u64) -> RaftLog {
        RaftLog {
            stream,
            ..RaftLog::default()
        }
    }

    /// Creates the log for a member recovered at startup, and returns it with the saved state.
    pub fn recovered(stream: u64, member: &wal::Member) -> (RaftLog, Option<SavedMember>) {
        let (index, term) = member.state.base;
        let log = RaftLog {
            shard: Some(Receipt::RECOVERED.shard()),
            receipt: Some(Receipt::RECOVERED),
            base: EntryId { index, term },
            head: member.state.head.clone(),
            // Startup removes the files that contain earlier entries.
            erased_at: index,
            ..RaftLog::new(stream)
        };
        (log, SavedMember::decode(member))
    }

    /// Replaces the whole log with the contents of the entry cache.
    pub(super) fn rewrite(&mut self, identity: Identity, cache: &EntryCache) {
        assert!(!self.is_deleted, "a deleted log takes no member");
        self.set_base(identity, cache, cache.base.index);
        self.erased_at = self.erased_at.min(cache.base.index);
        self.pending = PendingUpdate::Everything;
    }

    /// Marks the vote and the entries after `index` for writing. `notify_written` requests a
    /// notification when they reach the kernel.
    pub(super) fn append(&mut self, index: u64, notify_written: bool) {
        self.pending = match self.pending {
            PendingUpdate::Nothing => PendingUpdate::After {
                index,
                notify_written,
            },
            PendingUpdate::After {
                index: pending_index,
                notify_written: pending_notify,
            } => PendingUpdate::After {
                index: pending_index.min(index),
                notify_written: notify_written && pending_notify,
            },
            other @ (PendingUpdate::Everything | PendingUpdate::Delete) => other,
        };
    }

    /// Advances the base to `stored`. The stream's files contain the entries up to `stored`, which
    /// are also durable in this log. `erased_at` is the entry of the last erasure in those files.
    #[inline]
    pub(super) fn release(
        &mut self,
        identity: Identity,
        cache: &EntryCache,
        stored: u64,
        erased_at: u64,
    ) {
        if stored > self.base.index {
            self.set_base(identity, cache, stored);
        }
        if self.erased_at < erased_at && erased_at <= self.base.index {
            self.erased_at = erased_at;
            self.has_new_erasure = true;
        }
    }

    /// Rebuilds the head after the entry cache's digest has changed.
    pub(super) fn rebuild_head(&mut self, identity: Identity, cache: &EntryCache) {
        self.set_base(identity, cache, self.base.index);
    }

    fn set_base(&mut self, identity: Identity, cache: &EntryCache, index: u64) {
        let mut head = Vec::new();
        head.put_varints(&[identity.cluster, identity.group]);
        cache.members_at(index).write(&mut head);
        let digest = cache
            .digest_at(index)
            .expect("the base is cached, so it has a digest");
        if (digest.since, digest.sum) != (index, 0) {
            head.put_varints(&[digest.since, digest.sum]);
        }

        if self.head != head {
            self.head = head.into_boxed_slice().into();
        }
        self.base = EntryId::new(index, cache.term_at(index));
        self.has_new_base = true;
    }

    /// The number of the update that covers all changes so far.
    pub(super) fn end(&self) -> u64 {
        self.submitted + u64::from(self.pending != PendingUpdate::Nothing)
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    /// Whether updates are blocked because the WAL cannot write.
    pub fn has_fault(&self) -> bool {
        self.has_fault
    }

    /// Deletes the member. [`RaftLog::take_deletion`] returns the update, and [`RaftLog::is_idle`]
    /// reports when a restart can no longer bring the member back.
    pub fn delete(&mut self) {
        if !self.is_deleted {
            self.is_deleted = true;
            self.pending = PendingUpdate::Delete;
        }
    }

    /// Whether all changes are durable.
    pub fn is_idle(&self) -> bool {
        self.durable == self.end()
    }

    /// Whether an update is in flight in the WAL. If none is, the log can move to any shard.
    pub fn has_update_in_flight(&self) -> bool {
        self.durable < self.submitted
    }

    /// Handles an event from the WAL about this member.
    pub fn handle_event(&mut self, event: MemberEvent) {
        match event {
            MemberEvent::Durable { number, receipt } => {
                assert!(
                    number <= self.submitted,
                    "a log gets news of its own updates"
                );
                self.durable = self.durable.max(number);
                self.receipt = Some(receipt);
                self.has_fault = false;
            }
            MemberEvent::Written { number } => self.written = number,
            MemberEvent::WriteError(_) => self.has_fault = self.durable < self.submitted,
            MemberEvent::StoreRequested => {}
        }
    }

    /// Returns the final update of a deleted log, exactly once.
    pub fn take_deletion(&mut self) -> Option<MemberUpdate> {
        if self.pending != PendingUpdate::Delete {
            return None;
        }
        let previous = self.receipt;
        Some(self.next_update(MemberChange::End { previous }))
    }

    /// Passes the pending updates for the WAL of `shard` to `submit`.
    #[inline]
    pub(super) fn take_updates(
        &mut self,
        identity: Identity,
        cache: &EntryCache,
        shard: ShardId,
        mut submit: impl FnMut(MemberUpdate),
    ) {
        if self.pending == PendingUpdate::Nothing && !self.has_new_base && !self.has_new_erasure {
            return;
        }

        // The WAL of a new shard needs the complete state.
        if self.shard != Some(shard) {
            self.shard = Some(shard);
            assert!(self.durable == self.submitted, "only an idle log moves");
            self.pending = PendingUpdate::Everything;
        }

        let change = match self.pending {
            PendingUpdate::Nothing => None,
            PendingUpdate::After {
                index: after,
                notify_written,
            } => Some(MemberChange::Append {
                is_early: notify_written,
                state: self.state(identity, cache),
                after,
                entries: entries_after(cache, after),
            }),
            PendingUpdate::Everything => Some(MemberChange::Replace {
                member: self.to_wal_member(identity, cache),
                previous: self.receipt,
            }),
            PendingUpdate::Delete => unreachable!("a deleted log has no group"),
        };
        let is_base_submitted = change.is_some() || !self.has_new_base;
        if let Some(change) = change {
            submit(self.next_update(change));
        }

        // Any other update carries the base, but only `Stored` can request an erasure.
        if !is_base_submitted || self.has_new_erasure {
            submit(MemberUpdate {
                stream: self.stream,
                number: self.submitted,
                change: MemberChange::Stored {
                    base: (self.base.index, self.base.term),
                    head: self.head.clone(),
                    erases: self.has_new_erasure,
                },
            });
        }
        self.has_new_base = false;
        self.has_new_erasure = false;
    }

    fn next_update(&mut self, change: MemberChange) -> MemberUpdate {
        self.submitted += 1;
        self.pending = PendingUpdate::Nothing;
        MemberUpdate {
            stream: self.stream,
            number: self.submitted,
            change,
        }
    }

    fn state(&self, identity: Identity, cache: &EntryCache) -> MemberState {
        MemberState {
            member: identity.member,
            term: cache.hard_state.term,
            vote: cache.hard_state.vote,
            commit: cache.hard_state.commit,
            suspicion: cache.suspicion,
            base: (self.base.index, self.base.term),
            head: self.head.clone(),
        }
    }

    fn to_wal_member(&self, identity: Identity, cache: &EntryCache) -> wal::Member {
        wal::Member {
            state: self.state(identity, cache),
            entries: entries_after(cache, self.base.index),
        }
    }

    pub(super) fn check_invariants(&self, cache: &EntryCache) {
        let Self {
            submitted,
            durable,
            written,
            base,
            erased_at,
            is_deleted,
            // No invariants to check.
            stream: _,
            shard: _,
            receipt: _,
            pending: _,
            head: _,
            has_new_base: _,
            has_new_erasure: _,
            has_fault: _,
        } = self;

        assert!(durable.max(written) <= submitted);
        assert!(
            *is_deleted || cache.base.index <= base.index,
            "memory has all that the WAL may need"
        );
        assert!(*erased_at <= base.index);
    }
}

/// The entries after `index`, in the WAL's form. They share their data with the entry cache.
fn entries_after(cache: &EntryCache, index: u64) -> Vec<wal::Entry> {
    let entries = cache.entries_after(index).map(|entry| wal::Entry {
        term: entry.term,
        data: entry.data.clone(),
    });
    entries.collect()
}
