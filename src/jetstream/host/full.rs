//! Logs and counts what an account's streams reject because a limit is reached. *Control path.*

use super::context::HostContext;
use super::failed::refuse_message;
use super::interests::Role;
use super::refusals::Limit;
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

/// The response to a pull request or a direct get that does not fit in the queue.
pub(super) const TOO_MANY_REQUESTS: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";

impl HostContext {
    /// Records `count` rejections by a stream with this storage type.
    #[cold]
    pub(super) fn note_shortage(&mut self, shortage: Shortage, storage: Storage, count: u64) {
        let limit = match (shortage, storage) {
            (Shortage::Assets, _) => Limit::Assets,
            (Shortage::Account, Storage::Memory) => Limit::AccountMemory,
            (Shortage::Account, Storage::File) => Limit::AccountFiles,
            // Running out of index memory is also reported as a server shortage.
            (Shortage::Server, _) if self.usage.index.allowance() == 0 => Limit::Index,
            (Shortage::Server, _) => Limit::of_server(storage),
        };
        let line = limit.line(&self.responder.account);
        self.refusals.note(limit, count, line);
    }

    /// Logs that a replica with this storage type has stopped storing messages.
    #[cold]
    pub(super) fn note_stopped_replica(&mut self, storage: Storage, is_disk: bool) {
        let limit = Limit::of_server(storage);
        let cause = if is_disk && storage == Storage::File {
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
        self.refusals.note(limit, 0, line);
    }
}

impl StreamView<'_> {
    /// Records `count` rejections by an open stream. If other servers are the ones out of space,
    /// the log line names them.
    #[cold]
    pub(super) fn note_shortage(&mut self, shortage: Shortage, storage: Storage, count: u64) {
        let context = &mut *self.context;
        let capacity = &context.responder.server.capacity;
        let own = match storage {
            Storage::Memory => capacity.memory.free(),
            Storage::File => capacity.storage.free(),
        };
        let is_of_store = shortage == Shortage::Server && context.usage.index.allowance() > 0;
        let open = self.slot.as_open().filter(|_| is_of_store);
        let claim = open.and_then(|it| Some((it.claim.as_ref()?, it.stream.log().bytes())));
        let Some((claim, bytes)) = claim.filter(|(it, bytes)| it.majority_room(*bytes).store < own)
        else {
            return context.note_shortage(shortage, storage, count);
        };
        let limit = Limit::of_server(storage);
        let peers = claim.tightest_peers(bytes);
        let names: Vec<String> = peers.map(|it| context.known_peers().name(it)).collect();
        let line = format!(
            "JetStream resource limits exceeded for server: {} is reached on {}, so messages of \
             account {:?} are rejected",
            limit.name(),
            names.join(" and "),
            context.responder.account
        );
        context.refusals.note(limit, count, line);
    }

    /// Records `count` rejections by a stream whose backlog is full.
    #[cold]
    pub(super) fn note_backlog_refusals(&mut self, count: u64) {
        let stream = &self.slot.name;
        let account = &self.context.responder.account;
        let line = format!(
            "JetStream stream {stream:?} of account {account:?} is rejecting messages: its backlog \
             is full"
        );
        self.context.refusals.note(Limit::Backlog, count, line);
    }
}

impl StreamHost {
    /// Rejects a message because a queue is full.
    #[cold]
    pub(super) fn refuse_busy(&mut self, id: InterestId, message: &Publication<'_>) {
        let (key, role) = match self.context.interests.get(id) {
            None => return self.handle_late_message(id, message),
            Some((key, Role::Orphans)) => {
                return self.context.handle_orphaned_request(key, message);
            }
            Some((_, Role::Front)) => {
                let responder = &mut self.context.responder;
                if let Some(call) = Call::of(&responder.without_domain(message.subject.as_bytes()))
                {
                    responder.refuse(&call, message.reply, STREAM_TOO_MANY_REQUESTS);
                }
                return;
            }
            // Raft frames can be dropped, because they are resent. Requests for a leader never get
            // here, because the session's queue does not reject them.
            Some((_, role)) if role.is_of_cluster() => return,
            Some(known) => known,
        };
        if matches!(
            role,
            Role::Requested(StreamSubscription::Feed(_) | StreamSubscription::FeedAnswers(_))
        ) {
            // The mirror or source detects the gap, and requests the messages again.
            return;
        }
        self.view(key).note_backlog_refusals(1);
        if let Role::Requested(StreamSubscription::Service(it)) = role
            && !it.traffic.is_refused_with_status()
        {
            let failure =
                crate::failures::of_error(Outcome::RefusedRequest, &STREAM_TOO_MANY_REQUESTS);
            return self.context.responder.failures.add(failure);
        }
        match self.streams[key].config() {
            Some(config) if role == Role::Messages => {
                let error = STREAM_TOO_MANY_REQUESTS;
                refuse_message(&mut self.context.responder, config, message, error);
            }
            _ if matches!(
                role,
                Role::Acks | Role::FlowControl | Role::NewerAcks | Role::NewerFlowControl
            ) =>
            {
                // Any other response would confirm the ack.
                self.view(key).no_responders(message);
            }
            _ => self
                .context
                .responder
                .answer(message.reply, TOO_MANY_REQUESTS, b""),
        }
    }

    /// The bytes queued for the stream behind subscription `id`, if that subscription is for the
    /// stream's subjects, its direct gets, or publishes to its service. Otherwise 0.
    pub(super) fn waiting_bytes(&self, id: InterestId) -> u64 {
        let key = match self.context.interests.get(id) {
            Some((key, Role::Messages)) => key,
            Some((key, Role::DirectGets | Role::GetsOfOrigin)) => {
                let open = self.streams[key].as_open();
                let of_replica =
                    (self.replicas.as_ref()).map_or(0, |all| all[key].awaited_read_bytes());
                return open.map_or(0, |open| open.stream.awaited_read_bytes()) + of_replica;
            }
            Some((key, Role::Requested(StreamSubscription::Service(it))))
                if it.traffic == Traffic::Publishes =>
            {
                let service = self.streams[key]
                    .as_open()
                    .and_then(|it| it.stream.service());
                return service.map_or(0, Service::waiting_bytes);
            }
            _ => return 0,
        };
        let slot = &self.streams[key];
        // Publishers to a failing log get errors, and should not be paused while waiting for them.
        let open = slot
            .as_open()
            .filter(|open| open.stream.log().fault().is_none());
        let awaited = self
            .replicas
            .as_ref()
            .map_or(0, |all| all[key].awaited_bytes());
        slot.backlog.bytes() as u64 + open.map_or(0, |open| open.stream.waiting_bytes() + awaited)
    }
}
