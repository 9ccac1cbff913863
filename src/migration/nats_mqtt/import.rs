//! Converts nats-server's MQTT streams to the log of a session store (the service that keeps an
//! account's MQTT sessions). *In `trunkline store import`.*
//!
//! In nats-server, each subscription has a consumer, whose acks may have gaps. In Trunkline, a
//! subscription receives all messages from one sequence on. An imported subscription therefore
//! starts after the last message that nats-server sent to it. Earlier messages that it still needs
//! become in-flight messages.
//!
//! nats-server holds a QoS 2 message back until its `PUBREL`, whereas the session store does not.
//! Held messages are therefore published during the import, and their packet identifiers stay in
//! use.
//!
//! - Only persistent sessions receive a held message, and its publisher's permissions are not
//!   checked.
//! - Unacknowledged messages are redelivered with new packet identifiers, as after a restart of
//!   nats-server.
//! - If a subscription's consumer had memory storage, its position is lost. It receives all stored
//!   messages that match it, possibly for the second time.
//! - The sessions of all JetStream domains are converted. If a client ID has a session in several,
//!   `--accept-loss` keeps the one that was written last.
//! - The result is always a single session store.

use crate::nats_mqtt::format::{self as theirs, MqttStream, SessionRecord, header};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::Meter;
use trunkline_base::subject::{self, Subject, has_white_space};
use trunkline_configuration::config::mqtt::Mqtt;
use trunkline_jetstream::backup::nats_files::meta;
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::patterns::Patterns;
use trunkline_jetstream::portable::{PortableConsumer, PortableStream};
use trunkline_log::{NewMessage, Sequence};
use trunkline_mqtt::records::{NEVER, Note, Sent, SessionSettings, Subscription};
use trunkline_mqtt::stored::{QUEUED, RETAINED, session_state};
use trunkline_mqtt::{STREAM, stream_config};
use trunkline_protocols::events::server_hash;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::properties::Properties;
use trunkline_protocols::protocol::mqtt::topic;
use trunkline_protocols::protocol::mqtt::window::STORED_ID_MAX;

/// Maximum number of in-flight messages imported per session. The session store needs free packet
/// identifiers too.
const IN_FLIGHT_MAX: usize = STORED_ID_MAX as usize / 2;

/// Imports one account's streams, in the order of [`MqttStream::ALL`]. A missing stream is treated
/// as empty.
#[derive(Debug, Default)]
pub(super) struct Import {
    /// The persistent sessions, keyed by the hash of their client id.
    clients: BTreeMap<String, Client>,
    readers: Vec<SubscriptionReader>,
    /// The subscriptions' patterns, mapped to indexes in `readers`.
    patterns: Patterns,
    /// The sequences in `$MQTT_qos2in` of the held messages that nats-server has already copied to
    /// `$MQTT_msgs`.
    released: BTreeSet<Sequence>,
    /// Messages for the new log, buffered until [`Import::handle_message`] emits them.
    output: Vec<NewLogMessage>,
    last_sequence: Sequence,
    last_time: u64,
    /// The sum of the last sequences of the streams.
    sequence_sum: Sequence,
    counts: Counts,
    /// Report lines: `notes` for changed or unneeded data, and `losses` for data that cannot be
    /// imported.
    pub(super) notes: Vec<String>,
    pub(super) losses: Vec<String>,
}

#[derive(Debug, Default)]
struct Client {
    record: SessionRecord,
    subject: String,
    /// Indexes into `Import::readers`.
    readers: Vec<usize>,
    /// The packet identifiers of the `PUBREL`s that await their `PUBCOMP`.
    releases: Vec<u16>,
    /// The packet identifiers of the QoS 2 messages that the client has published but not released.
    accepted: BTreeSet<u16>,
}

