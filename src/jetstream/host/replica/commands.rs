//! Handles the commands of the server's coordinator, which start and remove local replicas as the
//! cluster's catalog requires. *Control path.*

use super::{ClusterContext, Lead, Replicas, Stage, StreamReplica};
use crate::advisory::{Action, Advisory};
use crate::api;
use crate::capacity::AccountCapacity;
use crate::cluster::messages::{FoundFiles, HostCommand, HostEvent, LeaderReport, StatusUpdate};
use crate::cluster::{Assignment, Phase, subjects};
use crate::config::{AccountLimits, Storage};
use crate::consumer::Interest;
use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::host::context::HostContext;
use crate::host::deletions::DeletionReply;
use crate::host::interests::{InterestKind, Role};
use crate::host::slot::State;
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::ids::StreamId;
use crate::json::Time;
use crate::restored::Restored;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Members, RaftLog};

/// Retry interval for a replica that could not be created.
const CREATE_EVERY: Duration = Duration::from_secs(1);

impl Replicas {
    pub(in crate::host) fn handle_command(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        order: HostCommand,
        clients: &mut dyn Interest,
    ) {
        let now = context.responder.time.now;

        match order {
            HostCommand::Peers(known_peers) => {
                let cluster = context.cluster_mut();
                cluster
                    .tickets
                    .note_peers(&cluster.known_peers, &known_peers, now);
                cluster.known_peers = known_peers;
                for (_, key) in streams.by_id(None) {
                    if let Some(member) = &mut self[key].member {
                        member.group.handle_peers_changed(now);
                        context.scheduler.busy.add(key);
                    }
                }
            }
            HostCommand::Assign(stream, capacity, found, mirrors) => {
                let number = stream.number;
                match streams.key_of(StreamId(number)) {
                    Some(key) => {
                        if self[key].reassign(&mut streams.view(key, context), stream) {
                            streams.take_name(key);
                        }
                    }
                    None => self.begin(streams, context, stream, &capacity, found),
                }
                if let Some(key) = streams.key_of(StreamId(number)) {
                    self[key].mirrors = mirrors;
                }
            }
            HostCommand::Definitions(number, all) => {
                context.cluster_mut().set_definitions(number, all)
            }
            HostCommand::Definition(number, name, new) => {
                if context.cluster_mut().set_definition(number, name, new)
                    && let Some(key) = streams.key_of(StreamId(number))
                {
                    context.scheduler.busy.add(key);
                }
            }
            HostCommand::Remove(number, is_deleted) => match streams.key_of(StreamId(number)) {
                Some(key) => {
                    let slot = &streams[key];
                    if is_deleted {
                        context.note_deletion(slot);
                    }
                    if is_deleted && slot.is_serving {
                        let name = &slot.name.clone();
                        let action = Action::Delete;
                        context
                            .responder
                            .tell(&Advisory::Stream { name, action }, clients);
                        streams.view(key, context).record_deletion(None);
                        streams.view(key, context).end_background(true);
                    } else if !is_deleted && self[key].member.is_some() {
                        // Another server may already be leader, and may have received the same
                        // messages.
                        self[key].set_serving(&mut streams.view(key, context), false);
                        self[key].finish_resignation(context, Vec::new());
                    }
                    self.end(streams, context, key, None);
                }
                None => {
                    self.missing.remove(&number);
                    context.cluster_mut().report_removal(number);
                }
            },
            HostCommand::Abandon(number) => match streams.key_of(StreamId(number)) {
                Some(key) => {
                    if self[key].abandon(&mut streams.view(key, context), clients) {
                        streams.forget_name(context, key);
                    }
                }
                None => drop(self.missing.remove(&number)),
            },
            HostCommand::HandOver(number, to) => {
                if let Some(key) = streams.key_of(StreamId(number)) {
                    self[key].hand_over_to(&mut streams.view(key, context), to);
                }
            }
            HostCommand::Move(..) => unreachable!("the host takes this one itself"),
            HostCommand::Elsewhere(tally) => context.cluster_mut().accounts.elsewhere = *tally,
            HostCommand::Receipts(tickets) => {
                for ticket in tickets {
                    context.cluster_mut().tickets.close(ticket);
                }
            }
            HostCommand::Answer(asked, payload, is_refusal) => {
                context.relay().pass_answer(&asked, &payload, is_refusal)
            }
        }
    }

