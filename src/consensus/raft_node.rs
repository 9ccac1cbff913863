//! One member of a Raft group. *Hot path.*
//!
//! The inputs are frames (messages from other members) and proposals. [`Group::advance`] then
//! schedules the required writes, and puts outgoing frames in [`Group::outbox`]. The owner reads
//! committed entries with [`Group::next_after`].
//!
//! Invariant: a vote or an acknowledgement of an entry is sent only once the Raft log is durable up
//! to that point. Only a leader sends entries while it is still writing them.

use super::commit_notice::CommitNotice;
use super::contacts::Contacts;
use super::debug_log::DebugLog;
use super::election_priority::Election;
use super::entry_cache::{EntryCache, EntryId, is_continued, parse_members};
use super::forks::Integrity;
use super::membership_change::CatchUpRound;
use super::memory_budget::BudgetShare;
use super::pending_writes::{PendingWrite, PendingWrites};
use super::proposal_parts::parts_to_entries;
use super::read_index::ReadRounds;
use super::suspects::Ballot;
use super::timeouts::TimeoutState;
use super::timers::Timers;
use super::witnesses::Evidence;
use super::written_index::WrittenIndex;
use super::{Body, Frame, Members, Peer, Proposal, RaftLog, SavedMember};
use raft::eraftpb::{Entry, Message, MessageType, Snapshot};
use raft::{Config, ProgressState, RawNode, StateRole};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_log::EntryParts;
use trunkline_wal::MemberUpdate;

/// Identifies a replica as a member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: u64,
    pub group: u64,
    pub member: u64,
}

/// A leader, with the term in which it leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Leader {
    pub(super) id: u64,
    pub(super) term: u64,
}

impl Leader {
    pub(super) const fn new(id: u64, term: u64) -> Leader {
        Leader { id, term }
    }
}

pub struct Group {
    identity: Identity,
    pub(super) local_peer: Peer,
    pub(super) node: RawNode<EntryCache>,
    /// The membership as of the last committed entry that is written locally.
    members: Members,
    /// `None` for a memory stream.
    pub raft_log: Option<RaftLog>,
    pub(super) writes: PendingWrites,
    pub(super) written: WrittenIndex,
    pub(super) ballot: Ballot,
    /// A suspect member regains its full vote once it has synced this entry. 0 if not known yet.
    pub(super) recovered_at_index: u64,
    pub(super) evidence: Evidence,
    pub(super) contacts: Contacts,
    pub(super) catch_up: CatchUpRound,
    /// The membership of the snapshot that was just passed to raft-rs.
    snapshot_members: Members,
    /// The last read that was requested, and the last read that a majority has confirmed.
    requested_read: u64,
    confirmed_read: u64,
    /// `None` until a member requests a read index.
    pub(super) read_rounds: Option<Box<ReadRounds>>,
    pub(super) timers: Timers,
    pub(super) election: Election,
    pub(super) timeouts: TimeoutState,
    pub(super) budget_share: BudgetShare,
    pub(super) integrity: Integrity,
    /// The highest commit index received from any leader since startup.
    leader_commit: Option<u64>,
    /// This member is joining as a replacement for a member whose files are still on this server.
    pub has_old_files: bool,
    /// The last term whose leader asked this member to take over.
    pub handover_term: u64,
    /// Outgoing frames, each with its destination server.
    pub outbox: Vec<(Peer, Frame)>,
    pub(super) commit_notice: CommitNotice,
    pub(super) debug_log: Arc<DebugLog>,
}

/// The next item after a given index in the committed entries.
#[derive(Debug)]
pub enum Next {
    /// A proposal that ends at this index. It is empty for the group's own entries.
    Entry(u64, Proposal),
    None,
}

/// A leader's view of a member's replication progress.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub matched: u64,
    /// Whether entries are streaming to the member. Otherwise the leader is probing for the end of
    /// its log.
    pub is_replicating: bool,
    /// Time since the member's last frame.
    pub silence: Option<Duration>,
}

