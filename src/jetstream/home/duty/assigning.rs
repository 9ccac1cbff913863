//! The orders of the coordinator: replicas that begin and end here. *Control path.*

use super::{Duty, Lead, Stage};
use crate::advisory::{Action, Advisory};
use crate::api;
use crate::capacity::AccountCapacity;
use crate::cluster::messages::{FoundFiles, HostCommand, HostEvent, LeaderReport, StatusUpdate};
use crate::cluster::{Assignment, Phase, subjects};
use crate::config::{AccountLimits, Storage};
use crate::consumer::Interest;
use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::home::deleting::Farewell;
use crate::home::host::Host;
use crate::home::interests::{InterestKind, Role};
use crate::home::slot::State;
use crate::ids::StreamId;
use crate::json::Time;
use crate::restored::Restored;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Members, RaftLog};

/// How often a replica that could not be created is tried again.
const CREATE_EVERY: Duration = Duration::from_secs(1);

impl Host {
    pub(in crate::home) fn take_order(&mut self, order: HostCommand, clients: &mut dyn Interest) {
        let now = self.responder.time.now;
        let key_of = |host: &Host, number| host.by_id.get(&StreamId(number)).copied();
        match order {
            HostCommand::Roster(roster) => {
                self.clustered().roster = roster;
                for key in self.by_id.values().copied() {
                    if let Some(replica) = self.streams[key]
                        .duty
                        .as_mut()
                        .and_then(|it| it.replica.as_mut())
                    {
                        replica.group.look_around(now);
                        self.scheduler.busy.add(key);
                    }
                }
            }
            HostCommand::Assign(stream, capacity, found, mirrors) => {
                let number = stream.number;
                match key_of(self, number) {
                    Some(key) => self.reassign(key, stream),
                    None => self.begin_duty(stream, &capacity, found),
                }
                let duty = key_of(self, number).and_then(|key| self.streams[key].duty.as_mut());
                if let Some(duty) = duty {
                    duty.mirrors = mirrors;
                }
            }
            HostCommand::Definitions(number, all) => self.set_definitions(number, all),
            HostCommand::Definition(number, name, new) => self.set_definition(number, name, new),
            HostCommand::Remove(number, is_deleted) => match key_of(self, number) {
                Some(key) => {
                    let slot = &self.streams[key];
                    if is_deleted && slot.is_serving {
                        let (name, action) = (&slot.name.clone(), Action::Delete);
                        self.responder
                            .tell(&Advisory::Stream { name, action }, clients);
                        self.end_background(key, true);
                    }
                    self.end_replica(key, None);
                }
                None => {
                    self.clustered().missing.remove(&number);
                    self.report_removal(number);
                }
            },
            HostCommand::Abandon(number) => match key_of(self, number) {
                Some(key) => self.abandon(key, clients),
                None => drop(self.clustered().missing.remove(&number)),
            },
            HostCommand::HandOver(number, to) => {
                if let Some(key) = key_of(self, number) {
                    self.hand_over_to(key, to);
                }
            }
            HostCommand::Elsewhere(tally) => self.clustered().accounts.elsewhere = *tally,
            HostCommand::Answer(asked, payload, is_refusal) => {
                self.pass_answer(&asked, &payload, is_refusal)
            }
        }
    }

    fn reassign(&mut self, key: u32, stream: Arc<Assignment>) {
        let slot = &mut self.streams[key];
        let duty = slot
            .duty
            .as_mut()
            .expect("each stream of a cluster has one");
        if let Some(replica) = duty
            .replica
            .as_mut()
            .filter(|_| stream.wanted != duty.assignment.wanted)
        {
            replica.group.look_around(self.responder.time.now);
            if replica.group.is_leader() {
                replica.group.invite(&stream.wanted);
            }
        }
        if stream.wanted != duty.assignment.wanted {
            duty.reshaped_at = Some(Time::since_epoch(self.responder.time.wall));
        }
        (duty.assignment, duty.note_at) = (stream, Now::ZERO);
        if std::mem::take(&mut duty.is_abandoned) {
            self.by_name.insert(slot.name.clone(), key);
        }
        self.scheduler.busy.add(key);
    }

