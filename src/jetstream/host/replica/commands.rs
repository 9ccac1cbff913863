//! Handles the commands of the server's coordinator, which start and remove local replicas as the
//! cluster's catalog requires. *Control path.*

use super::{ClusterContext, LeaderState, ReplicaStage, Replicas, StreamReplica};
use crate::advisory::{Action, Advisory};
use crate::api;
use crate::capacity::AccountCapacity;
use crate::cluster::messages::{
    HostCommand, HostEvent, LeaderReport, RecoveredFiles, StatusUpdate,
};
use crate::cluster::{Assignment, Phase, subjects};
use crate::config::{AccountLimits, Storage};
use crate::consumer::Interest;
use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::host::context::HostContext;
use crate::host::deletions::DeletionReply;
use crate::host::interests::{InterestKind, SubscriptionRole};
use crate::host::slot::SlotState;
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::ids::StreamId;
use crate::json::Time;
use crate::restored::Restored;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::Replica;
use trunkline_consensus::{Group, Identity, Members, RaftLog};

/// Retry interval for a replica that could not be created.
const CREATE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Replicas {
    pub(in crate::host) fn handle_command(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        command: HostCommand,
        clients: &mut dyn Interest,
    ) {
        let now = context.responder.time.now;

        match command {
            HostCommand::Peers(known_peers) => {
                let cluster = context.cluster_mut();
                cluster
                    .tickets
                    .handle_peers_changed(&cluster.known_peers, &known_peers, now);
                cluster.known_peers = known_peers;
                for (_, key) in streams.by_id(None) {
                    if let Some(member) = &mut self[key].member {
                        member.group.handle_peers_changed(now);
                        context.scheduler.busy.push(key);
                    }
                }
            }
            HostCommand::Assign(assignment, capacity, recovered, mirrors) => {
                let number = assignment.number;
                match streams.key_of(StreamId(number)) {
                    Some(key) => {
                        if self[key].reassign(&mut streams.view(key, context), assignment) {
                            streams.claim_name(key);
                        }
                    }
                    None => self.start_replica(streams, context, assignment, &capacity, recovered),
                }
                if let Some(key) = streams.key_of(StreamId(number)) {
                    self[key].mirrors = mirrors;
                }
            }
            HostCommand::Definitions(number, definitions) => {
                context.cluster_mut().set_definitions(number, definitions)
            }
            HostCommand::Definition(number, name, definition) => {
                if context
                    .cluster_mut()
                    .set_definition(number, name, definition)
                    && let Some(key) = streams.key_of(StreamId(number))
                {
                    context.scheduler.busy.push(key);
                }
            }
            HostCommand::Remove(number, is_deleted) => match streams.key_of(StreamId(number)) {
                Some(key) => {
                    let slot = &streams[key];
                    if is_deleted {
                        context.record_deletion(slot);
                    }
                    if is_deleted && slot.is_serving {
                        let name = &slot.name.clone();
                        let action = Action::Delete;
                        context
                            .responder
                            .publish_advisory(&Advisory::Stream { name, action }, clients);
                        streams.view(key, context).record_deletion(None);
                        streams.view(key, context).stop_background(true);
                    } else if !is_deleted && self[key].member.is_some() {
                        // Another server may already be leader, and may have received the same
                        // messages.
                        self[key].set_serving(&mut streams.view(key, context), false);
                        self[key].finish_resignation(context, Vec::new());
                    }
                    self.remove_replica(streams, context, key, None);
                }
                None => {
                    self.missing.remove(&number);
                    context.cluster_mut().report_removal(number);
                }
            },
            HostCommand::Abandon(number) => match streams.key_of(StreamId(number)) {
                Some(key) => {
                    if self[key].abandon(&mut streams.view(key, context), clients) {
                        streams.release_name(context, key);
                    }
                }
                None => drop(self.missing.remove(&number)),
            },
            HostCommand::TransferLeadership(number, to) => {
                if let Some(key) = streams.key_of(StreamId(number)) {
                    self[key].transfer_leadership_to(&mut streams.view(key, context), to);
                }
            }
            HostCommand::Move(..) => unreachable!("the host takes this one itself"),
            HostCommand::RemoteUsage(usage) => context.cluster_mut().usage.remote_bytes = *usage,
            HostCommand::Receipts(tickets) => {
                for ticket in tickets {
                    context.cluster_mut().tickets.close(ticket);
                }
            }
            HostCommand::Response(request, payload, is_rejection) => context
                .relay()
                .forward_response(&request, &payload, is_rejection),
        }
    }

    pub(in crate::host) fn start_replica(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        assignment: Arc<Assignment>,
        capacity: &Arc<AccountCapacity>,
        recovered: Option<Box<RecoveredFiles>>,
    ) {
        // The account's limits are enforced across the whole cluster instead.
        context.usage.join(&AccountLimits::default(), capacity);
        // Any stream with this name that is still here is about to be removed.
        streams.free_name(assignment.name());
        let Some(RecoveredFiles {
            directory,
            mut restored,
            member,
        }) = recovered.map(|recovered| *recovered)
        else {
            return self.create(streams, context, assignment, None);
        };
        if let Restored::Offline(unopened) = &mut restored {
            unopened.entry = Some(assignment.entry());
        }
        let (spare_log, saved) = member
            .map(|it| RaftLog::recovered(assignment.number, &it))
            .unzip();
        match streams.restore(context, directory, restored) {
            Ok(()) => {
                let key = streams
                    .key_of(StreamId(assignment.number))
                    .expect("the stream was just restored");
                let mut replica = StreamReplica::new(
                    assignment,
                    ReplicaStage::Opening(saved.flatten().map(Box::new)),
                );
                replica.spare_log = spare_log.map(Box::new);
                self.attach(context, key, replica);
            }
            Err(reason) => self.record_missing(context, assignment, STREAM_OFFLINE.with(reason)),
        }
    }

    /// Creates a stream that has no files on this server. `member_id` is set if the Raft group has
    /// already admitted the new replica under that id.
    pub(in crate::host) fn create(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        assignment: Arc<Assignment>,
        member_id: Option<u64>,
    ) {
        let known_peers = Arc::clone(context.known_peers());
        let boot_id = known_peers
            .servers
            .get(&known_peers.me)
            .map_or(0, |me| me.boot);
        let is_founder = assignment.phase == Phase::Creating
            && assignment.founder == Some((known_peers.me, boot_id));
        let has_lost_files = assignment.group == 0
            && assignment.phase == Phase::Ready
            && assignment.config.storage == Storage::File;
        let restore_reply = assignment
            .restore_for
            .as_ref()
            .filter(|_| is_founder)
            .map(|it| &it.0[..]);
        streams.free_name(assignment.name());
        let id = StreamId(assignment.number);
        let is_new = assignment.phase == Phase::Creating;
        let key = match streams.create(context, id, assignment.entry(), is_new) {
            Ok(key) => key,
            Err(error) => {
                if let Some(reply) = restore_reply {
                    context.responder.respond(
                        reply,
                        b"",
                        &api::serialize_response(
                            api::RESTORE_RESPONSE_TYPE,
                            Err::<api::RestoreResponse, _>(error.clone()),
                        ),
                    );
                }
                if is_founder {
                    let number = assignment.number;
                    let group = assignment.group;
                    let revision = assignment.revision;
                    let report = LeaderReport {
                        number,
                        group,
                        revision,
                        refusal: Some(error.clone()),
                        ..LeaderReport::default()
                    };
                    context
                        .cluster_mut()
                        .events
                        .push_back(HostEvent::Status(StatusUpdate::Report(report)));
                }
                self.missing.insert(assignment.number, (assignment, error));
                self.retry_create_at = context.responder.time.now.after(CREATE_RETRY_INTERVAL);
                return;
            }
        };
        if let Some((reply, new_stream)) = restore_reply.zip(streams[key].recovered_stream()) {
            new_stream.begin_restore(reply, context.responder.time);
        }
        if let Some(new_stream) = streams[key].recovered_stream().filter(|_| has_lost_files) {
            new_stream.record_lost_files(assignment.reached, context.responder.time);
            let text =
                "restarts empty: its only replica was on this server, and its files are missing";
            context.responder.raise_alert(assignment.name(), text);
        }
        self.missing.remove(&assignment.number);
        let mut replica = StreamReplica::new(Arc::clone(&assignment), ReplicaStage::Unreplicated);
        if member_id.is_some() || !is_founder && assignment.group > 0 {
            let new_stream = streams[key]
                .recovered_stream()
                .expect("the stream was just created");
            new_stream.start_following(assignment.group);
            let member_id = member_id.unwrap_or_else(|| context.rng.next_u64() | 1);
            let identity = Identity {
                cluster: known_peers.cluster,
                group: assignment.group,
                member: member_id,
            };
            let raft_log = new_raft_log(&assignment);
            let group = Group::new(
                identity,
                known_peers.me,
                Members::default(),
                raft_log,
                context.rng.next_u64(),
            );
            replica.stage = ReplicaStage::Member;
            replica.member = Some(Replica::new(group, context.rng.next_u64()));
        } else {
            context.restore_definitions(&mut streams[key]);
        }
        self.attach(context, key, replica);
    }

    fn record_missing(
        &mut self,
        context: &mut HostContext,
        assignment: Arc<Assignment>,
        error: ApiError,
    ) {
        let name = assignment.name().to_owned();
        let text = format!("cannot begin: {}", error.description);
        if self
            .missing
            .insert(assignment.number, (assignment, error))
            .is_none()
        {
            context.responder.raise_alert(&name, &text);
        }
    }

    pub(super) fn create_missing(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let now = context.responder.time.now;
        if self.retry_create_at > now {
            return;
        }
        self.retry_create_at = MonoTime::NEVER;
        let retryable = self
            .missing
            .values()
            .filter(|(_, error)| error.err_code != STREAM_OFFLINE.err_code);
        for assignment in retryable
            .map(|(assignment, _)| Arc::clone(assignment))
            .collect::<Vec<_>>()
        {
            self.create(streams, context, assignment, None);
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
        context.interests.set_with_kind(
            InterestKind::System,
            (key, SubscriptionRole::Frames),
            &[subject],
        );
        // `true` means that the replica has arrived on this host.
        let placement_change = (replica.assignment.number, true);
        context
            .cluster_mut()
            .placement_changes
            .push_back(placement_change);
        self.insert(key, replica);
        context.scheduler.busy.push(key);
    }

    /// Removes a replica's files. If `replacement_id` is set, a new replica with that member id
    /// replaces it.
    pub(in crate::host) fn remove_replica(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        replacement_id: Option<u64>,
    ) {
        let replica = &mut self[key];
        replica.replacement_id = replacement_id;
        if !matches!(
            streams[key].state,
            SlotState::Deleting(_) | SlotState::Deleted
        ) {
            // Stop serving while still a member, so that the replica keeps listening for messages
            // in flight.
            replica.set_serving(&mut streams.view(key, context), false);
            let member_log = replica
                .member
                .take()
                .and_then(|mut it| it.group.raft_log.take());
            replica.reads.reject_all(&mut context.responder);
            replica.reject_consistent_gets(context);
            for pull in replica.hold_responses(&mut streams.view(key, context)) {
                context.end_pull(&pull);
            }
            streams[key].serves_reads = false;
            context.interests.set((key, SubscriptionRole::Frames), &[]);
            replica.spare_log = member_log
                .map(Box::new)
                .or_else(|| replica.spare_log.take());
            replica.spare_log.iter_mut().for_each(|log| log.delete());
            replica.stage = ReplicaStage::Unreplicated;
            replica.rollback = None;
            replica.leader_state = LeaderState::default();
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
        match replica.replacement_id {
            Some(member_id) => {
                self.create(
                    streams,
                    context,
                    Arc::clone(&replica.assignment),
                    Some(member_id),
                );
                if let Some(key) = streams.key_of(StreamId(replica.assignment.number)) {
                    self[key].founded_group = replica.founded_group;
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
    fn reassign(&mut self, view: &mut StreamView<'_>, assignment: Arc<Assignment>) -> bool {
        if let Some(member) = self
            .member
            .as_mut()
            .filter(|_| assignment.wanted != self.assignment.wanted)
        {
            member
                .group
                .handle_peers_changed(view.context.responder.time.now);
            if member.group.is_leader() {
                member.group.invite(&assignment.wanted);
            }
        }
        if assignment.wanted != self.assignment.wanted {
            self.membership_changed_at = Some(Time::since_epoch(view.context.responder.time.wall));
        }
        self.assignment = assignment;
        self.next_report_at = MonoTime::ZERO;
        view.context.scheduler.busy.push(view.key);
        std::mem::take(&mut self.is_abandoned)
    }

    /// Stops serving, but keeps the files. Returns `false` if the replica was already abandoned.
    fn abandon(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) -> bool {
        let is_newly_abandoned = !std::mem::replace(&mut self.is_abandoned, true);
        if is_newly_abandoned {
            self.resign(view);
            self.update_subscriptions(view, clients);
            let name = view.slot.name.clone();

            let text = "is not loaded, and its files are kept: the cluster metadata does not assign it to this server";
            view.context.responder.raise_alert(&name, text);
        }
        is_newly_abandoned
    }
}

/// Creates the on-disk Raft log of a replica. Returns `None` for a memory stream.
pub(super) fn new_raft_log(assignment: &Assignment) -> Option<RaftLog> {
    (assignment.config.storage == Storage::File).then(|| RaftLog::new(assignment.number))
}

impl ClusterContext {
    fn report_removal(&mut self, number: u64) {
        self.definitions.remove(&number);
        // `false` means that the replica has left this host.
        self.placement_changes.push_back((number, false));
        self.events.push_back(HostEvent::Removed(number));
    }
}