/// Maximum bytes of entries in one frame.
const PART_BYTES: usize = EntryParts::PART_BYTES;
/// Maximum number of unacknowledged frames with entries, per member.
pub(super) const IN_FLIGHT_MAX: usize = 32;

pub(super) const ELECTION_TICKS: usize = 15;

impl Group {
    /// Creates a founding member, whose log starts with the state that all `members` share
    /// as entry 1. If `members` is empty, creates a member that asks to join.
    pub fn new(
        identity: Identity,
        local_peer: Peer,
        members: Members,
        mut raft_log: Option<RaftLog>,
        seed: u64,
    ) -> Group {
        let mut cache = EntryCache::default();
        let first_index = u64::from(!members.0.is_empty());
        cache.reset(EntryId::new(first_index, first_index), members);
        cache.hard_state.term = first_index;
        cache.hard_state.commit = first_index;

        if let Some(raft_log) = &mut raft_log {
            raft_log.rewrite(identity, &cache);
        }
        Group::from_saved(SavedMember { identity, cache }, local_peer, raft_log, seed)
    }

    /// Restores a member from its Raft log.
    pub fn from_saved(
        saved: SavedMember,
        local_peer: Peer,
        raft_log: Option<RaftLog>,
        seed: u64,
    ) -> Group {
        let SavedMember { identity, cache } = saved;
        let config = Config {
            id: identity.member,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: 2,
            applied: cache.base.index,
            max_size_per_msg: PART_BYTES as u64,
            max_inflight_msgs: IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };

        let members = cache.members.clone();
        let debug_log = Arc::<DebugLog>::default();
        let node = RawNode::new(&config, cache, &debug_log.logger())
            .expect("the membership was validated when it was decoded");
        // The lines that raft-rs logs for a new node are not about an election.
        debug_log.clear();

        Group {
            identity,
            local_peer,
            node,
            members,
            raft_log,
            writes: PendingWrites::default(),
            written: WrittenIndex::default(),
            ballot: Ballot::default(),
            recovered_at_index: 0,
            evidence: Evidence::default(),
            contacts: Contacts::default(),
            catch_up: CatchUpRound::default(),
            snapshot_members: Members::default(),
            requested_read: 0,
            confirmed_read: 0,
            read_rounds: None,
            election: Election::default(),
            timeouts: TimeoutState::default(),
            timers: Timers::new(seed),
            budget_share: BudgetShare::default(),
            integrity: Integrity::default(),
            leader_commit: None,
            has_old_files: false,
            handover_term: 0,
            outbox: Vec::new(),
            commit_notice: CommitNotice::default(),
            debug_log,
        }
    }

