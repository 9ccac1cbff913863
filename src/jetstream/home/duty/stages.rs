//! How a replica becomes a member of its group, and how it is replaced. *Control path.*
//!
//! ```text
//! Opening ──► Alone ──► Founding ──► Member ──► Stale ──► (new files) Member
//!    └──────────────────────▲──────────▲──────────┘ ▲
//! ```
//!
//! Invariants
//! - A member goes on under its id only if its Raft log and its stream are whole and fit together.
//! - The files of a stale replica go only when a leader has admitted its new id.
//! - A group's Raft log is written when the stream has stored the group's first mark.

use super::{Duty, NOTE_EVERY, Stage};
use crate::advisory::ClusterEvent;
use crate::cluster::Phase;
use crate::cluster::messages::{HostEvent, ReplicaStatus, StatusUpdate};
use crate::consumer::Interest;
use crate::home::host::Host;
use crate::home::slot::State;
use crate::stream::{Rest, Role};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Member, Members, Saved};
use trunkline_log::Applied;
use trunkline_log::Report;

/// How long a member waits for an election before it tells the catalog what it has, and how often
/// it repeats that.
const STANDING_AFTER: Duration = Duration::from_secs(1);
/// After so long without a leader there is an advisory.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(3);

impl Host {
    /// Takes the next step towards being a member of the group that the catalog names.
    pub(super) fn run_stage(&mut self, key: u32, duty: &mut Duty) -> Rest {
        let (stream, roster) = (Arc::clone(&duty.assignment), self.roster());
        let boot = || roster.servers.get(&roster.me).map_or(0, |me| me.boot);
        let is_founder = stream.founder.is_some_and(|it| it == (roster.me, boot()));
        let must_found = is_founder && stream.group > duty.founded;
        let slot = &mut self.streams[key];
        if matches!(slot.state, State::Unloaded(_)) {
            self.load(key);
        }
        let slot = &mut self.streams[key];
        let has_failed = slot.failure().is_some();
        let own_group = duty.replica.as_ref().map(|it| it.group.identity().group);
        match &mut duty.stage {
            Stage::Opening(saved)
                if slot.open_stream().is_some() || has_failed && stream.group > 0 =>
            {
                let saved = saved.take();
                self.classify(key, duty, saved.map(|saved| *saved));
            }
            Stage::Alone | Stage::Stale(..) if must_found => return self.found(key, duty),
            Stage::Alone if stream.group > 0 => self.go_stale(key, duty, None),
            Stage::Founding(group) => {
                let group = *group;
                match slot.open_stream() {
                    _ if group != stream.group => self.go_stale(key, duty, None),
                    Some(own) if own.log().stored().group == group => {
                        if let Some(raft_log) = duty.spare_log.as_mut().filter(|it| it.is_damaged())
                        {
                            raft_log.delete();
                            if duty.spare_log.take_if(|it| it.is_idle()).is_none() {
                                return Rest::Reading;
                            }
                        }
                        self.begin_group(key, duty, group);
                    }
                    Some(own) if own.log().is_leading() => {
                        own.note_positions();
                        own.log_mut().widen_first_entry();
                        return Rest::Reading;
                    }
                    _ => return Rest::Reading,
                }
            }
            Stage::Stale(..) if own_group != Some(stream.group) => {
                duty.replica = Some(self.joiner(stream.group))
            }
            Stage::Member if own_group != Some(stream.group) => self.go_stale(key, duty, None),
            Stage::Member => match self.fault_of_member(key, duty) {
                Some(why) => self.go_stale(key, duty, Some(why)),
                None => return Rest::Idle,
            },
            Stage::Opening(_) | Stage::Alone | Stage::Stale(..) => return Rest::Idle,
        }
        Rest::More
    }

    /// Decides what a replica is that the start has found.
    fn classify(&mut self, key: u32, duty: &mut Duty, saved: Option<Saved>) {
        let (me, cluster) = (self.roster().me, self.roster().cluster);
        let log = self.streams[key].open_stream().map(|stream| stream.log());
        let mark = log
            .filter(|log| log.is_replicated())
            .map(|log| log.applied());
        if log.is_some() && mark.is_none() {
            duty.stage = Stage::Alone;
            return;
        }
        let is_own = |it: &Saved| {
            it.identity.cluster == cluster
                && mark.is_none_or(|mark| mark.group == it.identity.group)
        };
        match saved.filter(is_own) {
            Some(saved) => {
                duty.founded = saved.identity.group;
                let group = Group::restored(saved, me, duty.spare_log.take(), self.rng.next_u64());
                (duty.stage, duty.replica) = (
                    Stage::Member,
                    Some(Replica::new(group, self.rng.next_u64())),
                );
                // The members that its committed entries have set.
                duty.replica
                    .iter_mut()
                    .for_each(|it| it.group.advance(self.responder.time.now));
                if let Some(why) = self.fault_of_member(key, duty) {
                    self.go_stale(key, duty, Some(why));
                }
            }
            None => self.go_stale(key, duty, Some("its Raft log is damaged or missing")),
        }
    }