/// A QoS 1 or 2 subscription.
#[derive(Debug)]
struct SubscriptionReader {
    pattern: String,
    qos: u8,
    /// The consumer for each of [`topic::patterns`]. `None` if the store lacks it.
    consumers: Vec<Option<PortableConsumer>>,
    /// The new sequences of the messages that the subscription needs, each with its delivery QoS.
    needed: Vec<(Sequence, u8)>,
    bytes: u64,
    /// The sequence in the new log at which the subscription's queue starts. It follows the last
    /// message that nats-server sent to the subscription.
    start_seq: Sequence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryState {
    Waiting,
    InFlight,
    Done,
}

#[derive(Debug)]
struct NewLogMessage {
    sequence: Sequence,
    subject: Vec<u8>,
    headers: Vec<u8>,
    payload: Vec<u8>,
    time: u64,
}

#[derive(Debug, Default)]
struct Counts {
    queued: u64,
    retained: u64,
    unreleased: u64,
    clean: u64,
    unneeded: u64,
    stray_releases: u64,
}

/// The empty stream of a session store, as a single server would create it.
pub(super) fn new_stream(created: Time) -> PortableStream {
    let mut config = stream_config(1);
    config["Created"] = json!(created);
    let stream = meta::read_stream(STREAM, &json::write(&config), &mut Vec::new());
    stream.expect("the configuration is valid")
}

impl Import {
    /// Starts a stream. Must be called before its messages.
    pub(super) fn start_stream(&mut self, kind: MqttStream, stream: &PortableStream) {
        let mut consumers = stream.consumers.clone();
        match kind {
            MqttStream::Queued => self.add_readers(&mut consumers),
            MqttStream::Releases => consumers.retain(|name, _| !name.starts_with("$MQTT_PUBREL_")),
            // Each nats-server uses such a consumer to follow the retained messages.
            MqttStream::Retained => consumers.retain(|name, _| !name.starts_with(kind.name())),
            _ => {}
        }
        for name in consumers.keys() {
            self.notes.push(format!(
                "left out: the consumer {name:?} of {}, which no persistent session has",
                kind.name()
            ));
        }
    }

    /// Ends a stream after its messages. `last` is its last sequence.
    pub(super) fn end_stream(&mut self, last: Sequence) {
        self.sequence_sum = self.sequence_sum.saturating_add(last);
    }

    /// Handles a message of `stream`, and passes the resulting messages of the new log to `emit`.
    ///
    /// # Errors
    /// Any error from `emit`.
    pub(super) fn handle_message<E>(
        &mut self,
        kind: MqttStream,
        stream: &PortableStream,
        sequence: Sequence,
        message: &NewMessage<'_>,
        emit: &mut dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let subject = message.subject.as_bytes();
        let rest = subject.strip_prefix(kind.prefix().as_bytes());
        let handled = rest.and_then(|rest| match kind {
            MqttStream::Sessions => self.handle_session(message),
            MqttStream::Releases => self.handle_release(rest, sequence, message, stream),
            MqttStream::Retained => self.handle_retained(rest, message),
            MqttStream::Queued => self.handle_queued(rest, sequence, message),
            MqttStream::Unreleased => self.handle_unreleased(rest, sequence, message),
        });
        if handled.is_none() {
            self.losses.push(format!(
                "message {sequence} of {} on {:?} cannot be read",
                kind.name(),
                String::from_utf8_lossy(subject)
            ));
        }

        self.output.drain(..).try_for_each(|buffered| {
            let message = NewMessage {
                subject: Subject::new(&buffered.subject)
                    .expect("a prefix and a valid subject form a valid subject"),
                headers: &buffered.headers,
                payload: &buffered.payload,
                time: buffered.time,
            };
            emit(buffered.sequence, &message)
        })
    }

    /// Like the other per-stream handlers, returns `None` if the message is malformed.
    fn handle_session(&mut self, message: &NewMessage<'_>) -> Option<()> {
        let mut record: SessionRecord = serde_json::from_slice(message.payload).ok()?;
        if record.id.is_empty() || record.id.contains('\0') {
            return None;
        } else if record.clean {
            self.counts.clean += 1;
            return Some(());
        }

        record.subs.retain(|pattern, qos| {
            let is_valid = *qos <= 2 && is_filter(pattern);
            if !is_valid {
                self.notes.push(format!(
                    "left out: the subscription {pattern:?} of {:?}, which is not a valid filter \
                     here, or would be shared",
                    record.id
                ));
            }
            is_valid
        });

        let subject = String::from_utf8_lossy(message.subject.as_bytes()).into_owned();
        let hash = server_hash(&record.id);
        let client = Client {
            record,
            subject: subject.clone(),
            ..Client::default()
        };
        let earlier = self.clients.insert(hash, client);
        if let Some(earlier) = earlier.filter(|earlier| earlier.subject != subject) {
            self.losses.push(format!(
                "the client {:?} has sessions in two domains, and only the one that was written \
                 last can move: {subject}, not {}",
                earlier.record.id, earlier.subject
            ));
        }
        Some(())
    }