    pub(in crate::host) fn begin(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        stream: Arc<Assignment>,
        capacity: &Arc<AccountCapacity>,
        found: Option<Box<FoundFiles>>,
    ) {
        // The account's limits are enforced across the whole cluster instead.
        context.usage.join(&AccountLimits::default(), capacity);
        // Any stream with this name that is still here is about to be removed.
        streams.free_name(stream.name());
        let Some(FoundFiles {
            directory,
            mut restored,
            member,
        }) = found.map(|found| *found)
        else {
            return self.create(streams, context, stream, None);
        };
        if let Restored::Offline(unopened) = &mut restored {
            unopened.entry = Some(stream.entry());
        }
        let (spare_log, saved) = member.map(|it| RaftLog::found(stream.number, &it)).unzip();
        match streams.restore(context, directory, restored) {
            Ok(()) => {
                let key = streams
                    .key_of(StreamId(stream.number))
                    .expect("the stream was just restored");
                let mut replica =
                    StreamReplica::new(stream, Stage::Opening(saved.flatten().map(Box::new)));
                replica.spare_log = spare_log.map(Box::new);
                self.attach(context, key, replica);
            }
            Err(why) => self.miss(context, stream, STREAM_OFFLINE.with(why)),
        }
    }

    /// Creates a stream that has no files on this server. `member_id` is set if the Raft group has
    /// already admitted the new replica under that id.
    pub(in crate::host) fn create(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        stream: Arc<Assignment>,
        member: Option<u64>,
    ) {
        let known_peers = Arc::clone(context.known_peers());
        let boot = known_peers
            .servers
            .get(&known_peers.me)
            .map_or(0, |me| me.boot);
        let is_founder =
            stream.phase == Phase::Creating && stream.founder == Some((known_peers.me, boot));
        let has_lost_all = stream.group == 0
            && stream.phase == Phase::Ready
            && stream.config.storage == Storage::File;
        let restore_for = stream
            .restore_for
            .as_ref()
            .filter(|_| is_founder)
            .map(|it| &it.0[..]);
        streams.free_name(stream.name());
        let id = StreamId(stream.number);
        let is_new = stream.phase == Phase::Creating;
        let key = match streams.create(context, id, stream.entry(), is_new) {
            Ok(key) => key,
            Err(error) => {
                if let Some(to) = restore_for {
                    context.responder.answer(
                        to,
                        b"",
                        &api::answer(
                            api::RESTORE_RESPONSE_TYPE,
                            Err::<api::RestoreResponse, _>(error.clone()),
                        ),
                    );
                }
                if is_founder {
                    let number = stream.number;
                    let group = stream.group;
                    let revision = stream.revision;
                    let report = LeaderReport {
                        number,
                        group,
                        revision,
                        refusal: Some(error.clone()),
                        ..LeaderReport::default()
                    };
                    context
                        .cluster_mut()
                        .news
                        .push_back(HostEvent::Status(StatusUpdate::Report(report)));
                }
                self.missing.insert(stream.number, (stream, error));
                self.create_at = context.responder.time.now.after(CREATE_EVERY);
                return;
            }
        };
        if let Some((to, new)) = restore_for.zip(streams[key].recovered_stream()) {
            new.begin_restore(to, context.responder.time);
        }
        if let Some(new) = streams[key].recovered_stream().filter(|_| has_lost_all) {
            new.list_lost_files(stream.reached, context.responder.time);
            let what =
                "restarts empty: its only replica was on this server, and its files are missing";
            context.responder.report(stream.name(), what);
        }
        self.missing.remove(&stream.number);
        let mut replica = StreamReplica::new(Arc::clone(&stream), Stage::Alone);
        if member.is_some() || !is_founder && stream.group > 0 {
            let new = streams[key]
                .recovered_stream()
                .expect("the stream was just created");
            new.begin_to_follow(stream.group);
            let member = member.unwrap_or_else(|| context.rng.next_u64() | 1);
            let identity = Identity {
                cluster: known_peers.cluster,
                group: stream.group,
                member,
            };
            let raft_log = new_raft_log(&stream);
            let group = Group::new(
                identity,
                known_peers.me,
                Members::default(),
                raft_log,
                context.rng.next_u64(),
            );
            replica.stage = Stage::Member;
            replica.member = Some(Replica::new(group, context.rng.next_u64()));
        } else {
            context.restore_definitions(&mut streams[key]);
        }
        self.attach(context, key, replica);
    }

    fn miss(&mut self, context: &mut HostContext, stream: Arc<Assignment>, error: ApiError) {
        let name = stream.name().to_owned();
        let what = format!("cannot begin: {}", error.description);
        if self
            .missing
            .insert(stream.number, (stream, error))
            .is_none()
        {
            context.responder.report(&name, &what);
        }
    }

