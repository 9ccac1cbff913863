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
use super::stale::{Stale, status_of};
use super::{NOTE_EVERY, Stage, StreamReplica};
use crate::advisory::ClusterEvent;
use crate::cluster::messages::{HostEvent, ReplicaStatus, StatusUpdate};
use crate::cluster::{LostEnd, Phase};
use crate::consumer::Interest;
use crate::host::slot::State;
use crate::host::view::StreamView;
use crate::stream::{Rest, Role, Stream};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Peers, Saved, Suspicion};
use trunkline_log::{Applied, LOSS_STATE};

/// How long a member waits for an election before it reports its status to the meta leader, and the
/// interval at which it repeats the report.
const STANDING_AFTER: Duration = Duration::from_secs(1);
/// An advisory is published after this long without a leader.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(3);

impl StreamReplica {
    /// Takes the next step towards membership in the group that the catalog specifies.
    pub(super) fn run_stage(&mut self, view: &mut StreamView<'_>) -> Rest {
        let stream = Arc::clone(&self.assignment);
        let must_found = self.must_found(view.context.known_peers());
        let slot = &mut *view.slot;
        if matches!(slot.state, State::Unloaded(_)) {
            view.load();
        }
        let slot = &mut *view.slot;
        let has_failed = slot.failure().is_some();
        let own_group = self.member.as_ref().map(|it| it.group.identity().group);
        let is_bypassed = stream.has_bypassed(view.context.known_peers().me);
        match &mut self.stage {
            Stage::Opening(saved)
                if slot.recovered_stream().is_some() || has_failed && stream.group > 0 =>
            {
                let saved = saved.take();
                self.classify(view, saved.map(|saved| *saved));
            }
            Stage::Stale(..) if own_group != Some(stream.group) => {
                self.member = Some(joiner(view, stream.group))
            }
            Stage::Alone | Stage::Stale(..) if must_found => return self.found(view),
            Stage::Alone if stream.group > 0 => self.become_stale(view, None),
            Stage::Founding(group) => {
                let group = *group;
                match slot.recovered_stream() {
                    _ if group != stream.group => self.become_stale(view, None),
                    Some(own) if own.log().stored().group == group => {
                        self.begin_group(view, group);
                    }
                    Some(own) if own.log().is_leading() => {
                        own.save_positions();
                        own.log_mut().widen_first_entry();
                        return Rest::Reading;
                    }
                    _ => return Rest::Reading,
                }
            }
            Stage::Stale(stale) if (stale.is_kept() || is_bypassed) && self.rollback.is_none() => {
                let mut rest = Rest::Idle;
                let mut is_ready = has_failed;
                if let Some(own) = slot.recovered_stream() {
                    rest = stale.apply_all(own);
                    let log = own.log_mut();
                    if rest == Rest::Idle && log.stored().index < log.applied().index {
                        log.store_applied();
                    }
                    is_ready = stale.keep(log);
                }
                if is_bypassed && is_ready {
                    slot.keeps_files = true;
                    let event = HostEvent::Kept(stream.number);
                    view.context.cluster_mut().news.push_back(event);
                }
                return rest;
            }
            Stage::Member if own_group != Some(stream.group) => self.become_stale(view, None),
            Stage::Member => match self.fault_of_member(view) {
                Some(why) => self.become_stale(view, Some(why)),
                None => return Rest::Idle,
            },
            Stage::Opening(_) | Stage::Alone | Stage::Stale(..) => return Rest::Idle,
        }
        Rest::More
    }

    /// Whether the catalog has chosen this server, in its current boot, to found the stream's
    /// group.
    pub(super) fn must_found(&self, known_peers: &Peers) -> bool {
        self.is_founder(known_peers) && self.assignment.group > self.founded
    }

    fn is_founder(&self, known_peers: &Peers) -> bool {
        self.assignment.founder.is_some_and(|(server, boot)| {
            let own = known_peers.servers.get(&known_peers.me);
            server == known_peers.me && boot == own.map_or(0, |me| me.boot)
        })
    }

