//! Handles requests at a host (the part that runs an account's streams on one shard). These are
//! pull requests, direct gets, and the API requests that the account's frontend forwards. *Control
//! path, except for pull requests and direct gets.*

use super::context::HostContext;
use super::deletions::DeletionReply;
use super::failed::OFFLINE_STATUS;
use super::interests::Role;
use super::messages::{Change, ForwardReason, Forwarded, TAKEN_STEP, ToFront, ToHost};
use super::open_stream::OpenStream;
use super::slot::{Queued, State, StreamSlot};
use super::stream_host::StreamHost;
use super::table::StreamTable;
use super::view::StreamView;
use crate::account_directory::fits_a_directory;
use crate::advisory::{Action, Advisory};
use crate::api::{Call, Kind};
use crate::capacity::Shortage;
use crate::catalog::{Catalog, Entry};
use crate::config::{Storage, StreamConfig, memory_of};
use crate::consumer::Interest;
use crate::errors::{
    ApiError, INSUFFICIENT_RESOURCES, STREAM_CREATE, STREAM_NAME_IN_USE, STREAM_NOT_FOUND,
    STREAM_TOO_MANY_REQUESTS,
};
use crate::history::{Actor, changed_fields};
use crate::ids::StreamId;
use crate::stream::{Publication, Request, Stream};
use std::sync::Arc;
use trunkline_base::budget::price;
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
                let is_made = self.change(id, change, clients);
                let confirmation = is_made.map(|is_made| ToFront::Changed { is_made });
                if let Some(confirmation) = confirmation {
                    self.context.send_to_front(confirmation);
                }
            }
            ToHost::Order(order) => self.handle_coordinator_command(order, clients),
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
            ToHost::Ask(id, question, request) => {
                self.take_question(id, question, request, clients)
            }
            ToHost::Rename(id, entry) => self.rename(id, *entry),
            ToHost::Survey { number, streams } => self.survey(number, streams),
        }
    }

    fn take_question(
        &mut self,
        id: StreamId,
        question: ForwardReason,
        request: Forwarded,
        clients: &mut dyn Interest,
    ) {
        let bytes = request.message.size();
        self.taken_bytes += bytes;
        if self.taken_bytes >= TAKEN_STEP {
            let taken = std::mem::take(&mut self.taken_bytes);
            self.context.send_to_front(ToFront::Taken(taken));
        }
        let error = match self.streams.key_of(id) {
            Some(key) if self.streams[key].is_open() || !self.view(key).must_wait() => {
                return self.view(key).answer_question(question, request, clients);
            }
            Some(key) if self.has_room(key, bytes) => {
                return self.enqueue(key, Queued::Forwarded(question, request), bytes);
            }
            Some(key) => {
                self.view(key).note_backlog_refusals(1);
                STREAM_TOO_MANY_REQUESTS
            }
            // An account purge has removed the stream.
            None => STREAM_NOT_FOUND,
        };
        self.context.refuse_forwarded(&request, error);
        if question == ForwardReason::Load {
            let subject = request.message.get().subject;
            let subject = self.context.responder.without_domain(subject.as_bytes());
            let name = call_of(&subject).stream.to_owned();
            self.context.send_to_front(ToFront::Refused(id, name));
        }
    }

    /// Applies a change that the catalog has decided. Returns whether it succeeded, or `None` if
    /// that is not known yet.
    fn change(&mut self, id: StreamId, change: Change, clients: &mut dyn Interest) -> Option<bool> {
        let mut changes = Vec::new();
        let (result, action, request) = match change {
            Change::Create(entry, capacity, request) => {
                self.context.usage.join(&self.context.limits, &capacity);
                (
                    self.streams.create(&mut self.context, id, *entry, true),
                    Action::Create,
                    request,
                )
            }
            Change::Update(config, request) => {
                let key = self.streams.key_of(id);
                if let Some(open) = key.and_then(|key| self.streams[key].as_open()) {
                    changes = changed_fields(open.stream.config(), &config);
                }
                (self.update(id, *config), Action::Update, request)
            }
            Change::Delete(request) => {
                self.delete_for(id, request.as_ref(), clients);
                return Some(true);
            }
            Change::Move(to) => {
                // If the move starts, the new host confirms it later. Otherwise it has failed.
                return (!self
                    .moves
                    .leave(&mut self.streams, &mut self.context, id, to, None))
                .then_some(false);
            }
        };
        match result {
            Ok(key) => {
                self.view(key).record_change(&request, changes);
                self.view(key).show(&request, true);
                let name = &self.streams[key].name;
                let advisory = Advisory::Stream { name, action };
                self.context.responder.tell(&advisory, clients);
                Some(true)
            }
            Err(error) => {
                self.context.refuse_forwarded(&request, error);
                Some(false)
            }
        }
    }

    pub(super) fn update(&mut self, id: StreamId, config: StreamConfig) -> Result<u32, ApiError> {
        let key = self.streams.key_of(id).ok_or(STREAM_NOT_FOUND)?;
        let State::Open(open) = &mut self.streams[key].state else {
            unreachable!("the catalog updates only streams that are open");
        };
        if open.stream.is_restoring() {
            return Err(STREAM_NOT_FOUND);
        }
        open.stream
            .allow_memory(self.context.usage.assets.for_stream());
        open.stream.update(config)?;
        let subjects = open.stream.config().served_subjects();
        self.context.interests.set((key, Role::Messages), subjects);
        Ok(key)
    }

    fn delete_for(
        &mut self,
        id: StreamId,
        request: Option<&Forwarded>,
        clients: &mut dyn Interest,
    ) {
        let deletion_reply = request.map_or_else(DeletionReply::default, |request| {
            let message = request.message.get();
            let responder = &mut self.context.responder;
            let subject = responder.without_domain(message.subject.as_bytes());
            let to = responder.reply_to(&message, request.audited.as_deref());
            DeletionReply {
                to: to.into(),
                payload: Catalog::deleted(&call_of(&subject)),
                is_refusal: false,
            }
        });
        let Some(key) = self.streams.key_of(id) else {
            // An account purge has removed the stream.
            return self
                .context
                .responder
                .answer(&deletion_reply.to, b"", &deletion_reply.payload);
        };
        self.view(key).end_background(true);
        self.moves.stay(&mut self.streams, &mut self.context, key);
        self.context.note_deletion(&self.streams[key]);
        self.view(key)
            .record_deletion(request.and_then(|it| it.actor.as_deref()));
        self.streams.delete(&mut self.context, key, deletion_reply);
        self.answer_surveys();
        let name = &*self.streams[key].name;
        let action = Action::Delete;
        let advisory = Advisory::Stream { name, action };
        self.context.responder.tell(&advisory, clients);
    }
}

