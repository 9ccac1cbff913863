//! A stream: what happens to a publish, and to requests about messages. *Hot path.*
//!
//! It is pure: messages, requests and the time come in as values, and what it says to clients goes
//! out as [`Answers`]. Rules, their order and all texts are nats-server's (`stream.go`).
//!
//! How to use a [`Stream`]
//! - [`Stream::publish`] checks a message and stores it.
//! - [`Stream::request`] takes a request. Its answer may need several slices.
//! - [`Stream::run`] does one slice of all work that is left. It is called after both, again while
//!   it returns [`Rest::More`], and at [`Stream::next_time`].
//! - [`Stream::next_message`] has what may leave.
//!
//! Invariants
//! - Nothing is said to a client before the log is durable up to what it states. Only while the
//!   disk takes nothing, refusals and reports show what is in memory.
//! - One call does a limited amount of work. Removing many messages goes on in the next slices.
//! - Only `Stream::remove` removes messages.

mod ageing;
mod batches;
mod checked;
mod checks;
mod consumer_requests;
mod consumers;
mod counters;
mod damage;
mod direct;
mod disk;
mod displaced;
mod fast;
mod get;
mod headers;
mod ids;
mod info;
mod job;
mod lifetimes;
mod outgoing;
mod publish;
mod purge;
mod readers;
mod request;
mod resting;
mod rewrites;
mod room;
mod saved;
mod schedules;
mod subject_walk;
mod timetable;
mod traced;
mod update;
mod view;

use super::answers::{Answer, Answers};
use super::api::Server;
use super::capacity::{Shortage, Shortages};
use super::config::{AccountLimits, Retention, StreamConfig, memory_of};
use super::consumer::{Action, Moment, Removal as Why, ReplySubject};
use super::errors::{ApiError, INSUFFICIENT_RESOURCES, STREAM_TOO_MANY_REQUESTS};
use super::json::{self, Time};
use super::store::{Log, LogState, Position, Removal, Sequence};
use batches::Batches;
use counters::Waiting;
use damage::Damage;
use direct::Copies;
use fast::FastBatches;
use ids::MessageIds;
use info::Show;
use job::Job;
use lifetimes::Lifetimes;
use outgoing::Draft;
use rewrites::Rewrites;
use schedules::Schedules;
use std::collections::VecDeque;
use std::rc::Rc;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::secrets::Secrets;
use trunkline_configuration::subject::Subject;

pub use consumers::{Consumers, FromConsumer};
pub use job::Rest;
pub use outgoing::Outgoing;
pub use publish::{BATCHES_BYTES_MAX, Quota};
pub use request::{Request, refusal};
pub use resting::Resting;
pub use saved::{has_open_damage, is_readable};

/// A message for a stream. Without a reply subject nothing is ever answered.
#[derive(Clone, Copy, Debug)]
pub struct Publication<'a> {
    pub subject: Subject<'a>,
    /// Empty: none.
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

/// One stream, on its home shard.
#[derive(Debug)]
pub struct Stream {
    server: Rc<Server>,
    /// The limits of its account.
    account: AccountLimits,
    /// For consumers without a name.
    names: Secrets,
    config: StreamConfig,
    /// The memory that it takes.
    config_bytes: usize,
    /// What it and its consumers may take in addition.
    allowance: u64,
    created: Time,
    log: Log,
    ids: MessageIds,
    lifetimes: Lifetimes,
    rewrites: Rewrites,
    schedules: Schedules,
    batches: Batches,
    fast_batches: FastBatches,
    /// Messages for counters.
    waiting: Waiting,
    /// The id of the last message; empty if it had none.
    last_id: Vec<u8>,
    /// What acknowledgements begin with, up to the sequence.
    ack_start: Box<[u8]>,
    answers: Answers,
    /// Answers that have a durable message only. They overtake the others.
    reads: Answers,
    copies: Copies,
    jobs: VecDeque<Job>,
    /// Answers with long lists. Only the first one is worked on.
    listings: VecDeque<Show>,
    /// Whether a job still reads what was there before a restart.
    is_remembering: bool,
    consumers: Consumers,
    damage: Damage,
    /// Of the present call.
    time: Moment,
    /// The name of a subject, for a moment.
    name: Vec<u8>,
    draft: Draft,
    refusals: u64,
    /// The limits that have made it refuse something. The home reports them.
    pub shortages: Shortages,
}

