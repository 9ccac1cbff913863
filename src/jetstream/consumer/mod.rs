//! A consumer: tracks which messages of a stream were delivered, which were acknowledged, and which
//! come next. *Hot path.*
//!
//! It is sans-IO. Messages, acks, requests and the time are passed in as values, and everything to
//! be sent is returned as [`Output`]s. Status texts and counters match those that nats-server
//! reports. It works in *slices*: bounded units of work, between which the shard does other things.
//!
//! | deliveries | |
//! |---|---|
//! | `deliver` | runs the consumer, in slices |
//! | `delivery_batch`, `delivery` | batches first deliveries; a batch to be sent to clients |
//! | `cursor` | the next message to deliver for the first time, and how many are left |
//! | `in_order`, `keys` | delivery with per-key ordering; the keys and their backlogs |
//! | `displaced` | copies of messages that newer ones displaced before delivery |
//! | `replay` | replay with the original timing |
//! | `timeouts` | timers: ack waits, heartbeats, request expiry and inactivity |
//! | `changes` | appended and removed messages, and configuration updates |
//! | `output`, `status` | outputs for the stream; status messages with a code and a text |
//!
//! | clients | |
//! |---|---|
//! | `clients` | handles pull requests, flow control and changes of interest |
//! | `pull_request`, `requests` | the body of a pull request; the queue of waiting requests |
//! | `pin` | the pin of a consumer that serves one client at a time |
//! | `push` | a push consumer's deliver subject and pacing |
//! | `activity` | whether clients still use the consumer |
//!
//! | acks | |
//! |---|---|
//! | `ack`, `ack_subject` | the body of an ack; the reply subjects of deliveries |
//! | `acks` | handles all kinds of acks |
//! | `plain_ack`, `ack_batch` | parses and handles batches of plain acks |
//! | `bulk` | acks for many messages at once, for NATS Streaming |
//! | `pending` | delivered messages that await an ack, and their redelivery timers |
//! | `claims` | which messages of a range the consumer still needs |
//! | `dead_letters` | forwards terminated or exhausted messages to another stream |
//!
//! | saved progress | |
//! |---|---|
//! | `progress` | sole owner of the ack floor, the pending and given-up messages, and the keys |
//! | `persistence` | writes the progress to the log |
//! | `restart` | restores the progress after a restart |
//!
//! | other files | |
//! |---|---|
//! | `accounting` | records removals in the ledger, and decides which are lost work |
//! | `stall` | diagnoses why a consumer with work to do makes no progress |
//! | `info` | the consumer's info for API responses |
//! | `linked_list` | linked lists over a slab |
//!
//! How to use a [`Consumer`]
//! - The stream reports changes to messages that match [`Consumer::filter`], with
//!   [`Consumer::handle_append`], and with [`Consumer::before_removal`] and
//!   [`Consumer::handle_removal`].
//! - Client input arrives through [`Consumer::handle_ack`], [`Consumer::handle_plain_acks`],
//!   [`Consumer::handle_pull_request`] and [`Consumer::handle_flow_control_response`], and changes
//!   of interest through [`Consumer::set_listening`].
//! - [`Consumer::run`] does one slice of all other work: it delivers messages and handles timers.
//!   Call it after each of these events, again while it returns [`RunState::MoreWork`], and at
//!   [`Consumer::next_deadline`].
//! - [`Consumer::save_progress`] writes the consumer's progress to the log.
//!
//! Invariants
//! - No message is delivered before it is durable.
//! - A message is pending from its first delivery until it is acknowledged, terminated or removed,
//!   or reaches `max_deliver`. A message with a dead letter stays pending until the letter is
//!   stored.
//! - Once any message has been acknowledged, the ack floor is just below the first pending message,
//!   or the first one that per-key ordering has deferred.
//! - The number of messages left is exact, including the one in each ack subject.
//! - An ack that requests a confirmation gets it once the ack is durable.

