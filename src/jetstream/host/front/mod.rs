//! An account's frontend, which receives its API requests and owns its catalog (the list of its
//! streams). *Control path.*
//!
//! The frontend responds to requests that need no stream, forwards a request about one stream to
//! that stream's host, and gathers lists from all hosts. A *host* runs the account's streams on one
//! shard.
//!
//! Invariants
//! - Requests are decided in arrival order. While a host has not confirmed a change, later requests
//!   wait. A confirmation never waits for the disk or for a stream to load.
//! - The catalog decides about a stream only after opening its files has succeeded or failed. Until
//!   then, requests about that stream wait at the host. Only a deletion does not need open files.

mod gathering;
mod sharing;
mod status;

use super::Location;
use super::backlog::{BACKLOG_BYTES_MAX, Backlog};
use super::failed::OFFLINE_STATUS;
use super::interests::{Interests, api_patterns};
use super::requests::REQUEST_BYTES_MAX;
use super::responder::Responder;
use crate::api::{Call, Handler, Kind, Server};
use crate::capacity::AccountCapacity;
use crate::catalog::{Catalog, Decision, Order, Placed, Placement};
use crate::config::{AccountLimits, StreamConfig};
use crate::consumer::Interest;
use crate::errors::{ApiError, INVALID_JSON, STREAM_OFFLINE, STREAM_TOO_MANY_REQUESTS};
use crate::host::messages::{Change, ForwardReason, Forwarded, ToFront, ToHost};
use crate::ids::StreamId;
use crate::interest::InterestId;
use crate::stream::{Publication, Request, refusal};
use gathering::Gathering;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::ids::ShardId;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub(super) struct Front {
    pub(super) responder: Responder,
    pub(super) interests: Interests<Purpose>,
    /// Messages for the hosts.
    pub(super) outbox: VecDeque<(ShardId, ToHost)>,
    pub(super) catalog: Catalog,
    placement: Placement,
    /// The capacity that all of the account's hosts share.
    pub(super) capacity: Arc<AccountCapacity>,
    /// Generates stream numbers.
    rng: Rng,
    /// The change that a host has yet to confirm.
    unconfirmed: Option<Unconfirmed>,
    gatherings: BTreeMap<u64, Gathering>,
    last_gathering: u64,
    /// Bytes of forwarded requests that the hosts have not acknowledged as received yet.
    forwarded_bytes: usize,
    /// Requests that arrived while the frontend was blocked.
    waiting: Backlog<Waiting>,
    /// Streams that are ready to move, each with its name and target shard.
    moves: VecDeque<(StreamId, String, ShardId)>,
    /// Streams whose restore has failed.
    given_up: Vec<(StreamId, String)>,
    /// The mirrors that serve direct gets for an external origin, each with the origin's name.
    sharing_mirrors: BTreeMap<(ShardId, StreamId), String>,
    /// The account's directory could not be listed, so its streams are unknown.
    is_unlisted: bool,
}

/// The purpose of one of the frontend's subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Requests,
    /// Pull requests and direct gets, while the streams are unknown.
    Unlisted,
}

#[derive(Debug)]
enum Unconfirmed {
    Create(String),
    /// Contains the previous configuration.
    Update(Box<StreamConfig>),
    Delete(StreamId),
    /// Contains the target shard.
    Move(String, ShardId),
}

#[derive(Debug)]
enum Waiting {
    New(Forwarded),
    /// A request that has waited for this stream to load.
    Returned(StreamId, Forwarded),
}

/// Patterns for all API requests except pull requests and direct gets.
pub(super) const REQUESTS: [&str; 7] = [
    "*",
    "STREAM.>",
    "CONSUMER.*.*",
    "CONSUMER.*.*.*",
    "CONSUMER.CREATE.*.*.>",
    "CONSUMER.DURABLE.*.*.*",
    "CONSUMER.LEADER.*.*.*",
];

