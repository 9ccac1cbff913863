//! Handles requests at a host (the part that runs an account's streams on one shard). These are
//! pull requests, direct gets, and the API requests that the account's frontend forwards. *Control
//! path, except for pull requests and direct gets.*

use super::context::HostContext;
use super::deletions::DeletionReply;
use super::failed::OFFLINE_STATUS;
use super::interests::SubscriptionRole;
use super::messages::{
    ForwardReason, ForwardedRequest, RECEIVED_REPORT_BYTES, StreamChange, ToFrontend, ToHost,
};
use super::open_stream::OpenStream;
use super::slot::{BacklogItem, SlotState, StreamSlot};
use super::stream_host::StreamHost;
use super::table::StreamTable;
use super::view::StreamView;
use crate::account_directory::fits_directory_name;
use crate::advisory::Action;
use crate::api::{Call, Kind};
use crate::capacity::Shortage;
use crate::catalog::{Entry, success_response};
use crate::config::{Storage, StreamConfig, estimate_memory};
use crate::consumer::Interest;
use crate::errors::{
    ApiError, INSUFFICIENT_RESOURCES, INVALID_JSON, STREAM_CREATE, STREAM_NAME_IN_USE,
    STREAM_NOT_FOUND, STREAM_TOO_MANY_REQUESTS,
};
use crate::history::{Actor, Changes, changed_fields};
use crate::ids::StreamId;
use crate::stream::{Publication, Request, Stream};
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_log::{Log, StreamDirectory};
use trunkline_protocols::events::client_info::ClientInfo;

/// Maximum size of a request. Parsing, storing and returning a configuration of this size takes
/// about 10 ms, and cannot be interrupted. nats-server accepts up to `max_payload`.
pub(super) const REQUEST_BYTES_MAX: usize = 256 << 10;

impl StreamHost {
    pub(super) fn handle_host_message(&mut self, message: ToHost, clients: &mut dyn Interest) {
        // The previous request may have used a lot of memory, so bring the shared accounting up to
        // date first.
        self.context.usage.assets.settle();

        match message {
            ToHost::Change(id, change) => {
                if let Some(is_applied) = self.apply_change(id, change, clients) {
                    self.context
                        .send_to_frontend(ToFrontend::Changed { is_applied });
                }
            }
            ToHost::Command(command) => self.handle_coordinator_command(command, clients),
            ToHost::Move(id, step) => {
                let replicas = self.replicas.as_deref_mut();
                self.moves
                    .handle_step(&mut self.streams, &mut self.context, replicas, id, step)
            }
            ToHost::ShareGets(id, is_shared) => {
                if let Some(key) = self.streams.key_of(id) {
                    self.view(key).share_gets(is_shared);
                }
            }
            ToHost::Forward(id, reason, request) => {
                self.handle_forwarded(id, reason, request, clients)
            }
            ToHost::Rename(id, entry) => self.rename(id, *entry),
            ToHost::GetStats { number, streams } => self.handle_stats_request(number, streams),
        }
    }

    fn handle_forwarded(
        &mut self,
        id: StreamId,
        reason: ForwardReason,
        request: ForwardedRequest,
        clients: &mut dyn Interest,
    ) {
        let bytes = request.message.size();
        self.received_bytes += bytes;
        if self.received_bytes >= RECEIVED_REPORT_BYTES {
            let received = std::mem::take(&mut self.received_bytes);
            self.context
                .send_to_frontend(ToFrontend::Received(received));
        }

        let error = match self.streams.key_of(id) {
            Some(key) if self.streams[key].is_open() || !self.view(key).load_or_wait() => {
                return self.view(key).dispatch_forwarded(reason, request, clients);
            }
            Some(key) if self.backlog_has_capacity(key, bytes) => {
                return self.enqueue(key, BacklogItem::Forwarded(reason, request), bytes);
            }
            Some(key) => {
                self.view(key).record_backlog_rejections(1);
                STREAM_TOO_MANY_REQUESTS
            }
            // An account purge has removed the stream.
            None => STREAM_NOT_FOUND,
        };

        self.context.reject_forwarded(&request, error);
        if reason == ForwardReason::Load {
            let subject = request.plain_subject(&self.context.responder);
            let name = parse_call(&subject).stream.to_owned();
            self.context
                .send_to_frontend(ToFrontend::Rejected(id, name));
        }
    }