mod accounting;
mod ack;
mod ack_batch;
mod ack_subject;
mod acks;
mod activity;
mod bulk;
mod changes;
mod claims;
mod clients;
mod cursor;
mod dead_letters;
mod deliver;
mod delivery;
mod delivery_batch;
mod displaced;
mod in_order;
mod info;
mod keys;
mod linked_list;
mod output;
mod pending;
mod persistence;
mod pin;
mod plain_ack;
mod progress;
mod pull_request;
mod push;
mod replay;
mod requests;
mod restart;
mod stall;
mod status;
mod timeouts;

pub use crate::advisory::Event;
pub use accounting::{LOST_WORK_PREFIX, lost_work_state_name};
pub use ack_subject::{
    AckFormat, AckTemplate, ConsumerAddress, DeliveryMetadata, parse_ack, parse_flow_control,
};
pub use activity::{INTEREST_CHECK_INTERVAL_MIN, LastActive};
pub use bulk::{BULK_CLIENT_PREFIX, BulkAck};
pub use changes::Removal;
pub use claims::{Claim, Claims};
pub use dead_letters::{DeadLetter, DeadLetterFailure};
pub use deliver::RunState;
pub use delivery::{Delivery, Recipients, ReplySubject, Sequences};
pub(crate) use displaced::MAX_BACKLOG;
pub use displaced::MessageCopy;
pub use in_order::{BlockedKey, KeyStats};
pub use output::{Action, Output};
pub use plain_ack::{AckPrefix, PlainAck};
pub use requests::Interest;
pub use restart::ClientAck;
pub use stall::{BATCH_INTERVAL_MAX, PendingMessage};
pub use status::{PullRemainder, Status};
pub use trunkline_api::consumer_config as config;
pub use trunkline_api::progress::{
    BackupProgress, ConsumerState, MalformedRecord, PortablePending, PortableProgress, SavedKeys,
    SequencePair, SequenceSet,
};
pub use trunkline_api::requests::Stall;

use acks::Sampling;
use activity::Activity;
use config::KeyRule;
use config::{AckPolicy, ConsumerConfig, DeliverPolicy, ReplayPolicy};
use cursor::Cursor;
use displaced::DisplacedCopies;
use keys::Keys;
use progress::Progress;
use push::Receiver;
use replay::Replay;
use requests::Requests;
use restart::EarlyAcks;
use stall::FirstPendingSeen;
use std::cell::Cell;
use std::time::Duration;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::subject::Pattern;
use trunkline_log::{Filter, Log, Position, Sequence};

/// One instant, as read from both the monotonic clock and the wall clock. Durations use the
/// monotonic `now`, and timestamps use `wall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    pub now: MonoTime,
    /// Nanoseconds since the Unix epoch.
    pub wall: u64,
}

impl Moment {
    #[inline]
    pub fn from_clock(clock: WallClock, now: MonoTime) -> Moment {
        let wall = u64::try_from(clock.at(now).as_nanos()).unwrap_or(u64::MAX);
        Moment { now, wall }
    }

    /// Returns the wall clock from which this moment was read.
    #[inline]
    pub fn clock(self) -> WallClock {
        WallClock::from_reading(Duration::from_nanos(self.wall), self.now)
    }

    /// Converts a wall-clock time to monotonic time, assuming that the clock is not stepped. A past
    /// time maps to now.
    #[inline]
    pub fn to_monotonic(self, wall_ns: u64) -> MonoTime {
        self.now
            .after(Duration::from_nanos(wall_ns.saturating_sub(self.wall)))
    }

    /// Converts a past monotonic time to wall-clock nanoseconds, under the same assumption.
    fn wall_time_of(self, past: MonoTime) -> u64 {
        let age_ns = u64::try_from(self.now.since(past).as_nanos()).unwrap_or(u64::MAX);
        self.wall.saturating_sub(age_ns)
    }
}

/// The properties of a stream that its consumers need.
#[derive(Clone, Copy, Debug)]
pub struct ParentStream<'a> {
    pub name: &'a str,
    /// See [`AckFormat::stream_tokens`].
    pub ack_tokens: &'a str,
    /// Whether the stream keeps at most one message per subject.
    pub keeps_one_per_subject: bool,
    /// The size of the largest message that the stream accepts.
    pub message_bytes_max: u64,
}

