//! Requests of the API: which part of the home answers. *Control path, but for pulls and direct
//! gets.*

use super::Home;
use super::offline::OFFLINE_STATUS;
use crate::account_directory::fits_a_directory;
use crate::advisory::{Action, Advisory};
use crate::api::{Call, Kind, Place};
use crate::capacity::Shortage;
use crate::catalog::{Catalog, Decision, Order, Used};
use crate::config::{Storage, memory_of};
use crate::consumer::Interest;
use crate::errors::{ApiError, INSUFFICIENT_RESOURCES, INVALID_JSON, STREAM_CREATE};
use crate::stream::{Publication, Request, refusal};
use trunkline_configuration::base::budget::price;

/// Bytes of a request. Reading, storing and showing a configuration of this size takes some 10 ms,
/// and cannot be interrupted. nats-server takes `max_payload`.
pub(super) const REQUEST_BYTES_MAX: usize = 256 << 10;

impl Home {
    /// Returns `false` if the request is for a stream that is asleep.
    pub(super) fn request(
        &mut self,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) -> bool {
        let subject = message.subject.as_bytes();
        let without_domain = self.without_domain(subject);
        let Some(call) = Call::of(without_domain.as_deref().unwrap_or(subject)) else {
            return true;
        };
        if message.payload.len() > REQUEST_BYTES_MAX {
            self.refuse_large(&call, message.reply);
            return true;
        }
        self.meter.count(message.payload.len() * price::JSON_BYTE);
        let stream = self.by_name.get(call.stream).copied();
        let mut offline = None;
        if stream.is_none() {
            let sleeper = self.sleepers.named(call.stream);
            // A deletion needs no open files.
            if call.kind != Kind::StreamDelete && sleeper.is_some_and(|key| self.wake(key)) {
                return false;
            }
            offline = self.offline_error(&call);
        }
        let ticket = self.begin_audit(&call, message, clients);
        let request = Request {
            call,
            reply: ticket.as_deref().unwrap_or(message.reply),
            headers: message.headers,
            body: message.payload,
        };
        if !call.is_of_asset() {
            // The request before may have taken much.
            self.usage.assets.settle();
        }
        let errors_before = self.api.errors;
        match (call.place(), stream, offline) {
            (_, _, Some(_)) if call.is_of_asset() => {
                self.answer(request.reply, OFFLINE_STATUS, b"")
            }
            (_, _, Some(error)) => self.refuse_request(&request, error),
            (Place::Home, Some(key), None) => {
                let has_responder = self.request_to_stream(key, &request, clients);
                if !has_responder {
                    self.refuse(message);
                }
            }
            _ if call.is_of_asset() => self.refuse(message),
            _ => self.request_to_catalog(&request, clients),
        }
        // An answer does not count its own request. Of gets, only refused ones count.
        let is_refused_get = call.kind == Kind::MessageGet && self.api.errors > errors_before;
        self.api.total += u64::from(call.is_counted() || is_refused_get);
        true
    }

    fn refuse_large(&mut self, call: &Call<'_>, reply: &[u8]) {
        if call.is_of_asset() {
            return self.answer(reply, b"NATS/1.0 400 Bad Request\r\n\r\n", b"");
        }
        let text = format!("more than {REQUEST_BYTES_MAX} bytes are not supported by this server");
        self.api.total += 1;
        self.api.errors += 1;
        self.answer(reply, b"", &refusal(call, INVALID_JSON.with(text)));
    }

    /// The usual subject of a request that names the server's domain.
    pub(super) fn without_domain(&self, subject: &[u8]) -> Option<Vec<u8>> {
        let domain = self.server.domain.as_bytes();
        let rest = subject.strip_prefix(b"$JS.")?.strip_prefix(domain)?;
        let asked = rest.strip_prefix(b".API.").filter(|_| !domain.is_empty())?;
        Some([b"$JS.API.", asked].concat())
    }

    /// Returns whether the stream, or its consumer, has a subscription for the request in
    /// nats-server.
    fn request_to_stream(
        &mut self,
        key: u32,
        request: &Request<'_>,
        clients: &mut dyn Interest,
    ) -> bool {
        let time = self.time;
        let Some(held) = self.streams.get_mut(key) else {
            return false;
        };
        let stream = &mut held.stream;
        stream.allow_memory(self.usage.assets.allowance());
        let has_responder = match request.call.kind {
            Kind::DirectGet | Kind::DirectGetLast if !stream.config().allow_direct => false,
            Kind::ConsumerNext => stream.next_messages(request, time, clients),
            _ => {
                let before = stream.refusals();
                stream.request(request, time, clients);
                self.api.errors += stream.refusals() - before;
                true
            }
        };
        self.touch(key);
        has_responder
    }

