//! How a replica follows, takes over, serves, transfers leadership and rolls back. *Hot path.*
//!
//! A stream *takes over* after its Raft member has been elected. It *serves* while it also accepts
//! messages and requests. A *slice* is a bounded amount of work.
//!
//! Invariants
//! - A stream is leader only in the term in which it took over.
//! - A stream that loses leadership passes its pending responses to `uncommitted_responses`. If it
//!   has uncommitted changes, it is reopened, which discards them. It keeps the state that is not
//!   in its log.

use super::{Lead, NOTE_EVERY, Replicas, Stage, StreamReplica};
use crate::advisory::ClusterEvent;
use crate::cluster::messages::{HostEvent, LeaderReport, StatusUpdate};
use crate::cluster::replica_report::ReplicaView;
use crate::cluster::{Assignment, Phase, subjects};
use crate::consumer::Interest;
use crate::errors::ApiError;
use crate::host::context::HostContext;
use crate::host::interests::{InterestKind, Role as Purpose};
use crate::host::open_stream::OpenStream;
use crate::host::slot::{Cause, Closed, State};
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::json::Time;
use crate::stream::{Rest, Role};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::{ENTRY_BYTES, Replica};
use trunkline_consensus::{MembershipChange, Peer, Peers, majority, voters_needed};
use trunkline_log::{Log, Rollback};
use trunkline_log::{Loss, LossCause};

/// How long a member that was elected, but cannot serve, tries to transfer leadership.
const HANDOVER_MAX: Duration = Duration::from_secs(1);
/// A leader with a failing disk transfers leadership only after it has led for this long, because
/// the other disks may be failing too.
const LEAD_MIN: Duration = Duration::from_secs(5);
/// How long a new group waits for all of its servers. After that, a majority is enough.
const ESTABLISH_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of messages per slice that count as a follower's work. The count is derived from
/// the log's next sequence, which may jump further than that.
const APPLIED_COUNTED_MAX: u64 = 8192;

impl StreamReplica {
    /// Passes the commit index to a leading stream before it runs. If the stream learned of it only
    /// afterwards, it would have to run twice per commit.
    pub(in crate::host) fn commit_ahead(&mut self, view: &mut StreamView<'_>) {
        let is_steady = self.is_steady(view);
        if let Some(replica) = self.member.as_mut().filter(|_| is_steady)
            && let Some(stream) = view.slot.recovered_stream()
            && (stream.log().replication()).is_some_and(|own| own.closed_count() > 0)
        {
            let now = view.context.responder.time.now;
            replica.group.advance(now);
            if replica.group.is_leader() && replica.group.term() == self.lead.term {
                replica.commit(stream.log_mut(), now);
            }
        }
    }

    /// Proposes the open Raft entry between two publishes, if it is full. Otherwise a burst that
    /// the shard receives at once would become a single entry, whose first publisher would wait for
    /// the last.
    #[inline]
    pub(in crate::host) fn end_full_entry(&mut self, view: &mut StreamView<'_>) {
        let replication = (view.slot.as_open()).and_then(|it| it.stream.log().replication());
        if replication.and_then(|own| own.open_bytes()) >= Some(ENTRY_BYTES)
            && self.is_steady(view)
            && let Some(replica) = &mut self.member
            && replica.group.can_propose()
            && replica.group.term() == self.lead.term
            && let Some(stream) = view.slot.recovered_stream()
            && !stream.has_change_in_progress()
        {
            stream.save_positions();
            replica.close_entry(stream.log_mut(), view.context.responder.time.now);
        }
    }

    /// Whether the replica is serving as a member, and no change of that state is in progress.
    fn is_steady(&self, view: &StreamView<'_>) -> bool {
        view.slot.is_serving
            && !view.slot.is_switching()
            && !self.is_abandoned
            && matches!(self.stage, Stage::Member)
            && self.held_frames.is_none()
            && self.lead.handover.is_none()
    }