    pub fn identity(&self) -> Identity {
        self.identity
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    pub fn is_voter(&self) -> bool {
        self.members.is_voter(self.identity.member)
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn is_candidate(&self) -> bool {
        let state = self.node.raft.state;
        matches!(state, StateRole::Candidate | StateRole::PreCandidate)
    }

    /// Whether this member is the leader, has committed an entry of its term, and is not
    /// transferring leadership.
    pub fn can_propose(&self) -> bool {
        let raft = &self.node.raft;
        self.is_leader() && raft.commit_to_current_term() && raft.lead_transferee.is_none()
    }

    /// The leader's server.
    pub fn leader(&self) -> Option<Peer> {
        self.peer_of(self.node.raft.leader_id)
    }

    pub fn voted_for(&self) -> Option<Peer> {
        self.peer_of(self.node.raft.vote)
    }

    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The index and term of the last entry.
    pub fn last(&self) -> (u64, u64) {
        let log = &self.node.raft.raft_log;
        (log.last_index(), log.last_term())
    }

    pub(super) fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub(super) fn last_id(&self) -> EntryId {
        let (index, term) = self.last();
        EntryId { index, term }
    }

    /// The index before the first cached entry, and the cache's size in bytes.
    pub fn cache_extent(&self) -> (u64, usize) {
        (self.node.store().base.index, self.node.store().bytes())
    }

    /// The term and membership at `index`. Returns `None` if that entry is not cached.
    pub fn term_and_members_at(&self, index: u64) -> Option<(u64, Members)> {
        let cache = self.node.store();
        let is_cached = (cache.base.index..=cache.last().index).contains(&index);
        is_cached.then(|| (cache.term_at(index), cache.members_at(index)))
    }

    /// Whether this member has nearly all entries that its leader has committed.
    pub fn has_caught_up(&self) -> bool {
        let reach = self.last_index() + IN_FLIGHT_MAX as u64;
        let is_near = self.leader_commit.is_some_and(|commit| commit <= reach);
        self.is_leader() || is_near && self.node.raft.commit_to_current_term()
    }

    /// The highest index known to be committed. This member may not have that entry yet.
    pub fn known_commit(&self) -> u64 {
        self.committed().max(self.leader_commit.unwrap_or(0))
    }

    /// Whether a new member on `peer` has a pending join request.
    pub fn is_joining(&self, peer: Peer) -> bool {
        let requests = &self.contacts.join_requests;
        requests.iter().any(|joiner| joiner.peer == peer)
    }

    pub fn confirmed_read(&self) -> u64 {
        self.confirmed_read
    }

    pub(super) fn has_pending_reads(&self) -> bool {
        self.confirmed_read < self.requested_read && self.node.raft.pending_read_count() > 0
    }

    /// Whether this member must not continue under its id.
    pub fn is_broken(&self) -> bool {
        self.integrity.is_broken || self.integrity.has_forked
    }

    pub fn set_broken(&mut self) {
        self.integrity.is_broken = true;
    }

    /// See [`SavedMember::last_intact`].
    pub fn last_intact(&self, applied: u64) -> (u64, u64) {
        self.node.store().last_intact(applied)
    }

    /// The index of the first hole (an entry lost to corruption) after `index`, which must not be
    /// before the cached entries.
    pub fn hole_after(&self, index: u64) -> Option<u64> {
        self.node.store().hole_after(index)
    }

    /// Whether this member has forked (has committed entries that its leader lacks), so that its
    /// log may be the only one with certain acknowledged changes.
    pub fn has_forked(&self) -> bool {
        self.integrity.has_forked
    }

    pub fn progress(&self, id: u64, now: MonoTime) -> Progress {
        let mut progress = Progress {
            matched: 0,
            is_replicating: false,
            silence: self.contacts.time_since_contact(id, now),
        };
        if self.is_leader()
            && let Some(tracked) = self.node.raft.prs().get(id)
        {
            progress.matched = tracked.matched;
            progress.is_replicating = tracked.state == ProgressState::Replicate;
        }
        progress
    }

    /// The last index that raft-rs knows a member to have, even if this member is not the leader.
    pub(super) fn matched(&self, id: u64) -> u64 {
        let progress = self.node.raft.prs().get(id);
        progress.map_or(0, |progress| progress.matched)
    }

    /// Becomes a follower in `term` that knows no leader.
    pub(super) fn become_leaderless(&mut self, term: u64) {
        self.node.raft.become_follower(term, raft::INVALID_ID);
    }

    /// The start time of the oldest incomplete Raft log write.
    pub fn unwritten_since(&self) -> Option<MonoTime> {
        self.writes.oldest_since()
    }

    /// Takes the members that were found to need a snapshot since the last call.
    pub fn take_lagging_members(&mut self) -> impl Iterator<Item = u64> + use<> {
        self.node.store().needs_snapshot.take().into_iter()
    }

    pub(super) fn peer_of(&self, id: u64) -> Option<Peer> {
        let member = self.members.get(id).map(|member| member.peer);
        member.or_else(|| self.contacts.server_of(id))
    }

    /// Sends a frame to a member.
    pub fn send(&mut self, to: u64, body: Body) {
        if let Some(peer) = self.peer_of(to) {
            self.send_to(peer, to, body);
        }
    }

    /// Sends a frame to a possibly unknown member on `server`. If `to` is 0, any member on that
    /// server accepts it.
    pub fn send_to(&mut self, server: Peer, to: u64, body: Body) {
        let frame = Frame {
            group: self.identity.group,
            peer: self.local_peer,
            from: self.identity.member,
            to,
            body,
        };
        self.outbox.push((server, frame));
    }

    fn send_all(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            self.add_digest(&mut message);
            self.add_suspicion(&mut message);
            // In an append, the otherwise unused `reject` flag requests write reports (see
            // `written_index`).
            message.reject |=
                message.msg_type == MessageType::MsgAppend && self.are_reports_requested();

            let to = message.to;
            if self.is_quiescent() && message.msg_type == MessageType::MsgHeartbeat {
                self.send(to, Body::Quiesce(message))
            } else {
                self.send(to, Body::Raft(message))
            }
        }
    }

    /// Handles an incoming frame. A snapshot step is returned, because the owner handles it. The
    /// owner also handles repair steps, which never reach the group.
    pub fn handle_frame(&mut self, frame: Frame, now: MonoTime) -> Option<Frame> {
        let identity = self.identity;
        let is_for_any = frame.to == 0 && matches!(frame.body, Body::Join { .. } | Body::Invite);
        let is_addressed_here =
            frame.group == identity.group && (frame.to == identity.member || is_for_any);
        if !is_addressed_here
            || frame.from == identity.member
            || self.is_broken()
            || self.is_across_fork(&frame, now)
        {
            return None;
        }

        self.contacts
            .record_frame(frame.from, frame.peer, &self.members, now);
        match frame.body {
            Body::Raft(message) => {
                if message.msg_type != MessageType::MsgHeartbeatResponse {
                    self.wake(now);
                }
                self.step(message, now);
            }
            Body::Quiesce(message) => {
                self.leader_commit = self.leader_commit.max(Some(message.commit));
                self.step(message, now);
                self.quiesce_with_leader(frame.from, now);
            }
            Body::Join { is_empty } => {
                self.ballot.record_join(frame.peer, frame.from, is_empty);
                if is_empty {
                    self.contacts.record_joined_empty(frame.from);
                }
                self.handle_join_request(frame.peer, frame.from, now);
            }
            Body::Invite if self.leader().is_none() => self.send_join_request(frame.peer),
            Body::Invite | Body::Repair(..) => {}
            Body::ReadIndexRequest { round, term } => {
                self.handle_read_request(frame.from, term, round)
            }
            Body::ReadIndexResponse { read_index, term } => {
                self.handle_read_response(frame.from, read_index, term)
            }
            Body::Written { term, index } => self.handle_write_report(frame.from, term, index),
            Body::Snapshot(..) => return Some(frame),
        }
        None
    }

    pub(super) fn send_join_request(&mut self, server: Peer) {
        let is_empty = self.members.0.is_empty() && !self.has_old_files;
        self.send_to(server, 0, Body::Join { is_empty });
    }

    /// Passes a message to raft-rs, unless raft-rs would panic on it.
    fn step(&mut self, mut message: Message, now: MonoTime) {
        self.admit_entries(&mut message);
        let kind = message.msg_type;
        let from = message.from;
        let is_current = message.term >= self.term();

        // A message of some kinds has effects outside raft-rs, even if it is then dropped.
        let is_accepted = match kind {
            MessageType::MsgAppend => {
                if is_current {
                    self.leader_commit = self.leader_commit.max(Some(message.commit));
                    // In an append, `reject` means that the leader requests write reports.
                    self.set_reports_requested(message.term, message.reject);
                }
                true
            }
            MessageType::MsgAppendResponse => self.admit_append_response(&message),
            MessageType::MsgHeartbeat => self.admit_heartbeat(&message),
            MessageType::MsgRequestPreVote => {
                // A member that requests votes is no longer the leader.
                if message.term > self.term() {
                    self.forget_leader(from, "it asks for votes");
                }
                self.admit_pre_vote(&message, now)
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                if self.has_written_all() && !message.reject {
                    return self.count_vote(message, now);
                }
                self.has_written_all()
            }
            MessageType::MsgTimeoutNow => {
                if is_current {
                    self.handover_term = message.term;
                }
                self.members.voters().count() > 1 && !self.writes.has_snapshot()
            }
            _ => true,
        };
        if is_accepted {
            // raft-rs rejects responses from non-members.
            let _ = self.node.step(message);
        }

        if kind == MessageType::MsgRequestVote && is_current {
            self.timers.postpone_campaign(now);
            self.record_vote(from);
        }
    }

    /// Drops a response that refers to entries beyond the log, or that rejects entries already
    /// matched. raft-rs itself handles responses of other terms.
    fn admit_append_response(&self, response: &Message) -> bool {
        let is_late = response.reject && response.reject_hint < self.matched(response.from);
        let is_within_log = response.index.max(response.reject_hint) <= self.last_index();
        response.term != self.term() || is_within_log && !is_late
    }

    /// Returns whether to pass a heartbeat on to raft-rs.
    fn admit_heartbeat(&mut self, heartbeat: &Message) -> bool {
        // A heartbeat with a context confirms a read, and its response is queued behind the pending
        // entries.
        if !heartbeat.context.is_empty() {
            self.request_sync();
        }

        // A leader never sends a commit index beyond what this member has acknowledged.
        let has_lost_entries =
            heartbeat.term >= self.term() && heartbeat.commit > self.last_index();
        if has_lost_entries {
            self.integrity.is_broken = true;
        }
        !has_lost_entries
    }

    /// Whether all entries are in the Raft log, which is required to become leader.
    pub(super) fn has_written_all(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted == log.last_index() && log.unstable_entries().is_empty()
    }

    /// Proposes `bytes`, and returns the index of the proposal's last entry. [`Group::can_propose`]
    /// must be true.
    pub fn propose(&mut self, bytes: &[u8], now: MonoTime) -> u64 {
        let parts = bytes.chunks(PART_BYTES).map(|part| [&[0], part].concat());
        self.append(parts_to_entries(parts), now)
    }

    /// Like [`Group::propose`], but without copying.
    pub(super) fn propose_parts(&mut self, parts: EntryParts, now: MonoTime) -> u64 {
        self.append(parts_to_entries(parts.into_parts()), now)
    }

    pub(super) fn append(&mut self, mut entries: Vec<Entry>, now: MonoTime) -> u64 {
        assert!(self.can_propose(), "a proposal is never dropped");
        let is_appended = self.node.raft.append_entry(&mut entries);
        assert!(is_appended, "uncommitted entries have no limit here");
        self.node.raft.bcast_append();
        self.wake(now);
        self.last_index()
    }

    /// Asks a majority to confirm that this member is still the leader. Returns the number of that
    /// read.
    pub fn start_read(&mut self, now: MonoTime) -> u64 {
        self.wake(now);
        self.request_sync();
        self.requested_read += 1;
        let context = self.requested_read.to_le_bytes().to_vec();
        self.node.read_index(context);
        self.requested_read
    }

    /// Marks the entries up to `index` as committed, because the stream's files contain them. After
    /// a crash, the Raft log may have a lower commit index. This applies only to a leader, whose
    /// entries are certain to be the same ones.
    pub fn mark_committed(&mut self, index: u64) {
        if self.is_leader() {
            let log = &mut self.node.raft.raft_log;
            log.commit_to(index.min(log.last_index()));
        }
    }

    /// Makes the sole voter of a new group its leader.
    pub fn campaign_as_sole_voter(&mut self, now: MonoTime) {
        let _ = self.node.campaign();
        self.advance(now);
    }

    /// Starts a leadership transfer to member `to`. This member remains leader if the target does
    /// not respond in time.
    pub fn transfer_leadership(&mut self, to: u64, reason: &str, now: MonoTime) {
        if self.node.raft.lead_transferee != Some(to) {
            let text = format!("{reason}, so it is transferring leadership to another member");
            self.debug_log.add(to, text);
        }
        self.wake(now);
        self.node.transfer_leader(to);
    }

    /// Informs raft-rs that the log has installed a snapshot from the leader of `term`, covering
    /// all entries up to `last_entry`, which is an `(index, term)` pair.
    pub fn restore(
        &mut self,
        leader: u64,
        term: u64,
        last_entry: (u64, u64),
        members: Members,
        now: MonoTime,
    ) {
        let (index, entry_term) = last_entry;
        if self.is_leader() || index == 0 || !(1..=term).contains(&entry_term) {
            return;
        }

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = entry_term;
        metadata.set_conf_state(members.conf_state());
        let mut message = Message {
            msg_type: MessageType::MsgSnapshot,
            to: self.identity.member,
            from: leader,
            term,
            ..Message::default()
        };
        message.set_snapshot(snapshot);

        self.snapshot_members = members;
        self.wake(now);
        let _ = self.node.step(message);
        self.advance(now);
    }

    /// Processes the `Ready`s of raft-rs, and releases the messages whose writes have become
    /// durable.
    pub fn advance(&mut self, now: MonoTime) {
        loop {
            while let Some(write) = self.writes.pop_durable(self.raft_log.as_ref()) {
                self.send_all(write.messages);
                self.node.on_persist_ready(write.number);
                if write.has_snapshot {
                    self.node.advance_apply();
                }
            }

            if !self.node.has_ready() {
                return self.report_written();
            }
            self.process_ready(now);
        }
    }

    fn process_ready(&mut self, now: MonoTime) {
        let mut ready = self.node.ready();
        let notify_written = self.are_reports_requested();

        // Move the snapshot, the entries and the vote into the cache.
        let cache = self.node.mut_store();
        let is_restored = !ready.snapshot().is_empty();
        if is_restored {
            let metadata = ready.snapshot().get_metadata();
            self.members = std::mem::take(&mut self.snapshot_members);
            let base = EntryId::new(metadata.index, metadata.term);
            cache.reset(base, self.members.clone());
        }
        let entries = ready.take_entries();
        let prev_index = match entries.first() {
            Some(first) => first.index - 1,
            None => cache.last().index,
        };
        cache.append(entries);
        if let Some(hard) = ready.hs() {
            cache.hard_state = hard.clone();
        }

        // Schedule the write. Also sync when a membership change is committed: after a crash, a
        // member derives the voters, including itself, from the persisted commit index.
        let committed = ready.take_committed_entries();
        let has_new_members = committed.iter().any(|entry| parse_members(entry).is_some());
        let must_sync = ready.must_sync() || has_new_members;
        let mut log_update = None;
        if let Some(log) = &mut self.raft_log {
            if is_restored {
                log.rewrite(self.identity, cache);
            } else if must_sync {
                log.append(prev_index, notify_written);
            }
            log_update = must_sync.then(|| log.end());
        }

        for state in ready.take_read_states() {
            let number = state.request_ctx.try_into().map_or(0, u64::from_le_bytes);
            self.confirmed_read = self.confirmed_read.max(number);
        }

        // A leader's messages leave immediately. All others wait for the write.
        self.send_all(ready.take_messages());
        self.writes.push(PendingWrite {
            number: ready.number(),
            log_update,
            has_snapshot: is_restored,
            last: self.node.store().last(),
            queued_at: now,
            messages: ready.take_persisted_messages(),
        });
        self.node.advance_append_async(ready);

        self.apply_membership_changes(&committed);
        if !self.writes.has_snapshot() {
            self.node.advance_apply();
        }
    }

    fn apply_membership_changes(&mut self, committed: &[Entry]) {
        for members in committed.iter().filter_map(parse_members) {
            let change = self.members.change_to(&members);
            match change.map(|change| self.node.apply_conf_change(&change)) {
                Some(Ok(_)) => self.members = members,
                _ => self.integrity.is_broken = true,
            }
        }

        // This member was elected before it learned of its removal. raft-rs would panic on its
        // writes.
        if self.is_leader() && !self.is_voter() {
            self.become_leaderless(self.term());
        }
    }

    /// Passes the pending updates for the WAL of `shard` to `submit`. Call this once at the end of
    /// each turn of the shard's event loop, and pass the WAL's events to [`RaftLog::handle_event`].
    #[inline]
    pub fn take_updates(&mut self, shard: ShardId, submit: impl FnMut(MemberUpdate)) {
        if let Some(log) = &mut self.raft_log {
            log.take_updates(self.identity, self.node.store(), shard, submit);
        }
    }

    /// Returns the next proposal after `index`, considering entries up to `end`.
    pub fn next_after(&self, index: u64, end: u64) -> Next {
        self.node.store().next_after(index, end)
    }

    /// Releases entries that are no longer needed. The stream's files contain the entries up to
    /// `stored`, and the last erasure (secure deletion of a message) among them is in entry
    /// `erased_at`. `has_lagging_member` means that a live member still needs some of them.
    pub fn release(&mut self, stored: u64, erased_at: u64, has_lagging_member: bool) {
        let applied = self.node.raft.raft_log.applied;
        let is_quiescent = self.is_quiescent();
        let cache = self.node.mut_store();
        let releasable = stored.min(applied);
        if let Some(log) = &mut self.raft_log {
            log.release(self.identity, cache, releasable, erased_at);
        }

        // A follower may have acknowledged only some parts of a proposal, so keep the whole
        // proposal.
        let share = &self.budget_share;
        let mut unawaited = releasable.min(share.awaited_after.unwrap_or(u64::MAX));
        while unawaited < releasable && cache.get(unawaited).is_some_and(is_continued) {
            unawaited -= 1;
        }

        // Awaited entries have a limit of their own.
        cache.trim(unawaited, share.cache_max(has_lagging_member, is_quiescent));
        if unawaited < releasable {
            cache.trim(releasable, share.awaited_max());
        }

        if is_quiescent {
            cache.shrink();
            let raft = &mut self.node.raft;
            raft.maybe_free_inflight_buffers();
            raft.raft_log.unstable.entries.shrink_to_fit();
            raft.read_only.read_index_queue.shrink_to_fit();
            raft.read_only.pending_read_index.shrink_to_fit();
            self.writes.shrink();
        }
    }

    /// Panics if the member's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Group {
            identity,
            node,
            members,
            raft_log,
            writes,
            contacts,
            requested_read,
            confirmed_read,
            read_rounds,
            ballot,
            outbox,
            // Any value is safe for these fields: they only affect timing.
            timers: _,
            election: _,
            timeouts: _,
            commit_notice: _,
            handover_term: _,
            catch_up: _,
            budget_share: _,
            // These fields hold reports from other members, which may be stale.
            written: _,
            recovered_at_index: _,
            evidence: _,
            snapshot_members: _,
            leader_commit: _,
            integrity: _,
            // Settings.
            local_peer: _,
            has_old_files: _,
            debug_log: _,
        } = self;

        let cache = node.store();
        let log = &node.raft.raft_log;
        cache.check_invariants();
        assert!(log.applied <= log.committed && log.committed <= log.last_index());
        assert!(
            !self.is_leader() || members.is_voter(identity.member),
            "a leader is a voter"
        );
        if let Some(raft_log) = raft_log {
            raft_log.check_invariants(cache);
        }
        writes.check_invariants(raft_log.as_ref());
        contacts.check_invariants();
        ballot.check_invariants();
        if let Some(rounds) = read_rounds {
            rounds.check_invariants();
        }

        assert!(
            confirmed_read <= requested_read,
            "only a read that was asked for is confirmed"
        );
        for (_, frame) in outbox {
            assert_eq!(frame.from, identity.member);
        }
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let raft = &self.node.raft;
        f.debug_struct("Group")
            .field("identity", &self.identity)
            .field("members", &self.members)
            .field("state", &(raft.state, raft.term, raft.leader_id))
            .field("committed", &self.committed())
            .field("last", &self.last())
            .finish_non_exhaustive()
    }
}
