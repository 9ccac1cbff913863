//! Handles the commands of the server's coordinator, which start and remove local replicas as the
//! cluster's catalog requires. *Control path.*

use super::stages::is_founder;
use super::{ClusterContext, LeaderState, ReplicaStage, Replicas, StreamReplica};
use crate::advisory::Action;
use crate::api;
use crate::capacity::AccountCapacity;
use crate::cluster::messages::{HostCommand, HostEvent, RecoveredFiles};
use crate::cluster::{Assignment, Phase, subjects};
use crate::config::{AccountLimits, Storage};
use crate::consumer::Interest;
use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::host::context::HostContext;
use crate::host::deletions::DeletionReply;
use crate::host::interests::SubscriptionRole;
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
use trunkline_consensus::{Members, RaftLog};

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
                Some(key) => self.handle_remove_command(streams, context, key, is_deleted, clients),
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

    /// Removes a replica. `is_deleted` means that the whole stream was deleted, rather than moved
    /// or scaled down.
    fn handle_remove_command(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        is_deleted: bool,
        clients: &mut dyn Interest,
    ) {
        let mut view = streams.view(key, context);
        if is_deleted {
            view.context.record_deletion(view.slot);
        }

        if is_deleted && view.slot.is_serving {
            view.publish_advisory(Action::Delete, clients);
            view.record_deletion(None);
            view.stop_background_for_deletion();
        } else if !is_deleted && self[key].member.is_some() {
            // Another server may already be leader, and may have received the same messages.
            self[key].set_serving(&mut view, false);
            self[key].finish_resignation(context, Vec::new());
        }
        self.remove_replica(streams, context, key, None);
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
            .map(|member| RaftLog::recovered(assignment.number, &member))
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
        let is_new = assignment.phase == Phase::Creating;
        let is_founder = is_new && is_founder(&assignment, context.known_peers());
        let has_lost_files = assignment.group == 0
            && assignment.phase == Phase::Ready
            && assignment.config.storage == Storage::File;
        let restore_reply = match &assignment.restore_for {
            Some(reply) if is_founder => Some(&reply.0[..]),
            _ => None,
        };

        streams.free_name(assignment.name());
        let id = StreamId(assignment.number);
        let key = match streams.create(context, id, assignment.entry(), is_new) {
            Ok(key) => key,
            Err(error) => {
                if let Some(reply) = restore_reply {
                    let response = Err::<api::RestoreResponse, _>(error.clone());
                    let payload = api::serialize_response(api::RESTORE_RESPONSE_TYPE, response);
                    context.responder.respond(reply, b"", &payload);
                }
                if is_founder {
                    context.report_failed_creation(&assignment, error.clone());
                }
                self.missing.insert(assignment.number, (assignment, error));
                self.retry_create_at = context.responder.time.now.after(CREATE_RETRY_INTERVAL);
                return;
            }
        };

        if let Some((reply, new_stream)) = restore_reply.zip(streams[key].recovered_stream()) {
            new_stream.begin_restore(reply, context.responder.time);
        }
        if has_lost_files && let Some(new_stream) = streams[key].recovered_stream() {
            new_stream.record_lost_files(assignment.reached, context.responder.time);
            let text =
                "restarts empty: its only replica was on this server, and its files are missing";
            context.responder.raise_alert(assignment.name(), text);
        }

        self.missing.remove(&assignment.number);
        let mut replica = StreamReplica::new(Arc::clone(&assignment), ReplicaStage::Unreplicated);
        if member_id.is_some() || !is_founder && assignment.group > 0 {
            let new_stream = streams[key].stream_mut();
            new_stream.start_following(assignment.group);
            let member_id = member_id.unwrap_or_else(|| context.rng.next_u64() | 1);
            let raft_log = new_raft_log(&assignment);
            let group =
                context.new_group(assignment.group, member_id, Members::default(), raft_log);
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
        let retryable: Vec<_> = self
            .missing
            .values()
            .filter(|(_, error)| error.err_code != STREAM_OFFLINE.err_code)
            .map(|(assignment, _)| Arc::clone(assignment))
            .collect();
        for assignment in retryable {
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
        context.subscribe(key, SubscriptionRole::Frames, &[subject]);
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
        if matches!(
            streams[key].state,
            SlotState::Deleting(_) | SlotState::Deleted
        ) {
            return;
        }

        // Stop serving while still a member, so that the replica keeps listening for messages in
        // flight.
        replica.set_serving(&mut streams.view(key, context), false);
        let member_log = replica
            .member
            .take()
            .and_then(|mut member| member.group.raft_log.take());

        // Release the clients that are waiting.
        replica.reads.reject_all(&mut context.responder);
        replica.reject_consistent_gets(context);
        for pull in replica.hold_responses(&mut streams.view(key, context)) {
            context.responder.end_pull(&pull);
        }
        streams[key].serves_reads = false;
        context.subscribe(key, SubscriptionRole::Frames, &[]);

        if let Some(raft_log) = member_log {
            replica.spare_log = Some(Box::new(raft_log));
        }
        if let Some(raft_log) = &mut replica.spare_log {
            raft_log.delete();
        }
        replica.stage = ReplicaStage::Unreplicated;
        replica.rollback = None;
        replica.leader_state = LeaderState::default();
        streams.delete(context, key, DeletionReply::default());
    }

    /// Handles the completed removal of a replica.
    pub(in crate::host) fn handle_removal(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
    ) {
        let replica = self.remove(key);
        let number = replica.assignment.number;
        if replica.replacement_id.is_none() {
            return context.cluster_mut().report_removal(number);
        }

        let assignment = Arc::clone(&replica.assignment);
        self.create(streams, context, assignment, replica.replacement_id);
        if let Some(key) = streams.key_of(StreamId(number)) {
            self[key].founded_group = replica.founded_group;
        }
    }
}

impl StreamReplica {
    /// Applies a new assignment. Returns whether the replica had been abandoned.
    fn reassign(&mut self, view: &mut StreamView<'_>, assignment: Arc<Assignment>) -> bool {
        if assignment.wanted != self.assignment.wanted {
            let time = view.context.responder.time;
            self.membership_changed_at = Some(Time::since_epoch(time.wall));
            if let Some(Replica { group, .. }) = &mut self.member {
                group.handle_peers_changed(time.now);
                if group.is_leader() {
                    group.invite(&assignment.wanted);
                }
            }
        }

        self.assignment = assignment;
        self.next_report_at = MonoTime::ZERO;
        view.context.scheduler.busy.push(view.key);
        std::mem::take(&mut self.is_abandoned)
    }

    /// Stops serving, but keeps the files. Returns `false` if the replica was already abandoned.
    fn abandon(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) -> bool {
        if self.is_abandoned {
            return false;
        }

        self.is_abandoned = true;
        self.resign(view);
        self.update_subscriptions(view, clients);
        let text = "is not loaded, and its files are kept: the cluster metadata does not assign it \
                    to this server";
        view.context.responder.raise_alert(&view.slot.name, text);
        true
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