    /// Why a member cannot go on under its id.
    fn fault_of_member(&mut self, key: u32, duty: &Duty) -> Option<&'static str> {
        let (group, slot) = (&duty.replica.as_ref()?.group, &mut self.streams[key]);
        // A sole voter has no other replica to be repaired from.
        let has_others = || !group.is_voter() || group.members().voters().count() > 1;
        // A Raft log that is cut or old may know no other voters, and would elect its member alone.
        let is_behind = group.identity().group == duty.assignment.group
            && group.last().0 < duty.assignment.committed;
        if group.is_broken() || is_behind && !has_others() {
            return Some("it has lost entries that it had acknowledged");
        }
        if let Some(failure) = slot.failure() {
            // It goes on voting while the failure may pass.
            return (failure.is_lasting() && has_others()).then_some("its files cannot be opened");
        }
        let log = slot
            .open_stream()
            .filter(|_| duty.rollback.is_none())?
            .log();
        let Applied {
            group: number,
            index,
            ..
        } = log.applied();
        if number != group.identity().group || index < group.window().0 {
            return Some("its files are older than its Raft log");
        }
        // A power cut may tear the same erasure on all replicas, and costs nothing.
        let has_lost = log.damage().is_some_and(Report::has_losses);
        (has_lost && has_others()).then_some("its files are damaged")
    }

    /// Gives up the member, if there is one, and asks to join under a new id.
    fn go_stale(&mut self, key: u32, duty: &mut Duty, fault: Option<&str>) {
        self.resign(key, duty);
        if let Some(why) = fault {
            let what = format!("gets a new copy from its other replicas: {why}");
            self.responder.report(duty.assignment.name(), &what);
        }
        let mut old = duty.replica.take();
        if let Some(raft_log) = old.as_mut().and_then(|old| old.group.raft_log.take()) {
            duty.spare_log = Some(raft_log);
        }
        let known = old.as_ref().map(|old| &old.group);
        let mut standing = known.map(standing_of).unwrap_or_default();
        standing.log = standing
            .log
            .filter(|_| known.is_some_and(|group| !group.is_broken()));
        standing.is_whole = fault.is_none() && known.is_some();
        duty.stage = Stage::Stale(Box::new(standing), old.map(Box::new));
        (duty.replica, duty.has_caught_up) = (Some(self.joiner(duty.assignment.group)), false);
    }

    /// A member without files, which only asks to join.
    fn joiner(&mut self, group: u64) -> Replica {
        let (me, cluster) = (self.roster().me, self.roster().cluster);
        let identity = Identity {
            cluster,
            group,
            member: self.rng.next_u64() | 1,
        };
        Replica::new(
            Group::new(identity, me, Members::default(), None, self.rng.next_u64()),
            self.rng.next_u64(),
        )
    }

    /// Makes what the stream has the first entry of a new group.
    fn found(&mut self, key: u32, duty: &mut Duty) -> Rest {
        let (group, time) = (duty.assignment.group, self.responder.time);
        let Some(stream) = self.streams[key]
            .open_stream()
            .filter(|_| duty.rollback.is_none())
        else {
            return self.run_rollback(key, duty);
        };
        if stream.log().is_replicated() {
            // Any entry of the earlier group may have been acknowledged.
            if let Stage::Stale(_, Some(old)) = &mut duty.stage {
                let Applied { group, index, .. } = stream.log().applied();
                let fits = group == old.group.identity().group && index >= old.group.window().0;
                match fits.then(|| old.apply_up_to(old.group.last().0, stream)) {
                    None | Some(Rest::Idle) => {}
                    Some(rest) => return rest,
                }
            }
            if stream.log().applied().index == 0 {
                self.restore_definitions(key);
            }
            let stream = self.streams[key].open_stream().expect("it is open");
            let log = stream.log_mut();
            log.replicate(
                Applied {
                    group,
                    index: 1,
                    erased_at: 0,
                },
                None,
            );
            log.store_applied();
        } else if !stream.found_group(group, time) {
            return Rest::Reading;
        }
        (duty.stage, duty.replica, duty.founded) = (Stage::Founding(group), None, group);
        Rest::More
    }

    fn begin_group(&mut self, key: u32, duty: &mut Duty, group: u64) {
        let (roster, now) = (Arc::clone(self.roster()), self.responder.time.now);
        let identity = Identity {
            cluster: roster.cluster,
            group,
            member: self.rng.next_u64() | 1,
        };
        let members = Members(vec![Member {
            id: identity.member,
            peer: roster.me,
            is_voter: true,
        }]);

        let raft_log = duty
            .spare_log
            .take()
            .or_else(|| self.new_raft_log(&duty.assignment));
        let mut group = Group::new(identity, roster.me, members, raft_log, self.rng.next_u64());
        group.begin_alone(now);
        group.invite(&duty.assignment.wanted);
        if self.streams[key]
            .open_stream()
            .is_some_and(|it| it.role() == Role::Leading)
        {
            duty.lead.term = group.term();
        }
        (duty.stage, duty.replica) = (
            Stage::Member,
            Some(Replica::new(group, self.rng.next_u64())),
        );
    }

    /// Tells the catalog what it must know. Returns when that is repeated.
    pub(super) fn tell_catalog(
        &mut self,
        key: u32,
        duty: &mut Duty,
        clients: &mut dyn Interest,
    ) -> Now {
        let (now, stream) = (self.responder.time.now, Arc::clone(&duty.assignment));
        let Some(replica) = duty
            .replica
            .as_ref()
            .filter(|it| it.group.leader().is_none())
        else {
            duty.leaderless = None;
            return self.report(key, duty);
        };
        let (since, is_told) = *duty.leaderless.get_or_insert((now, false));
        let is_member = matches!(duty.stage, Stage::Member) && replica.group.is_voter();
        if !is_told && replica.group.ever_had_leader() && since.after(QUORUM_LOST_AFTER) <= now {
            duty.leaderless = Some((since, true));
            let roster = self.roster();
            let first = replica
                .group
                .members()
                .voters()
                .find(|it| roster.is_up(it.peer));
            if first.is_some_and(|it| it.peer == roster.me) {
                let (cluster, stream) = (&self.describe(duty), stream.name());
                let own = self.streams[key].open_stream();
                let consumers: Vec<String> = own
                    .iter()
                    .flat_map(|it| it.saved_consumers(""))
                    .map(str::to_owned)
                    .collect();
                for consumer in [None]
                    .into_iter()
                    .chain(consumers.iter().map(|it| Some(&**it)))
                {
                    self.announce(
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
        let due = duty.note_at.max(if is_member {
            since.after(STANDING_AFTER)
        } else {
            since
        });
        if stream.founder.is_some() || stream.phase == Phase::Creating {
            return now.after(STANDING_AFTER);
        }
        if due > now {
            return due;
        }
        let mut standing = match &duty.stage {
            Stage::Stale(standing, _) => (**standing).clone(),
            _ => ReplicaStatus {
                is_whole: true,
                ..standing_of(&replica.group)
            },
        };
        (standing.number, standing.knows) = (stream.number, (stream.revision, stream.group));
        let slot = &mut self.streams[key];
        let has_failed = slot.failure().is_some();
        match slot
            .open_stream()
            .filter(|_| duty.rollback.is_none())
            .map(|it| it.log())
        {
            Some(log) if log.is_replicated() => {
                (standing.group, standing.applied) = (log.applied().group, log.applied().index);
                standing.can_found = true;
            }
            Some(_) => (standing.group, standing.applied, standing.can_found) = (0, 1, true),
            // Its Raft log tells that it has had data.
            None if has_failed => {
                standing.applied = standing.log.map_or(0, |(_, (_, index))| index)
            }
            None => return now.after(NOTE_EVERY),
        }
        self.clustered()
            .news
            .push_back(HostEvent::Status(StatusUpdate::Replica(standing)));
        duty.note_at = now.after(STANDING_AFTER);
        duty.note_at
    }
}

fn standing_of(group: &Group) -> ReplicaStatus {
    let ((index, term), identity) = (group.last(), group.identity());
    ReplicaStatus {
        group: identity.group,
        log: Some((identity.member, (term, index))),
        members: group.members().clone(),
        last_members: group.at(index).map(|(_, members)| members),
        ..ReplicaStatus::default()
    }
}