    /// Applies a change that the catalog has decided. Returns whether it succeeded, or `None` if
    /// that is not known yet.
    fn apply_change(
        &mut self,
        id: StreamId,
        change: StreamChange,
        clients: &mut dyn Interest,
    ) -> Option<bool> {
        let mut changes = Changes::default();
        let (result, action, request) = match change {
            StreamChange::Create(entry, capacity, request) => {
                self.context.usage.join(&self.context.limits, &capacity);
                let result = self.streams.create(&mut self.context, id, *entry, true);
                (result, Action::Create, request)
            }
            StreamChange::Update(config, request) => {
                let key = self.streams.key_of(id);
                if let Some(open) = key.and_then(|key| self.streams[key].as_open()) {
                    changes = changed_fields(open.stream.config(), &config);
                }
                (self.update(id, *config), Action::Update, request)
            }
            StreamChange::Delete(request) => {
                self.delete_stream(id, request.as_ref(), clients);
                return Some(true);
            }
            StreamChange::Move(target) => {
                // If the move starts, the new host confirms it later. Otherwise it has failed.
                let context = &mut self.context;
                let has_started =
                    self.moves
                        .handle_approval(&mut self.streams, context, id, target, None);
                return if has_started { None } else { Some(false) };
            }
        };

        match result {
            Ok(key) => {
                self.view(key).record_change(&request, changes);
                self.view(key).respond_with_info(&request, true);
                self.view(key).publish_advisory(action, clients);
                Some(true)
            }
            Err(error) => {
                self.context.reject_forwarded(&request, error);
                Some(false)
            }
        }
    }

    pub(super) fn update(&mut self, id: StreamId, config: StreamConfig) -> Result<u32, ApiError> {
        let key = self.streams.key_of(id).ok_or(STREAM_NOT_FOUND)?;
        let SlotState::Open(open) = &mut self.streams[key].state else {
            unreachable!("the catalog updates only streams that are open");
        };
        if open.stream.is_restoring() {
            return Err(STREAM_NOT_FOUND);
        }

        open.stream
            .set_memory_allowance(self.context.usage.assets.for_stream());
        open.stream.update(config)?;
        let subjects = open.stream.config().served_subjects();
        self.context
            .subscribe(key, SubscriptionRole::Messages, subjects);
        Ok(key)
    }

    fn delete_stream(
        &mut self,
        id: StreamId,
        request: Option<&ForwardedRequest>,
        clients: &mut dyn Interest,
    ) {
        let deletion_reply = request.map_or_else(DeletionReply::default, |request| {
            let responder = &mut self.context.responder;
            let subject = request.plain_subject(responder);
            let reply = request.start_response(responder);
            DeletionReply {
                subject: reply.into(),
                payload: success_response(&parse_call(&subject)),
                is_error: false,
            }
        });

        let Some(key) = self.streams.key_of(id) else {
            // An account purge has removed the stream.
            let DeletionReply {
                subject, payload, ..
            } = deletion_reply;
            return self.context.responder.respond(&subject, b"", &payload);
        };

        self.view(key).stop_background_for_deletion();
        self.moves.cancel(&mut self.streams, &mut self.context, key);
        self.context.record_deletion(&self.streams[key]);
        self.view(key)
            .record_deletion(request.and_then(|request| request.actor.as_deref()));
        self.view(key).publish_consumer_deletions(clients);
        self.streams.delete(&mut self.context, key, deletion_reply);
        self.retry_stats_requests();

        self.view(key).publish_advisory(Action::Delete, clients);
    }
}

impl StreamView<'_> {
    /// Passes a forwarded request to its stream, or rejects it if the stream is not open.
    pub(super) fn dispatch_forwarded(
        &mut self,
        reason: ForwardReason,
        request: ForwardedRequest,
        clients: &mut dyn Interest,
    ) {
        let message = request.message.as_publication();
        match reason {
            ForwardReason::Request => {
                let audit_client = request.audit_client.as_deref();
                self.handle_request_as(request.actor.as_deref(), &message, audit_client, clients);
            }
            // Outside a cluster, nats-server also sets `did_create` for a stream that already
            // existed.
            ForwardReason::Describe => self.respond_with_info(&request, true),
            ForwardReason::Load => {
                self.report_open();
                let id = self.slot.id;
                self.context
                    .send_to_frontend(ToFrontend::Returned(id, request));
            }
        }
    }

    /// Like [`StreamView::handle_request`], and attributes the resulting history events to `actor`.
    pub(super) fn handle_request_as(
        &mut self,
        actor: Option<&Actor>,
        message: &Publication<'_>,
        audit_client: Option<&ClientInfo>,
        clients: &mut dyn Interest,
    ) {
        self.set_requester(actor);
        self.handle_request(message, audit_client, clients);
        self.set_requester(None);
    }

    /// Passes a request to its stream.
    pub(super) fn handle_request(
        &mut self,
        message: &Publication<'_>,
        audit_client: Option<&ClientInfo>,
        clients: &mut dyn Interest,
    ) {
        let responder = &mut self.context.responder;
        let subject = responder.without_domain(message.subject.as_bytes());
        let Some(call) = Call::parse(&subject) else {
            return;
        };
        if message.payload.len() > REQUEST_BYTES_MAX {
            return responder.respond(message.reply, b"NATS/1.0 400 Bad Request\r\n\r\n", b"");
        }

        responder
            .meter
            .count(message.payload.len() * cost::JSON_BYTE);
        let request = Request {
            call,
            reply: &responder.response_subject(message, audit_client),
            headers: message.headers,
            body: message.payload,
        };

        let slot = &mut *self.slot;
        let Some(open) = slot.as_available_mut() else {
            return if call.is_served_by_asset() {
                responder.respond_to_call(Some(&call), request.reply, OFFLINE_STATUS, b"")
            } else {
                responder.reject(&call, request.reply, unavailable_error(slot))
            };
        };

        let stream = &mut open.stream;
        stream.set_memory_allowance(self.context.usage.assets.for_stream());
        // Whether the stream or its consumer would have a subscription for this request in
        // nats-server.
        let has_responder = match call.kind {
            Kind::DirectGet | Kind::DirectGetLast
                if !stream.config().allow_direct && !stream.config().mirror_direct =>
            {
                false
            }
            Kind::ConsumerNext => {
                stream
                    .dispatcher()
                    .handle_pull_request(&request, responder.time, clients)
            }
            _ => {
                let rejections_before = stream.rejected_requests();
                stream.handle_request(&request, responder.time, clients);
                responder.count_rejections(&call, stream.rejected_requests() - rejections_before);
                true
            }
        };

        if !has_responder {
            self.send_no_responders(message);
        }
        self.touch();
    }

    /// Responds with the stream's current state. A new stream that is being restored starts waiting
    /// for its backup instead.
    pub(super) fn respond_with_info(&mut self, request: &ForwardedRequest, is_change: bool) {
        let slot = &mut *self.slot;
        let Some(open) = slot.as_available_mut() else {
            let error = if slot.as_open().is_some() {
                STREAM_NAME_IN_USE
            } else {
                unavailable_error(slot)
            };
            return self.context.reject_forwarded(request, error);
        };

        let responder = &mut self.context.responder;
        let subject = request.plain_subject(responder);
        let reply = request.start_response(responder);
        let call = parse_call(&subject);
        if call.kind == Kind::Restore {
            open.stream.begin_restore(&reply, responder.time);
            self.subscribe(SubscriptionRole::Messages, &[]);
        } else {
            open.stream
                .respond_to_change(&call, &reply, is_change, responder.time);
        }
        self.touch();
    }
}

