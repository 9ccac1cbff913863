//! The streams of one account, on the shard that is their home: the account's whole JetStream.
//!
//! It is pure. Messages of the account, the time, and results of file work come in as values;
//! subscriptions, messages and file work go out as values.
//!
//! How to use a [`Home`]
//! - [`Home::restore`] takes in the streams that were there before a restart, and
//!   [`Home::restore_resting`] those whose files need not be read before a client asks for them.
//!   [`Home::restore_offline`] takes those whose files could not be opened.
//! - [`Home::next_interest`] names the subscriptions that it wants in its account. What they get
//!   goes to [`Home::take`], in the order in which it comes.
//! - [`Home::run`] does one slice of all work that is left. It is called while
//!   [`Home::next_time`] is not after the present.
//! - After each of these: first [`Home::next_interest`], until there is no more. Then
//!   [`Home::next_message`]: the answer to a request must not overtake the subscriptions that the
//!   request has caused. If a message reaches no client, [`Home::undelivered`] says so before the
//!   next one is taken out.
//! - At the end of a turn, [`Home::next_order`] gives the work for files. Each result goes to
//!   [`Home::file_done`].
//! - [`Home::look_for_receivers`] tells that clients of the account have subscribed, on any shard.
//!
//! Requests and acks for something that does not exist are answered as if they had no responder.
//!
//! Invariant: each call does a limited amount of work. [`Home::take_steps`] says how much.

mod advisories;
mod agenda;
mod asleep;
mod audit;
mod cache;
mod clients;
mod early;
mod endings;
mod full;
mod held;
mod interests;
mod limits;
mod line;
mod offline;
mod purge;
mod requests;
mod restore;
mod survey;
mod traced;

use super::answers::{Answer, Answers};
use super::api::{ApiCounts, Server};
use super::catalog::Catalog;
use super::config::{API_LEVEL, AccountLimits};
use super::consumer::{Interest, Moment};
use super::store::{Checkpoint, FileOp, FileResult, Opened, Position, Ticket};
use super::stream::{Outgoing, Publication, Resting, Stream};
use agenda::Agenda;
use asleep::Sleepers;
use audit::Audits;
use early::Early;
use endings::{Endings, Last};
use full::Refusals;
use held::{Held, Usage};
use interests::{Interests, Wanted};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use trunkline_configuration::base::budget::{Meter, price};
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::rng::Rng;
use trunkline_configuration::base::secrets::Secrets;
use trunkline_configuration::base::slab::Slab;

pub use full::Limit;
pub use interests::{InterestChange, InterestId};
pub use offline::{Outage, Unopened};
pub use purge::Purging;
pub use restore::superseded;
pub use survey::StreamTotals;

/// The number of a stream. It names the stream's directory, and no other stream ever has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// What a start knows of a stream.
#[derive(Debug)]
pub enum Restored {
    Read(Box<Opened>),
    /// Its files can wait until a client asks for the stream.
    Unread(Checkpoint, Box<Resting>),
    /// Its files could not be opened.
    Offline(Box<Unopened>),
    /// It stands for all streams of its account, whose directory could not be listed.
    Unlisted,
}

/// The JetStream of one account.
#[derive(Debug)]
pub struct Home {
    account: Box<str>,
    server: Rc<Server>,
    limits: AccountLimits,
    /// For keys and numbers that no client sees.
    rng: Rng,
    /// For names that clients see.
    names: Secrets,
    time: Moment,
    catalog: Catalog,
    streams: Slab<Held>,
    by_name: BTreeMap<String, u32>,
    by_id: BTreeMap<StreamId, u32>,
    usage: Usage,
    interests: Interests,
    /// What has come before all streams were read again.
    early: Early,
    endings: Endings,
    sleepers: Sleepers,
    /// Answers that no stream gives.
    answers: Answers,
    api: ApiCounts,
    refusals: Refusals,
    audits: Audits,
    agenda: Agenda,
    /// Its own work, and what it has taken out of the meters of streams.
    meter: Meter,
}

/// Streams that are run in one call, as long as they have little to do.
const STREAMS_A_SLICE: usize = 4;

impl Home {
    /// An account without streams. `seed` is a secret, and another one after each start.
    pub fn new(account: &str, server: Rc<Server>, limits: AccountLimits, seed: u64) -> Home {
        let mut rng = Rng::from_seed(seed);
        Home {
            account: account.into(),
            usage: Usage::new(&limits, Arc::clone(&server.capacity)),
            limits,
            names: Secrets::from_seed(rng.next_u64()),
            rng,
            time: Moment {
                now: Now::ZERO,
                wall: 0,
            },
            catalog: Catalog::new(limits, Arc::clone(&server.capacity)),
            streams: Slab::new(),
            by_name: BTreeMap::new(),
            by_id: BTreeMap::new(),
            interests: Interests::new(&server.domain, seed),
            early: Early::default(),
            endings: Endings::default(),
            sleepers: Sleepers::default(),
            server,
            answers: Answers::default(),
            api: ApiCounts {
                level: API_LEVEL,
                ..ApiCounts::default()
            },
            refusals: Refusals::default(),
            audits: Audits::default(),
            agenda: Agenda::default(),
            meter: Meter::default(),
        }
    }

