//! Converts the logs of an account's session stores to nats-server's MQTT streams. *In `trunkline
//! store export`.*
//!
//! A session store is the service that keeps an account's MQTT sessions in a stream. Queued and
//! retained messages keep their sequences. Each QoS 1 or 2 subscription becomes a consumer that is
//! positioned at the start of its queue, with its in-flight messages as pending.
//!
//! With several session stores, the logs are concatenated, which preserves the order within a
//! topic. A consumer is then positioned after the last message that its session has finished, and
//! all earlier messages that the session still needs become pending.

use crate::nats_mqtt::format::{self as theirs, Part, SessionRecord};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_base::budget::Meter;
use trunkline_base::subject::{self, Subject};
use trunkline_jetstream::backup::nats_files::meta;
use trunkline_jetstream::consumer::{PortablePending, PortableProgress};
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::patterns::Patterns;
use trunkline_jetstream::portable::{PortableConsumer, PortableStream};
use trunkline_log::{Log, NewMessage, Sequence};
use trunkline_mqtt::records::Layout;
use trunkline_mqtt::stored::{QUEUED, RETAINED, StoredSession};
use trunkline_protocols::events::server_hash;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::properties::Properties;
use trunkline_protocols::protocol::mqtt::{SubscriptionOptions, topic};

const SECOND: u64 = 1_000_000_000;

/// `ACK_WAIT` and `PENDING_MAX` are nats-server's defaults. nats-server allows 65,535 pending
/// messages across all consumers of a session.
const ACK_WAIT: u64 = 30 * SECOND;
const PENDING_MAX: usize = 1024;
const PENDING_OF_SESSION_MAX: usize = 0xffff;

type Each<'a, E> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), E> + 'a;

/// Builds one of nats-server's five MQTT streams from the logs of the session stores.
#[derive(Debug)]
pub(super) struct Export {
    part: Part,
    /// The new stream. Its last sequence and its consumers are known after [`Export::finish`].
    pub(super) stream: PortableStream,
    layout: Layout,
    /// The offset added to the sequences of each log.
    offsets: Vec<Sequence>,
    /// The timestamp of the last message.
    time: u64,
    clients: Vec<Client>,
    /// With several logs: the patterns of all readers, mapped to indexes in `readers`.
    patterns: Patterns,
    /// Pairs of a client index and a reader index within that client.
    readers: Vec<(usize, usize)>,
    /// For each in-flight message, the indexes of the clients that it was sent to.
    in_flight: BTreeMap<Sequence, Vec<usize>>,
    domain: String,
    now: u64,
    /// Counts of the items that cannot be exported, by description.
    left: BTreeMap<&'static str, u64>,
    /// Lines for the operator.
    pub(super) notes: Vec<String>,
}

#[derive(Debug)]
struct Client {
    hash: String,
    record: SessionRecord,
    readers: Vec<Reader>,
    /// The packet identifiers of the `PUBREL`s that await their `PUBCOMP`.
    releases: Vec<u16>,
}

/// A subscription's position in the queued messages. It becomes a consumer of `$MQTT_msgs`.
#[derive(Debug)]
struct Reader {
    pattern: Vec<u8>,
    qos: u8,
    config: Value,
    /// The first sequence of the reader's queue in each log.
    starts: Vec<Sequence>,
    next: Sequence,
    /// The sequences that become the consumer's pending messages. With several logs, this also
    /// collects needed messages at or after `next`. `finish` drops those, because the consumer has
    /// yet to deliver them.
    pending: Vec<Sequence>,
}

impl Export {
    /// `logs` pairs each store's log with its stream, starting with the first store. `domain` is
    /// nats-server's JetStream domain, or empty. `now` is the wall-clock time in nanoseconds.
    pub(super) fn new(
        part: Part,
        layout: Layout,
        logs: &[(&Log, &PortableStream)],
        domain: &str,
        now: u64,
    ) -> Self {
        let mut own = Export {
            part,
            stream: part.stream(logs[0].1.created),
            layout,
            offsets: Vec::new(),
            time: 0,
            clients: Vec::new(),
            patterns: Patterns::default(),
            readers: Vec::new(),
            in_flight: BTreeMap::new(),
            domain: domain.to_owned(),
            now,
            left: BTreeMap::new(),
            notes: Vec::new(),
        };
        let mut last = 0;
        let mut last_time = 0;
        for (_, source) in logs {
            own.offsets.push(last);
            last += source.last;
            last_time = last_time.max(source.last_time);
        }
        if own.needs_messages() {
            own.stream.last = last;
            own.stream.last_time = last_time;
        }
        let by_id = |log| {
            sessions_of(log)
                .map(|it| (it.client_id().to_vec(), it))
                .collect()
        };
        let further: Vec<BTreeMap<_, _>> = logs[1..].iter().map(|(log, _)| by_id(log)).collect();
        for session in sessions_of(logs[0].0) {
            let parts = further.iter().map(|all| all.get(session.client_id()));
            let parts = parts.map(|part| part.filter(|it| it.is_part_of(&session)));
            own.add_client(
                &session,
                &Vec::from_iter([Some(&session)].into_iter().chain(parts)),
            );
        }
        // All five exports produce the same notes on sessions, so only one of them reports those.
        if part != Part::Sessions {
            own.notes.clear();
        }
        own
    }

