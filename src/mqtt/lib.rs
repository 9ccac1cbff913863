//! The state of MQTT, as a service on a stream, sans-IO.
//!
//! The *session store* of an account's MQTT clients: it says who has a client id, and keeps
//! persistent sessions, their messages, retained messages and wills. It is a part of the stream
//! [`STREAM`], and runs where that stream leads (docs/decisions/0027). The topics of an account can
//! be spread over further stores, each with a stream of its own (docs/decisions/0042).
//!
//! On each shard with clients, an *agent* speaks for them, over a *channel* of NATS messages.
//!
//! | file | what |
//! |---|---|
//! | `service` | the registration with JetStream, and the subscriptions of the store |
//! | `channel` | frames: a stream of bytes in each direction, which notices a loss |
//! | `records` | what agents and store say, and what the log has of a session |
//! | `session` | the state of one client id, or of one shared subscription |
//! | `agents` | the store's ends of the channels |
//! | `claims` | who has an id; the beginning and the end of sessions; wills |
//! | `wills` | the wills that a server has published while it was cut off |
//! | `takeovers` | claims that wait for the end of the old connection |
//! | `subscribing` | the subscriptions of persistent sessions |
//! | `leasing` | the filters that agents get, and the answers that wait until they have them |
//! | `cover` | these filters, made coarser when they are many |
//! | [`lease`] | an agent's copy of them |
//! | `guests` | members of shared subscriptions that have no queue yet |
//! | `storing` | published messages, and their removal |
//! | `recency` | which retained message is the later one, when one has waited in an agent |
//! | `expiring` | the removal of messages whose expiry has passed |
//! | `delivering` | queued and retained messages on their way to a client |
//! | `walking` | the search for the retained messages of a subscription |
//! | `peers` | copies for, and from, the sessions of other JetStreams |
//! | `sharing` | shared subscriptions with members in several JetStreams |
//! | `handing_over` | their messages on the way to a store with a connected member |
//! | [`layout`] | which of several stores has a topic or a packet identifier |
//! | `joining` | one session in several stores |
//! | `place` | a store's place among them, and its part in a spreading |
//! | `growing` | the first store leads a spreading |
//! | `giving` | sessions and retained messages on their way to new stores |
//! | `loading` | the start from a log |
//! | [`stored`] | the log as a migration reads and writes it |
//!
//! Invariants
//! - Nothing that the session store says leaves before the log is durable up to there.
//! - A call leaves no change half done, so a commit batch has all of it or nothing.
//! - A persistent session changes only by [`Note`]s, at a start as at any other time.
//! - Each number of a persistent session names a session in memory.
//! - Only the connection that holds a session acts in it.
//!
//! The other parts of MQTT
//!
//! | where | what | why there |
//! |---|---|---|
//! | `configuration::config::mqtt` | options, reserved subjects | all crates read them |
//! | `protocols::protocol::mqtt` | packets, topics, windows | the router writes packets itself |
//! | `routing::router` | windows of outboxes, copies for links | they are steps of routing |
//! | `shards::session::client::mqtt` | devices and their agent | they are sessions of a shard |
//! | `migration::nats_mqtt` | nats-server's MQTT streams | only an import or export needs them |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

mod agents;
pub mod channel;
mod claims;
mod cover;
mod delivering;
mod expiring;
mod giving;
mod growing;
mod guests;
mod handing_over;
mod joining;
pub mod layout;
pub mod lease;
mod leasing;
mod loading;
mod peers;
mod place;
mod recency;
pub mod records;
mod service;
mod session;
mod sharing;
pub mod stored;
mod storing;
mod subscribing;
mod takeovers;
mod walking;
mod wills;