    fn handle_release(
        &mut self,
        rest: &[u8],
        sequence: Sequence,
        message: &NewMessage<'_>,
        stream: &PortableStream,
    ) -> Option<()> {
        let hash = std::str::from_utf8(rest.strip_prefix(b"pubrel.")?).ok()?;
        let id = packet_id(header(message, theirs::RELEASE_HEADER)?)?;
        let consumer = stream.consumers.get(&format!("$MQTT_PUBREL_{hash}"));
        if delivery_state(consumer, sequence, message) == DeliveryState::Done {
            return Some(());
        }

        match self.clients.get_mut(hash) {
            Some(client) if client.releases.contains(&id) => {}
            Some(client) if client.releases.len() < IN_FLIGHT_MAX => client.releases.push(id),
            Some(client) => self.losses.push(format!(
                "the client {:?} has too many pending releases: the one for {id} cannot move",
                client.record.id
            )),
            None => self.counts.stray_releases += 1,
        }
        Some(())
    }

    fn handle_retained(&mut self, subject: &[u8], message: &NewMessage<'_>) -> Option<()> {
        let (qos, payload) = theirs::read_retained(message)?;
        if !payload.is_empty() {
            self.counts.retained += 1;
            self.push_message([RETAINED, subject], qos, true, &payload, message.time);
        }
        Some(())
    }

    fn handle_queued(
        &mut self,
        subject: &[u8],
        sequence: Sequence,
        message: &NewMessage<'_>,
    ) -> Option<()> {
        let held_sequence = header(message, "Nats-Msg-Id").and_then(|id| id.strip_prefix(b"q2-"));
        let held_sequence = held_sequence
            .and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<Sequence>().ok());
        self.released.extend(held_sequence);

        let qos = Envelope::read(message.headers).qos;
        let state_of = |reader: &SubscriptionReader| {
            let parent = reader.pattern.as_bytes().strip_suffix(b".>");
            let matches_parent = parent.is_some_and(|parent| subject::matches(parent, subject));
            // For a pattern `a.>`, the second consumer is the one for the parent subject `a`.
            let consumer = reader.consumers[usize::from(matches_parent)].as_ref();
            delivery_state(consumer, sequence, message)
        };
        if qos == 0 || !self.queue(subject, qos, false, message, state_of) {
            self.counts.unneeded += 1;
        }
        Some(())
    }

    fn handle_unreleased(
        &mut self,
        rest: &[u8],
        sequence: Sequence,
        message: &NewMessage<'_>,
    ) -> Option<()> {
        let (client, id) = std::str::from_utf8(rest).ok()?.rsplit_once('.')?;
        let id = packet_id(id.as_bytes())?;
        let (subject, is_retained) = theirs::read_unreleased(message)?;
        if Subject::new(subject).is_none() || has_white_space(subject) {
            return None;
        }

        let Some(publisher) = self.clients.get_mut(&server_hash(client)) else {
            self.notes.push(format!(
                "left out: a message of QoS 2 on {:?} that {client:?} has not released. That \
                 client has no persistent session",
                String::from_utf8_lossy(subject)
            ));
            return Some(());
        };
        publisher.accepted.insert(id);
        if !self.released.contains(&sequence) {
            self.counts.unreleased += 1;
            if is_retained {
                // An empty payload hides the previous retained message.
                self.push_message([RETAINED, subject], 2, true, message.payload, message.time);
            }
            self.queue(subject, 2, is_retained, message, |_| DeliveryState::Waiting);
        }
        Some(())
    }

    /// Creates the readers, and removes their consumers from `consumers`.
    fn add_readers(&mut self, consumers: &mut BTreeMap<String, PortableConsumer>) {
        for client in self.clients.values_mut() {
            let record = &client.record;
            for (pattern, qos) in record.subs.iter().filter(|(_, qos)| **qos > 0) {
                let index =
                    u32::try_from(self.readers.len()).expect("the number of readers fits in a u32");
                let found = topic::patterns(pattern.as_bytes()).map(|part| {
                    self.patterns.insert(part, index);
                    let config = record.cons.get(&theirs::consumer_key(pattern, part))?;
                    consumers.remove(config["durable_name"].as_str()?)
                });
                let found: Vec<_> = found.collect();
                if found.iter().any(Option::is_none) {
                    self.notes.push(format!(
                        "the subscription {pattern:?} of {:?} has no consumer in this store. It \
                         gets all stored messages that match, perhaps again",
                        record.id
                    ));
                }

                client.readers.push(self.readers.len());
                self.readers.push(SubscriptionReader {
                    pattern: pattern.clone(),
                    qos: *qos,
                    consumers: found,
                    needed: Vec::new(),
                    bytes: 0,
                    start_seq: 0,
                });
            }
        }
    }