/// The conditions that may change between calls into a consumer.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsumerContext {
    /// Whether the stream keeps messages only while its consumers need them.
    pub releases_on_ack: bool,
    /// Whether the account's consumers have exhausted their memory budget. Each is then limited to
    /// a few pending messages and waiting requests.
    pub is_short_of_memory: bool,
    /// Whether the stream has several replicas.
    pub has_replicas: bool,
}

/// The base memory usage of a consumer, excluding its configuration, messages and requests.
pub const BASE_BYTES: usize = 2560;
/// `BASE_BYTES` plus a typical configuration.
pub const TYPICAL_BYTES: usize = BASE_BYTES + 1024;

/// The limit on a consumer's pending messages, and on its waiting requests, while memory is short.
const LOW_MEMORY_LIMIT: usize = 32;
/// The limit on the total size of those requests' reply subjects.
const LOW_MEMORY_REPLY_BYTES: usize = 2 << 10;

/// One consumer of a stream.
#[derive(Debug)]
pub struct Consumer {
    stream: Box<str>,
    ack_tokens: Box<str>,
    name: Box<str>,
    config: Box<ConsumerConfig>,
    /// The memory used by `config`.
    config_bytes: usize,
    /// Set by the stream before each call.
    pub context: ConsumerContext,
    message_bytes_max: u64,
    redelivery: config::Redelivery,
    sampling: Sampling,
    cursor: Cursor,
    progress: Progress,
    /// After a change of the deliver subject: the pending messages that went to the old subject,
    /// and have yet to be sent to the new one. They are in descending order.
    inherited_pending: Vec<Sequence>,

    /// Delivered messages before this sequence may have been selected by an earlier filter, and
    /// need not match the current one.
    filtered_since: Sequence,
    /// Messages before this sequence may have been delivered before a crash, without a record in
    /// the log.
    unrecorded_before: Sequence,

    early_acks: EarlyAcks,
    displaced: DisplacedCopies,
    /// `None` while there are no dead letters to store.
    dead_letters: Option<Box<dead_letters::DeadLetters>>,

    mode: DeliveryMode,
    replay: Replay,
    /// Whether any client other than the NATS Streaming adapter has pulled.
    has_other_clients: bool,
    activity: Activity,
    first_pending_seen: Cell<FirstPendingSeen>,
    paused_until: Option<MonoTime>,
    /// Whether the owner's grants (permissions) allow this consumer, or why not. Nothing is
    /// delivered after a rejection. `None` until the stream checks, which it does before the
    /// consumer next runs.
    pub(crate) owner_authorization: Option<Result<(), Box<str>>>,
    /// The earliest time at which the rate limit and the replay policy allow the next delivery.
    not_before: Option<MonoTime>,
}

/// The pull-specific or push-specific state.
#[derive(Debug)]
enum DeliveryMode {
    Pull(Box<Requests>),
    Push(Box<Receiver>),
}

/// The counters reported in a consumer's info.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerCounts {
    pub delivered: SequencePair,
    pub ack_floor: SequencePair,
    pub ack_pending: usize,
    pub redelivered: u64,
    pub waiting: usize,
    pub pending: u64,
    /// For push consumers: whether there is a subscriber.
    pub is_bound: bool,
    /// The remaining duration of the pause.
    pub pause_remaining: Option<Duration>,
}

impl Consumer {
    /// Creates a consumer from a validated configuration with its defaults filled in.
    pub fn new(
        name: &str,
        config: ConsumerConfig,
        stream: &ParentStream<'_>,
        log: &Log,
        time: Moment,
    ) -> Consumer {
        let policy = match config.deliver_policy {
            DeliverPolicy::LastPerSubject if stream.keeps_one_per_subject => DeliverPolicy::All,
            policy => policy,
        };
        let start = match config.opt_start_time {
            Some(start) => u64::try_from(start.time.nanos()).unwrap_or(0),
            None => config.opt_start_seq,
        };
        let cursor = Cursor::new(filter_of(&config), policy, start, log);

        let mut consumer = Consumer::with_cursor(name, config, stream, cursor, log, time);
        consumer.progress.request_full_record(time.now);
        consumer.progress.start_before(consumer.cursor.next());
        consumer
    }