impl Stream {
    /// A new stream with its log. The configuration is checked. `seed` is a secret.
    pub fn new(
        server: Rc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Stream {
        let mut stream = Stream::with_log(server, config, created, log, seed);
        stream.save(saved::STREAM);
        stream
    }

    fn with_log(
        server: Rc<Server>,
        config: StreamConfig,
        created: Time,
        log: Log,
        seed: u64,
    ) -> Stream {
        let name = json::write(&config.name);
        let mut ack_start = [b"{\"stream\":", &name[..]].concat();
        if !server.domain.is_empty() {
            ack_start.extend_from_slice(b",\"domain\":");
            ack_start.extend_from_slice(&json::write(&server.domain));
        }
        ack_start.extend_from_slice(b",\"seq\":");
        Stream {
            server,
            account: AccountLimits::default(),
            names: Secrets::from_seed(seed),
            rewrites: Rewrites::new(&config),
            config_bytes: memory_of(&config),
            allowance: u64::MAX,
            config,
            created,
            log,
            ids: MessageIds::new(seed),
            lifetimes: Lifetimes::default(),
            schedules: Schedules::default(),
            batches: Batches::default(),
            fast_batches: FastBatches::default(),
            waiting: Waiting::default(),
            last_id: Vec::new(),
            ack_start: ack_start.into(),
            answers: Answers::default(),
            reads: Answers::default(),
            copies: Copies::default(),
            jobs: VecDeque::new(),
            listings: VecDeque::new(),
            is_remembering: false,
            consumers: Consumers::default(),
            damage: Damage::default(),
            time: Moment {
                now: Now::ZERO,
                wall: 0,
            },
            name: Vec::new(),
            draft: Draft::default(),
            refusals: 0,
            shortages: Shortages::default(),
        }
    }

    /// Sets the limits of the stream's account, and of the server. Without this, the account has
    /// none.
    pub fn set_limits(&mut self, limits: AccountLimits, server: Rc<Server>) {
        self.account = limits;
        self.server = server;
    }

    pub fn config(&self) -> &StreamConfig {
        &self.config
    }

    pub fn created(&self) -> Time {
        self.created
    }

    /// How many requests it has refused.
    pub fn refusals(&self) -> u64 {
        self.refusals
    }

    /// Whether something that it wants to say waits until the log is durable.
    pub fn awaits_log(&self) -> bool {
        self.answers.bytes() > 0 || self.consumers.await_log()
    }

    /// The stream is deleted. Returns what is left of it, its answers that have not left yet, and
    /// the reply subjects of the pull requests that wait.
    pub fn end(mut self) -> (Log, Consumers, [Answers; 2], Vec<ReplySubject>) {
        let mut outputs = Vec::new();
        self.consumers.end(&mut outputs);
        let waiting = outputs
            .into_iter()
            .filter_map(|output| match output.action {
                Action::Status { to, .. } => Some(to),
                _ => None,
            });
        let answers = [self.reads, self.answers];
        (self.log, self.consumers, answers, waiting.collect())
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// For file orders, their results, and the store's own work.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// About the memory for what it knows of its messages. The limits of a stream do not bound
    /// that: it may be many times their bytes, and ids outlive their messages.
    pub fn index_bytes(&self) -> u64 {
        let times = self.lifetimes.bytes() + self.schedules.bytes();
        self.log.memory().index + (self.ids.bytes() + self.last_id.len() + times) as u64
    }

    /// About the memory for the stream itself and its consumers.
    pub fn asset_bytes(&self) -> u64 {
        (self.config_bytes + self.consumers.bytes()) as u64 + self.log.memory().removed_states
    }

    /// Says how much more memory the stream and its consumers may take. Without any, consumers go
    /// on with little.
    pub fn allow_memory(&mut self, bytes: u64) {
        self.allowance = bytes;
    }

    /// Refuses to go from `before` to `after` bytes, if there is no memory for it.
    fn check_growth(&self, before: usize, after: usize) -> Result<(), ApiError> {
        match after.saturating_sub(before) as u64 > self.allowance {
            true => {
                self.shortages.note(Shortage::Assets);
                Err(INSUFFICIENT_RESOURCES)
            }
            false => Ok(()),
        }
    }

    /// Replaces the configuration. The new one is checked, and `config::update` allows it. It holds
    /// for all messages as soon as [`Stream::announce`] has answered.
    ///
    /// # Errors
    /// If existing consumers ask for more than it allows them, too much waits for the disk, or
    /// there is no memory for it. Then nothing has changed.
    pub fn update(&mut self, config: StreamConfig) -> Result<(), ApiError> {
        if self.is_disk_behind() {
            return Err(STREAM_TOO_MANY_REQUESTS);
        }
        let (old, new) = (&self.config.consumer_limits, &config.consumer_limits);
        self.consumers.check_limits(old, new)?;
        let config_bytes = memory_of(&config);
        self.check_growth(self.config_bytes, config_bytes)?;
        self.config_bytes = config_bytes;
        let old = std::mem::replace(&mut self.config, config);
        self.confirm_config();
        self.save(saved::STREAM);
        self.follow_update(&old);
        Ok(())
    }

    /// Does one slice of the work that is left. `room` is for the messages that it stores.
    pub fn run(&mut self, room: &Quota, time: Moment) -> Rest {
        self.time = time;
        if self.consumers.has_deliveries() && !self.draft.is_behind {
            // They leave first: this work may remove their messages.
            return Rest::More;
        }
        let rest = self.run_slice(room);
        if rest == Rest::More {
            self.log.meter.count(price::SLICE);
        }
        rest
    }

    fn run_slice(&mut self, room: &Quota) -> Rest {
        let time = self.time;
        self.ids.forget_old(self.config.duplicate_window, time.wall);
        self.batches.forget_old(time.wall);
        self.fast_batches.forget_old(time.wall);
        if !self.is_ready() {
            // Which messages never end, and when others are due, is not known yet.
            return self.run_jobs();
        }
        let rests = [
            self.trim(),
            self.publish_scheduled(room),
            self.publish_waiting(room),
        ];
        if rests[0] == Rest::More {
            return Rest::More;
        }
        // Schedules may never be done, and each of their messages may add a job.
        match self.run_jobs() {
            _ if rests.contains(&Rest::More) => Rest::More,
            Rest::Idle if rests.contains(&Rest::Reading) => Rest::Reading,
            rest => rest,
        }
    }

    /// When a message or an id grows too old, since the Unix epoch. `None`: never.
    pub fn next_time(&self) -> Option<u64> {
        if !self.is_ready() {
            return None;
        }
        let id = self.ids.next_time(self.config.duplicate_window);
        let times = [
            self.next_end(),
            self.schedules.next_time(),
            self.batches.next_time(),
            self.fast_batches.next_time(),
            id,
        ];
        times.into_iter().flatten().min()
    }

    fn max_age(&self) -> Option<u64> {
        u64::try_from(self.config.max_age.0)
            .ok()
            .filter(|age| *age > 0 && !self.damage.is_unconfirmed)
    }

    /// Whether a consumer wants messages of this subject. Streams with interest retention keep no
    /// others.
    fn has_interest(&self, subject: &[u8]) -> bool {
        self.config.retention != Retention::Interest
            || self.consumers.want(subject, &self.log.meter)
            || self.has_unknown_interest()
    }

    /// Removes a message, and tells the consumers. Returns whether it was there.
    fn remove(&mut self, sequence: Sequence, how: Removal, why: Why) -> bool {
        if why.is_displacement() && !self.consumers.is_empty() {
            self.copy_for_consumers(sequence);
        }
        let Some(removed) = self.log.remove(sequence, how) else {
            return false;
        };
        self.lifetimes.removed(sequence);
        self.schedules.removed(sequence);
        if !self.consumers.is_empty() {
            self.log.subject_name(removed.subject, &mut self.name);
            self.consumers
                .removed(&self.name, sequence, why, self.time, &self.log.meter);
        }
        true
    }

    fn state(&self) -> LogState {
        self.log.state()
    }

    /// Says something to a client that rests on everything so far. A request that finds its change
    /// made already rests on the earlier one, so it waits too.
    fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        let answer = Answer {
            to,
            headers,
            payload,
        };
        self.log.meter.count(answer.price());
        if !to.is_empty() {
            self.answers.push(self.log.end(), answer);
        }
    }

    /// The same for a refusal or a report, which promises nothing. It does not wait for a disk that
    /// takes nothing: clients should learn of the fault, and see the stream.
    fn inform(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        if self.log.fault().is_none() || to.is_empty() {
            return self.answer(to, headers, payload);
        }
        let answer = Answer {
            to,
            headers,
            payload,
        };
        self.log.meter.count(answer.price());
        self.reads.push(Position::default(), answer);
    }
}

#[cfg(test)]
mod tests;