    /// Runs one slice of a member's work.
    pub(super) fn run_member(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> Rest {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;
        let mut rest = self.run_rollback(view);
        if let Some(replica) = &mut self.member {
            replica.group.advance(now);
            let uncommitted = &mut view.context.cluster_mut().uncommitted;
            uncommitted.learn(self.assignment.number, &replica.group);
        }
        let is_member = matches!(self.stage, Stage::Member) && self.rollback.is_none();
        rest = rest.or(
            match view
                .slot
                .recovered_stream()
                .filter(|_| is_member)
                .map(|it| it.role())
            {
                Some(Role::Following) => self.follow(view, &known_peers),
                Some(Role::Leading | Role::Leaving) => self.lead(view, &known_peers, clients),
                None => self.pass_on_lead(view, &known_peers),
            },
        );
        let Some(replica) = &mut self.member else {
            return rest;
        };
        let mut stream = view
            .slot
            .recovered_stream()
            .filter(|_| is_member && self.rollback.is_none());
        if let Some(stream) = stream.as_deref_mut() {
            rest = rest.or(replica.send_snapshots(stream, &known_peers, now));
        }
        let log = stream.map(|stream| stream.log_mut());
        let before = replica.group.committed();
        let term = replica.group.term();
        replica.finish(log.as_deref(), &known_peers, &self.assignment.active, now);
        let is_deposed = log.is_some_and(|log| log.is_leading()) && !replica.group.is_leader();
        if is_deposed || (replica.group.committed(), replica.group.term()) != (before, term) {
            Rest::More
        } else {
            rest
        }
    }

    /// Transfers leadership away from a member whose files cannot be opened. It may win an
    /// election, but cannot serve.
    fn pass_on_lead(&mut self, view: &StreamView<'_>, known_peers: &Peers) -> Rest {
        let now = view.context.responder.time.now;
        let has_failed = view.slot.failure().is_some();
        if let Some(Replica { group, .. }) = self
            .member
            .as_mut()
            .filter(|it| has_failed && it.group.can_propose())
            && let Some(next) = group.successor(known_peers, now, |_| true)
        {
            group.transfer(next.id, "its files cannot be opened", now);
        }
        Rest::Idle
    }

    fn follow(&mut self, view: &mut StreamView<'_>, known_peers: &Peers) -> Rest {
        let time = view.context.responder.time;
        let wanted = &self.assignment.wanted;
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let replica = self.member.as_mut().expect("a replica in the member stage has a Raft member");
        let before = stream.log().next_sequence();
        let rest = replica.follow(stream, time.now);
        let stored = stream.log().next_sequence().saturating_sub(before);
        view.slot.steps += stored.min(APPLIED_COUNTED_MAX) * price::STORED as u64;
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let applied = stream.log().applied().index;
        // Without a leader, no replica can get further than what it knows to be committed.
        let group = &replica.group;
        let is_left_alone =
            group.ever_had_leader() && group.leader().is_none() && applied >= group.committed();
        // Under load, the leader is always slightly ahead, so the target index is frozen once the
        // replica is close to it.
        let is_near = !self.has_caught_up && ReplicaView(replica).trouble(applied).is_none();
        let goal = self.catches_up_to.unwrap_or_else(|| group.known_commit());
        self.catches_up_to = is_near.then_some(goal);
        self.has_caught_up = applied > 0
            && !replica.is_receiving()
            && !stream.log().awaits_messages()
            && !group.is_full()
            && (self.has_caught_up || (is_left_alone || is_near) && applied >= goal);
        if self.has_caught_up
            && applied >= replica.group.known_commit()
            && let Some(testimony) = replica.group.take_testimony()
            && stream.awaits_witnesses()
        {
            replica.group.send_to_leader(testimony.to_body());
        }
        if !replica.group.can_propose() {
            return rest;
        }
        let shape = replica
            .group
            .change_membership(wanted, known_peers, time.now);
        // A repair usually takes less time than an election, and the other replicas may need one
        // too.
        let repairs = self
            .repairs
            .as_mut()
            .filter(|_| stream.log().awaits_messages());
        let is_held_up = repairs.is_some_and(|it| it.holds_up_lead(time.now));
        let is_unfit = shape == MembershipChange::MustHandOver
            || is_held_up
            || !known_peers.can_lead(known_peers.me)
            || replica.has_fault(Some(stream.log()));
        let next = is_unfit.then(|| {
            replica
                .group
                .successor(known_peers, time.now, |it| wanted.contains(&it))
        });
        if let Some(next) = next.flatten().filter(|_| self.lead.handover.is_none()) {
            // If the transfer fails, the replica serves until it tries again.
            self.lead.handover = Some((next.id, time.now.after(HANDOVER_MAX)));
            replica
                .group
                .transfer(next.id, "it was elected but cannot serve", time.now);
        } else if replica.is_ready_to_lead(stream.log()) {
            let first_new = stream.log().next_sequence();
            stream.take_over(time);
            let of_restart = || self.assignment.witnesses.clone();
            if let Some(witnesses) = replica.group.take_witnesses().or_else(of_restart) {
                stream.set_witnesses(first_new, witnesses);
            }
            let since = Some((time.now, Time::since_epoch(time.wall)));
            self.lead = Lead {
                term: replica.group.term(),
                since,
                ..Lead::default()
            };
            return Rest::More;
        }
        rest
    }

    fn lead(
        &mut self,
        view: &mut StreamView<'_>,
        known_peers: &Peers,
        clients: &mut dyn Interest,
    ) -> Rest {
        let now = view.context.responder.time.now;
        let is_delayed = view.context.commit_delay.holds(view.slot.id);
        let is_drained = self.lead.handover.is_some() && self.drained_at(view.context) <= now;
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let replica = self.member.as_mut().expect("a replica in the member stage has a Raft member");
        let is_deposed = !replica.group.is_leader() || replica.group.term() != self.lead.term;
        if is_deposed || replica.is_deadlocked(now) {
            self.resign(view);
            return Rest::More;
        }
        stream.save_positions();
        let is_leaving = stream.role() == Role::Leaving;
        let is_awaited = is_leaving
            || view.context.scheduler.is_closing
            || stream.awaits_log() && !is_delayed
            || !self.surveys.is_empty()
            || self.repairs.as_ref().is_some_and(|it| it.awaits_commit())
            || stream.log().durable() < self.lead.revised.1;
        let has_change_in_progress = stream.has_change_in_progress();
        let is_news = replica.lead(stream.log_mut(), is_awaited, has_change_in_progress, now);
        if let Some((next, until)) = self.lead.handover {
            let log = stream.log();
            let is_committed = log.replication().is_none_or(|it| !it.has_uncommitted());
            let is_done =
                log.durable() == log.end() && is_committed && !is_news && !stream.has_answers();
            if is_done && is_drained || until <= now {
                view.publish_consumer_advisories(clients);
                self.resign(view);
                self.member
                    .iter_mut()
                    .for_each(|it| it.group.transfer(next, "its step-down is complete", now));
                return Rest::More;
            }
        } else if self.lead.announced.is_some() {
            if self.follow_announcement(view) {
                return Rest::More;
            }
        } else {
            let wanted = &self.assignment.wanted;
            let shape = replica.group.change_membership(wanted, known_peers, now);
            let led_for = self
                .lead
                .since
                .map_or(Duration::ZERO, |(since, _)| now.since(since));
            let voters = || replica.group.members().voters();
            if shape != MembershipChange::Done && voters().count() < voters_needed(wanted.len()) {
                let is_coming =
                    |peer: &Peer| known_peers.is_up(*peer) && voters().all(|it| it.peer != *peer);
                let is_late = self.assignment.phase != Phase::Ready && led_for >= ESTABLISH_WITHIN;
                if is_late || !wanted.iter().any(is_coming) {
                    let random = view.context.rng.next_u64();
                    replica.group.add_stand_in(wanted, known_peers, random, now);
                }
            }
            if let Some(why) =
                reason_to_hand_over(replica, stream.log(), known_peers, shape, led_for, now)
                && let Some(next) = replica
                    .group
                    .successor(known_peers, now, |it| wanted.contains(&it))
            {
                self.begin_handover(view, next.id, why);
                return Rest::More;
            }
        }
        // The stream's consumers may have been waiting for the commit.
        if is_news { Rest::More } else { Rest::Idle }
    }

    pub(super) fn hand_over_to(&mut self, view: &mut StreamView<'_>, to: Peer) {
        let known_peers = Arc::clone(view.context.known_peers());
        let now = view.context.responder.time.now;

        let group = self
            .member
            .as_ref()
            .map(|it| &it.group)
            .filter(|_| view.slot.is_serving);
        if let Some(next) =
            group.and_then(|group| group.successor(&known_peers, now, |it| it == to))
        {
            self.begin_handover(view, next.id, "the cluster is rebalancing its leaders");
        }
    }

    /// Whether the replica is transferring leadership, or is the leader while another server could
    /// take over.
    pub(super) fn has_to_hand_over(&self, known_peers: &Peers, now: Now) -> bool {
        let Some(Replica { group, .. }) = self.member.as_ref().filter(|_| !self.is_abandoned)
        else {
            return false;
        };
        let is_wanted = |peer| self.assignment.wanted.contains(&peer);
        group.is_leader()
            && (self.lead.handover.is_some()
                || group.successor(known_peers, now, is_wanted).is_some())
    }

    /// Gives up leadership, if the stream has it. A stream without a group only stops serving.
    pub(super) fn resign(&mut self, view: &mut StreamView<'_>) {
        self.set_serving(view, false);
        let mut pulls = self.keep_answers(view);
        self.lead = Lead::default();
        let slot = &mut *view.slot;
        let Some(stream) = slot.recovered_stream().filter(|it| it.log().is_leading()) else {
            return;
        };
        self.member.iter_mut().for_each(Replica::forget_log);
        self.repairs.iter_mut().for_each(|it| it.forget_log());
        let (consumers, waiting) = stream.resign();
        view.context.deletions.add_consumers(consumers);
        pulls.extend(waiting);
        self.finish_resignation(view.context, pulls);
        if !stream
            .log()
            .replication()
            .is_some_and(|own| own.has_uncommitted())
        {
            self.has_caught_up = true;
            return stream.log_mut().replicator().follow();
        }
        self.open_again(view);
    }

    /// Rereads the stream's files after a repair has changed them.
    pub(super) fn reopen(&mut self, view: &mut StreamView<'_>) {
        self.resign(view);
        self.member.iter_mut().for_each(Replica::forget_log);
        self.repairs.iter_mut().for_each(|it| it.forget_log());
        if let Stage::Stale(stale) = &mut self.stage {
            stale.forget_log();
        }
        if view.slot.recovered_stream().is_some() {
            self.open_again(view);
        }
        // The stream must learn the ids of the repaired messages.
        self.unlogged_state = None;
    }

    /// Discards everything that is not in the stream's files. The stream must not be leader.
    fn open_again(&mut self, view: &mut StreamView<'_>) {
        let slot = &mut *view.slot;
        self.has_caught_up = false;
        slot.serves_reads = false;
        let stream = slot.recovered_stream().expect("the stream is open");
        self.unlogged_state = Some(Box::new(stream.take_unlogged_state()));
        let Some(directory) = stream.log().files().directory() else {
            self.rollback = Some(Box::new(Rollback::new(
                stream.log_mut(),
                view.context.rng.next_u64(),
            )));
            return view.sync_subscriptions();
        };
        let State::Open(open) = slot.take_state() else {
            unreachable!("it is open");
        };
        let entry = self.assignment.entry();
        let bytes = open.stream.log().bytes();
        slot.state = State::Unloaded(Box::new(Closed {
            directory,
            entry,
            bytes,
            cause: Cause::RolledBack,
        }));
        // The files are reopened once the operations in flight have completed.
        slot.opening_orders += std::mem::take(&mut slot.orders_out);
        view.context.usage.forget(view.key, &open);
        view.context.usage.storage_changes(0, bytes);
        view.context.deletions.add_log(open.stream.end().0);
        view.sync_subscriptions();
    }

    /// Runs one slice of a memory stream's rollback.
    pub(super) fn run_rollback(&mut self, view: &mut StreamView<'_>) -> Rest {
        let Some(rollback) = &mut self.rollback else {
            return Rest::Idle;
        };
        let old = view
            .slot
            .recovered_stream()
            .expect("the old stream stays open until the rollback has built the new one");
        if rollback.step(old.log_mut())
            && let Some(rollback) = self.rollback.take()
        {
            let log = rollback.finish();
            let states = log.states().clone();
            let stream = view
                .context
                .restore_stream(log, &states)
                .expect("a leader has committed its configuration");
            let new = State::Recovering(Box::new(OpenStream::new(stream)));
            if let State::Open(open) = std::mem::replace(&mut view.slot.state, new) {
                view.context.usage.forget(view.key, &open);
                view.context.deletions.add_log(open.stream.end().0);
            }
        }
        Rest::More
    }

    /// Applies the catalog's configuration on a leader, and reports its progress to the meta
    /// leader. Returns when to report again.
    pub(super) fn report(&mut self, view: &mut StreamView<'_>) -> Now {
        let time = view.context.responder.time;
        let assigned = Arc::clone(&self.assignment);
        let open = view
            .slot
            .as_open()
            .filter(|_| assigned.phase == Phase::Creating);
        if let Some(error) = open.and_then(|it| it.stream.restore_failure()) {
            return self.report_failed_restore(view, error.clone());
        }
        let is_leading = matches!(self.stage, Stage::Alone | Stage::Member);
        let stream = view.slot.recovered_stream();
        let Some(stream) = stream.filter(|it| {
            is_leading && it.role() == Role::Leading && it.is_ready() && !it.is_restoring()
        }) else {
            self.lead.handover.take_if(|(_, until)| {
                *until <= time.now && !view.slot.is_serving && self.lead.term == 0
            });
            return Now::NEVER;
        };
        let (since, _) = *self
            .lead
            .since
            .get_or_insert_with(|| (time.now, Time::since_epoch(time.wall)));
        let is_refused = self
            .lead
            .refusal
            .as_ref()
            .is_some_and(|(it, _)| *it == assigned.revision && assigned.previous.is_some());
        if assigned.revision > self.lead.revised.0
            && assigned.revision >= stream.revision()
            && !is_refused
        {
            stream.allow_memory(view.context.usage.assets.for_stream());
            let limits = view
                .context
                .limits
                .of_replicas(assigned.config.num_replicas)
                .unwrap_or(view.context.limits);
            stream.set_limits(limits, Arc::clone(&view.context.responder.server));
            match stream.revise(&assigned.config, assigned.revision) {
                Ok(()) => {
                    (self.lead.revised, self.lead.refusal) =
                        ((assigned.revision, stream.log().end()), None)
                }
                Err(error) if assigned.previous.is_some() => {
                    self.lead.refusal = Some((assigned.revision, error))
                }
                Err(_) => return time.now.after(NOTE_EVERY),
            }
            if !stream.log().is_replicated() {
                stream.log_mut().flush();
            }
            let config = stream.config();
            let subjects = config.served_subjects().to_vec();
            let has_acks = !config.no_ack;
            if view.slot.is_serving {
                view.subscribe_as_leader(&subjects, has_acks);
            }
            view.context.scheduler.busy.add(view.key);
        }
        let known_peers = Arc::clone(view.context.known_peers());
        let group = self.member.as_ref().map(|it| &it.group);
        let voters = || {
            group
                .into_iter()
                .flat_map(|it| it.members().voting_replicas())
                .chain(group.is_none().then_some(known_peers.me))
        };
        let stream = view.slot.recovered_stream().expect("the stream is open");
        let refusal = self
            .lead
            .refusal
            .as_ref()
            .filter(|(it, _)| *it == assigned.revision);
        let is_revised = self.lead.revised.0 == assigned.revision
            && stream.log().durable() >= self.lead.revised.1;
        let is_ahead = stream.revision() > assigned.revision;
        let is_known = is_quiet(&assigned) && voters().eq(assigned.voters.iter().copied());
        if !is_ahead && (is_known || !is_revised && refusal.is_none()) {
            return Now::NEVER;
        }
        let voters: Vec<Peer> = voters().collect();
        let with_stand_ins = group.map_or(1, |it| it.members().voters().count());
        let wanted = assigned
            .wanted
            .iter()
            .filter(|peer| voters.contains(peer))
            .count();
        let is_awaited = assigned
            .wanted
            .iter()
            .any(|peer| known_peers.is_up(*peer) && !voters.contains(peer));
        let ends_replicas = assigned.active.len() > wanted;
        // The other replicas are about to be deleted, so this one must be verified as intact.
        let is_shrinking =
            (assigned.origin.as_ref()).is_some_and(|it| it.0.len() > assigned.wanted.len());
        let mut verification = Rest::Idle;
        if is_shrinking && wanted == assigned.wanted.len() {
            if self.lead.verified.0 != assigned.revision {
                self.lead.verified = (assigned.revision, 1);
            }
            verification = stream.log_mut().verify_messages(&mut self.lead.verified.1);
        }
        let is_damage = |it: &Loss| it.cause == LossCause::Damage && it.is_recent(time.wall);
        let report = LeaderReport {
            last_sequence: stream.log().state().last,
            has_damage_loss: stream.log().losses().all().iter().any(is_damage),
            later_config: is_ahead.then(|| (stream.revision(), Box::new(stream.config().clone()))),
            number: assigned.number,
            group: group.map_or(0, |group| group.identity().group),
            revision: assigned.revision,
            is_established: wanted >= majority(assigned.wanted.len())
                && with_stand_ins >= voters_needed(assigned.wanted.len())
                && (!is_awaited || since.after(ESTABLISH_WITHIN) <= time.now),
            is_done: wanted == assigned.wanted.len()
                && verification == Rest::Idle
                && (!is_shrinking || stream.log().unlisted_losses().is_empty())
                && group.is_none_or(|it| it.members().0.len() == wanted)
                && group.is_none_or(|it| !ends_replicas || it.are_members_known()),
            refusal: refusal.map(|(_, error)| error.clone()),
            committed: group.map_or(0, |group| group.committed()),
            voters,
        };
        let summary = (
            report.revision,
            report.voters.len(),
            report.is_established,
            report.is_done,
        );
        let is_new = std::mem::replace(&mut self.lead.reported, summary) != summary;
        if is_new || self.note_at <= time.now {
            self.note_at = time.now.after(NOTE_EVERY);
            if assigned.after(&report).is_some() {
                view.context
                    .cluster_mut()
                    .news
                    .push_back(HostEvent::Status(StatusUpdate::Report(report)));
            } else if let Some(replica) = self.member.as_mut().filter(|_| !is_new) {
                replica.group.invite(&assigned.wanted);
            }
        }
        match verification {
            Rest::More => time.now,
            _ => self.note_at,
        }
    }

    /// Reports a failed restore to the meta leader, which then deletes the stream.
    fn report_failed_restore(&mut self, view: &mut StreamView<'_>, error: ApiError) -> Now {
        let now = view.context.responder.time.now;
        let stream = &self.assignment;
        if self.note_at <= now {
            let report = LeaderReport {
                number: stream.number,
                group: stream.group,
                revision: stream.revision,
                refusal: Some(error),
                ..LeaderReport::default()
            };
            view.context
                .cluster_mut()
                .news
                .push_back(HostEvent::Status(StatusUpdate::Report(report)));
            self.note_at = now.after(NOTE_EVERY);
        }
        self.note_at
    }

    /// Updates the stream's subscriptions to match the replica's current state.
    pub(super) fn update_subscriptions(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) {
        let slot = &mut *view.slot;
        let is_ready = self.assignment.phase == Phase::Ready && !self.is_abandoned;
        let has_failed = slot.failure().is_some();
        let is_serving = is_ready
            && match (&self.stage, slot.recovered_stream()) {
                (Stage::Alone | Stage::Founding(_) | Stage::Member, Some(stream)) => {
                    stream.role() == Role::Leading && stream.is_ready() && self.lead.revised.0 > 0
                }
                // A stream whose files cannot be opened serves only in order to respond that it is
                // offline.
                (Stage::Opening(_), None) => has_failed,
                _ => false,
            };
        let serves_reads =
            is_serving || is_ready && self.has_caught_up && slot.recovered_stream().is_some();
        if serves_reads != slot.serves_reads {
            slot.serves_reads = serves_reads;
            view.sync_subscriptions();
        }
        if is_serving == view.slot.is_serving {
            return;
        }
        self.set_serving(view, is_serving);
        if !is_serving || self.member.is_none() {
            return;
        }
        self.has_caught_up = true;
        view.record_now(crate::history::Action::LeaderElected, None);
        let cluster = &self.describe(
            view.context.known_peers(),
            true,
            view.context.responder.time.now,
        );
        let name = self.assignment.name();
        let news = HostEvent::Leads(self.assignment.account.clone(), name.to_owned());
        view.context.cluster_mut().news.push_back(news);
        let stream = view.slot.recovered_stream().expect("a serving stream is open");
        let consumers: Vec<String> = stream
            .consumers()
            .names_after("")
            .map(str::to_owned)
            .collect();
        for consumer in [None]
            .into_iter()
            .chain(consumers.iter().map(|it| Some(&**it)))
        {
            view.context.announce(
                &ClusterEvent::Leader {
                    stream: name,
                    consumer,
                    cluster,
                    is_lost: false,
                },
                clients,
            );
        }
    }

    pub(super) fn set_serving(&mut self, view: &mut StreamView<'_>, is_serving: bool) {
        if std::mem::replace(&mut view.slot.is_serving, is_serving) == is_serving {
            return;
        }
        if is_serving {
            view.context.scheduler.busy.add(view.key)
        } else {
            view.end_background(false);
            self.retire(view);
            self.withdraw_pulls(view);
        }
        let stream = &self.assignment;
        let config = view.slot.config().unwrap_or(&stream.config);
        let mut subjects = config.served_subjects().to_vec();
        let has_acks = !config.no_ack;
        let mut requests = vec![subjects::leader(
            view.context.known_peers().cluster,
            &stream.account,
            stream.name(),
        )];
        if !is_serving {
            subjects = Vec::new();
            requests = Vec::new();
        }
        view.subscribe_as_leader(&subjects, has_acks);
        view.sync_subscriptions();
        // This comes last, so that a server that finds the leader already knows its subjects.
        view.context.interests.set_in(
            InterestKind::System,
            (view.key, Purpose::Requests),
            &requests,
        );
        view.context.recount(view.slot);
    }
}

impl Replicas {
    /// Replicates the consumers' progress to the other replicas, because the server is about to
    /// stop.
    pub(in crate::host) fn hand_over_all(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        clients: &mut dyn Interest,
    ) {
        for key in streams.keys_by_name() {
            if let Some(stream) = streams[key]
                .recovered_stream()
                .filter(|it| it.log().is_leading())
            {
                stream.dispatcher().save_consumers();

                self[key].run(&mut streams.view(key, context), clients);
            }
        }
        context.relay().refuse_pending();
    }
}

/// Whether the assignment has no change in progress, so the meta leader needs no report from the
/// stream's leader.
pub(super) fn is_quiet(stream: &Assignment) -> bool {
    stream.phase == Phase::Ready
        && stream.previous.is_none()
        && stream.founder.is_none()
        && !stream.is_forced
        && stream.is_settled()
}

fn reason_to_hand_over(
    replica: &Replica,
    log: &Log,
    known_peers: &Peers,
    shape: MembershipChange,
    led_for: Duration,
    now: Now,
) -> Option<&'static str> {
    if replica.group.has_slower_disk(known_peers, now) {
        Some("another member has a faster disk")
    } else if led_for >= LEAD_MIN && replica.has_fault(Some(log)) {
        Some("its disk is not accepting writes")
    } else if shape == MembershipChange::MustHandOver {
        Some("this server is leaving the group")
    } else {
        (!known_peers.can_lead(known_peers.me))
            .then_some("this server is stopping, or is short of disk space")
    }
}