    /// `parts` holds the session's state in each log.
    fn add_client(&mut self, session: &StoredSession, parts: &[Option<&StoredSession>]) {
        let any = |has: fn(&StoredSession) -> bool| parts.iter().flatten().any(|it| has(it));
        let id = String::from_utf8_lossy(session.client_id());
        let mut leave = |what: &str| self.notes.push(format!("LEFT BEHIND: {what} {id:?}"));
        if let Some((group, pattern)) = session.as_group() {
            let [group, pattern] = [group, pattern].map(String::from_utf8_lossy);
            return self.notes.push(format!(
                "LEFT BEHIND: the queue of the shared subscription {group:?} to {pattern:?}"
            ));
        } else if any(StoredSession::has_will) {
            leave("the will of");
        }
        if session.has_ended(self.now) {
            return;
        } else if id.contains(|it: char| it.is_whitespace() || ".*>".contains(it)) {
            return leave("the session with an id that nats-server rejects:");
        }
        if session.expires() {
            leave("the expiry of the session");
        }
        if any(StoredSession::has_replaced_queue) {
            leave("the queued messages of a subscription that now has QoS 0, for");
        }
        if any(StoredSession::has_unreleased_publish) {
            leave("the QoS 2 deduplication state of the publisher");
        }
        let mut client = Client {
            hash: server_hash(&id),
            record: SessionRecord::default(),
            readers: Vec::new(),
            releases: Vec::new(),
        };
        client.subscribe(session, parts, &mut leave);
        if any(|part| part.in_flight().any(|it| it.pins_message())) {
            leave("the redelivery of unacknowledged retained messages to");
        }
        for (part, offset) in parts.iter().zip(&self.offsets) {
            for sent in part.iter().flat_map(|it| it.in_flight()) {
                if sent.is_released {
                    client.releases.push(sent.id);
                } else if sent.needs_message() {
                    let clients = self.in_flight.entry(offset + sent.sequence).or_default();
                    clients.push(self.clients.len());
                }
            }
        }
        if parts.len() > 1 {
            for (place, reader) in client.readers.iter_mut().enumerate() {
                let owner = u32::try_from(self.readers.len()).expect("the number of readers fits in a u32");
                self.patterns.insert(&reader.pattern, owner);
                self.readers.push((self.clients.len(), place));
                reader.next = 1;
            }
        }
        client.record.id = id.into_owned();
        client.record.pubrel = (!client.releases.is_empty()).then(|| {
            let hash = &client.hash;
            let name = format!("$MQTT_PUBREL_{hash}");
            let to = format!("$MQTT.deliver.pubrel.{hash}");
            consumer_config(&name, &to, &client.release_subject(), 1)
        });
        self.clients.push(client);
    }

    /// Whether this stream contains messages from the logs.
    pub(super) fn needs_messages(&self) -> bool {
        matches!(self.part, Part::Queued | Part::Retained)
    }