    /// The next subscription to begin or to end.
    pub fn next_interest(&mut self) -> Option<InterestChange> {
        self.interests.next_change()
    }

    /// The work since the last call in steps of a budget, beyond that of an ordinary message.
    pub fn take_steps(&mut self) -> usize {
        self.meter.take()
    }

    /// Takes what a subscription has got.
    pub fn take(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        self.time = time;
        if !self.early.is_over() {
            // Several streams can wake up side by side.
            let sleeper = self.sleeper_for(id, message);
            if let Some(key) = sleeper.filter(|key| !self.sleepers.is_offline(*key)) {
                self.wake(key);
            }
        } else if self.handle(id, message, clients) {
            return;
        }
        if !self.early.add(id, message) {
            self.refuse(message);
        }
    }

    /// Returns `false` if the stream was asleep: then the message must wait until it is awake.
    fn handle(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) -> bool {
        let has_stream = match self.interests.get(id) {
            Some(Wanted::Messages(key)) => match self.streams.get_mut(key) {
                Some(held) => {
                    let room = self.usage.room(held, Some(message));
                    held.stream.publish(message, &room, self.time);
                    self.touch(key);
                    true
                }
                None => false,
            },
            Some(Wanted::Requests) => self.request(message, clients),
            Some(Wanted::Acks) => self.ack(message, clients),
            Some(Wanted::FlowControl) => self.flow_control_answered(message),
            // The subscription has ended meanwhile.
            None => true,
        };
        if has_stream {
            return true;
        }
        let sleeper = self.sleeper_for(id, message);
        if sleeper.is_some_and(|key| self.wake(key)) {
            return false;
        }
        match (self.interests.get(id), sleeper) {
            (Some(Wanted::Acks), _) => self.refuse(message),
            (Some(Wanted::Messages(_)), Some(key)) => self.refuse_offline_message(key, message),
            _ => {}
        }
        true
    }