    /// Appends a message to the new log if any reader needs it. Returns whether it was appended.
    fn queue(
        &mut self,
        subject: &[u8],
        qos: u8,
        is_retained: bool,
        message: &NewMessage<'_>,
        state_of: impl Fn(&SubscriptionReader) -> DeliveryState,
    ) -> bool {
        let indexes = self.patterns.matching(subject, &Meter::default());
        let states = indexes.into_iter().filter_map(|index| {
            let reader = &self.readers[index as usize];
            let is_match = topic::matches(reader.pattern.as_bytes(), subject);
            is_match.then(|| (index as usize, state_of(reader)))
        });
        let states: Vec<_> = states.collect();
        if states
            .iter()
            .all(|(_, state)| *state == DeliveryState::Done)
        {
            return false;
        }

        self.counts.queued += 1;
        let NewMessage { payload, time, .. } = *message;
        let bytes = self.push_message([QUEUED, subject], qos, is_retained, payload, time);
        for (index, state) in states {
            let reader = &mut self.readers[index];
            if state != DeliveryState::Done {
                let delivery_qos = qos.min(reader.qos);
                reader.needed.push((self.last_sequence, delivery_qos));
                reader.bytes += bytes;
            }
            if state != DeliveryState::Waiting {
                reader.start_seq = self.last_sequence + 1;
            }
        }
        true
    }

    /// Buffers a message for the new log. Returns an upper bound on its size in the log.
    fn push_message(
        &mut self,
        subject: [&[u8]; 2],
        qos: u8,
        is_retained: bool,
        payload: &[u8],
        time: u64,
    ) -> u64 {
        let subject = subject.concat();
        let mut headers = Vec::new();
        let envelope = Envelope {
            qos,
            is_retained,
            ..Envelope::default()
        };
        envelope.write(Properties::default(), &mut headers);

        let bytes = 64 + subject.len() + headers.len() + payload.len();
        self.last_sequence += 1;
        self.last_time = self.last_time.max(time);
        self.output.push(NewLogMessage {
            sequence: self.last_sequence,
            subject,
            headers,
            payload: payload.to_vec(),
            time: self.last_time,
        });
        bytes as u64
    }

    /// Sets the new stream's sessions and last sequence. `now` is the wall-clock time in
    /// nanoseconds.
    pub(super) fn finish(&mut self, stream: &mut PortableStream, now: u64) {
        // A cluster adopts the replica with the highest last sequence. The sum lets the new stream
        // reflect how far the original streams had advanced.
        stream.last = self.last_sequence.max(self.sequence_sum);
        stream.last_time = self.last_time;
        let clients = std::mem::take(&mut self.clients);
        for (client, number) in clients.values().zip(1..) {
            let (name, state) = session_state(number, &self.session_notes(client, now));
            stream.service_states.insert(name.into(), state);
        }

        let sum = |count: fn(&Client) -> usize| clients.values().map(count).sum::<usize>();
        let counts = &self.counts;
        let summary = format!(
            "MQTT sessions: {}, subscriptions: {}, queued messages: {}, retained messages: {}, \
             held messages of QoS 2: {}, pending PUBRELs: {}",
            clients.len(),
            sum(|client| client.record.subs.len()),
            counts.queued,
            counts.retained,
            counts.unreleased,
            sum(|client| client.releases.len()),
        );
        self.notes.insert(0, summary);

        if counts.unreleased > 0 {
            let held =
                "held messages of QoS 2 are published now, so only persistent sessions get them";
            self.notes.push(held.to_owned());
        }
        for (count, label) in [
            (counts.clean, "clean sessions"),
            (counts.unneeded, "messages that no persistent session needs"),
            (counts.stray_releases, "PUBRELs of no persistent session"),
        ] {
            if count > 0 {
                self.notes.push(format!("left out: {label}: {count}"));
            }
        }
    }