/// Maximum bytes of requests in flight to hosts. It exceeds `RECEIVED_REPORT_BYTES` times the
/// number of shards, so some host reports receipt before this limit is reached.
const FORWARDED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of concurrent queries for the hosts' stats.
const GATHERINGS_MAX: usize = 1024;
/// Maximum number of queued moves. Further move requests are dropped, and their hosts soon give up
/// on them.
const MOVES_MAX: usize = 256;
/// Maximum number of queued requests handled in one call to `run`.
const REQUESTS_A_SLICE: usize = 64;

const UNLISTED: &str = "the directory of its account cannot be read";

impl Front {
    pub(super) fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        location: Location,
        seed: u64,
    ) -> Front {
        let mut rng = Rng::from_seed(seed);
        let mut interests = Interests::new(InterestId(1), rng.next_u64());
        interests.set(Purpose::Requests, &api_patterns(&server.domain, &REQUESTS));
        Front {
            catalog: Catalog::new(limits, Arc::clone(&server.capacity)),
            responder: Responder::new(account, server, rng.next_u64()),
            interests,
            outbox: VecDeque::new(),
            placement: Placement::new(location.front, location.shards),
            capacity: Arc::default(),
            rng,
            unconfirmed: None,
            gatherings: BTreeMap::new(),
            last_gathering: 0,
            forwarded_bytes: 0,
            waiting: Backlog::default(),
            moves: VecDeque::new(),
            given_up: Vec::new(),
            sharing_mirrors: BTreeMap::new(),
            is_unlisted: false,
        }
    }

    /// Handles a message for one of the frontend's subscriptions.
    pub(super) fn take(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let subject = self.responder.without_domain(message.subject.as_bytes());
        let Some(call) = self.interests.get(id).and_then(|_| Call::of(&subject)) else {
            return;
        };
        if call.is_of_asset() {
            return self.responder.answer(message.reply, OFFLINE_STATUS, b"");
        }
        if message.payload.len() > REQUEST_BYTES_MAX {
            return self.refuse_large(&call, message.reply);
        }
        let audited = self.responder.audited_client(&call, message, clients);
        let request = Forwarded {
            actor: self.responder.actor(message, clients),
            ..Forwarded::new(message, audited)
        };
        let bytes = request.message.size();
        if self.waiting.is_empty() && !self.is_held_up() {
            self.handle(Waiting::New(request));
        } else if self.waiting.bytes() + bytes <= BACKLOG_BYTES_MAX {
            self.waiting.push(Waiting::New(request), bytes);
        } else {
            self.refuse_busy(message);
        }
    }

    fn refuse_large(&mut self, call: &Call<'_>, reply: &[u8]) {
        let text = format!("more than {REQUEST_BYTES_MAX} bytes are not supported by this server");
        self.responder.requests.total += 1;
        self.responder.requests.errors += 1;
        let payload = refusal(call, INVALID_JSON.with(text));
        self.responder.answer_call(Some(call), reply, b"", &payload);
    }

    /// Rejects a request because a queue is full.
    pub(super) fn refuse_busy(&mut self, message: &Publication<'_>) {
        let subject = self.responder.without_domain(message.subject.as_bytes());
        match Call::of(&subject).filter(|call| !call.is_of_asset()) {
            Some(call) => {
                self.responder.requests.total += u64::from(call.is_counted());
                let error = STREAM_TOO_MANY_REQUESTS;
                self.responder.refuse(&call, message.reply, error);
            }
            None => self.responder.no_responders(message),
        }
    }

    /// The bytes of queued requests.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting.bytes()
    }

    fn is_held_up(&self) -> bool {
        self.unconfirmed.is_some()
            || self.forwarded_bytes > FORWARDED_BYTES_MAX
            || self.gatherings.len() >= GATHERINGS_MAX
    }

    /// Whether [`Front::run`] has work to do.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        (!self.waiting.is_empty() || !self.moves.is_empty() || !self.given_up.is_empty())
            && !self.is_held_up()
    }

    /// Cleans up one failed restore, handles a bounded number of queued requests, and then starts
    /// one move.
    pub(super) fn run(&mut self) {
        if !self.is_held_up()
            && let Some((id, name)) = self.given_up.pop()
            && self.placement.get_mut(&name, id).is_some()
        {
            self.catalog.remove(&name);
            self.delete(&name, None);
        }
        self.run_requests();
        if !self.is_held_up()
            && let Some((id, name, to)) = self.moves.pop_front()
            && let Some(placed) = self.placement.get_mut(&name, id).copied()
            && placed.host != to
        {
            self.change(placed, Change::Move(to), Unconfirmed::Move(name, to));
        }
    }

    fn run_requests(&mut self) {
        let slice = self.responder.meter.after(price::SLICE);
        for _ in 0..REQUESTS_A_SLICE {
            if self.is_held_up() || self.responder.meter.has_reached(slice) {
                return;
            }
            let Some((waiting, _)) = self.waiting.pop() else {
                return;
            };
            self.responder.meter.count(price::STREAM_REQUEST);
            self.handle(waiting);
        }
    }

    pub(super) fn handle_host_message(&mut self, from: ShardId, message: ToFront) {
        match message {
            ToFront::Changed { is_made } => self.confirm(is_made),
            ToFront::Status(status) => self.note_status(from, *status),
            ToFront::Returned(id, request) => {
                // These requests are already bounded by the host's backlog.
                let bytes = request.message.size();
                self.waiting.push(Waiting::Returned(id, request), bytes);
            }
            ToFront::Refused(id, name) => {
                if let Some(placed) = self.placement.get_mut(&name, id) {
                    placed.requests_away -= 1;
                }
            }
            ToFront::Surveyed(number, figures) => self.handle_host_stats(number, *figures),
            ToFront::GivenUp(id, name) => self.given_up.push((id, name)),
            ToFront::AnswersFor(id, origin) => self.note_sharing_mirror((from, id), origin),
            ToFront::Taken(bytes) => self.forwarded_bytes -= bytes,
            ToFront::WantsMove(id, name, to) => {
                if self.moves.len() < MOVES_MAX {
                    self.moves.push_back((id, name, to));
                }
            }
        }
    }

    fn confirm(&mut self, is_made: bool) {
        let unconfirmed = self.unconfirmed.take();
        match unconfirmed.expect("a host confirms only the change that it has got") {
            Unconfirmed::Create(name) if !is_made => {
                self.catalog.remove(&name);
                self.placement.remove(&name);
            }
            Unconfirmed::Update(old) if !is_made => self.catalog.revert_update(*old),
            Unconfirmed::Move(name, to) => {
                if is_made {
                    self.placement.relocate(&name, to);
                }
                self.review_sharing(&name);
            }
            _ => {}
        }
    }

    fn handle(&mut self, waiting: Waiting) {
        let (returned, request) = match waiting {
            Waiting::New(request) => (None, request),
            Waiting::Returned(id, request) => (Some(id), request),
        };
        let subject = request.message.get().subject;
        let subject = self.responder.without_domain(subject.as_bytes());
        let subject = subject.into_owned();
        let call = Call::of(&subject).expect("the frontend only keeps requests whose subject it has parsed");
        match returned {
            None => self.dispatch(&call, request, false),
            Some(id) => {
                let placed = self.placement.get_mut(call.stream, id);
                let is_same = placed.is_some();
                if let Some(placed) = placed {
                    placed.requests_away -= 1;
                }
                self.dispatch(&call, request, is_same);
            }
        }
        // Count afterwards, so that a response does not include its own request.
        self.responder.requests.total += u64::from(returned.is_none() && call.is_counted());
    }

    fn ask(&mut self, stream: Placed, question: ForwardReason, request: Forwarded) {
        self.forwarded_bytes += request.message.size();
        let message = ToHost::Ask(stream.id, question, request);
        self.outbox.push_back((stream.host, message));
    }

    /// Routes a request to the part that handles it. `has_waited` means that it has already waited
    /// for its stream to load.
    fn dispatch(&mut self, call: &Call<'_>, request: Forwarded, has_waited: bool) {
        if self.is_unlisted && call.kind != Kind::AccountInfo {
            return self.refuse(call, &request, STREAM_OFFLINE.with(UNLISTED));
        }
        let Some(placed) = self.placement.get(call.stream) else {
            return self.decide(call, request);
        };
        let needs_files = call.handler() == Handler::Catalog && call.kind != Kind::StreamDelete;
        // If earlier requests are waiting at the host, this one is sent there too, so that it does
        // not overtake them.
        let must_wait = placed.requests_away > 0 || (needs_files && !placed.is_open);
        if must_wait && !has_waited {
            if let Some(placed) = self.placement.get_mut(call.stream, placed.id) {
                placed.requests_away += 1;
            }
            return self.ask(placed, ForwardReason::Load, request);
        }
        if call.handler() == Handler::Host {
            return self.ask(placed, ForwardReason::Request, request);
        }
        match self.catalog.offline().get(call.stream) {
            Some(&why) if needs_files => self.refuse(call, &request, STREAM_OFFLINE.with(why)),
            _ => self.decide(call, request),
        }
    }

    fn decide(&mut self, call: &Call<'_>, forwarded: Forwarded) {
        let message = forwarded.message.get();
        let request = Request {
            call: *call,
            reply: message.reply,
            headers: message.headers,
            body: message.payload,
        };
        let old = self.catalog.entry(call.stream);
        let old = old.filter(|_| call.kind == Kind::StreamUpdate);
        let old = old.map(|entry| Box::new(entry.config.clone()));
        let Responder {
            server,
            time,
            meter,
            ..
        } = &self.responder;
        let decision = self.catalog.decide(&request, server, time.wall);
        meter.count(self.catalog.meter.take() + message.payload.len() * price::JSON_BYTE);
        match decision {
            Decision::Answer(payload) => self.answer(&forwarded, &payload),
            Decision::Refuse(error) => self.refuse(call, &forwarded, error),
            Decision::List { page, names } => self.gather_list(forwarded, page, &names),
            Decision::AccountInfo => self.gather_account_info(forwarded),
            Decision::Order(Order::Create(entry)) => {
                let id = StreamId(self.rng.next_u64());
                let host = self.placement.choose();
                self.placement.insert(call.stream, id, host, true);
                let change = Change::Create(entry, Arc::clone(&self.capacity), forwarded);
                let unconfirmed = Unconfirmed::Create(call.stream.to_owned());
                self.change(self.placed(call.stream), change, unconfirmed);
                self.review_sharing(call.stream);
            }
            Decision::Order(Order::Show(name)) => {
                self.ask(self.placed(&name), ForwardReason::Show, forwarded);
            }
            Decision::Order(Order::Update(config)) => {
                let unconfirmed = Unconfirmed::Update(old.expect("the catalog has the stream"));
                let change = Change::Update(config, forwarded);
                self.change(self.placed(call.stream), change, unconfirmed);
            }
            Decision::Order(Order::Delete(name)) => self.delete(&name, Some(forwarded)),
        }
    }

    fn placed(&self, name: &str) -> Placed {
        let placed = self.placement.get(name);
        placed.expect("each stream of the catalog has a host")
    }

    fn change(&mut self, stream: Placed, change: Change, unconfirmed: Unconfirmed) {
        let before = self.unconfirmed.replace(unconfirmed);
        assert!(before.is_none(), "one change at a time");
        let message = ToHost::Change(stream.id, change);
        self.outbox.push_back((stream.host, message));
    }

    /// Asks the host to delete a stream that the catalog has already removed.
    fn delete(&mut self, name: &str, request: Option<Forwarded>) {
        let placed = self.placed(name);
        self.placement.remove(name);
        let unconfirmed = Unconfirmed::Delete(placed.id);
        self.change(placed, Change::Delete(request), unconfirmed);
    }

    fn answer(&mut self, request: &Forwarded, payload: &[u8]) {
        let message = request.message.get();
        let audited = request.audited.as_deref();
        let to = self.responder.reply_to(&message, audited);
        self.responder.answer(&to, b"", payload);
    }

    fn refuse(&mut self, call: &Call<'_>, request: &Forwarded, error: ApiError) {
        let message = request.message.get();
        let audited = request.audited.as_deref();
        let to = self.responder.reply_to(&message, audited);
        self.responder.refuse(call, &to, error);
    }
}