    /// Handles a message of the log at position `log_index`, whose store has the number
    /// `store_index`. Passes it to `emit` if it belongs in this stream.
    ///
    /// # Errors
    /// Any error from `emit`.
    pub(super) fn take<E>(
        &mut self,
        place: usize,
        index: u8,
        log: &Log,
        own_sequence: Sequence,
        message: &NewMessage<'_>,
        each: &mut Each<'_, E>,
    ) -> Result<(), E> {
        let name = message.subject.as_bytes();
        let is_retained = self.part == Part::Retained;
        let Some(subject) = name.strip_prefix(if is_retained { RETAINED } else { QUEUED }) else {
            return Ok(());
        };
        let envelope = Envelope::read(message.headers);
        let ends_at = |seconds: u32| message.time.saturating_add(u64::from(seconds) * SECOND);
        let sequence = self.offsets[place] + own_sequence;
        let is_last = || {
            self.layout.store_of(subject) == index
                && log
                    .subject(name)
                    .is_some_and(|it| it.1.last == own_sequence)
        };
        if envelope.expiry.is_some_and(|it| ends_at(it) <= self.now)
            || is_retained && (message.payload.is_empty() || !is_last())
        {
            return Ok(());
        }
        let mut count = |what| *self.left.entry(what).or_default() += 1;
        let mut text = Vec::new();
        let mut headers = Vec::new();
        if !topic::to_topic(subject, &mut text) || has_escape(subject) {
            count("messages with a topic that nats-server rejects");
            return Ok(());
        } else if envelope.expiry.is_some() || envelope.properties.is_some() {
            count("the MQTT 5 properties or the expiry of messages");
        }
        if is_retained {
            headers = theirs::retained_headers(&text, envelope.qos);
        } else {
            let plain = Envelope {
                qos: envelope.qos,
                ..Envelope::default()
            };
            plain.write(Properties::default(), &mut headers);
            let mut in_flight = self.in_flight.remove(&sequence).unwrap_or_default();
            if self.offsets.len() > 1 {
                for owner in self.patterns.matching(subject, &Meter::default()) {
                    let (client, reader) = self.readers[owner as usize];
                    let reader = &mut self.clients[client].readers[reader];
                    if reader.starts[place] <= own_sequence
                        || in_flight.binary_search(&client).is_ok()
                    {
                        reader.pending.push(sequence)
                    } else {
                        reader.next = sequence + 1;
                    }
                }
                in_flight.clear();
            }
            for client in in_flight {
                let readers = self.clients[client].readers.iter_mut();
                let matching = readers.filter(|it| subject::matches(&it.pattern, subject));
                // Prefer a reader that still has the message in its queue, and then the highest
                // QoS.
                match matching.max_by_key(|it| (it.next <= sequence, it.qos)) {
                    Some(reader) if reader.next <= sequence => {}
                    Some(reader) => reader.pending.push(sequence),
                    None => count("unacknowledged messages of ended or shared subscriptions"),
                }
            }
        }
        // Timestamps must not decrease within a stream.
        self.time = self.time.max(message.time);
        each(
            sequence,
            &NewMessage {
                headers: &headers,
                time: self.time,
                ..*message
            },
        )
    }

    /// Emits the messages that encode session state, and completes the stream.
    ///
    /// # Errors
    /// Any error from `each`.
    pub(super) fn finish<E>(&mut self, each: &mut Each<'_, E>) -> Result<(), E> {
        for client in std::mem::take(&mut self.clients) {
            match self.part {
                Part::Sessions => {
                    let dot = if self.domain.is_empty() { "" } else { "." };
                    let prefix = self.part.prefix();
                    let domain = &self.domain;
                    let subject = format!("{prefix}{domain}{dot}{}", client.hash);
                    self.add(
                        [subject.as_bytes(), b"", &json::write(&client.record)],
                        each,
                    )?;
                }
                Part::Releases => {
                    if let Some(config) = &client.record.pubrel {
                        self.add_consumer(config, self.stream.last + 1, &[]);
                    }
                    for id in &client.releases {
                        let headers =
                            format!("NATS/1.0\r\n{}:{id}\r\n\r\n", theirs::RELEASE_HEADER);
                        let subject = client.release_subject();
                        self.add([subject.as_bytes(), headers.as_bytes(), b""], each)?;
                    }
                }
                Part::Queued => {
                    for reader in &client.readers {
                        let passed = reader.pending.partition_point(|it| *it < reader.next);
                        self.add_consumer(&reader.config, reader.next, &reader.pending[..passed]);
                    }
                }
                Part::Retained | Part::Held => {}
            }
        }
        self.stream.fit_consumers();
        if self.part == Part::Sessions && self.stream.last > 0 {
            self.notes.push(match self.domain.as_str() {
                "" => "these sessions are for a server without a JetStream domain".to_owned(),
                domain => format!("these sessions are for the JetStream domain {domain:?}"),
            });
        }
        let left = self.left.iter();
        (self.notes).extend(left.map(|(what, count)| format!("LEFT BEHIND: {what}: {count}")));
        Ok(())
    }

    fn add<E>(&mut self, parts: [&[u8]; 3], each: &mut Each<'_, E>) -> Result<(), E> {
        let [subject, headers, payload] = parts;
        (self.stream.last, self.stream.last_time) = (self.stream.last + 1, self.now);
        let message = NewMessage {
            subject: Subject::new(subject).expect("a prefix, a domain and a hash form a valid subject"),
            headers,
            payload,
            time: self.now,
        };
        each(self.stream.last, &message)
    }