use agents::Agent;
use claims::Mourned;
pub use delivering::from_of;
use expiring::Expiries;
use guests::Guests;
use handing_over::Receipts;
use hashbrown::HashMap;
use leasing::Leases;
use peers::WaitingCopies;
use place::Place;
use recency::Recency;
use records::{ADDITION, Addition, Content, Note, Record, Standing, packed};
use serde_json::{Value, json};
pub use service::MqttFactory;
use session::Session;
use sharing::Unfinished;
pub use sharing::{PEERS, peer_subject};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use stored::{QUEUED, RETAINED};
use storing::{Needed, Removal};
use takeovers::Takeovers;
use trunkline_base::clock::Now;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
use trunkline_base::slab::Slab;
use trunkline_configuration::config::mqtt::PRIVATE_PREFIX;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::patterns::Patterns;
use trunkline_jetstream::stream::Rest;
use trunkline_jetstream::stream::service::{Publish, ServiceLog};
use trunkline_log::{Log, SavedState, Sequence};
use wills::UndecidedWills;
pub use wills::headers_of_local_will;

pub const STREAM: &str = "$MQTT_keeper";

/// The prefix of the name of a session's state in the log. The session's number follows. The state
/// with the number 0 has the [`Standing`] of the store.
const STATE: &str = ".mqtt";

const SECOND: u64 = 1_000_000_000;

/// The number of a session in memory.
type Key = u32;

#[derive(Debug)]
pub struct SessionStore {
    /// The id of this session store. It is the same after a restart and on each replica, and never
    /// 0.
    id: u64,
    place: Place,
    /// The turn of the last claim that this run has stamped, or 0.
    last_turn: u64,
    /// How often this run has begun to give.
    givings: u64,
    /// The sessions whose connections await the end of their lag, and when they are looked at.
    lagging: BTreeSet<Key>,
    review_lag_at: Now,
    copies: WaitingCopies,
    hasher: Keyed,
    sessions: Slab<Session>,
    by_id: KeyTable,
    by_token: KeyTable,
    by_number: BTreeMap<u64, Key>,
    /// The patterns of the subscriptions whose messages are queued.
    patterns: Patterns,
    leases: Leases,
    agents: BTreeMap<u64, Agent>,
    /// The agents for which there is something to send.
    speaking: BTreeSet<u64>,
    /// When silent agents are looked for.
    review_at: Now,
    /// When each session has something to do, in nanoseconds of the monotonic clock.
    due: BTreeSet<(u64, Key)>,
    /// Sessions that may be able to send, and those that wait for a read.
    ready: VecDeque<Key>,
    reading: Vec<Key>,
    needed: HashMap<Sequence, Needed, Keyed>,
    /// Retained messages that await acknowledgements, and how many. They outlast their successors.
    pinned: BTreeMap<Sequence, u32>,
    removals: VecDeque<Removal>,
    recency: Recency,
    expiries: Expiries,
    guests: Guests,
    /// The shared subscriptions that the last stored message has matched, on a server with links.
    matched_groups: Vec<Key>,
    unfinished: Unfinished,
    /// The number of the last offer that this session store has made.
    last_offer: u64,
    receipts: Receipts,
    mourned: Mourned,
    undecided_wills: UndecidedWills,
    /// Bytes of the wills that were retained without room, since there last was some.
    will_overdraft: usize,
    takeovers: Takeovers,
    /// The notes of the present call, by the numbers of their sessions.
    notes: BTreeMap<u64, Vec<u8>>,
    /// The messages that the present call publishes, each a reply subject and a [`Content`]. They
    /// wait for its notes.
    published: Vec<u8>,
    /// While it starts: the states that are not read yet, then the next message to look at.
    loading: Option<(Vec<Box<[u8]>>, Sequence)>,
    /// Entries of all queues, and subscriptions of all persistent sessions.
    queued: u64,
    subscriptions: u64,
    /// The highest number that a session has or has had, as far as anything still names it.
    last_number: u64,
    /// Whether the start could not read a session.
    has_unreadable: bool,
    /// Lines for the log, each the rest of a sentence about the stream.
    pub warnings: Vec<String>,
    /// Such lines that tell of no trouble.
    notices: VecDeque<String>,
}

/// The log, the time and the limits that the session store has during a call.
pub struct Io<'a> {
    pub log: ServiceLog<'a>,
    pub time: Moment,
    /// Bytes of messages that the disk, the account and the index still take.
    pub room: u64,
    /// Whether sessions and subscriptions may be added.
    pub may_grow: bool,
    pub payload_max: usize,
    /// Publishes subject, reply, headers and payload, when the log is durable up to its end.
    pub say: Publish<'a>,
}

