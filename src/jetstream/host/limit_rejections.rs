//! Logs and counts what an account's streams reject because a limit is reached. *Control path.*

use super::context::HostContext;
use super::failed::reject_message;
use super::interests::SubscriptionRole;
use super::rejections::Limit;
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::api::Call;
use crate::capacity::Shortage;
use crate::config::Storage;
use crate::errors::STREAM_TOO_MANY_REQUESTS;
use crate::interest::InterestId;
use crate::stream::service::{Service, Traffic};
use crate::stream::{Publication, StreamSubscription};
use trunkline_base::failures::Outcome;
use trunkline_base::subject::relayed;

/// The response to a pull request or a direct get that does not fit in the queue.
pub(super) const TOO_MANY_REQUESTS: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";

impl HostContext {
    /// Records `count` rejections by a stream with this storage type.
    #[cold]
    pub(super) fn record_shortage(&mut self, shortage: Shortage, storage: Storage, count: u64) {
        let limit = match (shortage, storage) {
            (Shortage::Assets, _) => Limit::Assets,
            (Shortage::Account, Storage::Memory) => Limit::AccountMemory,
            (Shortage::Account, Storage::File) => Limit::AccountFiles,
            // Running out of index memory is also reported as a server shortage.
            (Shortage::Server, _) if self.usage.index.allowance() == 0 => Limit::Index,
            (Shortage::Server, _) => Limit::for_server(storage),
        };
        let line = limit.log_line(&self.responder.account);
        self.rejections.record(limit, count, line);
    }

    /// Logs that a replica with this storage type has stopped storing messages.
    #[cold]
    pub(super) fn log_stopped_replica(&mut self, storage: Storage, is_disk_full: bool) {
        let limit = Limit::for_server(storage);
        let cause = if is_disk_full && storage == Storage::File {
            "the disk is full".to_owned()
        } else {
            format!("{} is reached", limit.name())
        };
        let line = format!(
            "JetStream resource limits exceeded for server: {cause}, so replicas of account {:?} \
             on this server cannot store more messages",
            self.responder.account
        );
        // No message was rejected, so this only logs the line.
        self.rejections.record(limit, 0, line);
    }
}

impl StreamView<'_> {
    /// Records `count` rejections by an open stream. If other servers are the ones out of space,
    /// the log line names them.
    #[cold]
    pub(super) fn record_shortage(&mut self, shortage: Shortage, storage: Storage, count: u64) {
        let context = &mut *self.context;
        let local_free = context.responder.server.capacity.pool(storage).free();

        let is_store_limit = shortage == Shortage::Server && context.usage.index.allowance() > 0;
        let tighter_claim = self.slot.as_open().and_then(|open| {
            let claim = open.claim.as_ref()?;
            let bytes = open.stream.log().bytes();
            (is_store_limit && claim.majority_free_space(bytes).store < local_free)
                .then_some((claim, bytes))
        });
        let Some((claim, bytes)) = tighter_claim else {
            return context.record_shortage(shortage, storage, count);
        };

        let limit = Limit::for_server(storage);
        let peers = claim.tightest_peers(bytes);
        let names: Vec<String> = peers.map(|peer| context.known_peers().name(peer)).collect();
        let line = format!(
            "JetStream resource limits exceeded for server: {} is reached on {}, so messages of \
             account {:?} are rejected",
            limit.name(),
            names.join(" and "),
            context.responder.account
        );
        context.rejections.record(limit, count, line);
    }

    /// Records `count` rejections by a stream whose backlog is full.
    #[cold]
    pub(super) fn record_backlog_rejections(&mut self, count: u64) {
        let line = self.log_line("is rejecting messages: its backlog is full");
        self.context.rejections.record(Limit::Backlog, count, line);
    }
}

impl StreamHost {
    /// Rejects a message because a queue is full.
    #[cold]
    pub(super) fn reject_busy(&mut self, id: InterestId, message: &Publication<'_>) {
        let (key, role) = match self.context.interests.get(id) {
            None => return self.handle_late_message(id, message),
            Some((key, SubscriptionRole::Orphans)) => {
                return self.context.handle_orphaned_request(key, message);
            }
            Some((_, SubscriptionRole::Frontend)) => {
                if let Some(to) = relayed::parse(message.subject.as_bytes()) {
                    return self.context.relay().handle_dropped_response(&to);
                }

                let responder = &mut self.context.responder;
                if let Some(call) =
                    Call::parse(&responder.without_domain(message.subject.as_bytes()))
                {
                    responder.reject(&call, message.reply, STREAM_TOO_MANY_REQUESTS);
                }
                return;
            }
            // Raft frames can be dropped, because they are resent. Requests for a leader never get
            // here, because the session's queue does not reject them.
            Some((_, role)) if role.is_cluster_only() => return,
            Some(purpose) => purpose,
        };

        if matches!(
            role,
            SubscriptionRole::Requested(
                StreamSubscription::Feed(_) | StreamSubscription::FeedResponses(_)
            )
        ) {
            // The mirror or source detects the gap, and requests the messages again.
            return;
        }

        self.view(key).record_backlog_rejections(1);
        if let SubscriptionRole::Requested(StreamSubscription::Service(subscription)) = role
            && !subscription.traffic.is_rejected_with_status()
        {
            let failure =
                crate::failures::from_error(Outcome::RejectedRequest, &STREAM_TOO_MANY_REQUESTS);
            return self.context.responder.failures.add(failure);
        }

        match (role, self.streams[key].config()) {
            (SubscriptionRole::Messages, Some(config)) => {
                let error = STREAM_TOO_MANY_REQUESTS;
                reject_message(&mut self.context.responder, config, message, error);
            }
            (
                SubscriptionRole::Acks
                | SubscriptionRole::FlowControl
                | SubscriptionRole::AcksV2
                | SubscriptionRole::FlowControlV2,
                _,
            ) => {
                // Any other response would confirm the ack.
                self.view(key).send_no_responders(message);
            }
            _ => self
                .context
                .responder
                .respond(message.reply, TOO_MANY_REQUESTS, b""),
        }
    }

    /// The bytes queued for the stream behind subscription `id`, if that subscription is for the
    /// stream's subjects, its direct gets, or publishes to its service. Otherwise 0.
    pub(super) fn waiting_bytes(&self, id: InterestId) -> u64 {
        let key = match self.context.interests.get(id) {
            Some((key, SubscriptionRole::Messages)) => key,
            Some((key, SubscriptionRole::DirectGets | SubscriptionRole::OriginGets)) => {
                let open = self.streams[key].as_open();
                let replica_bytes = (self.replicas.as_ref())
                    .map_or(0, |replicas| replicas[key].queued_read_bytes());
                return open.map_or(0, |open| open.stream.queued_read_bytes()) + replica_bytes;
            }
            Some((key, SubscriptionRole::Requested(StreamSubscription::Service(subscription))))
                if subscription.traffic == Traffic::Publishes =>
            {
                let service = self.streams[key]
                    .as_open()
                    .and_then(|open| open.stream.service());
                return service.map_or(0, Service::waiting_bytes);
            }
            _ => return 0,
        };

        let slot = &self.streams[key];
        // Publishers to a failing log get errors, and should not be paused while waiting for them.
        let open = slot
            .as_open()
            .filter(|open| open.stream.log().write_error().is_none());
        let backpressure_bytes = self
            .replicas
            .as_ref()
            .map_or(0, |replicas| replicas[key].backpressure_bytes());
        slot.backlog.bytes() as u64
            + open.map_or(0, |open| open.stream.waiting_bytes() + backpressure_bytes)
    }
}