    pub(super) fn create_missing(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let now = context.responder.time.now;
        if self.create_at > now {
            return;
        }
        self.create_at = Now::NEVER;
        let all = self
            .missing
            .values()
            .filter(|(_, error)| error.err_code != STREAM_OFFLINE.err_code);
        for stream in all
            .map(|(stream, _)| Arc::clone(stream))
            .collect::<Vec<_>>()
        {
            self.create(streams, context, stream, None);
        }
    }

    /// Subscribes to the Raft messages for a new replica, and starts running it.
    pub(super) fn attach(
        &mut self,
        context: &mut HostContext,
        key: u32,
        replica: Box<StreamReplica>,
    ) {
        let known_peers = context.known_peers();
        let subject = subjects::replica(
            known_peers.cluster,
            known_peers.me,
            replica.assignment.number,
        );
        context
            .interests
            .set_in(InterestKind::System, (key, Role::Frames), &[subject]);
        // `true` means that the replica has arrived on this host.
        let placed = (replica.assignment.number, true);
        context.cluster_mut().placed.push_back(placed);
        self.insert(key, replica);
        context.scheduler.busy.add(key);
        let now = context.responder.time.now;
        self.scrub.begin(now);
    }

    /// Removes a replica's files. If `replacement_id` is set, a new replica with that member id
    /// replaces it.
    pub(in crate::host) fn end(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        rebirth: Option<u64>,
    ) {
        let replica = &mut self[key];
        replica.rebirth = rebirth;
        if !matches!(streams[key].state, State::Deleting(_) | State::Deleted) {
            // Stop serving while still a member, so that the replica keeps listening for messages
            // in flight.
            replica.set_serving(&mut streams.view(key, context), false);
            let of_member = replica
                .member
                .take()
                .and_then(|mut it| it.group.raft_log.take());
            replica.reads.refuse_all(&mut context.responder);
            replica.refuse_consistent_gets(context);
            for pull in replica.keep_answers(&mut streams.view(key, context)) {
                context.end_pull(&pull);
            }
            streams[key].serves_reads = false;
            context.interests.set((key, Role::Frames), &[]);
            replica.spare_log = of_member.map(Box::new).or_else(|| replica.spare_log.take());
            replica.spare_log.iter_mut().for_each(|log| log.delete());
            replica.stage = Stage::Alone;
            replica.rollback = None;
            replica.lead = Lead::default();
            streams.delete(context, key, DeletionReply::default());
        }
    }

    /// Handles the completed removal of a replica.
    pub(in crate::host) fn handle_removal(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
    ) {
        let replica = self.remove(key);
        match replica.rebirth {
            Some(member) => {
                self.create(
                    streams,
                    context,
                    Arc::clone(&replica.assignment),
                    Some(member),
                );
                if let Some(key) = streams.key_of(StreamId(replica.assignment.number)) {
                    self[key].founded = replica.founded;
                }
            }
            None => context
                .cluster_mut()
                .report_removal(replica.assignment.number),
        }
    }
}

impl StreamReplica {
    /// Applies a new assignment. Returns whether the replica had been abandoned.
    fn reassign(&mut self, view: &mut StreamView<'_>, stream: Arc<Assignment>) -> bool {
        if let Some(member) = self
            .member
            .as_mut()
            .filter(|_| stream.wanted != self.assignment.wanted)
        {
            member
                .group
                .handle_peers_changed(view.context.responder.time.now);
            if member.group.is_leader() {
                member.group.invite(&stream.wanted);
            }
        }
        if stream.wanted != self.assignment.wanted {
            self.membership_changed_at = Some(Time::since_epoch(view.context.responder.time.wall));
        }
        self.assignment = stream;
        self.note_at = Now::ZERO;
        view.context.scheduler.busy.add(view.key);
        std::mem::take(&mut self.is_abandoned)
    }

    /// Stops serving, but keeps the files. Returns `false` if the replica was already abandoned.
    fn abandon(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) -> bool {
        let is_new = !std::mem::replace(&mut self.is_abandoned, true);
        if is_new {
            self.resign(view);
            self.update_subscriptions(view, clients);
            let name = view.slot.name.clone();

            let what = "is not loaded, and its files are kept: the cluster metadata does not assign it to this server";
            view.context.responder.report(&name, what);
        }
        is_new
    }
}

/// Creates the on-disk Raft log of a replica. Returns `None` for a memory stream.
pub(super) fn new_raft_log(stream: &Assignment) -> Option<RaftLog> {
    (stream.config.storage == Storage::File).then(|| RaftLog::new(stream.number))
}

impl ClusterContext {
    fn report_removal(&mut self, number: u64) {
        self.defined.remove(&number);
        // `false` means that the replica has left this host.
        self.placed.push_back((number, false));
        self.news.push_back(HostEvent::Removed(number));
    }
}
