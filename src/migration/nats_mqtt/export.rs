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

use crate::nats_mqtt::format::{self as theirs, MqttStream, SessionRecord};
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
const SESSION_PENDING_MAX: usize = 0xffff;

type MessageSink<'a, E> = dyn FnMut(Sequence, &NewMessage<'_>) -> Result<(), E> + 'a;

/// Builds one of nats-server's five MQTT streams from the logs of the session stores.
#[derive(Debug)]
pub(super) struct Export {
    target: MqttStream,
    /// The new stream. Its last sequence and its consumers are known after [`Export::finish`].
    pub(super) stream: PortableStream,
    layout: Layout,
    /// The offset added to the sequences of each log.
    offsets: Vec<Sequence>,
    /// The timestamp of the last message.
    last_time: u64,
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
    dropped_counts: BTreeMap<&'static str, u64>,
    /// Lines for the operator.
    pub(super) notes: Vec<String>,
}

#[derive(Debug)]
struct Client {
    hash: String,
    record: SessionRecord,
    readers: Vec<SubscriptionReader>,
    /// The packet identifiers of the `PUBREL`s that await their `PUBCOMP`.
    releases: Vec<u16>,
}

/// A subscription's position in the queued messages. It becomes a consumer of `$MQTT_msgs`.
#[derive(Debug)]
struct SubscriptionReader {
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
        target: MqttStream,
        layout: Layout,
        logs: &[(&Log, &PortableStream)],
        domain: &str,
        now: u64,
    ) -> Self {
        let mut export = Export {
            target,
            stream: target.stream(logs[0].1.created),
            layout,
            offsets: Vec::new(),
            last_time: 0,
            clients: Vec::new(),
            patterns: Patterns::default(),
            readers: Vec::new(),
            in_flight: BTreeMap::new(),
            domain: domain.to_owned(),
            now,
            dropped_counts: BTreeMap::new(),
            notes: Vec::new(),
        };

        let mut last = 0;
        let mut last_time = 0;
        for (_, source) in logs {
            export.offsets.push(last);
            last += source.last;
            last_time = last_time.max(source.last_time);
        }
        if export.needs_messages() {
            export.stream.last = last;
            export.stream.last_time = last_time;
        }

        let by_id = |log| {
            sessions_of(log)
                .map(|session| (session.client_id().to_vec(), session))
                .collect()
        };
        let other_logs: Vec<BTreeMap<_, _>> = logs[1..].iter().map(|(log, _)| by_id(log)).collect();
        for session in sessions_of(logs[0].0) {
            let mut parts = vec![Some(&session)];
            for sessions in &other_logs {
                let part = sessions.get(session.client_id());
                parts.push(part.filter(|part| part.is_part_of(&session)));
            }
            export.add_client(&session, &parts);
        }

        // All five exports produce the same notes on sessions, so only one of them reports those.
        if target != MqttStream::Sessions {
            export.notes.clear();
        }
        export
    }

    /// `parts` holds the session's state in each log.
    fn add_client(&mut self, session: &StoredSession, parts: &[Option<&StoredSession>]) {
        let any_log_has = |predicate: fn(&StoredSession) -> bool| {
            parts.iter().flatten().any(|part| predicate(part))
        };
        let id = String::from_utf8_lossy(session.client_id());
        let mut note_dropped = |description: &str| {
            self.notes
                .push(format!("LEFT BEHIND: {description} {id:?}"))
        };
        if let Some((group, pattern)) = session.as_group() {
            let [group, pattern] = [group, pattern].map(String::from_utf8_lossy);
            return self.notes.push(format!(
                "LEFT BEHIND: the queue of the shared subscription {group:?} to {pattern:?}"
            ));
        } else if any_log_has(StoredSession::has_will) {
            note_dropped("the will of");
        }
        if session.has_ended(self.now) {
            return;
        } else if id.contains(|ch: char| ch.is_whitespace() || ".*>".contains(ch)) {
            return note_dropped("the session with an id that nats-server rejects:");
        }

        if session.expires() {
            note_dropped("the expiry of the session");
        }
        if any_log_has(StoredSession::has_replaced_queue) {
            note_dropped("the queued messages of a subscription that now has QoS 0, for");
        }
        if any_log_has(StoredSession::has_unreleased_publish) {
            note_dropped("the QoS 2 deduplication state of the publisher");
        }

        let mut client = Client {
            hash: server_hash(&id),
            record: SessionRecord::default(),
            readers: Vec::new(),
            releases: Vec::new(),
        };
        client.subscribe(session, parts, &mut note_dropped);
        if any_log_has(|part| part.in_flight().any(|sent| sent.pins_message())) {
            note_dropped("the redelivery of unacknowledged retained messages to");
        }

        for (part, offset) in parts.iter().zip(&self.offsets) {
            for sent in part.iter().flat_map(|part| part.in_flight()) {
                if sent.is_released {
                    client.releases.push(sent.id);
                } else if sent.needs_message() {
                    let clients = self.in_flight.entry(offset + sent.sequence).or_default();
                    clients.push(self.clients.len());
                }
            }
        }

        if parts.len() > 1 {
            for (reader_index, reader) in client.readers.iter_mut().enumerate() {
                let owner =
                    u32::try_from(self.readers.len()).expect("the number of readers fits in a u32");
                self.patterns.insert(&reader.pattern, owner);
                self.readers.push((self.clients.len(), reader_index));
                reader.next = 1;
            }
        }

        client.record.id = id.into_owned();
        client.record.pubrel = (!client.releases.is_empty()).then(|| {
            let hash = &client.hash;
            let name = format!("$MQTT_PUBREL_{hash}");
            let deliver_subject = format!("$MQTT.deliver.pubrel.{hash}");
            consumer_config(&name, &deliver_subject, &client.release_subject(), 1)
        });
        self.clients.push(client);
    }

    /// Whether this stream contains messages from the logs.
    pub(super) fn needs_messages(&self) -> bool {
        matches!(self.target, MqttStream::Queued | MqttStream::Retained)
    }

    /// Handles a message of the log at position `log_index`, whose store has the number
    /// `store_index`. Passes it to `emit` if it belongs in this stream.
    ///
    /// # Errors
    /// Any error from `emit`.
    pub(super) fn handle_message<E>(
        &mut self,
        log_index: usize,
        store_index: u8,
        log: &Log,
        log_sequence: Sequence,
        message: &NewMessage<'_>,
        emit: &mut MessageSink<'_, E>,
    ) -> Result<(), E> {
        let log_subject = message.subject.as_bytes();
        let is_retained = self.target == MqttStream::Retained;
        let Some(subject) = log_subject.strip_prefix(if is_retained { RETAINED } else { QUEUED })
        else {
            return Ok(());
        };

        let envelope = Envelope::read(message.headers);
        let expires_at = |seconds: u32| message.time.saturating_add(u64::from(seconds) * SECOND);
        let sequence = self.offsets[log_index] + log_sequence;
        let is_current_retained = || {
            self.layout.store_of(subject) == store_index
                && log
                    .subject(log_subject)
                    .is_some_and(|(_, state)| state.last == log_sequence)
        };
        if envelope
            .expiry
            .is_some_and(|expiry| expires_at(expiry) <= self.now)
            || is_retained && (message.payload.is_empty() || !is_current_retained())
        {
            return Ok(());
        }

        let mut count = |description| *self.dropped_counts.entry(description).or_default() += 1;
        let mut topic_name = Vec::new();
        let mut headers = Vec::new();
        if !topic::to_topic(subject, &mut topic_name) || has_escape(subject) {
            count("messages with a topic that nats-server rejects");
            return Ok(());
        } else if envelope.expiry.is_some() || envelope.properties.is_some() {
            count("the MQTT 5 properties or the expiry of messages");
        }

        if is_retained {
            headers = theirs::retained_headers(&topic_name, envelope.qos);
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
                    if reader.starts[log_index] <= log_sequence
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
                let matching = readers.filter(|reader| subject::matches(&reader.pattern, subject));
                // Prefer a reader that still has the message in its queue, and then the highest
                // QoS.
                match matching.max_by_key(|reader| (reader.next <= sequence, reader.qos)) {
                    Some(reader) if reader.next <= sequence => {}
                    Some(reader) => reader.pending.push(sequence),
                    None => count("unacknowledged messages of ended or shared subscriptions"),
                }
            }
        }

        // Timestamps must not decrease within a stream.
        self.last_time = self.last_time.max(message.time);
        let message = NewMessage {
            headers: &headers,
            time: self.last_time,
            ..*message
        };
        emit(sequence, &message)
    }

    /// Emits the messages that encode session state, and completes the stream.
    ///
    /// # Errors
    /// Any error from `emit`.
    pub(super) fn finish<E>(&mut self, emit: &mut MessageSink<'_, E>) -> Result<(), E> {
        for client in std::mem::take(&mut self.clients) {
            match self.target {
                MqttStream::Sessions => {
                    let dot = if self.domain.is_empty() { "" } else { "." };
                    let prefix = self.target.prefix();
                    let domain = &self.domain;
                    let subject = format!("{prefix}{domain}{dot}{}", client.hash);
                    let payload = json::write(&client.record);
                    self.emit_message(&subject, "", &payload, emit)?;
                }
                MqttStream::Releases => {
                    if let Some(config) = &client.record.pubrel {
                        self.add_consumer(config, self.stream.last + 1, &[]);
                    }
                    for id in &client.releases {
                        let headers =
                            format!("NATS/1.0\r\n{}:{id}\r\n\r\n", theirs::RELEASE_HEADER);
                        self.emit_message(&client.release_subject(), &headers, b"", emit)?;
                    }
                }
                MqttStream::Queued => {
                    for reader in &client.readers {
                        let count = reader.pending.partition_point(|sent| *sent < reader.next);
                        self.add_consumer(&reader.config, reader.next, &reader.pending[..count]);
                    }
                }
                MqttStream::Retained | MqttStream::Unreleased => {}
            }
        }

        self.stream.clamp_consumers();
        if self.target == MqttStream::Sessions && self.stream.last > 0 {
            self.notes.push(match self.domain.as_str() {
                "" => "these sessions are for a server without a JetStream domain".to_owned(),
                domain => format!("these sessions are for the JetStream domain {domain:?}"),
            });
        }
        for (description, count) in &self.dropped_counts {
            self.notes
                .push(format!("LEFT BEHIND: {description}: {count}"));
        }
        Ok(())
    }

    fn emit_message<E>(
        &mut self,
        subject: &str,
        headers: &str,
        payload: &[u8],
        emit: &mut MessageSink<'_, E>,
    ) -> Result<(), E> {
        self.stream.last += 1;
        self.stream.last_time = self.now;
        let message = NewMessage {
            subject: Subject::new(subject.as_bytes())
                .expect("a prefix, a domain and a hash form a valid subject"),
            headers: headers.as_bytes(),
            payload,
            time: self.now,
        };
        emit(self.stream.last, &message)
    }

    /// `pending` is in ascending order, and all of its sequences are below `next`.
    fn add_consumer(&mut self, config: &Value, next: Sequence, pending: &[Sequence]) {
        let name = config["durable_name"]
            .as_str()
            .expect("`consumer_config` sets a durable name");
        let mut file = config.clone();
        file["Created"] = json!(Time::since_epoch(self.now));
        let consumer = match meta::read_consumer(name, &json::write(&file), &self.stream.config) {
            Ok(consumer) => consumer,
            Err(reason) => {
                let filter = &config["filter_subject"];
                let note = format!("LEFT BEHIND: the consumer for {filter}: {reason}");
                return self.notes.push(note);
            }
        };

        let mut progress = PortableProgress::default();
        progress.delivered.stream_sequence = next.saturating_sub(1);
        progress.delivered.consumer_sequence = pending.len() as u64;
        progress.floor.stream_sequence = pending.first().unwrap_or(&next).saturating_sub(1);
        for (sequence, consumer_sequence) in pending.iter().zip(1..) {
            let entry = PortablePending {
                consumer_sequence,
                deliveries: 1,
                since_seconds: self.now.saturating_sub(ACK_WAIT) / SECOND,
            };
            progress.pending.insert(*sequence, entry);
        }
        let consumer = PortableConsumer {
            progress: Some(progress),
            ..consumer
        };
        self.stream.consumers.insert(name.to_owned(), consumer);
    }
}