    fn begin_duty(
        &mut self,
        stream: Arc<Assignment>,
        capacity: &Arc<AccountCapacity>,
        found: Option<Box<FoundFiles>>,
    ) {
        // The limits of the account are counted for the whole cluster.
        self.usage.join(&AccountLimits::default(), capacity);
        // A stream of this name that is still here is about to go.
        self.by_name.remove(stream.name());
        let Some(FoundFiles {
            directory,
            mut restored,
            raft_log,
        }) = found.map(|found| *found)
        else {
            return self.create_replica(stream, None);
        };
        if let Restored::Offline(unopened) = &mut restored {
            unopened.entry = Some(stream.entry());
        }
        let (spare_log, saved) = match raft_log {
            Some((_, Restored::Read(opened))) => Some(RaftLog::opened(*opened)),
            Some((directory, _)) => Some((RaftLog::unreadable(directory), None)),
            None => None,
        }
        .unzip();
        match self.restore(directory, restored) {
            Ok(()) => {
                let key = self.by_id[&StreamId(stream.number)];
                let mut duty = Duty::new(stream, Stage::Opening(saved.flatten().map(Box::new)));
                duty.spare_log = spare_log;
                self.attach(key, duty);
            }
            Err(why) => self.miss(stream, STREAM_OFFLINE.with(why)),
        }
    }

    /// Makes the files of a stream that has none here. `member` is the id that has been admitted.
    fn create_replica(&mut self, stream: Arc<Assignment>, member: Option<u64>) {
        let roster = Arc::clone(self.roster());
        let boot = roster.servers.get(&roster.me).map_or(0, |me| me.boot);
        let is_founder =
            stream.phase == Phase::Creating && stream.founder == Some((roster.me, boot));
        let has_lost_all = stream.group == 0
            && stream.phase == Phase::Ready
            && stream.config.storage == Storage::File;
        let restore_for = stream
            .restore_for
            .as_ref()
            .filter(|_| is_founder)
            .map(|it| &it.0[..]);
        self.by_name.remove(stream.name());
        let key = match self.create(StreamId(stream.number), stream.entry()) {
            Ok(key) => key,
            Err(error) => {
                if let Some(to) = restore_for {
                    self.responder.answer(
                        to,
                        b"",
                        &api::answer(
                            api::RESTORE_ANSWER,
                            Err::<api::RestoreShown, _>(error.clone()),
                        ),
                    );
                }
                if is_founder {
                    let (number, group, revision) = (stream.number, stream.group, stream.revision);
                    let report = LeaderReport {
                        number,
                        group,
                        revision,
                        refusal: Some(error.clone()),
                        ..LeaderReport::default()
                    };
                    self.clustered()
                        .news
                        .push_back(HostEvent::Status(StatusUpdate::Report(report)));
                }
                let cluster = self.clustered();
                cluster.missing.insert(stream.number, (stream, error));
                self.clustered().create_at = self.responder.time.now.after(CREATE_EVERY);
                return;
            }
        };
        if let Some((to, new)) = restore_for.zip(self.streams[key].open_stream()) {
            new.begin_restore(to, self.responder.time);
        }
        if has_lost_all {
            let what = "begins again without messages: its only replica was on this server, and its files are not there";
            self.responder.report(stream.name(), what);
        }
        self.clustered().missing.remove(&stream.number);
        let mut duty = Duty::new(Arc::clone(&stream), Stage::Alone);
        if member.is_some() || !is_founder && stream.group > 0 {
            let new = self.streams[key]
                .open_stream()
                .expect("it was just created");
            new.begin_to_follow(stream.group);
            let member = member.unwrap_or_else(|| self.rng.next_u64() | 1);
            let identity = Identity {
                cluster: roster.cluster,
                group: stream.group,
                member,
            };
            let raft_log = self.new_raft_log(&stream);
            let group = Group::new(
                identity,
                roster.me,
                Members::default(),
                raft_log,
                self.rng.next_u64(),
            );
            (duty.stage, duty.replica) = (
                Stage::Member,
                Some(Replica::new(group, self.rng.next_u64())),
            );
        } else {
            self.restore_definitions(key);
        }
        self.attach(key, duty);
    }