    fn request_to_catalog(&mut self, request: &Request<'_>, clients: &mut dyn Interest) {
        let call = &request.call;
        let now = self.time.wall;
        let decision = self.catalog.decide(request, &self.server, now);
        self.meter.count(self.catalog.meter.take());
        let payload = match decision {
            Decision::Answer(answer) => answer,
            Decision::Refuse(error) => return self.refuse_request(request, error),
            Decision::List { page, names } => {
                let infos = names.iter().filter_map(|name| self.stream_info(name, now));
                self.catalog.list(call, page, infos.collect())
            }
            Decision::AccountInfo => {
                let [memory, storage] = self.usage.bytes();
                let held = self.streams.iter().map(|(_, held)| held);
                self.meter.count(self.streams.len() * price::NODE);
                let consumers: usize = held.map(|held| held.stream.consumers().len()).sum();
                let used = Used {
                    memory,
                    storage,
                    consumers: consumers + self.sleepers.consumers(),
                };
                self.catalog
                    .account_info(call, &self.server, &used, &self.api)
            }
            Decision::Order(order) => return self.carry_out(request, order, clients),
        };
        self.answer(request.reply, b"", &payload);
    }

    fn refuse_request(&mut self, request: &Request<'_>, error: ApiError) {
        self.api.errors += 1;
        self.answer(request.reply, b"", &refusal(&request.call, error));
    }

    fn carry_out(&mut self, request: &Request<'_>, order: Order, clients: &mut dyn Interest) {
        let Call { kind, stream, .. } = request.call;
        let key = match order {
            Order::Create(entry) if !self.usage.has_disk_for(entry.config.storage) => {
                self.catalog.remove(&entry.config.name);
                return self.refuse_request(request, INSUFFICIENT_RESOURCES);
            }
            Order::Create(entry)
                if memory_of(&entry.config) as u64 > self.usage.assets.allowance() =>
            {
                self.catalog.remove(&entry.config.name);
                self.note_shortage(Shortage::Assets, entry.config.storage, 1);
                return self.refuse_request(request, INSUFFICIENT_RESOURCES);
            }
            Order::Create(entry)
                if entry.config.storage == Storage::File && !fits_a_directory(&self.account) =>
            {
                self.catalog.remove(&entry.config.name);
                let why = "error creating store for stream: the name of the account is too long";
                return self.refuse_request(request, STREAM_CREATE.with(why));
            }
            Order::Create(entry) => Some(self.create(*entry)),
            Order::Show(name) => return self.show(request, &name),
            Order::Delete(name) => {
                let answer = Catalog::deleted(&request.call);
                self.delete(&name, request.reply, answer);
                None
            }
            Order::Update(config) => {
                let key = self.by_name.get(&config.name).copied();
                let Some(held) = key.and_then(|key| self.streams.get_mut(key)) else {
                    return;
                };
                let subjects = config.subjects.clone();
                held.stream.allow_memory(self.usage.assets.allowance());
                if let Err(error) = held.stream.update(*config) {
                    let old = held.stream.config().clone();
                    self.catalog.take_back(old);
                    return self.refuse_request(request, error);
                }
                key.into_iter()
                    .for_each(|key| self.interests.set_subjects(key, &subjects));
                key
            }
        };
        let action = match kind {
            Kind::StreamCreate => Action::Create,
            Kind::StreamDelete => Action::Delete,
            _ => Action::Update,
        };
        if key.is_some() {
            self.show(request, stream);
        }
        let name = stream;
        self.tell(&Advisory::Stream { name, action }, clients);
    }

    /// Answers with the present state of a stream.
    fn show(&mut self, request: &Request<'_>, name: &str) {
        let key = self.by_name.get(name).copied();
        if let Some((key, held)) = key.and_then(|key| Some((key, self.streams.get_mut(key)?))) {
            held.stream
                .announce(&request.call, request.reply, self.time);
            self.touch(key);
        }
    }
}