    /// Determines the stage of a replica that was found at startup.
    fn classify(&mut self, view: &mut StreamView<'_>, saved: Option<Saved>) {
        let me = view.context.known_peers().me;
        let cluster = view.context.known_peers().cluster;
        let log = view.slot.recovered_stream().map(|stream| stream.log());
        let mark = log
            .filter(|log| log.is_replicated())
            .map(|log| log.applied());
        if log.is_some() && mark.is_none() {
            self.stage = Stage::Alone;
            return;
        }
        let is_own = |it: &Saved| {
            it.identity.cluster == cluster
                && mark.is_none_or(|mark| mark.group == it.identity.group)
        };
        match saved.filter(is_own) {
            Some(saved) => {
                self.founded = saved.identity.group;
                let has_holes = saved.has_holes();
                let lacked = match saved.suspicion() {
                    _ if has_holes => None,
                    Suspicion::None => None,
                    Suspicion::Torn => Some("the last write of this server, which is incomplete"),
                    Suspicion::Unflushed => Some("data that this server had not synced"),
                };
                if let Some(lacked) = lacked {
                    let account = &self.assignment.account;
                    let name = self.assignment.name();
                    view.context.refusals.notices.push(format!(
                        "JetStream stream {name:?} of account {account:?} may lack {lacked}. An \
                         election that needs its vote waits up to a minute for all replicas"
                    ));
                }
                let group = Group::restored(
                    saved,
                    me,
                    self.spare_log.take().map(|log| *log),
                    view.context.rng.next_u64(),
                );
                self.stage = Stage::Member;
                self.member = Some(Replica::new(group, view.context.rng.next_u64()));
                // Apply the membership changes in its committed entries.
                self.member
                    .iter_mut()
                    .for_each(|it| it.group.advance(view.context.responder.time.now));
                let damage = has_holes.then_some("its Raft log is damaged");
                if let Some(why) = damage.or_else(|| self.fault_of_member(view)) {
                    self.become_stale(view, Some(why));
                } else if self.founded != self.assignment.group {
                    // The catalog specifies a later group. Before the restart, the member may have
                    // promised to take no further part in its old one.
                    self.become_stale(view, None);
                }
            }
            None => self.become_stale(view, Some("its Raft log is damaged or missing")),
        }
    }