    /// Restores a consumer from its state in the log. Ack waits and delays continue where they left
    /// off.
    pub fn from_saved(
        name: &str,
        config: ConsumerConfig,
        stream: &ParentStream<'_>,
        state: &ConsumerState,
        log: &Log,
        time: Moment,
    ) -> Consumer {
        let positions = state.positions;
        let cursor = Cursor::resume_last_per_subject(
            filter_of(&config),
            positions.next,
            positions.lasts_end,
        );
        let mut consumer = Consumer::with_cursor(name, config, stream, cursor, log, time);
        consumer.restore(state, log, time.now);
        consumer
    }

    fn with_cursor(
        name: &str,
        config: ConsumerConfig,
        stream: &ParentStream<'_>,
        cursor: Cursor,
        log: &Log,
        time: Moment,
    ) -> Consumer {
        let mode = if config.is_push() {
            let receiver = Receiver::new(&config, stream.message_bytes_max, time.now);
            DeliveryMode::Push(Box::new(receiver))
        } else {
            DeliveryMode::Pull(Box::new(Requests::new(&config)))
        };
        let keys = KeyRule::from_config(&config)
            .map(|rule| Keys::new(rule, cursor.last_per_subject_end()));

        let mut consumer = Consumer {
            stream: stream.name.into(),
            ack_tokens: stream.ack_tokens.into(),
            name: name.into(),
            config: Box::default(),
            config_bytes: 0,
            context: ConsumerContext::default(),
            message_bytes_max: stream.message_bytes_max,

            redelivery: config::Redelivery::default(),
            sampling: Sampling::default(),
            cursor,
            progress: Progress::new(keys, time),
            inherited_pending: Vec::new(),

            filtered_since: 0,
            unrecorded_before: 0,

            early_acks: EarlyAcks::default(),
            displaced: DisplacedCopies::default(),
            dead_letters: None,

            mode,
            replay: Replay::default(),
            has_other_clients: false,
            activity: Activity::new(time),
            first_pending_seen: Cell::new(FirstPendingSeen::new(0, time.now)),
            paused_until: None,
            owner_authorization: None,
            not_before: None,
        };
        consumer.apply_config(config, time);

        // The replay policy only paces the messages that are already stored.
        if consumer.config.replay_policy == ReplayPolicy::Original {
            consumer.replay = Replay::until(log.state().last + 1);
        }
        consumer
    }

    /// Resolves the start position and counts the messages. Returns [`RunState::Idle`] once both
    /// are known. Responses that include the consumer's info wait for this.
    #[inline]
    pub fn prepare(&mut self, log: &Log) -> RunState {
        if self.is_prepared() {
            RunState::Idle
        } else {
            self.prepare_slice(log)
        }
    }

    #[inline(never)]
    fn prepare_slice(&mut self, log: &Log) -> RunState {
        let cursor_before = self.cursor.next();
        let mut state = self.cursor.prepare(log);
        if self.cursor.next() != cursor_before {
            self.progress.start_before(self.cursor.next());
        }

        // The keys of per-key ordering are prepared after the cursor.
        if state == RunState::Idle && !self.is_prepared() {
            state = self.progress.prepare_keys(&self.cursor, log);
        }

        self.finish_recount_if_prepared();
        state
    }

    /// Whether [`Consumer::prepare`] has finished.
    #[inline]
    pub fn is_prepared(&self) -> bool {
        self.cursor.is_prepared() && self.progress.keys().is_none_or(|keys| keys.is_prepared())
    }