    /// `pending` is in ascending order, and all of its sequences are below `next`.
    fn add_consumer(&mut self, config: &Value, next: Sequence, pending: &[Sequence]) {
        let name = config["durable_name"].as_str().expect("`consumer_config` sets a durable name");
        let mut file = config.clone();
        file["Created"] = json!(Time::since_epoch(self.now));
        let consumer = match meta::read_consumer(name, &json::write(&file), &self.stream.config) {
            Ok(consumer) => consumer,
            Err(why) => {
                let filter = &config["filter_subject"];
                let note = format!("LEFT BEHIND: the consumer for {filter}: {why}");
                return self.notes.push(note);
            }
        };
        let mut progress = PortableProgress::default();
        progress.delivered.stream_sequence = next.saturating_sub(1);
        progress.delivered.consumer_sequence = pending.len() as u64;
        progress.floor.stream_sequence = pending.first().unwrap_or(&next).saturating_sub(1);
        for (sequence, consumer_sequence) in pending.iter().zip(1..) {
            let due = PortablePending {
                consumer_sequence,
                deliveries: 1,
                since_seconds: self.now.saturating_sub(ACK_WAIT) / SECOND,
            };
            progress.pending.insert(*sequence, due);
        }
        let consumer = PortableConsumer {
            progress: Some(progress),
            ..consumer
        };
        self.stream.consumers.insert(name.to_owned(), consumer);
    }
}

impl Client {
    /// Adds the session's subscriptions. `leave` receives a description of each item that cannot be
    /// exported, worded to precede the client id.
    fn subscribe(
        &mut self,
        session: &StoredSession,
        parts: &[Option<&StoredSession>],
        leave: &mut dyn FnMut(&str),
    ) {
        // Each subscription has at most two consumers, and one more delivers the `PUBREL`s.
        let consumers = 2 * session.subscriptions().count() + 1;
        for (own, next) in session.subscriptions() {
            let pattern = own.pattern;
            let qos = SubscriptionOptions(own.options).qos();
            let text = String::from_utf8_lossy(pattern);
            if !own.group.is_empty() || has_escape(pattern) {
                leave(&format!("the shared or rejected subscription {text:?} of"));
                continue;
            } else if own.identifier != 0 || own.options != qos {
                leave(&format!("the options of the subscription {text:?} of"));
            }
            for part in topic::patterns(pattern).filter(|_| qos > 0) {
                let name = format!("{}_{}", self.hash, self.readers.len() + 1);
                let filter = [QUEUED, part].concat();
                let filter = String::from_utf8_lossy(&filter);
                let config =
                    consumer_config(&name, &format!("$MQTT.sub.{name}"), &filter, consumers);
                let key = theirs::consumer_key(&text, part);
                self.record.cons.insert(key, config.clone());
                self.readers.push(Reader {
                    pattern: part.to_vec(),
                    qos,
                    config,
                    starts: parts
                        .iter()
                        .map(|part| {
                            part.and_then(|it| it.start_of(pattern))
                                .unwrap_or(Sequence::MAX)
                        })
                        .collect(),
                    next,
                    pending: Vec::new(),
                });
            }
            self.record.subs.insert(text.into_owned(), qos);
        }
    }

    fn release_subject(&self) -> String {
        format!("{}pubrel.{}", Part::Releases.prefix(), self.hash)
    }
}

fn sessions_of(log: &Log) -> impl Iterator<Item = StoredSession> {
    let states = log.states().iter();
    states.filter_map(|(name, saved)| StoredSession::read(name, saved))
}

/// `among` is the maximum number of consumers of the session, which share its pending limit.
fn consumer_config(name: &str, to: &str, filter: &str, among: usize) -> Value {
    json!({
        "durable_name": name,
        "deliver_subject": to,
        "filter_subject": filter,
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "replay_policy": "instant",
        "ack_wait": ACK_WAIT,
        "max_ack_pending": (PENDING_OF_SESSION_MAX / among).clamp(1, PENDING_MAX),
    })
}

/// Whether a subject contains escapes, which encode white space or similar characters of a topic.
fn has_escape(subject: &[u8]) -> bool {
    let mut levels = subject.split(|byte| *byte == b'.');
    levels.any(|level| {
        let text = String::from_utf8_lossy(level);
        level != b"/" && text.replace("//", "").contains('/')
    })
}