impl HostContext {
    fn reject_forwarded(&mut self, request: &ForwardedRequest, error: ApiError) {
        let subject = request.plain_subject(&self.responder);
        let reply = request.start_response(&mut self.responder);
        self.responder.reject(&parse_call(&subject), &reply, error);
    }
}

impl StreamTable {
    /// Creates a stream. The memory limit applies only if `is_new`, and not to an additional
    /// replica of a stream that already exists.
    pub(super) fn create(
        &mut self,
        context: &mut HostContext,
        id: StreamId,
        entry: Entry,
        is_new: bool,
    ) -> Result<u32, ApiError> {
        let Entry { config, created } = entry;
        if !context.usage.has_disk_for(config.storage) {
            return Err(INSUFFICIENT_RESOURCES);
        }
        if is_new && estimate_memory(&config) as u64 > context.usage.assets.allowance() {
            context.record_shortage(Shortage::Assets, config.storage, 1);
            return Err(INSUFFICIENT_RESOURCES);
        }

        let account = &*context.responder.account;
        let seed = context.rng.next_u64();
        let log = match config.storage {
            Storage::Memory => Log::in_memory(config.first_seq, seed),
            Storage::File if !fits_directory_name(account) => {
                let reason = "error creating store for stream: the name of the account is too long";
                return Err(STREAM_CREATE.with(reason));
            }
            Storage::File => {
                let directory = StreamDirectory {
                    account: account.to_owned(),
                    stream: config.name.clone(),
                    number: id.0,
                };
                let mut log = Log::in_files(Arc::new(directory), config.first_seq, seed);
                context.responder.server.capacity.tune(&mut log);
                log
            }
        };

        let name = config.name.clone();
        let subjects = config.served_subjects().to_vec();
        let server = Arc::clone(&context.responder.server);
        let seed = context.rng.next_u64();
        let mut stream = Stream::new(Arc::clone(&server), config, created, log, seed);
        stream.set_limits(context.limits, server);
        stream.attach_service(context.services);
        let mut slot =
            StreamSlot::new(id, name, SlotState::Open(Box::new(OpenStream::new(stream))));
        slot.is_reported_open = true;
        Ok(self.insert(context, slot, &subjects))
    }
}

/// The error for a request that exceeds [`REQUEST_BYTES_MAX`].
pub(super) fn oversized_request_error() -> ApiError {
    let text = format!("more than {REQUEST_BYTES_MAX} bytes are not supported by this server");
    INVALID_JSON.with(text)
}

/// Parses the plain subject of a [`ForwardedRequest`].
pub(super) fn parse_call(subject: &[u8]) -> Call<'_> {
    Call::parse(subject).expect("the frontend only forwards requests whose subject it has parsed")
}

/// The error for a request to a stream that has failed or was deleted.
fn unavailable_error(slot: &StreamSlot) -> ApiError {
    slot.failure()
        .map_or(STREAM_NOT_FOUND, |failure| failure.error())
}
