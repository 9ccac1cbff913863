//! The streams of one account on one shard. *Hot path.*
//!
//! Each stream has a [`StreamSlot`], and goes through the life cycle that is described there.
//!
//! Invariant: after a stream has worked, [`Host::count`] runs before its messages leave. So its
//! subscriptions follow its configuration and its consumers before any client hears of those.

use super::backlog::{BACKLOG_BYTES_MAX, QueuedMessage};
use super::deleting::Remains;
use super::duty::Clustered;
use super::full::Refusals;
use super::interests::{InterestKind, Interests, Role, api_patterns};
use super::letters::ToFront;
use super::moving::Moves;
use super::responder::Responder;
use super::scheduler::Scheduler;
use super::slot::{Queued, State, StreamSlot};
use super::survey::Survey;
use super::usage::Usage;
use super::{FIRST_OF_HOST, audit};
use crate::api::{Call, Server};
use crate::config::AccountLimits;
use crate::consumer::{Interest, read_ack};
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::stream::service::Services;
use crate::stream::{OutboundMessage, Outgoing, Publication};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::rng::Rng;
use trunkline_base::slab::Slab;
use trunkline_log::{FileOp, FileResult, Ticket};

#[derive(Debug)]
pub(super) struct Host {
    pub(super) responder: Responder,
    pub(super) interests: Interests<(u32, Role)>,
    /// For the front.
    pub(super) letters: VecDeque<ToFront>,
    /// Of feeds and transfers.
    pub(super) outbound: VecDeque<OutboundMessage>,
    pub(super) services: Services,
    pub(super) limits: AccountLimits,
    /// For keys that no client sees.
    pub(super) rng: Rng,
    pub(super) streams: Slab<StreamSlot>,
    /// All but the deleted ones.
    pub(super) by_name: BTreeMap<String, u32>,
    pub(super) by_id: BTreeMap<StreamId, u32>,
    pub(super) usage: Usage,
    pub(super) refusals: Refusals,
    pub(super) scheduler: Scheduler,
    pub(super) start: Start,
    pub(super) moves: Moves,
    /// `None` on a server alone.
    pub(super) cluster: Option<Box<Clustered>>,
    /// The streams whose files are being removed.
    pub(super) deleting: BTreeSet<u32>,
    pub(super) remains: Remains,
    /// The streams that came up with damage about which a user must decide.
    pub(super) damaged: BTreeSet<String>,
    /// Lists that wait for streams to load.
    pub(super) surveys: Vec<Survey>,
    /// Bytes in the backlogs of all its streams.
    backlog_bytes: usize,
    /// Bytes of the front's requests that the front does not know to be taken.
    pub(super) taken_bytes: usize,
}

/// The streams that load because the server starts.
#[derive(Debug, Default)]
pub(super) struct Start {
    /// Those that wait for their turn.
    pub(super) waiting: VecDeque<StreamId>,
    /// Those that have begun, and are not open yet.
    pub(super) loading: usize,
}

/// Streams that are run in one call, as long as they have little to do.
const STREAMS_A_SLICE: usize = 4;

/// Messages of a backlog that one slice handles.
const QUEUED_A_SLICE: usize = 64;

/// The backlogs of a host together hold as much as so many full ones.
const FULL_BACKLOGS_MAX: usize = 2;

