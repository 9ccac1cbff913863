//! How a replica becomes a member of its group, and how it is replaced. *Control path.*
//!
//! ```text
//! Opening ──► Unreplicated ──► Founding ──► Member ──► Stale ──► (new files) Member
//!    └─────────────────────────────▲──────────▲──────────┘ ▲
//! ```
//!
//! The *founder* is the replica that starts a new Raft group from its own data. A *stale* replica
//! has data that is damaged, or that belongs to an earlier group.
//!
//! Invariants
//! - A member continues under its id only if its Raft log and its stream are intact and consistent
//!   with each other.
//! - A stale replica's files are removed only after a leader has admitted its new id.
//! - A stale replica founds a group only after it has verified all of its messages and fetched the
//!   corrupt ones. The other replicas discard their files afterwards.
//! - A group's Raft log is written only after the stream has persisted the group's first applied
//!   index.

use super::commands::new_raft_log;
use super::stale::{StaleReplica, status_of};
use super::{REPORT_INTERVAL, ReplicaStage, StreamReplica};
use crate::cluster::messages::{HostEvent, ReplicaStatus, StatusUpdate};
use crate::cluster::{Assignment, Phase, TailLoss};
use crate::consumer::Interest;
use crate::host::slot::SlotState;
use crate::host::view::StreamView;
use crate::stream::{Role, SliceStatus, Stream};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Member, Members, Peers, SavedMember, Suspicion};
use trunkline_log::{Applied, PENDING_LOSS_STATE};

/// How long a member waits for an election before it reports its status to the meta leader, and the
/// interval at which it repeats the report.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// An advisory is published after this long without a leader.
const QUORUM_LOST_TIMEOUT: Duration = Duration::from_secs(3);

/// A period in which a member knows no leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaderless {
    since: MonoTime,
    /// Whether the advisories about the lost quorum have been dealt with.
    is_reported: bool,
}

impl StreamReplica {
    /// Takes the next step towards membership in the group that the catalog specifies.
    pub(super) fn run_stage(&mut self, view: &mut StreamView<'_>) -> SliceStatus {
        let assignment = Arc::clone(&self.assignment);
        let must_found = self.must_found(view.context.known_peers());
        if matches!(view.slot.state, SlotState::Unloaded(_)) {
            view.load();
        }

        let slot = &mut *view.slot;
        let has_failed = slot.failure().is_some();
        let member_group = self.group().map(|group| group.identity().group);
        let is_bypassed = assignment.has_bypassed(view.context.known_peers().me);
        match &mut self.stage {
            ReplicaStage::Opening(saved)
                if slot.recovered_stream().is_some() || has_failed && assignment.group > 0 =>
            {
                let saved = saved.take();
                self.determine_stage(view, saved.map(|saved| *saved));
            }
            ReplicaStage::Stale(..) if member_group != Some(assignment.group) => {
                self.member = Some(new_joiner(view, assignment.group))
            }
            ReplicaStage::Unreplicated | ReplicaStage::Stale(..) if must_found => {
                return self.found_group(view);
            }
            ReplicaStage::Unreplicated if assignment.group > 0 => self.become_stale(view, None),
            ReplicaStage::Founding(group) if *group != assignment.group => {
                self.become_stale(view, None)
            }
            ReplicaStage::Founding(group) => {
                let group = *group;
                match slot.recovered_stream() {
                    Some(local_stream) if local_stream.log().stored().group == group => {
                        self.start_group(view, group);
                    }
                    Some(local_stream) if local_stream.log().is_leading() => {
                        local_stream.save_pending_state();
                        local_stream.log_mut().extend_first_entry();
                        return SliceStatus::Reading;
                    }
                    _ => return SliceStatus::Reading,
                }
            }
            ReplicaStage::Stale(stale)
                if (stale.must_set_aside || is_bypassed) && self.rollback.is_none() =>
            {
                let mut status = SliceStatus::Idle;
                let mut is_ready = has_failed;
                if let Some(local_stream) = slot.recovered_stream() {
                    status = stale.apply_all(local_stream);
                    let log = local_stream.log_mut();
                    if status == SliceStatus::Idle && log.stored().index < log.applied().index {
                        log.persist_applied();
                    }
                    is_ready = stale.set_aside(log);
                }
                if is_bypassed && is_ready {
                    slot.sets_files_aside = true;
                    view.context
                        .send_event(HostEvent::ReadyToSetAside(assignment.number));
                }
                return status;
            }
            ReplicaStage::Member if member_group != Some(assignment.group) => {
                self.become_stale(view, None)
            }
            ReplicaStage::Member => match self.member_fault(view) {
                Some(reason) => self.become_stale(view, Some(reason)),
                None => return SliceStatus::Idle,
            },
            ReplicaStage::Opening(_) | ReplicaStage::Unreplicated | ReplicaStage::Stale(..) => {
                return SliceStatus::Idle;
            }
        }
        SliceStatus::More
    }

