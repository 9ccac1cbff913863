//! How a replica follows, takes over, serves, hands over and rolls back. *Hot path.*
//!
//! Invariants
//! - A stream leads only in the term in which it has taken over.
//! - A stream that ceases to lead drops the answers that have not left. If it has uncommitted
//!   changes, it is opened again, and so loses them. It keeps what it has known beyond its log.

use super::{Duty, Lead, NOTE_EVERY, Stage};
use crate::advisory::ClusterEvent;
use crate::cluster::messages::{HostEvent, LeaderReport, StatusUpdate};
use crate::cluster::replica_report::ReplicaView;
use crate::cluster::{Assignment, Phase, subjects};
use crate::consumer::{Interest, Status};
use crate::errors::ApiError;
use crate::home::held::Held;
use crate::home::host::Host;
use crate::home::interests::{InterestKind, Role as Purpose};
use crate::home::slot::{Cause, Closed, State};
use crate::json::Time;
use crate::stream::{Rest, Role};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Peer, Reshaped, Roster, majority, voters_needed};
use trunkline_log::{Log, Rollback};

/// How long a leader that hands over waits for its last commit.
const HANDOVER_MAX: Duration = Duration::from_secs(1);
/// A leader hands over if a write of its Raft log takes so long.
const STALL_MAX: Duration = Duration::from_secs(1);
/// But not before it has led for so long: the disks of all replicas may be slow.
const LEAD_MIN: Duration = Duration::from_secs(5);
/// How long a new group waits for all of its servers. Then a majority is enough.
const ESTABLISH_WITHIN: Duration = Duration::from_secs(1);
/// Ended subscriptions that a host remembers.
const RETIRED_MAX: usize = 4096;

impl Host {
    /// Does one slice of a member's work.
    pub(super) fn run_member(
        &mut self,
        key: u32,
        duty: &mut Duty,
        clients: &mut dyn Interest,
    ) -> Rest {
        let (roster, now) = (Arc::clone(self.roster()), self.responder.time.now);
        let mut rest = self.run_rollback(key, duty);
        if let Some(replica) = &mut duty.replica {
            replica.group.advance(now);
        }
        let is_member = matches!(duty.stage, Stage::Member) && duty.rollback.is_none();
        rest = rest.or(
            match self.streams[key]
                .open_stream()
                .filter(|_| is_member)
                .map(|it| it.role())
            {
                Some(Role::Following) => self.follow(key, duty, &roster),
                Some(Role::Leading | Role::Leaving) => self.lead(key, duty, &roster, clients),
                None => self.pass_on_lead(key, duty, &roster),
            },
        );
        let Some(replica) = &mut duty.replica else {
            return rest;
        };
        let mut stream = self.streams[key]
            .open_stream()
            .filter(|_| is_member && duty.rollback.is_none());
        if let Some(stream) = stream.as_deref_mut() {
            rest = rest.or(replica.send_copies(stream, &roster, now));
        }
        let log = stream.map(|stream| stream.log_mut());
        let (before, term) = (replica.group.committed(), replica.group.term());
        replica.finish(log.as_deref(), &roster, &duty.assignment.active, now);
        let is_deposed = log.is_some_and(|log| log.is_leading()) && !replica.group.is_leader();
        match is_deposed || (replica.group.committed(), replica.group.term()) != (before, term) {
            true => Rest::More,
            false => rest,
        }
    }

    /// A member whose files cannot be opened may win an election, and cannot serve.
    fn pass_on_lead(&self, key: u32, duty: &mut Duty, roster: &Roster) -> Rest {
        let (now, has_failed) = (
            self.responder.time.now,
            self.streams[key].failure().is_some(),
        );
        if let Some(Replica { group, .. }) = duty
            .replica
            .as_mut()
            .filter(|it| has_failed && it.group.can_propose())
            && let Some(next) = group.successor(roster, now, |_| true)
        {
            group.transfer(next.id, now);
        }
        Rest::Idle
    }