impl Host {
    pub(super) fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        seed: u64,
    ) -> Host {
        let mut rng = Rng::from_seed(seed);
        Host {
            usage: Usage::new(&limits, Arc::default(), Arc::clone(&server.capacity)),
            responder: Responder::new(account, server, rng.next_u64()),
            interests: Interests::new(FIRST_OF_HOST, rng.next_u64()),
            letters: VecDeque::new(),
            outbound: VecDeque::new(),
            services: Services::NONE,
            limits,
            rng,
            streams: Slab::new(),
            by_name: BTreeMap::new(),
            by_id: BTreeMap::new(),
            refusals: Refusals::default(),
            scheduler: Scheduler::default(),
            start: Start::default(),
            moves: Moves::default(),
            cluster: None,
            deleting: BTreeSet::new(),
            remains: Remains::default(),
            damaged: BTreeSet::new(),
            surveys: Vec::new(),
            backlog_bytes: 0,
            taken_bytes: 0,
        }
    }

    pub(super) fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.limits = limits;
        self.responder.set_server(server);
        let server = &self.responder.server;
        if self.cluster.is_none() {
            self.usage.set_limits(&limits);
        }
        for key in self.by_name.values() {
            if let Some(held) = self.streams[*key].held_mut() {
                let tier = limits.of_replicas(held.stream.config().num_replicas);
                held.stream
                    .set_limits(tier.unwrap_or(limits), Arc::clone(server));
                if held.stream.service().is_some() {
                    // A service follows a reload when it runs.
                    self.scheduler.busy.add(*key);
                }
            }
        }
    }

    /// Adds a stream, with its subscriptions.
    pub(super) fn insert(&mut self, slot: StreamSlot, subjects: &[String]) -> u32 {
        let (id, name) = (slot.id, slot.name.clone());
        let key = self.streams.insert(slot);
        let before = (self.by_name.insert(name, key), self.by_id.insert(id, key));
        assert_eq!(before, (None, None), "two streams have one name or number");
        if self.cluster.is_none() {
            self.interests.set((key, Role::Messages), subjects);
        }
        self.follow_state(key);
        key
    }

    /// Subscribes to the pulls, acks and direct gets that a stream answers in its present state.
    pub(super) fn follow_state(&mut self, key: u32) {
        let slot = &self.streams[key];
        let (consumers, direct_gets) = match (slot.held(), slot.closed()) {
            // Consumers come and go. The subscriptions for them stay.
            (Some(held), _) => (
                slot.serves_consumers || !held.stream.consumers().is_empty(),
                held.stream.config().allow_direct,
            ),
            (None, Some(closed)) if slot.failure().is_none() => {
                (slot.consumers() > 0, closed.entry.config.allow_direct)
            }
            (None, Some(_)) => (true, true),
            (None, None) => (slot.config()).map_or((false, false), |of| (true, of.allow_direct)),
        };
        let (consumers, direct_gets) = match self.cluster {
            Some(_) => (slot.is_serving, direct_gets && slot.serves_reads),
            None => (consumers, direct_gets),
        };
        if (consumers, direct_gets) != (slot.serves_consumers, slot.serves_direct_gets) {
            self.serve(key, consumers, direct_gets);
        }
    }

    /// Where the subscriptions for the direct gets of a stream belong.
    fn kind_of_gets(&self, key: u32) -> InterestKind {
        let slot = &self.streams[key];
        // It may answer for its origin under these very subjects, in the queue group.
        let origin = slot.config().and_then(|it| it.mirror.as_ref());
        let is_namesake = origin.is_some_and(|origin| origin.name == slot.name);
        match self.cluster.is_some() || is_namesake || slot.has_stand_in {
            true => InterestKind::Shared,
            false => InterestKind::Own,
        }
    }

    /// Takes the direct gets of a stream into the queue group of a mirror, or out of it.
    pub(super) fn share_gets(&mut self, key: u32, has_stand_in: bool) {
        let before = self.kind_of_gets(key);
        self.streams[key].has_stand_in = has_stand_in;
        let place = self.kind_of_gets(key);
        if place != before {
            self.interests.move_to(place, (key, Role::DirectGets));
        }
    }

    #[cold]
    pub(super) fn serve(&mut self, key: u32, consumers: bool, direct_gets: bool) {
        let kind_of_gets = self.kind_of_gets(key);
        let slot = &mut self.streams[key];
        (slot.serves_consumers, slot.serves_direct_gets) = (consumers, direct_gets);
        let (name, domain) = (&slot.name, &self.responder.server.domain);
        let pulls = api_patterns(domain, &[&format!("CONSUMER.MSG.NEXT.{name}.*")]);
        let get = format!("DIRECT.GET.{name}");
        let gets = api_patterns(domain, &[&get, &format!("{get}.>")]);
        let newer = self.responder.server.ack_form.newer_tokens(name);
        for (role, is_served, patterns) in [
            (Role::Pulls, consumers, pulls),
            (Role::Acks, consumers, vec![format!("$JS.ACK.{name}.>")]),
            (
                Role::FlowControl,
                consumers,
                vec![format!("$JS.FC.{name}.>")],
            ),
            (
                Role::NewerAcks,
                consumers,
                vec![format!("$JS.ACK.{newer}.*.*.*.*.*.>")],
            ),
            (
                Role::NewerFlowControl,
                consumers,
                vec![format!("$JS.FC.{newer}.*.*")],
            ),
            (Role::DirectGets, direct_gets, gets),
        ] {
            let patterns = if is_served { &patterns[..] } else { &[] };
            let place = match role {
                Role::DirectGets => kind_of_gets,
                _ => InterestKind::Own,
            };
            self.interests.set_in(place, (key, role), patterns);
        }
    }

    /// Takes what a subscription has got.
    #[inline]
    pub(super) fn take(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let Some((key, role)) = self.interests.get(id) else {
            return self.take_late(id, message);
        };
        if role.is_of_cluster() {
            return self.take_in_cluster(key, role, message, clients);
        }
        if self.streams[key].is_open() || !self.must_wait(key) {
            return self.handle(key, role, message, clients);
        }
        let queued = QueuedMessage::new(message);
        let bytes = queued.size();
        match self.has_room(key, bytes) {
            true => self.enqueue(key, Queued::Message(id, queued), bytes),
            false => self.refuse_busy(id, message),
        }
        if self.streams[key].is_settled() {
            // So a backlog ends, however fast messages come.
            self.run_backlog(key, 2, clients);
        }
    }

    /// A message was on its way when its subscription ended. Others may want a published message,
    /// but none answers a pull, a direct get or an ack.
    #[cold]
    fn take_late(&mut self, id: InterestId, message: &Publication<'_>) {
        if self.take_retired(id, message) {
            return;
        }
        let subject = self.responder.without_domain(message.subject.as_bytes());
        if Call::of(&subject).is_some() || read_ack(&subject).is_some() {
            self.responder.no_responders(message);
        }
    }

    /// Gives a message to its stream, or refuses it if the stream is not open.
    #[inline]
    pub(super) fn handle(
        &mut self,
        key: u32,
        role: Role,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        match role {
            Role::Messages => {
                let Some(held) = self.streams[key].held_mut() else {
                    return self.refuse_offline_message(key, message);
                };
                let mut room = self.usage.room(held, Some(message));
                room.is_paced = clients.is_publisher_paced();
                if let Some(cluster) = &self.cluster {
                    room.account = cluster.room(&self.limits, held.stream.config());
                }
                held.stream
                    .intake()
                    .publish(message, &room, self.responder.time);
                self.touch(key);
            }
            Role::Requested(subscription) => {
                self.take_on_subscription(key, subscription, message, clients)
            }
            Role::DirectGets if self.cluster.is_some() && self.put_off_read(key, message) => {}
            Role::Pulls | Role::DirectGets | Role::GetsOfOrigin => {
                self.request(key, message, None, clients)
            }
            Role::Acks | Role::NewerAcks => {
                self.ack(key, message, role == Role::NewerAcks, clients)
            }
            Role::FlowControl => self.flow_control_answered(key, message, false),
            Role::NewerFlowControl => self.flow_control_answered(key, message, true),
            Role::Frames | Role::Requests | Role::Front => unreachable!("these wait in no backlog"),
        }
    }

    /// Whether a stream's backlog takes so many bytes more.
    pub(super) fn has_room(&self, key: u32, bytes: usize) -> bool {
        let backlog = &self.streams[key].backlog;
        let waiting_max = self.responder.server.capacity.disk.waiting_max();
        let max = usize::try_from(waiting_max).unwrap_or(usize::MAX);
        let max = max.min(BACKLOG_BYTES_MAX);
        backlog.is_empty() && self.backlog_bytes <= max * FULL_BACKLOGS_MAX
            || backlog.bytes() + bytes <= max
                && self.backlog_bytes + bytes <= max * FULL_BACKLOGS_MAX
    }

    pub(super) fn enqueue(&mut self, key: u32, queued: Queued, bytes: usize) {
        self.backlog_bytes += bytes;
        self.streams[key].backlog.push(queued, bytes);
    }

    /// Handles at most `max` of the messages that have waited for a stream.
    fn run_backlog(&mut self, key: u32, max: usize, clients: &mut dyn Interest) {
        let slice = self.responder.meter.after(price::SLICE);
        for _ in 0..max {
            let Some((queued, bytes)) = self.streams[key].backlog.pop() else {
                break;
            };
            self.backlog_bytes -= bytes;
            self.responder
                .meter
                .count(price::STORED + bytes / price::COPIED);
            match queued {
                Queued::Message(id, message) => match self.interests.get(id) {
                    Some((_, role)) => self.handle(key, role, &message.get(), clients),
                    None => self.responder.no_responders(&message.get()),
                },
                Queued::Forwarded(question, request) => {
                    self.answer_question(key, question, request, clients);
                }
            }
            if self.responder.meter.has_reached(slice) {
                break;
            }
        }
        self.scheduler.busy.add(key);
    }

    /// Something has happened to an open stream.
    #[inline]
    pub(super) fn touch(&mut self, key: u32) {
        self.scheduler.busy.add(key);
        self.count(key);
    }

    /// Takes note of the work that a stream has done.
    pub(super) fn count(&mut self, key: u32) {
        self.scheduler.speaking.add(key);
        self.scheduler.changed.add(key);
        let slot = &mut self.streams[key];
        let (serves_consumers, serves_gets) = (slot.serves_consumers, slot.serves_direct_gets);
        let Some(held) = slot.held_mut() else {
            return;
        };
        self.usage.update(held);
        let stream = &mut held.stream;
        let steps = stream.log().meter.take();
        self.responder.meter.count(steps);
        let is_served = (serves_consumers || stream.consumers().is_empty())
            && serves_gets == stream.config().allow_direct;
        let (shortage, storage) = (stream.shortages().take(), stream.config().storage);
        let (refused, may_have_effects) = (
            stream.intake().take_busy_refusals(),
            stream.may_have_effects(),
        );
        slot.steps += (price::STORED + steps) as u64;
        self.scheduler.active.add(key);
        if refused > 0 {
            self.note_backlog_refusals(key, refused);
        }
        if let Some((shortage, count)) = shortage {
            self.note_shortage(shortage, storage, count);
        }
        if !is_served {
            self.follow_state(key);
        }
        if may_have_effects {
            self.apply_effects(key);
        }
        self.count_duty(key);
    }

    /// Does one slice of the work that is left.
    pub(super) fn run(&mut self, clients: &mut dyn Interest) {
        let now = self.responder.time.now;
        self.scheduler.wake_due(now);
        self.load_for_start();
        self.run_moves(now);
        self.run_cluster(clients);
        let slice = self.responder.meter.after(price::SLICE);
        for _ in 0..STREAMS_A_SLICE {
            let Some(key) = self.scheduler.busy.take() else {
                break;
            };
            self.run_slot(key, clients);
            if self.responder.meter.has_reached(slice) {
                break;
            }
        }
        self.remains.free_some();
        self.usage.settle();
        self.usage.cache.run(&mut self.streams, now);
        if self.next_own_time() <= now {
            self.responder.meter.count(price::SLICE);
        }
    }

    fn run_slot(&mut self, key: u32, clients: &mut dyn Interest) {
        match self.streams[key].state {
            State::Open(_) | State::Recovering(_) => self.run_stream(key, clients),
            State::Loading(..) => self.run_loading(key),
            State::Deleting(_) => self.run_deleting(key),
            // Its backlog is refused first.
            State::Failed(_) if self.streams[key].backlog.is_empty() => self.run_failed(key),
            State::Failed(_) | State::Unloaded(_) | State::Arriving(_) | State::Deleted => {}
        }
        self.run_duty(key, clients);
        let slot = &self.streams[key];
        if !slot.backlog.is_empty() {
            if slot.is_settled() {
                self.run_backlog(key, QUEUED_A_SLICE, clients);
            }
        } else if matches!(slot.state, State::Deleted) {
            self.remove(key);
        } else if !slot.is_announced {
            self.announce_open(key);
        }
    }

    fn run_stream(&mut self, key: u32, clients: &mut dyn Interest) {
        let time = self.responder.time;
        let slot = &mut self.streams[key];
        let is_recovering = matches!(slot.state, State::Recovering(_));

        let held = slot.held_mut().expect("only an open stream runs");
        self.usage.cache.update(key, held);
        let mut room = self.usage.room(held, None);
        if let Some(cluster) = &self.cluster {
            room.account = cluster.room(&self.limits, held.stream.config());
        }
        held.stream.allow_memory(self.usage.assets.allowance());
        if held.stream.may_have_effects() {
            self.run_background(key, room, clients);
        }
        let slot = &mut self.streams[key];
        let held = slot.held_mut().expect("it has just been used");
        let was_ready = held.stream.is_ready();
        let has_more = held.run(&room, time, clients);
        // Its feeds and its service have run before it, and may have waited for this.
        let frees_background =
            !was_ready && held.stream.is_ready() && held.stream.may_have_effects();
        if has_more || frees_background {
            self.scheduler.busy.add(key);
        }
        self.usage.cache.update(key, held);
        self.responder.troubles.extend(held.next_trouble());
        if held.stream.consumers().has_unheard() {
            self.scheduler.unheard.add(key);
        }
        let (wake, is_ready) = (held.next_time(time), held.stream.is_ready());
        self.scheduler.set_wake(key, &mut slot.wake, wake);
        self.count(key);
        self.tell_of_consumers(key, clients);
        if is_recovering && is_ready {
            self.finish_recovering(key);
        }
    }

    /// When [`Host::run`] has something to do.
    pub(super) fn next_time(&self) -> Now {
        match self.scheduler.next_time() {
            Now::ZERO => Now::ZERO,
            wake => wake.min(self.next_own_time()),
        }
    }

    /// The same, apart from the work of streams.
    fn next_own_time(&self) -> Now {
        match self.can_load_for_start() || !self.remains.is_empty() {
            true => Now::ZERO,
            false => {
                let of_cluster = self
                    .cluster
                    .as_ref()
                    .map_or(Now::NEVER, |it| it.next_time());
                self.usage
                    .cache
                    .next_time()
                    .min(self.moves.next_time())
                    .min(of_cluster)
            }
        }
    }

    /// The next message for clients of the account.
    #[inline]
    pub(super) fn next_message(&mut self) -> Option<Outgoing<'_>> {
        self.scheduler.last_speaker = None;
        loop {
            if self.responder.prepare_message() {
                return self.responder.next_message();
            }
            let key = self.scheduler.speaking.first()?;
            if let Some(held) = self.streams[key].held_mut() {
                let stream = &mut held.stream;
                if self.responder.audits.have_begun()
                    && let Some([ticket, headers, payload]) = stream.next_answer(audit::is_ticket)
                {
                    self.responder.end_audit(&ticket, &headers, &payload);
                    continue;
                }
                if stream.prepare_message() {
                    self.streams[key].steps += price::STORED as u64;
                    self.scheduler.last_speaker = Some(key);
                    return self.streams[key].held_mut()?.stream.next_message();
                }
                stream.shrink();
                if stream.catch_up() {
                    self.scheduler.busy.add(key);
                }
            }
            self.scheduler.speaking.take();
        }
    }

    /// The last message has reached no client.
    pub(super) fn undelivered(&mut self) {
        if let Some(key) = self.scheduler.last_speaker.take()
            && let Some(held) = self.streams[key].held_mut()
            && held.stream.undelivered()
        {
            self.scheduler.busy.add(key);
        }
    }

    /// The next work for the files of a stream.
    pub(super) fn next_order(&mut self) -> Option<(LogId, FileOp)> {
        let mut orders = Vec::new();
        let now = match self.scheduler.is_stopping {
            true => Now::NEVER,
            false => self.responder.time.now,
        };
        while self.scheduler.orders.is_empty() {
            let key = self.scheduler.changed.take()?;
            let slot = &mut self.streams[key];
            let mut has_raft_log = false;
            if let Some(duty) = &mut slot.duty {
                duty.take_orders(now, &mut orders);
                let orders = orders.drain(..).map(|order| (LogId::Raft(slot.id), order));
                self.scheduler.orders.extend(orders);
                has_raft_log = duty.has_raft_log();
            }
            match &mut slot.state {
                State::Open(_) if slot.is_leaving && !self.scheduler.is_stopping => {}
                State::Open(held) | State::Recovering(held) => {
                    let later = held.take_orders(now, &mut orders);
                    slot.orders_out += orders.len();
                    self.usage.cache.update(key, held);
                    if let Some(later) = later {
                        let wake = slot.wake.min(later);
                        self.scheduler.set_wake(key, &mut slot.wake, wake);
                    }
                }
                State::Deleting(deleting) if slot.opening_orders == 0 && !has_raft_log => {
                    deleting.take_orders(&mut orders);
                }
                _ => {}
            }
            let orders = orders
                .drain(..)
                .map(|order| (LogId::Stream(slot.id), order));
            self.scheduler.orders.extend(orders);
        }
        self.scheduler.orders.pop_front()
    }

    /// The work for a file is done.
    pub(super) fn file_done(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        // A deleted log has not waited for its reads.
        let Some(key) = self.by_id.get(&log.stream()).copied() else {
            return;
        };
        if let LogId::Raft(_) = log {
            return self.raft_file_done(key, ticket, result);
        }
        let slot = &mut self.streams[key];
        self.scheduler.busy.add(key);
        if slot.opening_orders > 0 {
            slot.opening_orders -= 1;
            if let State::Loading(_, opening) = &mut slot.state {
                opening.completed(ticket, result);
            }
            self.scheduler.changed.add(key);
        } else if let Some(held) = slot.held_mut() {
            held.stream.log_mut().completed(ticket, result);
            slot.orders_out -= 1;
            if slot.is_leaving {
                self.ask_to_move(key);
            }
            self.count(key);
        } else {
            self.removal_done(key, ticket, result);
        }
    }

    /// The server is about to stop: the pull requests that wait get their answer.
    pub(super) fn shut_down(&mut self, clients: &mut dyn Interest) {
        self.scheduler.is_closing = true;
        self.run_moves(Now::NEVER);
        for key in self.by_name.values().copied().collect::<Vec<_>>() {
            self.end_background(key, false);
            let held = self.streams[key].held_mut();
            if let Some(held) = held.filter(|held| !held.stream.consumers().is_empty()) {
                held.stream.dispatcher().shut_down();
                self.run_stream(key, clients);
            }
        }
        if self.cluster.is_some() {
            self.hand_over_all(clients);
        }
    }

    /// The server stops: all changes are written, and the progress of consumers.
    pub(super) fn stop(&mut self) {
        (self.scheduler.is_closing, self.scheduler.is_stopping) = (true, true);
        for key in self.by_name.values().copied().collect::<Vec<_>>() {
            self.stop_stream(key);
        }
    }

    pub(super) fn stop_stream(&mut self, key: u32) {
        self.end_background(key, false);
        if let Some(held) = self.streams[key].held_mut() {
            held.stream.dispatcher().note_consumers();
            held.stream.log_mut().upkeep().retry_removals();
            self.scheduler.changed.add(key);
        }
    }
}