impl std::fmt::Debug for Io<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Io").field("time", &self.time).finish()
    }
}

/// The configuration of [`STREAM`], as JetStream's API takes it.
pub fn stream_config(replicas: usize) -> Value {
    stream_config_of(0, replicas)
}

/// The same for the store with this index.
pub fn stream_config_of(index: u8, replicas: usize) -> Value {
    let subject = match index {
        0 => format!("{PRIVATE_PREFIX}none"),
        _ => format!("{PRIVATE_PREFIX}none.{index}"),
    };
    json!({
        "name": layout::stream_of(index),
        "description": "Sessions, queued and retained messages of MQTT clients",
        "subjects": [subject],
        "storage": "file",
        "num_replicas": replicas,
        "duplicate_window": SECOND,
        "allow_direct": true,
    })
}

/// Whether a state of a log is that of a session.
pub fn is_state(name: &[u8]) -> bool {
    number_in(name).is_some()
}

/// Whether a start could read such a state.
pub fn is_readable(saved: &SavedState) -> bool {
    Session::read(0, saved).is_some() || Standing::of_state(saved).is_some()
}

fn number_in(state: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(state.strip_prefix(STATE.as_bytes())?);
    digits.ok()?.parse().ok()
}

fn state_of(number: u64) -> Vec<u8> {
    format!("{STATE}{number}").into_bytes()
}

impl SessionStore {
    /// `created` is the time of the stream, and `seed` a secret.
    pub fn new(log: &Log, created: i64, seed: u64) -> SessionStore {
        SessionStore::with_index(0, log, created, seed)
    }