    fn session_notes<'a>(&mut self, client: &'a Client, now: u64) -> Vec<Note<'a>> {
        let indexes = client.readers.iter();
        let readers: Vec<_> = indexes.map(|index| &self.readers[*index]).collect();

        let mut in_flight = BTreeMap::<Sequence, u8>::new();
        for reader in &readers {
            let needed = reader.needed.iter();
            for (sequence, qos) in needed.filter(|(sequence, _)| *sequence < reader.start_seq) {
                let max_qos = in_flight.entry(*sequence).or_default();
                *max_qos = (*max_qos).max(*qos);
            }
        }
        // Another subscription may still have the message in its queue.
        in_flight.retain(|sequence, _| !readers.iter().any(|reader| reader.has_waiting(*sequence)));

        // With too many messages in flight, restart each subscription at the first message that it
        // needs.
        let is_rewound = in_flight.len() + client.releases.len() > IN_FLIGHT_MAX;
        if is_rewound {
            in_flight.clear();
            let id = &client.record.id;
            let note = format!("the client {id:?} may get some messages again");
            self.notes.push(note);
        }

        let backlog: u64 = readers.iter().map(|reader| reader.bytes).sum();
        let mut session = vec![Note::Held {
            id: client.record.id.as_bytes(),
            token: 0,
            // The client's next connection applies the configured settings.
            settings: SessionSettings {
                expiry_seconds: NEVER,
                queue_bytes_max: Mqtt::default().max_session_bytes + backlog,
                ..SessionSettings::default()
            },
            left_at: now.max(1),
            will: None,
        }];

        for (pattern, qos) in &client.record.subs {
            let reader = readers.iter().find(|reader| reader.pattern == *pattern);
            let since = reader.map_or(0, |reader| match reader.needed.first() {
                Some((first, _)) if is_rewound => *first,
                _ => reader.start_seq,
            });
            let subscription = Subscription {
                pattern: pattern.as_bytes(),
                options: *qos,
                ..Subscription::default()
            };
            session.push(Note::Subscribed {
                subscription,
                since,
            });
        }

        let releases = client.releases.iter().map(|&id| Sent {
            id,
            qos: 2,
            is_released: true,
            ..Sent::default()
        });
        // nats-server does not persist packet identifiers, and also assigns new ones after a
        // restart.
        let ids = (1..=STORED_ID_MAX).filter(|id| !client.releases.contains(id));
        let in_flight_sent = ids.zip(in_flight).map(|(id, (sequence, qos))| Sent {
            id,
            sequence,
            qos,
            ..Sent::default()
        });
        for sent in releases.chain(in_flight_sent) {
            session.push(Note::Sent { sent });
        }
        for &id in &client.accepted {
            session.push(Note::Accepted { id });
        }
        session
    }
}

impl SubscriptionReader {
    fn has_waiting(&self, sequence: Sequence) -> bool {
        let found = self.needed.binary_search_by_key(&sequence, |(seq, _)| *seq);
        sequence >= self.start_seq && found.is_ok()
    }
}

/// The delivery state of a message that matches the consumer's filter.
fn delivery_state(
    consumer: Option<&PortableConsumer>,
    sequence: Sequence,
    message: &NewMessage<'_>,
) -> DeliveryState {
    let Some(consumer) = consumer else {
        return DeliveryState::Waiting;
    };
    match &consumer.progress {
        None if message.time < consumer.created.nanos().unsigned_abs() => DeliveryState::Done,
        Some(progress) if progress.pending.contains_key(&sequence) => DeliveryState::InFlight,
        Some(progress) if sequence <= progress.delivered.stream_sequence => DeliveryState::Done,
        _ => DeliveryState::Waiting,
    }
}

/// Whether `pattern` corresponds to a valid topic filter, so that a client could unsubscribe from
/// it.
fn is_filter(pattern: &str) -> bool {
    let mut text = Vec::new();
    topic::to_topic(pattern.as_bytes(), &mut text)
        && topic::to_filter(&text)
            .is_some_and(|filter| filter.group.is_empty() && filter.pattern == pattern.as_bytes())
}

fn packet_id(digits: &[u8]) -> Option<u16> {
    let id = std::str::from_utf8(digits).ok()?.parse().ok();
    id.filter(|id| *id != 0)
}