    /// Returns the number of stored messages that still await their first delivery.
    #[inline]
    fn remaining(&self) -> u64 {
        self.cursor.remaining() + self.deferred_count()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn config(&self) -> &ConsumerConfig {
        &self.config
    }

    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        let request_bytes = match &self.mode {
            DeliveryMode::Pull(requests) => requests.bytes(),
            DeliveryMode::Push(_) => 0,
        };
        let message_bytes = self.progress.bytes() + self.cursor.bytes();
        let copy_bytes = self.displaced.bytes() + self.early_acks.bytes;
        let dead_letter_bytes = self.dead_letters.as_ref().map_or(0, |queue| queue.bytes());

        BASE_BYTES
            + self.config_bytes
            + request_bytes
            + message_bytes
            + copy_bytes
            + dead_letter_bytes
    }

    /// Returns the filter for the messages that the consumer must be notified of.
    pub fn filter(&self) -> &Filter {
        self.cursor.filter()
    }

    /// Whether a work queue or interest stream must keep this matching message for the consumer. It
    /// must also keep the messages that the consumer [defers](Consumer::is_deferred).
    pub fn needs(&self, sequence: Sequence) -> bool {
        self.cursor.will_deliver(sequence)
            || self.progress.given_up().contains(sequence)
            || (sequence > self.progress.floor().stream_sequence
                && self.progress.pending().get(sequence).is_some())
    }

    /// Whether the consumer needs no message up to `last`, on any subject.
    pub fn is_past(&self, last: Sequence) -> bool {
        self.first_unfinished().is_none_or(|first| first > last)
            && self.cursor.next() > last
            && !self.may_defer_up_to(last)
    }

    /// Returns the first message that is pending or given up.
    fn first_unfinished(&self) -> Option<Sequence> {
        let heads = [self.first_pending(), self.progress.given_up().first()];
        heads.into_iter().flatten().min()
    }

    /// Iterates over the pending messages up to `last`, in ascending order.
    pub fn pending_up_to(&self, last: Sequence) -> impl Iterator<Item = Sequence> {
        let sequences = self.progress.pending().iter().map(|entry| entry.sequence);
        sequences.take_while(move |sequence| *sequence <= last)
    }

    /// Whether the consumer may have delivered messages that no longer match its filter. It must be
    /// notified of their removal too, with [`Consumer::forget`].
    pub fn has_old_filter_messages(&self) -> bool {
        self.first_unfinished()
            .is_some_and(|first| first < self.filtered_since)
    }

    /// Returns the counters at `time`. Departed clients are counted until
    /// [`Consumer::check_client_interest`] is called.
    pub fn counts(&self, time: Moment) -> ConsumerCounts {
        let mut delivered = self.progress.delivered();
        if delivered.stream_sequence == 0 {
            // nats-server reports how far the search for the first message has got.
            delivered.stream_sequence = self.cursor.next().saturating_sub(1);
        }

        // If redelivery is disabled, messages that have reached `max_deliver` are not reported as
        // redelivered.
        let redelivered = match self.config.max_deliver {
            1 => 0,
            _ => self.progress.pending().redelivered() as u64 + self.progress.given_up().len(),
        };
        let (waiting, is_bound) = match &self.mode {
            DeliveryMode::Pull(requests) => (requests.len(), false),
            DeliveryMode::Push(receiver) => (0, receiver.is_listening),
        };
        let pause_end = self.paused_until.filter(|pause_end| *pause_end > time.now);

        ConsumerCounts {
            delivered,
            ack_floor: self.progress.floor(),
            ack_pending: self.progress.pending().len(),
            redelivered,
            waiting,
            pending: self.remaining(),
            is_bound,
            pause_remaining: pause_end.map(|pause_end| pause_end.since(time.now)),
        }
    }

    /// Returns the wall-clock times of the last delivery and the last ack, under any leader.
    pub fn last_active(&self, time: Moment) -> LastActive {
        self.activity.last_active(time)
    }

    /// Sets the times of the last activity under previous leaders.
    pub fn set_inherited_activity(&mut self, last_active: LastActive) {
        // A consumer without acks has no last ack to inherit, because its deliveries advance the
        // ack floor.
        let [delivered, acked] = last_active;
        self.activity.inherited = [delivered, if self.awaits_acks() { acked } else { None }];
    }