    /// Whether the catalog has chosen this server, in its current boot, to found the stream's
    /// group.
    pub(super) fn must_found(&self, known_peers: &Peers) -> bool {
        is_founder(&self.assignment, known_peers) && self.assignment.group > self.founded_group
    }

    /// Determines the stage of a replica that was found at startup.
    fn determine_stage(&mut self, view: &mut StreamView<'_>, saved: Option<SavedMember>) {
        let me = view.context.known_peers().me;
        let cluster = view.context.known_peers().cluster;
        let log = view.slot.recovered_stream().map(|stream| stream.log());
        let applied = log
            .filter(|log| log.is_replicated())
            .map(|log| log.applied());
        if log.is_some() && applied.is_none() {
            self.stage = ReplicaStage::Unreplicated;
            return;
        }

        let saved = saved.filter(|saved| {
            saved.identity.cluster == cluster
                && applied.is_none_or(|applied| applied.group == saved.identity.group)
        });
        let Some(saved) = saved else {
            return self.become_stale(view, Some("its Raft log is damaged or missing"));
        };

        self.founded_group = saved.identity.group;
        let has_holes = saved.has_holes();
        let missing_part = match saved.suspicion() {
            Suspicion::None | Suspicion::Interrupted => None,
            Suspicion::Torn => Some("the last write of this server, which is incomplete"),
            Suspicion::Unflushed => Some("data that this server had not synced"),
        };
        if !has_holes && let Some(missing_part) = missing_part {
            let account = &self.assignment.account;
            let name = self.assignment.name();
            view.context.rejections.notices.push(format!(
                "JetStream stream {name:?} of account {account:?} may lack {missing_part}. An \
                 election that needs its vote waits up to a minute for all replicas"
            ));
        }

        let raft_log = self.spare_log.take().map(|log| *log);
        let group = Group::from_saved(saved, me, raft_log, view.context.rng.next_u64());
        self.stage = ReplicaStage::Member;
        let member = self
            .member
            .insert(Replica::new(group, view.context.rng.next_u64()));
        // Apply the membership changes in its committed entries.
        member.group.advance(view.context.responder.time.now);

        if has_holes {
            self.become_stale(view, Some("its Raft log is damaged"));
        } else if let Some(reason) = self.member_fault(view) {
            self.become_stale(view, Some(reason));
        } else if self.founded_group != self.assignment.group {
            // The catalog specifies a later group. Before the restart, the member may have promised
            // to take no further part in its old one.
            self.become_stale(view, None);
        }
    }

