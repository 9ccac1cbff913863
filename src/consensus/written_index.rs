//! The written index: the last entry that a majority has written, but not necessarily synced. *Hot
//! path* of `durability: written`.
//!
//! Raft is unaware of this index, and still commits an entry when a majority has synced it. The
//! index only lets the leader's stream send its responses earlier. The leader requests write
//! reports through the `reject` field of its appends, which raft-rs ignores. A member that sends no
//! report counts once it has synced.
//!
//! Invariant: every later leader has the entries up to the written index, unless `suspects` reports
//! a loss.

use super::entry_cache::EntryId;
use super::raft_node::IN_FLIGHT_MAX;
use super::{Body, Group, RaftLog, majority};
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub(super) struct WrittenIndex {
    /// The term in which the leader requests reports, or 0.
    requested_in_term: u64,
    /// The last entry for which this member requested reports.
    requested_up_to: u64,
    /// The last report of each member. All are from the same term.
    reports: Vec<WriteReport>,
    /// The last entry for which an immediate fsync was requested.
    last_urgent_sync: EntryId,
}

/// A member has written the entries of the leader of `term` up to `index`.
#[derive(Clone, Copy, Debug)]
struct WriteReport {
    from: u64,
    term: u64,
    index: u64,
}

/// In-flight limits for a member that reports early. Raft counts appends as in flight until they
/// are synced, so such a member may have more of them, up to the size of a burst that it can hold
/// written but unsynced.
const EARLY_IN_FLIGHT_MAX: usize = 256;
const EARLY_IN_FLIGHT_BYTES: usize = 16 << 20;

impl Group {
    pub(super) fn are_reports_requested(&self) -> bool {
        self.written.requested_in_term == self.term()
    }

    /// Sets whether members report the leader's next entries before they sync them.
    #[inline]
    pub(super) fn request_write_reports(&mut self, is_requested: bool) {
        if !is_requested && !self.are_reports_requested() {
            return;
        }

        self.set_reports_requested(self.term(), is_requested);
        self.written.requested_up_to = self.last_index();

        for index in 0..self.members().0.len() {
            let id = self.members().0[index].id;
            let has_capacity = is_requested
                && self.node.store().bytes_after(self.matched(id)) < EARLY_IN_FLIGHT_BYTES;
            let max = if has_capacity {
                EARLY_IN_FLIGHT_MAX
            } else {
                IN_FLIGHT_MAX
            };
            self.node.raft.adjust_max_inflight_msgs(id, max);
        }
    }

    /// Records whether an append from the leader of `term` requests reports.
    pub(super) fn set_reports_requested(&mut self, term: u64, is_requested: bool) {
        self.written.requested_in_term = if is_requested { term } else { 0 };
    }

    /// Requests an immediate fsync of this member's entries, because a read is waiting for it.
    pub(super) fn request_sync(&mut self) {
        let last = self.last_id();
        if self.are_reports_requested()
            && !self.has_written_all()
            && last != self.written.last_urgent_sync
            && let Some(log) = &mut self.raft_log
        {
            self.written.last_urgent_sync = last;
            log.append(self.node.store().last().index, false);
        }
    }

    /// Speeds up the commit of this follower's entries, for which a direct get is waiting. A read
    /// index request makes all members sync, and its response carries the commit index.
    pub fn expedite_commit(&mut self, now: MonoTime) {
        if self.are_reports_requested() && self.committed() < self.last_index() {
            self.request_read_index(now);
        }
    }

    /// Reports the entries that have reached the kernel since the last call.
    #[inline]
    pub(super) fn report_written(&mut self) {
        let written = self.raft_log.as_ref().map_or(0, RaftLog::written);
        let Some(entries) = self.writes.take_written(written) else {
            return;
        };

        // A leader counts its own write. A follower reports ahead of its append response.
        let last = entries.last;
        let response = entries
            .response
            .map(|sent| (sent.to, sent.term, sent.index));
        self.handle_write_report(self.identity().member, last.term, last.index);
        if let Some((leader, term, index)) = response {
            self.send(leader, Body::Written { term, index });
        }
    }

    pub(super) fn handle_write_report(&mut self, from: u64, term: u64, index: u64) {
        if !self.is_leader()
            || term != self.term()
            || index > self.last_index()
            || !self.members().is_voter(from)
        {
            return;
        }

        let reports = &mut self.written.reports;
        reports.retain(|report| report.from != from && report.term == term);
        reports.push(WriteReport { from, term, index });
        if from != self.identity().member {
            self.send_more(from);
        }
    }

    /// Sends a member its remaining entries. Raft sends one append per proposal, and the remaining
    /// entries when the member has synced. A report must trigger the same, or the tail of a burst
    /// would wait for that fsync.
    fn send_more(&mut self, id: u64) {
        let progress = self.node.raft.prs().get(id);
        if progress.is_some_and(|progress| progress.next_idx <= self.last_index()) {
            self.node.raft.send_append(id);
        }
    }

    /// The last index that a member is known to have written in this term.
    fn written_by(&self, id: u64) -> u64 {
        let mut reports = self.written.reports.iter();
        let report = reports.find(|report| report.from == id && report.term == self.term());
        self.matched(id)
            .max(report.map_or(0, |report| report.index))
    }

    /// The written index. It equals the commit index, unless this member is leader and has
    /// requested reports.
    #[inline]
    pub(super) fn written_index(&self) -> u64 {
        // During a change of voters, it is unclear which majority counts.
        if !self.are_reports_requested() || !self.can_propose() || self.node.raft.has_pending_conf()
        {
            return self.committed();
        }

        // Find the highest index that a majority has reached.
        let voters = self.members().voters();
        let indexes = voters.clone().map(|voter| self.written_by(voter.id));
        let quorum = majority(voters.count());
        indexes
            .clone()
            .filter(|index| indexes.clone().filter(|other| other >= index).count() >= quorum)
            .fold(self.committed(), u64::max)
    }

    /// The last entry that a leader may acknowledge, or may have acknowledged, before it is
    /// committed.
    pub(super) fn last_early_entry(&self) -> u64 {
        if self.are_reports_requested() {
            self.last_index()
        } else {
            self.written.requested_up_to.min(self.last_index())
        }
    }
}