    /// Ends all waiting pull requests with `status`, because the consumer or the server is
    /// stopping.
    pub fn end_requests(
        &mut self,
        status: impl Fn(PullRemainder) -> Status,
        outputs: &mut Vec<Output>,
    ) {
        if let DeliveryMode::Pull(requests) = &mut self.mode {
            requests.end_all(status, outputs);
        }
    }

    /// Calls `visit` with the reply subject of each waiting pull request.
    pub fn visit_pulls(&self, visit: impl FnMut(&[u8])) {
        if let DeliveryMode::Pull(requests) = &self.mode {
            requests.replies().for_each(visit);
        }
    }

    /// Removes the pull requests that another leader can continue, and returns their reply subjects
    /// and bodies.
    pub fn take_transferable_pulls(&mut self, now: MonoTime) -> Vec<(ReplySubject, String)> {
        match &mut self.mode {
            DeliveryMode::Pull(requests) => {
                requests.take_for_transfer(self.config.priority_groups.first(), now)
            }
            DeliveryMode::Push(_) => Vec::new(),
        }
    }

    pub fn awaits_acks(&self) -> bool {
        self.config.ack_policy != AckPolicy::None
    }

    /// The number of deliveries after which a message is given up.
    fn max_deliveries(&self) -> u32 {
        match self.config.max_deliver {
            ..=0 => u32::MAX,
            max => u32::try_from(max).unwrap_or(u32::MAX),
        }
    }

    /// Panics if the consumer's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Consumer {
            config,
            cursor,
            progress,
            inherited_pending,
            filtered_since,
            early_acks,
            displaced,
            dead_letters,
            mode,
            sampling,
            paused_until,
            // Derived from the stream and the configuration.
            stream: _,
            ack_tokens: _,
            name: _,
            config_bytes: _,
            context: _,
            message_bytes_max: _,
            redelivery: _,
            owner_authorization: _,
            // Any value is valid for these.
            unrecorded_before: _,
            replay: _,
            has_other_clients: _,
            activity: _,
            first_pending_seen: _,
            not_before: _,
        } = self;

        progress.check_invariants();
        progress.ledger().check_invariants(self.outstanding_count());
        early_acks.check_invariants();
        displaced.check_invariants();
        if let Some(letters) = dead_letters {
            letters.check_invariants();
        }
        match mode {
            DeliveryMode::Pull(requests) => requests.check_invariants(),
            DeliveryMode::Push(receiver) => {
                assert_eq!(*receiver.subject, *config.deliver_subject.as_bytes())
            }
        }

        let has_keys = KeyRule::from_config(config).is_some();
        assert_eq!(
            progress.keys().is_some(),
            has_keys,
            "the order cannot be switched"
        );
        assert!(
            !has_keys || displaced.len() == 0,
            "a copy would pass its key"
        );

        assert!(inherited_pending.is_sorted_by(|later, earlier| later > earlier));
        let max_seen = cursor.next().max(progress.reset_from());
        assert!(
            *filtered_since <= max_seen,
            "an earlier filter has let through only what it has seen"
        );
        assert!(sampling.accumulator < 100);
        assert!(paused_until.is_none() || config.pause_until.is_some());
    }
}

/// Builds the filter of a configuration whose patterns are already validated.
pub(crate) fn filter_of(config: &ConsumerConfig) -> Filter {
    let patterns = config.filters().map(str::as_bytes);
    Filter::new(patterns.filter_map(Pattern::new))
}

/// Queues an output that does not have to wait for the log to be durable.
fn push_output(outputs: &mut Vec<Output>, action: Action) {
    outputs.push(Output {
        waits_for: Position::default(),
        action,
    });
}

/// Queues a status message that needs no response.
fn send_status(outputs: &mut Vec<Output>, to: ReplySubject, status: Status) {
    let reply = Box::default();
    push_output(outputs, Action::Status { to, reply, status });
}

#[cfg(test)]
mod tests;