impl StreamView<'_> {
    /// Passes a forwarded request to its stream, or rejects it if the stream is not open.
    pub(super) fn answer_question(
        &mut self,
        question: ForwardReason,
        request: Forwarded,
        clients: &mut dyn Interest,
    ) {
        let message = request.message.get();
        match question {
            ForwardReason::Request => {
                let audited = request.audited.as_deref();
                self.request_by(request.actor.as_deref(), &message, audited, clients);
            }
            // Outside a cluster, nats-server also sets `did_create` for a stream that already
            // existed.
            ForwardReason::Show => self.show(&request, true),
            ForwardReason::Load => {
                self.announce_open();
                let id = self.slot.id;
                self.context.send_to_front(ToFront::Returned(id, request));
            }
        }
    }

    /// Like [`StreamView::request`], and attributes the resulting history events to `actor`.
    pub(super) fn request_by(
        &mut self,
        actor: Option<&Actor>,
        message: &Publication<'_>,
        audited: Option<&ClientInfo>,
        clients: &mut dyn Interest,
    ) {
        self.set_requester(actor);
        self.request(message, audited, clients);
        self.set_requester(None);
    }

    /// Passes a request to its stream.
    pub(super) fn request(
        &mut self,
        message: &Publication<'_>,
        audited: Option<&ClientInfo>,
        clients: &mut dyn Interest,
    ) {
        let responder = &mut self.context.responder;
        let subject = responder.without_domain(message.subject.as_bytes());
        let Some(call) = Call::of(&subject) else {
            return;
        };
        if message.payload.len() > REQUEST_BYTES_MAX {
            return responder.answer(message.reply, b"NATS/1.0 400 Bad Request\r\n\r\n", b"");
        }
        responder
            .meter
            .count(message.payload.len() * price::JSON_BYTE);
        let request = Request {
            call,
            reply: &responder.reply_to(message, audited),
            headers: message.headers,
            body: message.payload,
        };
        let slot = &mut *self.slot;
        let Some(open) = slot.as_open_mut().filter(|it| !it.stream.is_restoring()) else {
            return if call.is_of_asset() {
                responder.answer_call(Some(&call), request.reply, OFFLINE_STATUS, b"")
            } else {
                responder.refuse(&call, request.reply, error_of(slot))
            };
        };
        let stream = &mut open.stream;
        stream.allow_memory(self.context.usage.assets.for_stream());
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
                    .next_messages(&request, responder.time, clients)
            }
            _ => {
                let before = stream.refusals();
                stream.request(&request, responder.time, clients);
                responder.count_refusals(&call, stream.refusals() - before);
                true
            }
        };
        if !has_responder {
            self.no_responders(message);
        }
        self.touch();
    }

    /// Responds with the stream's current state. A new stream that is being restored starts waiting
    /// for its backup instead.
    pub(super) fn show(&mut self, request: &Forwarded, is_change: bool) {
        let slot = &mut *self.slot;
        let Some(open) = slot.as_open_mut().filter(|it| !it.stream.is_restoring()) else {
            let error = if slot.as_open().is_some() {
                STREAM_NAME_IN_USE
            } else {
                error_of(slot)
            };
            return self.context.refuse_forwarded(request, error);
        };
        let message = request.message.get();
        let responder = &mut self.context.responder;
        let subject = responder.without_domain(message.subject.as_bytes());
        let to = responder.reply_to(&message, request.audited.as_deref());
        match call_of(&subject) {
            call if call.kind == Kind::Restore => {
                open.stream.begin_restore(&to, responder.time);
                self.context.interests.set((self.key, Role::Messages), &[]);
            }
            call => open.stream.announce(&call, &to, is_change, responder.time),
        }
        self.touch();
    }
}