    /// `None` for a stream in memory.
    pub(super) fn new_raft_log(&mut self, stream: &Assignment) -> Option<RaftLog> {
        let directory = RaftLog::directory_for(stream.name(), stream.number);
        (stream.config.storage == Storage::File)
            .then(|| RaftLog::new(directory, self.rng.next_u64()))
    }

    fn miss(&mut self, stream: Arc<Assignment>, error: ApiError) {
        let (name, what) = (
            stream.name().to_owned(),
            format!("cannot begin: {}", error.description),
        );
        if self
            .clustered()
            .missing
            .insert(stream.number, (stream, error))
            .is_none()
        {
            self.responder.report(&name, &what);
        }
    }

    pub(super) fn create_missing(&mut self) {
        let (now, cluster) = (self.responder.time.now, self.clustered());
        if cluster.create_at > now {
            return;
        }
        cluster.create_at = Now::NEVER;
        let all = cluster
            .missing
            .values()
            .filter(|(_, error)| error.err_code != STREAM_OFFLINE.err_code);
        for stream in all
            .map(|(stream, _)| Arc::clone(stream))
            .collect::<Vec<_>>()
        {
            self.create_replica(stream, None);
        }
    }

    fn attach(&mut self, key: u32, duty: Box<Duty>) {
        let roster = self.roster();
        let subject = subjects::replica(roster.cluster, roster.me, duty.assignment.number);
        self.interests
            .set_in(InterestKind::System, (key, Role::Frames), &[subject]);
        self.streams[key].duty = Some(duty);
        self.scheduler.busy.add(key);
        let now = self.responder.time.now;
        self.clustered().scrub.begin(now);
    }

    /// Removes the files of a replica. With `rebirth`, that member takes its place.
    pub(super) fn end_replica(&mut self, key: u32, rebirth: Option<u64>) {
        let mut duty = self.streams[key]
            .duty
            .take()
            .expect("each stream of a cluster has one");
        duty.rebirth = rebirth;
        if !matches!(self.streams[key].state, State::Deleting(_) | State::Deleted) {
            self.set_serving(key, &mut duty, false);
            self.streams[key].serves_reads = false;
            self.interests.set((key, Role::Frames), &[]);
            let of_member = duty
                .replica
                .take()
                .and_then(|mut it| it.group.raft_log.take());
            duty.spare_log = of_member.or_else(|| duty.spare_log.take());
            duty.spare_log.iter_mut().for_each(RaftLog::delete);
            (duty.stage, duty.rollback, duty.lead) = (Stage::Alone, None, Lead::default());
            self.delete(key, Farewell::default());
        }
        self.streams[key].duty = Some(duty);
    }

    /// Nothing is left of a replica.
    pub(in crate::home) fn duty_has_ended(&mut self, duty: &Duty) {
        match duty.rebirth {
            Some(member) => {
                self.create_replica(Arc::clone(&duty.assignment), Some(member));
                let key = self.by_id.get(&StreamId(duty.assignment.number)).copied();
                if let Some(new) = key.and_then(|key| self.streams[key].duty.as_mut()) {
                    new.founded = duty.founded;
                }
            }
            None => self.report_removal(duty.assignment.number),
        }
    }

    fn report_removal(&mut self, number: u64) {
        let cluster = self.clustered();
        cluster.defined.remove(&number);
        cluster.news.push_back(HostEvent::Removed(number));
    }

    fn abandon(&mut self, key: u32, clients: &mut dyn Interest) {
        let mut duty = self.streams[key]
            .duty
            .take()
            .expect("each stream of a cluster has one");
        if !std::mem::replace(&mut duty.is_abandoned, true) {
            self.resign(key, &mut duty);
            self.follow_duty(key, &mut duty, clients);
            let name = self.streams[key].name.clone();
            self.forget_name(key);
            let what = "is left out, and its files stay: the catalog of the cluster does not place it here";
            self.responder.report(&name, what);
        }
        self.streams[key].duty = Some(duty);
    }
}