    fn follow(&mut self, key: u32, duty: &mut Duty, roster: &Roster) -> Rest {
        let (time, wanted) = (self.responder.time, &duty.assignment.wanted);
        let stream = self.streams[key].open_stream().expect("it is open");
        let replica = duty.replica.as_mut().expect("a member has one");
        let rest = replica.follow(stream, time.now);
        let applied = stream.log().applied().index;
        // Without a leader, no replica comes further than what it knows to be committed.
        let group = &replica.group;
        let is_left_alone =
            group.ever_had_leader() && group.leader().is_none() && applied >= group.committed();
        duty.has_caught_up = applied > 0
            && !replica.is_receiving()
            && (duty.has_caught_up
                || is_left_alone
                || ReplicaView(replica).trouble(applied).is_none());
        if !replica.group.can_propose() {
            return rest;
        }
        let shape = replica.group.reshape(wanted, roster, time.now);
        let is_unfit = shape == Reshaped::MustHandOver
            || !roster.can_lead(roster.me)
            || replica.has_fault(Some(stream.log()));
        let next = is_unfit.then(|| {
            replica
                .group
                .successor(roster, time.now, |it| wanted.contains(&it))
        });
        if let Some(next) = next.flatten().filter(|_| duty.lead.handover.is_none()) {
            // If that fails, it serves until it tries again.
            duty.lead.handover = Some((next.id, time.now.after(HANDOVER_MAX)));
            replica.group.transfer(next.id, time.now);
        } else if replica.is_ready_to_lead(stream.log()) {
            stream.take_over(time);
            let since = Some((time.now, Time::since_epoch(time.wall)));
            duty.lead = Lead {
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
        key: u32,
        duty: &mut Duty,
        roster: &Roster,
        clients: &mut dyn Interest,
    ) -> Rest {
        let now = self.responder.time.now;
        let stream = self.streams[key].open_stream().expect("it is open");
        let replica = duty.replica.as_mut().expect("a member has one");
        let is_deposed = !replica.group.is_leader() || replica.group.term() != duty.lead.term;
        if is_deposed || replica.is_deadlocked(now) {
            self.resign(key, duty);
            return Rest::More;
        }
        stream.note_positions();
        let is_leaving = stream.role() == Role::Leaving;
        let is_awaited = is_leaving
            || self.scheduler.is_closing
            || stream.awaits_log()
            || !duty.surveys.is_empty()
            || stream.log().durable() < duty.lead.revised.1;
        let is_amid_change = stream.is_amid_change();
        let is_news = replica.lead(stream.log_mut(), is_awaited, is_amid_change, now);
        if let Some((next, until)) = duty.lead.handover {
            let log = stream.log();
            if log.durable() == log.end() && !is_news && !stream.has_answers() || until <= now {
                self.tell_of_consumers(key, clients);
                self.resign(key, duty);
                duty.replica
                    .iter_mut()
                    .for_each(|it| it.group.transfer(next, now));
                return Rest::More;
            }
        } else {
            let wanted = &duty.assignment.wanted;
            let shape = replica.group.reshape(wanted, roster, now);
            let led_for = duty
                .lead
                .since
                .map_or(Duration::ZERO, |(since, _)| now.since(since));
            let voters = || replica.group.members().voters();
            if shape != Reshaped::Done && voters().count() < voters_needed(wanted.len()) {
                let is_coming =
                    |peer: &Peer| roster.is_up(*peer) && voters().all(|it| it.peer != *peer);
                let is_late = duty.assignment.phase != Phase::Ready && led_for >= ESTABLISH_WITHIN;
                if is_late || !wanted.iter().any(is_coming) {
                    let random = self.rng.next_u64();
                    replica.group.add_stand_in(wanted, roster, random, now);
                }
            }
            if must_hand_over(replica, stream.log(), roster, shape, led_for, now)
                && let Some(next) = replica
                    .group
                    .successor(roster, now, |it| wanted.contains(&it))
            {
                self.begin_handover(key, duty, next.id);
                return Rest::More;
            }
        }
        // Its consumers may have waited for the commit.
        if is_news { Rest::More } else { Rest::Idle }
    }

    pub(super) fn hand_over_to(&mut self, key: u32, to: Peer) {
        let (roster, now) = (Arc::clone(self.roster()), self.responder.time.now);
        let mut duty = self.streams[key]
            .duty
            .take()
            .expect("each stream of a cluster has one");
        let group = duty
            .replica
            .as_ref()
            .map(|it| &it.group)
            .filter(|_| self.streams[key].is_serving);
        if let Some(next) = group.and_then(|group| group.successor(&roster, now, |it| it == to)) {
            self.begin_handover(key, &mut duty, next.id);
        }
        self.streams[key].duty = Some(duty);
    }

    /// The server is about to stop: what consumers have done goes to the other replicas.
    pub(in crate::home) fn hand_over_all(&mut self, clients: &mut dyn Interest) {
        for key in self.by_name.values().copied().collect::<Vec<_>>() {
            if let Some(stream) = self.streams[key]
                .open_stream()
                .filter(|it| it.log().is_leading())
            {
                stream.dispatcher().note_consumers();

                self.run_duty(key, clients);
            }
        }
    }

    /// Takes no more messages, and hands over to a member when all so far is committed.
    pub(super) fn begin_handover(&mut self, key: u32, duty: &mut Duty, member: u64) {
        self.set_serving(key, duty, false);
        let stream = self.streams[key].open_stream().expect("it leads");
        for (subject, reply, body) in stream.wind_down(self.responder.time) {
            self.keep_pull(key, subject, &reply, body);
        }
        duty.lead.handover = Some((member, self.responder.time.now.after(HANDOVER_MAX)));
        self.touch(key);
    }

    /// Ceases to lead, if the stream does. One without a group only ceases to serve.
    pub(super) fn resign(&mut self, key: u32, duty: &mut Duty) {
        self.set_serving(key, duty, false);
        duty.lead = Lead::default();
        let slot = &mut self.streams[key];
        let Some(stream) = slot.open_stream().filter(|it| it.log().is_leading()) else {
            return;
        };
        duty.replica.iter_mut().for_each(Replica::forget_log);
        let (consumers, waiting) = stream.resign();
        self.remains.add_consumers(consumers);
        let status = Status::LeadershipChange.to_string();
        for client in waiting {
            self.responder.answer(&client, status.as_bytes(), b"");
        }
        if !stream
            .log()
            .replication()
            .is_some_and(|own| own.has_uncommitted())
        {
            duty.has_caught_up = true;
            return stream.log_mut().replicator().follow();
        }
        (duty.has_caught_up, slot.serves_reads) = (false, false);
        let stream = slot.open_stream().expect("it is open");
        duty.recollection = Some(Box::new(stream.take_recollection()));
        let Some(directory) = stream.log().files().directory() else {
            duty.rollback = Some(Box::new(Rollback::new(
                stream.log_mut(),
                self.rng.next_u64(),
            )));
            return self.follow_state(key);
        };
        let State::Open(held) = slot.take_state() else {
            unreachable!("it is open");
        };
        let (entry, bytes) = (duty.assignment.entry(), held.stream.log().bytes());
        slot.state = State::Unloaded(Box::new(Closed {
            directory,
            entry,
            bytes,
            cause: Cause::RolledBack,
        }));
        // Its files are opened when the work that is out is done.
        slot.opening_orders += std::mem::take(&mut slot.orders_out);
        self.usage.forget(key, &held);
        self.usage.storage_changes(0, bytes);
        self.remains.add_log(held.stream.end().0);
        self.follow_state(key);
    }

    /// Does one slice of the rollback of a stream in memory.
    pub(super) fn run_rollback(&mut self, key: u32, duty: &mut Duty) -> Rest {
        let Some(rollback) = &mut duty.rollback else {
            return Rest::Idle;
        };
        let old = self.streams[key]
            .open_stream()
            .expect("it stays until the new one is built");
        if rollback.step(old.log_mut())
            && let Some(rollback) = duty.rollback.take()
        {
            let log = rollback.finish();
            let states = log.states().clone();
            let stream = self
                .restored(log, &states)
                .expect("a leader has committed its configuration");
            let new = State::Recovering(Box::new(Held::new(stream)));
            if let State::Open(held) = std::mem::replace(&mut self.streams[key].state, new) {
                self.usage.forget(key, &held);
                self.remains.add_log(held.stream.end().0);
            }
        }
        Rest::More
    }

    /// Lets a leader take the configuration of the catalog, and tells the catalog what it has done.
    /// Returns when that is repeated.
    pub(super) fn report(&mut self, key: u32, duty: &mut Duty) -> Now {
        let (time, assigned) = (self.responder.time, Arc::clone(&duty.assignment));
        let held = self.streams[key]
            .held()
            .filter(|_| assigned.phase == Phase::Creating);
        if let Some(error) = held.and_then(|it| it.stream.restore_failure()) {
            return self.report_failed_restore(duty, error.clone());
        }
        let is_leading = matches!(duty.stage, Stage::Alone | Stage::Member);
        let stream = self.streams[key].open_stream();
        let Some(stream) = stream.filter(|it| {
            is_leading && it.role() == Role::Leading && it.is_ready() && !it.is_restoring()
        }) else {
            duty.lead.handover.take_if(|(_, until)| {
                *until <= time.now && !self.streams[key].is_serving && duty.lead.term == 0
            });
            return Now::NEVER;
        };
        let (since, _) = *duty
            .lead
            .since
            .get_or_insert_with(|| (time.now, Time::since_epoch(time.wall)));
        let is_refused = duty
            .lead
            .refusal
            .as_ref()
            .is_some_and(|(it, _)| *it == assigned.revision && assigned.previous.is_some());
        if assigned.revision > duty.lead.revised.0
            && assigned.revision >= stream.revision()
            && !is_refused
        {
            stream.allow_memory(self.usage.assets.allowance());
            let limits = self
                .limits
                .of_replicas(assigned.config.num_replicas)
                .unwrap_or(self.limits);
            stream.set_limits(limits, Arc::clone(&self.responder.server));
            match stream.revise(&assigned.config, assigned.revision) {
                Ok(()) => {
                    (duty.lead.revised, duty.lead.refusal) =
                        ((assigned.revision, stream.log().end()), None)
                }
                Err(error) if assigned.previous.is_some() => {
                    duty.lead.refusal = Some((assigned.revision, error))
                }
                Err(_) => return time.now.after(NOTE_EVERY),
            }
            if !stream.log().is_replicated() {
                stream.log_mut().flush();
            }
            let subjects = stream.config().subjects.clone();
            if self.streams[key].is_serving {
                self.interests.set((key, Purpose::Messages), &subjects);
            }
            self.scheduler.busy.add(key);
        }
        let (roster, group) = (
            Arc::clone(self.roster()),
            duty.replica.as_ref().map(|it| &it.group),
        );
        let voters = || {
            group
                .into_iter()
                .flat_map(|it| it.members().voting_replicas())
                .chain(group.is_none().then_some(roster.me))
        };
        let stream = self.streams[key].open_stream().expect("it is open");
        let refusal = duty
            .lead
            .refusal
            .as_ref()
            .filter(|(it, _)| *it == assigned.revision);
        let is_revised = duty.lead.revised.0 == assigned.revision
            && stream.log().durable() >= duty.lead.revised.1;
        if is_quiet(&assigned) && voters().eq(assigned.voters.iter().copied())
            || !is_revised && refusal.is_none()
        {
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
            .any(|peer| roster.is_up(*peer) && !voters.contains(peer));
        let report = LeaderReport {
            number: assigned.number,
            group: group.map_or(0, |group| group.identity().group),
            revision: assigned.revision,
            is_established: wanted >= majority(assigned.wanted.len())
                && with_stand_ins >= voters_needed(assigned.wanted.len())
                && (!is_awaited || since.after(ESTABLISH_WITHIN) <= time.now),
            is_done: wanted == assigned.wanted.len()
                && group.is_none_or(|it| it.members().0.len() == wanted),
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
        let is_new = std::mem::replace(&mut duty.lead.reported, summary) != summary;
        if is_new || duty.note_at <= time.now {
            duty.note_at = time.now.after(NOTE_EVERY);
            if assigned.after(&report).is_some() {
                self.clustered()
                    .news
                    .push_back(HostEvent::Status(StatusUpdate::Report(report)));
            } else if let Some(replica) = duty.replica.as_mut().filter(|_| !is_new) {
                replica.group.invite(&assigned.wanted);
            }
        }
        duty.note_at
    }

    /// The catalog then deletes the stream.
    fn report_failed_restore(&mut self, duty: &mut Duty, error: ApiError) -> Now {
        let (now, stream) = (self.responder.time.now, &duty.assignment);
        if duty.note_at <= now {
            let report = LeaderReport {
                number: stream.number,
                group: stream.group,
                revision: stream.revision,
                refusal: Some(error),
                ..LeaderReport::default()
            };
            self.clustered()
                .news
                .push_back(HostEvent::Status(StatusUpdate::Report(report)));
            duty.note_at = now.after(NOTE_EVERY);
        }
        duty.note_at
    }

    /// Begins and ends the subscriptions of a stream as its duty is now.
    pub(super) fn follow_duty(&mut self, key: u32, duty: &mut Duty, clients: &mut dyn Interest) {
        let slot = &mut self.streams[key];
        let is_ready = duty.assignment.phase == Phase::Ready && !duty.is_abandoned;
        let has_failed = slot.failure().is_some();
        let is_serving = is_ready
            && match (&duty.stage, slot.open_stream()) {
                (Stage::Alone | Stage::Founding(_) | Stage::Member, Some(stream)) => {
                    stream.role() == Role::Leading && stream.is_ready() && duty.lead.revised.0 > 0
                }
                // It answers that it is offline.
                (Stage::Opening(_), None) => has_failed,
                _ => false,
            };
        let serves_reads =
            is_serving || is_ready && duty.has_caught_up && slot.open_stream().is_some();
        if serves_reads != slot.serves_reads {
            slot.serves_reads = serves_reads;
            self.follow_state(key);
        }
        if is_serving == self.streams[key].is_serving {
            return;
        }
        self.set_serving(key, duty, is_serving);
        if !is_serving || duty.replica.is_none() {
            return;
        }
        duty.has_caught_up = true;
        let (cluster, name) = (&self.describe(duty), duty.assignment.name());
        let news = HostEvent::Leads(duty.assignment.account.clone(), name.to_owned());
        self.clustered().news.push_back(news);
        let stream = self.streams[key].open_stream().expect("it serves");
        let consumers: Vec<String> = stream
            .consumers()
            .names_after("")
            .map(str::to_owned)
            .collect();
        for consumer in [None]
            .into_iter()
            .chain(consumers.iter().map(|it| Some(&**it)))
        {
            self.announce(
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

    pub(super) fn set_serving(&mut self, key: u32, duty: &mut Duty, is_serving: bool) {
        if std::mem::replace(&mut self.streams[key].is_serving, is_serving) == is_serving {
            return;
        }
        match is_serving {
            true => self.scheduler.busy.add(key),
            false => self.end_background(key, false),
        }
        let stream = &duty.assignment;
        let config = self.streams[key].config().unwrap_or(&stream.config);
        let (mut subjects, has_acks) = (config.subjects.clone(), !config.no_ack);
        let mut requests = vec![subjects::leader(
            self.roster().cluster,
            &stream.account,
            stream.name(),
        )];
        if !is_serving {
            (subjects, requests) = (Vec::new(), Vec::new());
            let ended = self
                .interests
                .of_stream(key)
                .into_iter()
                .filter_map(|id| Some((id, self.interests.get(id)?.1)));
            let ended = ended.filter(|(_, role)| {
                *role == Purpose::Requests || *role == Purpose::Messages && has_acks
            });
            let ended: Vec<_> = ended.collect();
            let retired = &mut self.clustered().retired;
            retired.extend(ended);
            retired.drain(..retired.len().saturating_sub(RETIRED_MAX));
        }
        self.interests.set((key, Purpose::Messages), &subjects);
        self.follow_state(key);
        // Last, so that a server which finds the leader has heard of its subjects.
        self.interests
            .set_in(InterestKind::System, (key, Purpose::Requests), &requests);
        self.recount(key, duty);
    }
}

/// Whether the catalog waits for nothing from the leader of a stream.
fn is_quiet(stream: &Assignment) -> bool {
    stream.phase == Phase::Ready
        && stream.previous.is_none()
        && stream.founder.is_none()
        && !stream.is_forced
        && stream.is_settled()
}

fn must_hand_over(
    replica: &Replica,
    log: &Log,
    roster: &Roster,
    shape: Reshaped,
    led_for: Duration,
    now: Now,
) -> bool {
    let is_stalled = || {
        replica
            .group
            .unwritten_since()
            .is_some_and(|since| now.since(since) > STALL_MAX)
    };
    let is_unfit = led_for >= LEAD_MIN && (is_stalled() || replica.has_fault(Some(log)));
    is_unfit || shape == Reshaped::MustHandOver || !roster.can_lead(roster.me)
}