impl HostContext {
    fn refuse_forwarded(&mut self, request: &Forwarded, error: ApiError) {
        let message = request.message.get();
        let responder = &mut self.responder;
        let subject = responder.without_domain(message.subject.as_bytes());
        let to = responder.reply_to(&message, request.audited.as_deref());
        responder.refuse(&call_of(&subject), &to, error);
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
        if is_new && memory_of(&config) as u64 > context.usage.assets.allowance() {
            context.note_shortage(Shortage::Assets, config.storage, 1);
            return Err(INSUFFICIENT_RESOURCES);
        }
        let account = &*context.responder.account;
        let seed = context.rng.next_u64();
        let log = match config.storage {
            Storage::Memory => Log::in_memory(config.first_seq, seed),
            Storage::File if !fits_a_directory(account) => {
                let why = "error creating store for stream: the name of the account is too long";
                return Err(STREAM_CREATE.with(why));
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
        let mut slot = StreamSlot::new(id, name, State::Open(Box::new(OpenStream::new(stream))));
        slot.is_announced = true;
        Ok(self.insert(context, slot, &subjects))
    }
}

pub(super) fn call_of(subject: &[u8]) -> Call<'_> {
    Call::of(subject).expect("the frontend only forwards requests whose subject it has parsed")
}

/// The error for a request to a stream that has failed or was deleted.
fn error_of(slot: &StreamSlot) -> ApiError {
    slot.failure()
        .map_or(STREAM_NOT_FOUND, |failure| failure.error())
}