    /// Answers a client. Without a reply subject it wants no answer.
    fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        if to.is_empty() {
            return;
        }
        if audit::is_ticket(to) {
            return self.end_audit(to, payload);
        }
        let answer = Answer {
            to,
            headers,
            payload,
        };
        self.meter.count(answer.price());
        self.answers.push(Position::default(), answer);
    }

    /// Gives the last answers of a deleted stream, whose log ended at `end`.
    fn say(&mut self, mut last: Last, end: Position) {
        for answers in &mut last.answers {
            while let Some(answer) = answers.pop(end) {
                self.answers.push(Position::default(), answer);
            }
        }
        self.answer(&last.to, b"", &last.answer);
    }

    /// Something has happened to a stream.
    fn touch(&mut self, key: u32) {
        for line in [
            &mut self.agenda.busy,
            &mut self.agenda.speaking,
            &mut self.agenda.changed,
        ] {
            line.add(key);
        }
        if let Some(held) = self.streams.get_mut(key) {
            self.usage.update(held);
            self.meter.count(held.stream.log().meter.take());
        }
        self.collect_shortages(key);
    }

    /// Does one slice of the work that is left.
    pub fn run(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.time = time;
        while let Some((wake, key)) = self.agenda.wakes.first().copied()
            && wake <= time.now
        {
            self.agenda.wakes.pop_first();
            self.agenda.busy.add(key);
        }
        let slice = self.meter.after(price::SLICE);
        for _ in 0..STREAMS_A_SLICE {
            let Some(key) = self.agenda.busy.take() else {
                break;
            };
            self.run_stream(key, clients);
            if self.meter.has_reached(slice) {
                break;
            }
        }
        self.retry_offline();
        self.wake_some();
        self.handle_early(clients);
        self.endings.retry(time.now);
        self.endings.free_some();
        self.usage.settle();
        self.usage.cache.run(&mut self.streams, time.now);
        if self.next_own_time() <= time.now {
            self.meter.count(price::SLICE);
        }
    }

    fn run_stream(&mut self, key: u32, clients: &mut dyn Interest) {
        let time = self.time;
        let Some(held) = self.streams.get_mut(key) else {
            return;
        };
        self.usage.cache.update(key, held);
        let room = self.usage.room(held, None);
        held.stream.allow_memory(self.usage.assets.allowance());
        if held.run(&room, time, clients) {
            self.agenda.busy.add(key);
        }
        self.usage.cache.update(key, held);
        self.sleepers.troubles.extend(held.next_trouble());
        if held.finish_restoring() {
            self.early.stream_is_ready();
        }
        if held.stream.consumers().has_unheard() {
            self.agenda.unheard.add(key);
        }
        self.usage.update(held);
        self.meter.count(held.stream.log().meter.take());
        self.agenda.wakes.remove(&(held.wake, key));
        held.wake = held.next_time(time);
        if held.wake < Now::NEVER {
            self.agenda.wakes.insert((held.wake, key));
        }
        self.agenda.speaking.add(key);
        self.agenda.changed.add(key);
        self.collect_shortages(key);
        self.tell_of_consumers(key, clients);
    }

    /// When [`Home::run`] has something to do.
    pub fn next_time(&self) -> Now {
        if !self.agenda.busy.is_empty() {
            return Now::ZERO;
        }
        let wake = self
            .agenda
            .wakes
            .first()
            .map_or(Now::NEVER, |(wake, _)| *wake);
        wake.min(self.next_own_time())
    }

    /// The same, apart from the work of streams.
    fn next_own_time(&self) -> Now {
        if self.early.is_due() || self.sleepers.are_busy() {
            return Now::ZERO;
        }
        let retry = self.sleepers.next_retry();
        let cache = self.usage.cache.next_time();
        self.endings.next_time().min(cache).min(retry)
    }

    /// The next message for clients of the account.
    pub fn next_message(&mut self) -> Option<Outgoing<'_>> {
        self.agenda.last_speaker = None;
        let own = Position::default();
        loop {
            if self.answers.is_ready(own) {
                return self.answers.pop(own).map(Outgoing::from);
            }
            self.answers.shrink();
            let key = self.agenda.speaking.first()?;
            if self.audits.have_begun() && self.pass_on_answer(key) {
                continue;
            }
            let stream = self.streams.get_mut(key).map(|held| &mut held.stream);
            if stream.is_some_and(Stream::prepare_message) {
                self.agenda.last_speaker = Some(key);
                return self.streams.get_mut(key)?.stream.next_message();
            }
            if let Some(held) = self.streams.get_mut(key) {
                held.stream.shrink();
                if held.stream.catch_up() {
                    self.agenda.busy.add(key);
                }
            }
            self.agenda.speaking.take();
        }
    }

    /// The last message has reached no client.
    pub fn undelivered(&mut self) {
        if let Some(key) = self.agenda.last_speaker.take()
            && let Some(held) = self.streams.get_mut(key)
            && held.stream.undelivered()
        {
            self.agenda.busy.add(key);
        }
    }

    /// The next work for the files of a stream.
    pub fn next_order(&mut self) -> Option<(StreamId, FileOp)> {
        let mut orders = Vec::new();
        let now = match self.agenda.is_stopping {
            true => Now::NEVER,
            false => self.time.now,
        };
        while self.agenda.orders.is_empty() {
            let id = if let Some(key) = self.agenda.changed.take() {
                let Some(held) = self.streams.get_mut(key) else {
                    continue;
                };
                if let Some(later) = held.take_orders(now, &mut orders) {
                    self.agenda.wakes.remove(&(held.wake, key));
                    held.wake = held.wake.min(later);
                    self.agenda.wakes.insert((held.wake, key));
                }
                self.usage.cache.update(key, held);
                held.id
            } else {
                self.endings.take_orders(&mut orders)?
            };
            self.agenda
                .orders
                .extend(orders.drain(..).map(|order| (id, order)));
        }
        self.agenda.orders.pop_front()
    }

    /// The server is about to stop: the pull requests that wait get their answer.
    pub fn shut_down(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.time = time;
        for key in self.by_name.values().copied().collect::<Vec<_>>() {
            let held = self.streams.get_mut(key);
            if let Some(held) = held.filter(|held| !held.stream.consumers().is_empty()) {
                held.stream.shut_down();
                self.run_stream(key, clients);
            }
        }
    }

    /// The server stops: all changes are written, and the progress of consumers.
    pub fn stop(&mut self) {
        self.agenda.is_stopping = true;
        for key in self.by_name.values() {
            if let Some(held) = self.streams.get_mut(*key) {
                held.stream.note_consumers();
                held.stream.log_mut().retry_removals();
                self.agenda.changed.add(*key);
            }
        }
    }

    /// The work for a file is done.
    pub fn file_done(&mut self, id: StreamId, ticket: Ticket, result: FileResult) {
        if let Some(key) = self.by_id.get(&id).copied()
            && let Some(held) = self.streams.get_mut(key)
        {
            held.stream.log_mut().completed(ticket, result);
            self.touch(key);
        } else if let Err(result) = self.waking_file_done(id, ticket, result)
            && let Some((last, end)) = self.endings.completed(id, ticket, result, self.time)
        {
            self.say(last, end);
        }
    }
}

#[cfg(test)]
mod tests;