    /// Why the member cannot continue under its id, if it cannot.
    fn fault_of_member(&self, view: &mut StreamView<'_>) -> Option<&'static str> {
        let group = &self.member.as_ref()?.group;
        let slot = &mut *view.slot;
        // A sole voter has no other replica to repair from.
        let has_others = || !group.is_voter() || group.members().voters().count() > 1;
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
        if group.is_broken() || is_behind && !has_others() {
            return Some("it has lost entries that it had acknowledged");
        }
        if let Some(failure) = slot.failure() {
            // The member keeps voting while the failure may be transient.
            return (failure.is_lasting() && has_others()).then_some("its files cannot be opened");
        }
        let log = slot
            .recovered_stream()
            .filter(|_| self.rollback.is_none())?
            .log();
        let Applied {
            group: number,
            index,
            ..
        } = log.applied();
        if number != group.identity().group || index < group.cache().0 {
            return Some("its files are older than its Raft log");
        }
        log.damage()?;
        // If this replica founded the group with damaged files, the others got their copies from
        // it. It is then only replaced once they can continue without it.
        let is_needed = group.is_leader() || group.members().voters().count() < 3;
        let known_peers = view.context.known_peers();
        let mut donors = self
            .assignment
            .wanted
            .iter()
            .filter_map(|it| known_peers.servers.get(it));
        let now = view.context.responder.time.now;
        let needs_copy = log.needs_copy()
            || log.is_repairing() && donors.any(|it| it.is_up && it.lacks_repairs)
            || (self.repairs.as_ref()).is_some_and(|it| it.lacks_message_of_leader(now));
        let may_go = has_others() && !(self.accepts_damage && is_needed);
        (needs_copy && may_go).then_some("its files are damaged")
    }

    /// Gives up the current member, if any, and asks to join under a new id.
    fn become_stale(&mut self, view: &mut StreamView<'_>, fault: Option<&str>) {
        self.resign(view);
        if let Some(why) = fault {
            let what = format!("is fetching a new copy from its other replicas: {why}");
            view.context.responder.report(self.assignment.name(), &what);
        }
        let mut old = self.member.take();
        if let Some(raft_log) = old.as_mut().and_then(|old| old.group.raft_log.take()) {
            self.spare_log = Some(Box::new(raft_log));
        }
        if old.as_ref().is_some_and(|old| old.group.has_forked()) {
            let account = &self.assignment.account;
            let name = self.assignment.name();
            let event = HostEvent::Forked(account.clone(), name.to_owned());
            view.context.cluster_mut().news.push_back(event);
        }
        self.stage = Stage::Stale(Stale::new(old, fault.is_none()));
        self.member = Some(joiner(view, self.assignment.group));
        self.has_caught_up = false;
        self.accepts_damage = false;
        self.repairs = None;
    }

    /// Founds a new group, whose first entry is the stream's current contents.
    fn found(&mut self, view: &mut StreamView<'_>) -> Rest {
        let group = self.assignment.group;
        let time = view.context.responder.time;
        let Some(stream) = view
            .slot
            .recovered_stream()
            .filter(|_| self.rollback.is_none())
        else {
            return self.run_rollback(view);
        };
        if stream.log().is_replicated() {
            let mut cause = self.assignment.loss;
            let mut lost = Vec::new();
            if let Stage::Stale(stale) = &mut self.stage {
                // With a single replica, no other copy is at stake.
                let has_others = self.assignment.wanted.len() > 1;
                match prepare_founding(stale, stream, has_others) {
                    Rest::Idle => {}
                    rest => return rest,
                }
                // A meta leader of an earlier release does not record a cause, so derive it from
                // this replica's status.
                cause = cause.or_else(|| stale.status.is_suspect.then_some(LostEnd::Unflushed));
                lost = std::mem::take(&mut stale.lost_in_holes);
                let last = stream.log().next_sequence() - 1;
                if let Some(first) = stale.first_uncommitted.filter(|it| *it <= last)
                    && cause == Some(LostEnd::Unknown)
                {
                    let what = format!(
                        "keeps the messages {first} to {last}, which this replica did not know to \
                         be committed. If the lost replicas had elected another leader, these \
                         sequences may have referred to other messages"
                    );
                    view.context.responder.report(self.assignment.name(), &what);
                }
            }
            if stream.log().applied().index == 0 {
                view.context.restore_definitions(view.slot);
            }
            let stream = view.slot.recovered_stream().expect("the stream is open");
            let log = stream.log_mut();
            log.replicate(
                Applied {
                    group,
                    index: 1,
                    erased_at: 0,
                },
                None,
            );
            if let Some(cause) = cause {
                let value = cause.cause().as_state_beyond(self.assignment.reached);
                log.put_state(LOSS_STATE, &value);
            }
            self.accepts_damage = log.damage().is_some();
            stream.list_lost_entries(&lost, time);
            stream.log_mut().store_applied();
        } else if !stream.found_group(group, time) {
            return Rest::Reading;
        }
        self.stage = Stage::Founding(group);
        self.member = None;
        self.founded = group;
        Rest::More
    }

    fn begin_group(&mut self, view: &mut StreamView<'_>, group: u64) {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;
        let identity = Identity {
            cluster: known_peers.cluster,
            group,
            member: view.context.rng.next_u64() | 1,
        };
        let members = Members(vec![Member {
            id: identity.member,
            peer: known_peers.me,
            is_voter: true,
        }]);

        let raft_log = self
            .spare_log
            .take()
            .map(|log| *log)
            .or_else(|| new_raft_log(&self.assignment));
        let mut group = Group::new(
            identity,
            known_peers.me,
            members,
            raft_log,
            view.context.rng.next_u64(),
        );
        group.campaign_as_sole_voter(now);
        group.invite(&self.assignment.wanted);
        if view
            .slot
            .recovered_stream()
            .is_some_and(|it| it.role() == Role::Leading)
        {
            self.lead.term = group.term();
        }
        self.stage = Stage::Member;
        self.member = Some(Replica::new(group, view.context.rng.next_u64()));
    }

    /// Sends the replica's status or report to the meta leader. Returns when to send again.
    pub(super) fn report_to_meta_leader(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> Now {
        let now = view.context.responder.time.now;
        let stream = Arc::clone(&self.assignment);
        let Some(replica) = self
            .member
            .as_ref()
            .filter(|it| it.group.leader().is_none())
        else {
            self.leaderless = None;
            if std::mem::take(&mut self.has_told_status) {
                let void = ReplicaStatus {
                    number: stream.number,
                    has_leader: true,
                    ..ReplicaStatus::default()
                };
                let news = &mut view.context.cluster_mut().news;
                news.push_back(HostEvent::Status(StatusUpdate::Replica(void)));
            }
            return self.report(view);
        };
        let (since, is_told) = *self.leaderless.get_or_insert((now, false));
        let is_member = matches!(self.stage, Stage::Member) && replica.group.is_voter();
        if !is_told && replica.group.ever_had_leader() && since.after(QUORUM_LOST_AFTER) <= now {
            self.leaderless = Some((since, true));
            let known_peers = view.context.known_peers();
            let first = replica
                .group
                .members()
                .voters()
                .find(|it| known_peers.is_up(it.peer));
            if first.is_some_and(|it| it.peer == known_peers.me) {
                let cluster = &self.describe(
                    view.context.known_peers(),
                    true,
                    view.context.responder.time.now,
                );
                let stream = stream.name();
                let own = view.slot.recovered_stream();
                let consumers: Vec<String> = own
                    .iter()
                    .flat_map(|it| it.saved_consumers("", usize::MAX))
                    .map(str::to_owned)
                    .collect();
                for consumer in [None]
                    .into_iter()
                    .chain(consumers.iter().map(|it| Some(&**it)))
                {
                    view.context.announce(
                        &ClusterEvent::Leader {
                            stream,
                            consumer,
                            cluster,
                            is_lost: true,
                        },
                        clients,
                    );
                }
            }
        }
        let due = self.note_at.max(if is_member {
            since.after(STANDING_AFTER)
        } else {
            since
        });
        // A founder reports its status only if it has failed. The meta leader then chooses again.
        let known_peers = view.context.known_peers();
        let has_failed = view.slot.failure().is_some();
        let has_left = !self.must_found(known_peers) && matches!(self.stage, Stage::Stale(_));
        let has_lost_lead = !self.must_found(known_peers) && since.after(QUORUM_LOST_AFTER) <= now;
        let gives_up = self.is_founder(known_peers) && (has_failed || has_left || has_lost_lead);
        if stream.founder.is_some() && !gives_up || stream.phase == Phase::Creating {
            return now.after(STANDING_AFTER);
        }
        if due > now {
            return due;
        }
        let mut standing = match &self.stage {
            Stage::Stale(stale) => stale.status.clone(),
            _ => ReplicaStatus {
                is_whole: true,
                ..status_of(&replica.group)
            },
        };
        standing.number = stream.number;
        standing.knows = (stream.revision, stream.group);
        standing.has_given_up_founding = gives_up;
        match view
            .slot
            .recovered_stream()
            .filter(|_| self.rollback.is_none())
            .map(|it| it.log())
        {
            Some(log) if log.is_replicated() => {
                standing.group = log.applied().group;
                standing.applied = log.applied().index;
                standing.can_found = true;
                standing.reach = match &self.stage {
                    Stage::Stale(stale) => stale.reach(log),
                    _ => standing.log.map(|(_, last)| last),
                };
                standing.is_damaged = log.needs_copy();
            }
            // The stream has never had a group. An applied index of 1 shows that it has data.
            Some(_) => (standing.group, standing.applied, standing.can_found) = (0, 1, true),
            // Its Raft log shows that it had data.
            None if has_failed => {
                standing.applied = standing.log.map_or(0, |(_, (_, index))| index)
            }
            None => return now.after(NOTE_EVERY),
        }
        view.context
            .cluster_mut()
            .news
            .push_back(HostEvent::Status(StatusUpdate::Replica(standing)));
        self.note_at = now.after(STANDING_AFTER);
        self.has_told_status = true;
        self.note_at
    }
}

/// Creates a member without files, whose only job is to ask to join in place of a stale replica.
fn joiner(view: &mut StreamView<'_>, group: u64) -> Replica {
    let log = view.slot.recovered_stream().map(|it| it.log());
    let has_data = log.is_none_or(|it| !it.is_replicated() || it.applied().index > 0);
    let context = &mut *view.context;
    let me = context.known_peers().me;
    let cluster = context.known_peers().cluster;
    let identity = Identity {
        cluster,
        group,
        member: context.rng.next_u64() | 1,
    };
    let seed = context.rng.next_u64();
    let mut group = Group::new(identity, me, Members::default(), None, seed);
    group.has_earlier_files = has_data;
    Replica::new(group, context.rng.next_u64())
}

/// Runs one slice (a bounded amount) of the work of turning a stale replica into the best available
/// copy.
fn prepare_founding(stale: &mut Stale, stream: &mut Stream, must_verify: bool) -> Rest {
    let log = stream.log_mut();
    if must_verify {
        if !std::mem::replace(&mut stale.has_padded, true) && log.pad_short_segments() {
            return Rest::More;
        }
        match log.verify_messages(&mut stale.verified) {
            Rest::Idle => {}
            rest => return rest,
        }
    }
    if log.is_repairing() {
        return Rest::Reading;
    }
    // Any entry of the previous group may have been acknowledged.
    stale.apply_all(stream)
}