impl Client {
    /// Adds the session's subscriptions. `note_dropped` receives a description of each item that
    /// cannot be exported, worded to precede the client id.
    fn subscribe(
        &mut self,
        session: &StoredSession,
        parts: &[Option<&StoredSession>],
        note_dropped: &mut dyn FnMut(&str),
    ) {
        // Each subscription has at most two consumers, and one more delivers the `PUBREL`s.
        let consumer_count = 2 * session.subscriptions().count() + 1;
        for (subscription, next) in session.subscriptions() {
            let pattern = subscription.pattern;
            let qos = SubscriptionOptions(subscription.options).qos();
            let text = String::from_utf8_lossy(pattern);
            if !subscription.group.is_empty() || has_escape(pattern) {
                note_dropped(&format!("the shared or rejected subscription {text:?} of"));
                continue;
            } else if subscription.identifier != 0 || subscription.options != qos {
                note_dropped(&format!("the options of the subscription {text:?} of"));
            }

            self.record.subs.insert(text.to_string(), qos);
            if qos == 0 {
                continue;
            }

            for part in topic::patterns(pattern) {
                let queue_start = |part: &Option<&StoredSession>| (*part)?.queue_start(pattern);
                let name = format!("{}_{}", self.hash, self.readers.len() + 1);
                let filter = [QUEUED, part].concat();
                let filter = String::from_utf8_lossy(&filter);
                let config =
                    consumer_config(&name, &format!("$MQTT.sub.{name}"), &filter, consumer_count);
                let key = theirs::consumer_key(&text, part);
                self.record.cons.insert(key, config.clone());
                self.readers.push(SubscriptionReader {
                    pattern: part.to_vec(),
                    qos,
                    config,
                    starts: parts
                        .iter()
                        .map(|part| queue_start(part).unwrap_or(Sequence::MAX))
                        .collect(),
                    next,
                    pending: Vec::new(),
                });
            }
        }
    }

    fn release_subject(&self) -> String {
        format!("{}pubrel.{}", MqttStream::Releases.prefix(), self.hash)
    }
}

fn sessions_of(log: &Log) -> impl Iterator<Item = StoredSession> {
    let states = log.states().iter();
    states.filter_map(|(name, saved)| StoredSession::read(name, saved))
}

/// `consumer_count` is the maximum number of consumers of the session, which share its pending
/// limit.
fn consumer_config(
    name: &str,
    deliver_subject: &str,
    filter: &str,
    consumer_count: usize,
) -> Value {
    json!({
        "durable_name": name,
        "deliver_subject": deliver_subject,
        "filter_subject": filter,
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "replay_policy": "instant",
        "ack_wait": ACK_WAIT,
        "max_ack_pending": (SESSION_PENDING_MAX / consumer_count).clamp(1, PENDING_MAX),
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