    /// The same for any store of an account.
    pub fn with_index(index: u8, log: &Log, created: i64, seed: u64) -> SessionStore {
        let standing = Standing::of_log(log).map(|_| 0);
        let states = log.states().keys();
        let states = states.filter(|name| is_state(name) && number_in(name) != standing);
        let place = Place::new(index, log, created.unsigned_abs());
        SessionStore {
            id: place.standing.family % SECOND + 1,
            place,
            last_turn: 0,
            givings: 0,
            lagging: BTreeSet::new(),
            review_lag_at: Now::NEVER,
            copies: WaitingCopies::default(),
            hasher: Keyed::with_seed(seed),
            sessions: Slab::new(),
            by_id: KeyTable::new(),
            by_token: KeyTable::new(),
            by_number: BTreeMap::new(),
            patterns: Patterns::default(),
            leases: Leases::new(
                created.unsigned_abs(),
                Keyed::with_seed(seed).hash_bytes(b"run"),
            ),
            agents: BTreeMap::new(),
            speaking: BTreeSet::new(),
            review_at: Now::NEVER,
            due: BTreeSet::new(),
            ready: VecDeque::new(),
            reading: Vec::new(),
            needed: HashMap::with_hasher(Keyed::with_seed(!seed)),
            pinned: BTreeMap::new(),
            removals: VecDeque::new(),
            recency: Recency::default(),
            expiries: Expiries::new(log),
            guests: Guests::default(),
            matched_groups: Vec::new(),
            unfinished: Unfinished::default(),
            last_offer: 0,
            receipts: Receipts::default(),
            mourned: Mourned::default(),
            undecided_wills: UndecidedWills::default(),
            will_overdraft: 0,
            takeovers: Takeovers::default(),
            published: Vec::new(),
            notes: BTreeMap::new(),
            loading: Some((states.cloned().collect(), 0)),
            queued: 0,
            subscriptions: 0,
            last_number: 0,
            has_unreadable: false,
            warnings: Vec::new(),
            notices: VecDeque::new(),
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether the session store has read its log, and so takes frames.
    pub fn is_loaded(&self) -> bool {
        self.loading.is_none()
    }

    /// Does one slice of the work that is left.
    pub fn run(&mut self, io: &mut Io<'_>) -> Rest {
        if !self.is_loaded() {
            return self.load_some(io);
        }
        let mut rest = self.run_spreading(io);
        self.review_will_overdraft(io);
        self.review_agents(io);
        rest = rest.or(self.follow_requests(io));
        let is_serving = self.place.is_serving();
        if is_serving {
            rest = rest.or(self.run_due(io)).or(self.finish_late_takeovers(io));
            rest = rest
                .or(self.publish_late_wills(io))
                .or(self.store_some_copies(io));
            self.review_leases(io);
            self.wake_lagging(io);
            rest = rest.or(self.deliver_some(io)).or(self.expire_some(io));
            rest = rest.or(self.sweep_some(io));
        }
        // A giver must not lose the empty message that says that a retained one is gone.
        if is_serving || self.place.is_receiving() {
            rest = rest.or(self.remove_some(io));
        }
        for (number, notes) in std::mem::take(&mut self.notes) {
            io.log.change_state(&state_of(number), &notes);
        }
        let mut published = &std::mem::take(&mut self.published)[..];
        while let Some(reply) = <&[u8] as Record<'_>>::read(&mut published) {
            let content = Content::read(&mut published).expect("it was written here");
            (io.say)(
                &io.log,
                [content.subject, reply, content.headers, content.payload],
            );
        }
        self.speak(io);
        debug_assert!(
            self.notes.is_empty(),
            "the log has all changes of this call"
        );
        debug_assert!(
            self.by_number.len() <= self.sessions.len(),
            "each number has its session"
        );
        if self.ready.is_empty() || !is_serving {
            rest
        } else {
            Rest::More
        }
    }

    /// When [`SessionStore::run`] has something to do, if no event comes first.
    pub fn next_time(&self, time: Moment) -> Now {
        let always = self.review_at.min(self.place.repeat_at);
        if !self.place.is_serving() {
            return always;
        }
        let of_sessions = self.due.first().map(|(at, _)| Duration::from_nanos(*at));
        let of_messages = self.expiries.next().map(|date| time.when(date));
        let all = [of_sessions.map(Now::from_duration), of_messages];
        let due = all.into_iter().flatten().min().filter(|_| self.is_loaded());
        let next = always
            .min(self.takeovers.next_time())
            .min(self.review_lag_at);
        let next = next
            .min(self.leases.next_time())
            .min(self.undecided_wills.next_time());
        due.map_or(next, |due| due.max(time.now).min(next))
    }

    /// The state of this name as one value, without changes.
    pub fn whole_state(&self, name: &[u8]) -> Option<Vec<u8>> {
        let key = self.by_number.get(&number_in(name)?)?;
        Some(self.sessions[*key].whole())
    }

    /// Estimates the memory of the queues, and that of the persistent sessions.
    pub fn bytes(&self) -> (u64, u64) {
        let sessions = self.by_number.len() as u64 * 512 + self.subscriptions * 384;
        let queues = self.queued * 12 + self.needed.len() as u64 * 32;
        (
            queues + self.expiries.bytes(),
            sessions + self.guests.bytes(),
        )
    }

    /// Changes a session, and notes that for the log if it is persistent.
    fn note(&mut self, key: Key, note: Note<'_>) {
        let session = &mut self.sessions[key];
        session.apply(&note);
        if let Some(kept) = &session.kept {
            note.write(self.notes.entry(kept.number).or_default());
        }
    }

    fn note_addition(&mut self, key: Key, addition: &Addition<'_>) {
        let (group, pattern) = (ADDITION, &*packed(addition));
        self.note(key, Note::Unsubscribed { group, pattern });
    }

    /// Publishes a message when all changes of the present call are durable.
    fn say(&mut self, subject: &[u8], headers: &[u8], payload: &[u8]) {
        let content = Content {
            subject,
            headers,
            payload,
        };
        self.say_with_reply(b"", content);
    }

    fn say_with_reply(&mut self, reply: &[u8], content: Content<'_>) {
        Record::write(&reply, &mut self.published);
        content.write(&mut self.published);
    }

    /// Writes the state of a persistent session anew.
    fn save(&mut self, key: Key, log: &mut ServiceLog<'_>) {
        let session = &self.sessions[key];
        if let Some(kept) = &session.kept {
            self.notes.remove(&kept.number);
            log.put_state(&state_of(kept.number), &session.whole());
        }
    }

    fn warn(&mut self, text: String) {
        if self.warnings.last() != Some(&text) {
            self.warnings.push(text);
        }
    }
}