    /// Why the member cannot continue under its id, if it cannot.
    fn member_fault(&self, view: &mut StreamView<'_>) -> Option<&'static str> {
        let group = &self.member.as_ref()?.group;
        let slot = &mut *view.slot;
        // A sole voter has no other replica to repair from.
        let has_other_replicas = || !group.is_voter() || group.members().voters().count() > 1;
        // A truncated or stale Raft log may list no other voters, so its member would elect itself
        // alone.
        let is_behind = group.identity().group == self.assignment.group
            && group.last().0 < self.assignment.committed;

        if group.has_forked() {
            return Some(
                "its history has diverged from theirs, because they continued without some of its \
                 changes. Its files are set aside",
            );
        }
        if group.is_broken() || is_behind && !has_other_replicas() {
            return Some("it has lost entries that it had acknowledged");
        }

        if let Some(failure) = slot.failure() {
            // The member keeps voting while the failure may be transient.
            return (failure.is_permanent() && has_other_replicas())
                .then_some("its files cannot be opened");
        }

        if self.rollback.is_some() {
            return None;
        }
        let log = slot.recovered_stream()?.log();
        let applied = log.applied();
        if applied.group != group.identity().group || applied.index < group.cache_extent().0 {
            return Some("its files are older than its Raft log");
        }

        log.damage()?;
        // If this replica founded the group with damaged files, the others got their copies from
        // it. It is then only replaced once they can continue without it.
        let is_needed = group.is_leader() || group.members().voters().count() < 3;
        let now = view.context.responder.time.now;
        let needs_snapshot = log.needs_snapshot()
            || self
                .repairs
                .as_ref()
                .is_some_and(|repairs| repairs.lacks_leaders_message(now));
        let may_be_replaced = has_other_replicas() && !(self.accepts_damage && is_needed);
        (needs_snapshot && may_be_replaced).then_some("its files are damaged")
    }

    /// Gives up the current member, if any, and asks to join under a new id.
    fn become_stale(&mut self, view: &mut StreamView<'_>, fault: Option<&str>) {
        self.resign(view);
        if let Some(reason) = fault {
            let text = format!("is fetching a new copy from its other replicas: {reason}");
            view.context
                .responder
                .raise_alert(self.assignment.name(), &text);
        }

        let mut old_member = self.member.take();
        if let Some(Replica { group, .. }) = &mut old_member {
            if let Some(raft_log) = group.raft_log.take() {
                self.spare_log = Some(Box::new(raft_log));
            }
            if group.has_forked() {
                let account = self.assignment.account.clone();
                let name = self.assignment.name().to_owned();
                view.context.send_event(HostEvent::Forked(account, name));
            }
        }

        self.stage = ReplicaStage::Stale(StaleReplica::new(old_member, fault.is_none()));
        self.member = Some(new_joiner(view, self.assignment.group));
        self.has_caught_up = false;
        self.accepts_damage = false;
        self.repairs = None;
    }

    /// Founds a new group, whose first entry is the stream's current contents.
    fn found_group(&mut self, view: &mut StreamView<'_>) -> SliceStatus {
        let group = self.assignment.group;
        let time = view.context.responder.time;
        let (Some(stream), None) = (view.slot.recovered_stream(), &self.rollback) else {
            return self.run_rollback(view);
        };

        if stream.log().is_replicated() {
            let mut cause = self.assignment.loss;
            let mut lost_ranges = Vec::new();
            let mut first_doubtful = None;
            if let ReplicaStage::Stale(stale) = &mut self.stage {
                // With a single replica, no other copy is at stake.
                let has_other_replicas = self.assignment.wanted.len() > 1;
                match prepare_founding(stale, stream, has_other_replicas) {
                    SliceStatus::Idle => {}
                    state => return state,
                }
                // A suspect founder reports a possible loss even if the meta leader recorded none.
                cause = cause.or_else(|| stale.status.is_suspect.then_some(TailLoss::Unflushed));
                lost_ranges = std::mem::take(&mut stale.lost_in_holes);
                if cause == Some(TailLoss::Unknown) {
                    first_doubtful = stale.first_doubtful();
                }
            }

            // A log that has lost its end may lack consumers, which the catalog still has.
            if cause.is_some() || stream.log().applied().index == 0 {
                view.context.restore_definitions(view.slot);
            }
            let stream = view.slot.stream_mut();
            let log = stream.log_mut();
            log.start_replication(
                Applied {
                    group,
                    index: 1,
                    erased_at: 0,
                },
                None,
            );
            if let Some(cause) = cause {
                let loss_state = cause.cause().as_state_with_floor(self.assignment.reached);
                log.put_state(PENDING_LOSS_STATE, &loss_state);
            }
            self.accepts_damage = log.damage().is_some();
            stream.record_lost_entries(&lost_ranges, time);
            if let Some(first) = first_doubtful {
                stream.record_uncommitted(first);
            }
            stream.log_mut().persist_applied();
        } else if !stream.start_group(group, time) {
            return SliceStatus::Reading;
        }

        self.stage = ReplicaStage::Founding(group);
        self.member = None;
        self.founded_group = group;
        SliceStatus::More
    }

    fn start_group(&mut self, view: &mut StreamView<'_>, group: u64) {
        let now = view.context.responder.time.now;
        let id = view.context.rng.next_u64() | 1;
        let members = Members(vec![Member {
            id,
            peer: view.context.known_peers().me,
            is_voter: true,
        }]);
        let raft_log = self
            .spare_log
            .take()
            .map(|log| *log)
            .or_else(|| new_raft_log(&self.assignment));
        let mut group = view.context.new_group(group, id, members, raft_log);
        group.campaign_as_sole_voter(now);
        group.invite(&self.assignment.wanted);

        if view
            .slot
            .recovered_stream()
            .is_some_and(|stream| stream.role() == Role::Leading)
        {
            self.leader_state.term = group.term();
        }
        self.stage = ReplicaStage::Member;
        self.member = Some(Replica::new(group, view.context.rng.next_u64()));
    }

    /// Sends the replica's status or report to the meta leader. Returns when to send again.
    pub(super) fn report_to_meta_leader(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> MonoTime {
        let now = view.context.responder.time.now;
        let Some(group) = self.group().filter(|group| group.leader().is_none()) else {
            self.leaderless = None;
            if std::mem::take(&mut self.has_reported_status) {
                view.context
                    .send_status(StatusUpdate::Replica(ReplicaStatus {
                        number: self.assignment.number,
                        has_leader: true,
                        ..ReplicaStatus::default()
                    }));
            }
            return self.report_as_leader(view);
        };
        let is_member = matches!(self.stage, ReplicaStage::Member) && group.is_voter();
        let ever_had_leader = group.ever_had_leader();

        let leaderless = self.leaderless.get_or_insert(Leaderless {
            since: now,
            is_reported: false,
        });
        let since = leaderless.since;
        let has_lost_quorum = since.after(QUORUM_LOST_TIMEOUT) <= now;
        if has_lost_quorum && ever_had_leader && !leaderless.is_reported {
            leaderless.is_reported = true;
            self.announce_lost_quorum(view, clients);
        }

        // A founder reports its status only if it has failed. The meta leader then chooses again.
        let known_peers = view.context.known_peers();
        let has_failed = view.slot.failure().is_some();
        let has_lost_group = !self.must_found(known_peers)
            && (has_lost_quorum || matches!(self.stage, ReplicaStage::Stale(_)));
        let gives_up = is_founder(&self.assignment, known_peers) && (has_failed || has_lost_group);
        if self.assignment.founder.is_some() && !gives_up
            || self.assignment.phase == Phase::Creating
        {
            return now.after(STATUS_INTERVAL);
        }

        // A voting member first gives its group time for an election.
        let earliest = if is_member {
            since.after(STATUS_INTERVAL)
        } else {
            since
        };
        let due_at = self.next_report_at.max(earliest);
        if due_at > now {
            return due_at;
        }

        let Some(mut status) = self.leaderless_status(view) else {
            return now.after(REPORT_INTERVAL);
        };
        status.has_given_up_founding = gives_up;
        view.context.send_status(StatusUpdate::Replica(status));
        self.next_report_at = now.after(STATUS_INTERVAL);
        self.has_reported_status = true;
        self.next_report_at
    }

    /// Publishes the advisories for a lost quorum, if this is the first voter that is up.
    fn announce_lost_quorum(&self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        let known_peers = view.context.known_peers();
        let mut voters = self
            .group()
            .into_iter()
            .flat_map(|group| group.members().voters());
        let first_live = voters.find(|voter| known_peers.is_up(voter.peer));
        if first_live.is_none_or(|voter| voter.peer != known_peers.me) {
            return;
        }

        let cluster = self.describe(known_peers, true, view.context.responder.time.now);
        let stream = view.slot.recovered_stream();
        let consumers = stream
            .iter()
            .flat_map(|stream| stream.saved_consumers("", usize::MAX));
        let name = self.assignment.name();
        view.context
            .publish_leader_events(name, consumers, &cluster, true, clients);
    }

    /// The status from which the meta leader chooses a founder. `None` while the stream's files are
    /// being read or rolled back.
    fn leaderless_status(&self, view: &mut StreamView<'_>) -> Option<ReplicaStatus> {
        let mut status = match &self.stage {
            ReplicaStage::Stale(stale) => stale.status.clone(),
            _ => ReplicaStatus {
                is_whole: true,
                ..status_of(self.group()?)
            },
        };
        status.number = self.assignment.number;
        status.knows = (self.assignment.revision, self.assignment.group);

        let (Some(stream), None) = (view.slot.recovered_stream(), &self.rollback) else {
            // If the files cannot be opened, the Raft log shows that the replica had data.
            view.slot.failure()?;
            status.applied = status.log.map_or(0, |(_, (_, index))| index);
            return Some(status);
        };

        let log = stream.log();
        status.can_found = true;
        if log.is_replicated() {
            status.group = log.applied().group;
            status.applied = log.applied().index;
            status.reach = match &self.stage {
                ReplicaStage::Stale(stale) => stale.reach(log),
                _ => status.log.map(|(_, last)| last),
            };
            status.is_damaged = log.needs_snapshot();
        } else {
            // The stream has never had a group. An applied index of 1 shows that it has data.
            status.group = 0;
            status.applied = 1;
        }
        Some(status)
    }
}

/// Whether the assignment names this server, in its current boot, as its founder.
pub(super) fn is_founder(assignment: &Assignment, known_peers: &Peers) -> bool {
    assignment.founder.is_some_and(|(server, boot)| {
        let local_server = known_peers.servers.get(&known_peers.me);
        server == known_peers.me && boot == local_server.map_or(0, |me| me.boot)
    })
}

/// Creates a member without files, whose only job is to ask to join in place of a stale replica.
fn new_joiner(view: &mut StreamView<'_>, group: u64) -> Replica {
    let log = view.slot.recovered_stream().map(|stream| stream.log());
    let has_data = log.is_none_or(|log| !log.is_replicated() || log.applied().index > 0);
    let context = &mut *view.context;
    let id = context.rng.next_u64() | 1;
    let mut group = context.new_group(group, id, Members::default(), None);
    group.has_old_files = has_data;
    Replica::new(group, context.rng.next_u64())
}

/// Runs one slice (a bounded amount) of the work of turning a stale replica into the best available
/// copy.
fn prepare_founding(
    stale: &mut StaleReplica,
    stream: &mut Stream,
    must_verify: bool,
) -> SliceStatus {
    let log = stream.log_mut();
    if must_verify {
        if !std::mem::replace(&mut stale.has_padded, true) && log.pad_short_segments() {
            return SliceStatus::More;
        }
        match log.verify_messages(&mut stale.verify_cursor) {
            SliceStatus::Idle => {}
            state => return state,
        }
    }
    if log.is_repairing() {
        return SliceStatus::Reading;
    }
    // Any entry of the previous group may have been acknowledged.
    stale.apply_all(stream)
}
