//! The clients: what they ask for, and what they do with answers and messages.

use super::consumer::{Consumer, Deletion, Numbers};
use super::gets::Get;
use super::key_order::workers::Workers;
use super::ledger::{Ledger, Message, Removal, Removed};
use super::mutant::Mutant;
use super::neighbours::Place;
use super::plan::{Policy, SUBJECTS};
use super::rules::{Checked, Rule, broken};
use super::world::World;
use crate::chance::{chance, pick, range};
use crate::server_lines::{self, Line, read};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Client {
    /// By token, requests without their answer.
    pub(super) requests: BTreeMap<u64, Request>,
    next_token: u64,
    /// The beginning of a line.
    unread: Vec<u8>,
    /// Messages on which the client still works.
    held: Vec<Held>,
}

#[derive(Clone, Debug)]
struct Held {
    consumer: usize,
    sequence: u64,
    ack: String,
}

/// What an answer is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Publish {
        message: usize,
        /// The last message of the subject, as the publisher expects it.
        expected: Option<u64>,
    },
    Remove(usize),
    CreateConsumer(usize),
    DeleteConsumer(usize),
    Ack {
        consumer: usize,
        sequence: u64,
    },
    /// An ack or a pull for a consumer that has never existed.
    Nobody,
    /// Creates or deletes a stream, and must succeed.
    Create,
    /// Gives the stream another description.
    Describe(u32),
    /// Creates or deletes another stream.
    Other {
        stream: usize,
        exists: bool,
    },
    /// A message for another stream, which has just been created.
    Probe(usize),
    NeighbourPublish(Place),
    /// The state of a neighbour, asked for behind this message.
    NeighbourInfo(Place),
    /// A message of the flood, by its number.
    Flood(usize),
    FloodInfo,
    Get {
        get: Get,
        asked: u64,
    },
    /// For a picture of the stream.
    Look(super::picture::Part),
}

/// Requests of one client that wait at most.
const REQUESTS_MAX: usize = 30;

/// Other streams that come and go.
pub(super) const OTHERS: usize = 3;

impl World {
    /// What a client subscribes to when it connects.
    pub(super) fn first_words(&self, client: usize) -> String {
        let mut words = format!("SUB in.{client}.* 1\r\nSUB pull.{client} 2\r\n");
        if self.workers.is_some() {
            words += &Workers::subscriptions(client);
        }
        for consumer in &self.ledger.consumers {
            if consumer.plan.is_push && consumer.subscriber == client && consumer.may_exist() {
                let name = &consumer.name;
                words += &format!("SUB push.{name} {name}\r\n");
            }
        }
        words
    }

    pub(super) fn say(&mut self, client: usize, text: &[u8]) {
        self.server.host.sockets[client].to_server.extend(text);
    }

    /// Publishes with these headers, or without any.
    pub(super) fn put(
        &mut self,
        client: usize,
        subject: &str,
        reply: &str,
        headers: &str,
        payload: &[u8],
    ) {
        let total = headers.len() + payload.len();
        let gap = if reply.is_empty() { "" } else { " " };
        let head = match headers.len() {
            0 => format!("PUB {subject} {reply}{gap}{total}\r\n"),
            length => format!("HPUB {subject} {reply}{gap}{length} {total}\r\n"),
        };
        let whole = [head.as_bytes(), headers.as_bytes(), payload, b"\r\n"].concat();
        self.trace(client, "sends", &whole);
        self.say(client, &whole);
    }

    /// Sends a request to the API.
    pub(super) fn ask(&mut self, client: usize, subject: &str, body: &str, request: Request) {
        let reply = self.await_answer(client, request);
        self.put(
            client,
            &format!("$JS.API.{subject}"),
            &reply,
            "",
            body.as_bytes(),
        );
    }

    /// Shows what goes on, with `SIM_TRACE=1`.
    pub(super) fn trace(&self, client: usize, what: &str, bytes: &[u8]) {
        if self.is_traced {
            let (step, now) = (self.ledger.step, self.ledger.now.nanos() / 1000);
            let text = String::from_utf8_lossy(&bytes[..bytes.len().min(300)]);
            println!("{step} at {now}: {client} {what} {text:?}");
        }
    }

    /// Returns the subject for the answer.
    pub(super) fn await_answer(&mut self, client: usize, request: Request) -> String {
        let asker = &mut self.clients[client];
        asker.next_token += 1;
        asker.requests.insert(asker.next_token, request);
        format!("in.{client}.{}", asker.next_token)
    }

    /// A client does something of its own accord.
    pub(super) fn act(&mut self, client: usize) {
        if let Some(workers) = &mut self.workers {
            return workers.act();
        }
        if self.plan().asks_nobody {
            for subject in ["$JS.ACK.S.X.1.1.1.1.0", "$JS.API.CONSUMER.MSG.NEXT.S.X"] {
                let reply = self.await_answer(client, Request::Nobody);
                self.put(client, subject, &reply, "", b"");
            }
        }
        if chance(&mut self.rngs.workload, self.ledger.plan.changes) {
            return self.change(client);
        }
        let is_waiting = self.clients[client].requests.len() >= REQUESTS_MAX;
        if !is_waiting && chance(&mut self.rngs.workload, self.ledger.plan.gets) {
            return self.get(client);
        }
        if !is_waiting && self.plan().neighbours > 0 && chance(&mut self.rngs.workload, 20) {
            return self.visit_neighbour(client);
        }
        match range(&mut self.rngs.workload, 0, 100) {
            0..5 if !is_waiting => self.publish_batch(client),
            5..55 if !is_waiting && self.mutant == Mutant::HalfBatch => self.publish_batch(client),
            5..55 if !is_waiting => {
                for _ in 0..range(&mut self.rngs.workload, 1, 8) {
                    self.publish(client, None);
                }
            }
            55..65 if !is_waiting => {
                let subject = self.rngs.workload.below(SUBJECTS);
                let seen = self.ledger.seen.iter().rev();
                let mut same =
                    seen.filter(|(_, seen)| self.ledger.messages[seen.message].subject == subject);
                let last = same.next().map_or(0, |(sequence, _)| *sequence);
                self.publish(client, Some((subject, last)));
            }
            65..70 => self.publish_again(client),
            70..75 => {
                if let Some(held) = self.clients[client].held.pop() {
                    self.settle(client, &held);
                }
            }
            _ => self.pull(client),
        }
    }

    /// Publishes a new message. `expected`: its subject, and the last message there.
    pub(super) fn publish(&mut self, client: usize, expected: Option<(u32, u64)>) {
        let number = self.ledger.messages.len();
        let rng = &mut self.rngs.workload;
        let subject = expected.map_or_else(|| rng.below(SUBJECTS), |(subject, _)| subject);
        let is_silent = expected.is_none() && chance(rng, self.ledger.plan.silent);
        let has_id = chance(rng, 70);
        let is_rollup = self.ledger.plan.changes > 0 && chance(rng, 2);
        let length = match chance(rng, 10) {
            true => self.ledger.plan.payload_max,
            false => rng.below(self.ledger.plan.payload_max),
        };
        let mut headers = String::new();
        if has_id {
            headers += &format!("Nats-Msg-Id: m{number}\r\n");
        }
        if is_rollup {
            headers += "Nats-Rollup: sub\r\n";
        }
        if let Some((_, last)) = expected {
            headers += &format!("Nats-Expected-Last-Subject-Sequence: {last}\r\n");
        }
        if !headers.is_empty() {
            headers = format!("NATS/1.0\r\n{headers}\r\n");
        }
        self.ledger.messages.push(Message {
            subject,
            headers,
            payload: Ledger::payload(number, length as usize),
            has_id,
            is_rollup,
            batch: 0..0,
            client,
            step: self.ledger.step,
            sent: self.ledger.now,
            life: self.ledger.life.number,
            attempts: 0,
            is_refused: false,
            stored: None,
        });
        let expected = expected.map(|(_, last)| last);
        self.send(client, number, (!is_silent).then_some(expected));
    }

    /// Publishes an atomic batch. Only its last message gets an answer.
    fn publish_batch(&mut self, client: usize) {
        let first = self.ledger.messages.len();
        let batch = first..first + range(&mut self.rngs.workload, 2, 6) as usize;
        // The server does not know the mutant's headers, and stores each message by itself.
        let name = match self.mutant {
            Mutant::HalfBatch => "Nats-Other",
            _ => "Nats-Batch",
        };
        for number in batch.clone() {
            let (place, is_last) = (number - first + 1, number + 1 == batch.end);
            let mut headers = format!("{name}-Id: {first}\r\n{name}-Sequence: {place}\r\n");
            if is_last {
                headers += &format!("{name}-Commit: 1\r\n");
            }
            let length = self.rngs.workload.below(self.ledger.plan.payload_max);
            self.ledger.messages.push(Message {
                subject: self.rngs.workload.below(SUBJECTS),
                headers: format!("NATS/1.0\r\n{headers}\r\n"),
                payload: Ledger::payload(number, length as usize),
                has_id: false,
                is_rollup: false,
                batch: batch.clone(),
                client,
                step: self.ledger.step,
                sent: self.ledger.now,
                life: self.ledger.life.number,
                attempts: 0,
                is_refused: false,
                stored: None,
            });
            self.send(client, number, is_last.then_some(None));
        }
    }

    /// The next client publishes to another stream. The stream refuses the message, and stays
    /// empty.
    fn probe(&mut self, client: usize, stream: usize) {
        let client = (client + 1) % self.clients.len();
        let reply = self.await_answer(client, Request::Probe(stream));
        let headers = "NATS/1.0\r\nNats-Expected-Stream: none\r\n\r\n";
        self.put(client, &format!("T{stream}"), &reply, headers, b"");
    }

    /// Sends a message. `awaited`: the client wants an answer, and perhaps expects a last message.
    pub(super) fn send(&mut self, client: usize, number: usize, awaited: Option<Option<u64>>) {
        let reply = awaited.map(|expected| {
            let message = number;
            self.await_answer(client, Request::Publish { message, expected })
        });
        let message = &mut self.ledger.messages[number];
        message.attempts += 1;
        self.ledger.tally.sent += 1;
        self.ledger.tally.silent += u64::from(reply.is_none() && message.batch.is_empty());
        let (subject, payload) = (message.subject(), message.payload.clone());
        let mut headers = message.headers.clone();
        if self.mutant == Mutant::ForgetIds && message.attempts > 1 {
            headers = headers.replace("Nats-Msg-Id: m", "Nats-Msg-Id: n");
        }
        self.put(
            client,
            &subject,
            &reply.unwrap_or_default(),
            &headers,
            &payload,
        );
    }

    /// A client that has waited too long sends its message again.
    fn publish_again(&mut self, client: usize) {
        let requests = self.clients[client].requests.values();
        let mut waiting = requests.filter_map(|request| match request {
            Request::Publish { message, expected } => Some((*message, *expected)),
            _ => None,
        });
        let again = waiting.find(|(message, _)| self.ledger.messages[*message].has_id);
        if let Some((message, expected)) = again {
            self.send(client, message, Some(expected));
        }
    }

    /// Changes something about the stream.
    fn change(&mut self, client: usize) {
        match range(&mut self.rngs.workload, 0, 100) {
            0..25 => self.create_consumer(client),
            25..35 => {
                let there = self.ledger.consumers.iter().rposition(Consumer::is_there);
                if let Some(index) = there {
                    let consumer = &mut self.ledger.consumers[index];
                    consumer.ask_for_deletion();
                    let subject = format!("CONSUMER.DELETE.S.{}", consumer.name);
                    self.ask(client, &subject, "", Request::DeleteConsumer(index));
                }
            }
            35..60 => {
                let last = self.ledger.last_seen().max(1);
                let last = u32::try_from(last).expect("a short run");
                let sequence = u64::from(range(&mut self.rngs.workload, 1, last + 2));
                let is_plain = chance(&mut self.rngs.workload, 50);
                let body = format!(r#"{{"seq":{sequence},"no_erase":{is_plain}}}"#);
                self.remove(client, "MSG.DELETE", &body, None, Removed::One(sequence));
            }
            60..75 => self.purge(client),
            75..85 => {
                if self.is_describing {
                    return;
                }
                (self.is_describing, self.described) = (true, self.described + 1);
                let body = self.ledger.plan.stream(self.described);
                self.ask(
                    client,
                    "STREAM.UPDATE.S",
                    &body,
                    Request::Describe(self.described),
                );
            }
            _ => {
                let stream = *pick(&mut self.rngs.workload, &[0, 1, 2]);
                if !self.others[stream].ask() {
                    return;
                }
                let exists = chance(&mut self.rngs.workload, 60);
                let (action, body) = match exists {
                    true => ("CREATE", format!(r#"{{"name":"T{stream}"}}"#)),
                    false => ("DELETE", String::new()),
                };
                let subject = format!("STREAM.{action}.T{stream}");
                self.ask(client, &subject, &body, Request::Other { stream, exists });
                if self.mutant == Mutant::AnswerBeforeSubjects && exists {
                    self.probe(client, stream);
                }
            }
        }
    }

    fn purge(&mut self, client: usize) {
        let rng = &mut self.rngs.workload;
        let subject = chance(rng, 60).then(|| rng.below(SUBJECTS));
        let filter = subject.map_or(String::new(), |subject| format!("s.{subject}"));
        let last = self.ledger.last_seen().max(1);
        let number = u64::from(rng.below(u32::try_from(last).expect("a short run") + 3));
        let (limit, what) = match rng.below(3) {
            0 => (format!(r#","seq":{number}"#), Removed::Before(number)),
            1 if number > 0 => (format!(r#","keep":{number}"#), Removed::AllButSome),
            _ => (String::new(), Removed::Before(0)),
        };
        let body = format!(r#"{{"filter":"{filter}"{limit}}}"#);
        self.remove(client, "PURGE", &body, subject, what);
    }

    pub(super) fn remove(
        &mut self,
        client: usize,
        how: &str,
        body: &str,
        subject: Option<u32>,
        what: Removed,
    ) {
        let request = Request::Remove(self.ledger.removals.len());
        self.ledger.removals.push(Removal {
            subject,
            what,
            asked: self.ledger.step,
            over: None,
            has_succeeded: false,
        });
        self.ask(client, &format!("STREAM.{how}.S"), body, request);
    }

    pub(super) fn create_consumer(&mut self, client: usize) {
        let index = self.ledger.consumers.len();
        let name = format!("C{index}");
        let plan = self.ledger.plan.consumer(&mut self.rngs.workload);
        let count = u32::try_from(self.clients.len()).expect("few clients");
        let subscriber = self.rngs.workload.below(count) as usize;
        if plan.is_push {
            self.say(subscriber, format!("SUB push.{name} {name}\r\n").as_bytes());
        }
        let body = plan.request(&name);
        let consumer = Consumer::new(name, plan, subscriber);
        let subject = format!("CONSUMER.DURABLE.CREATE.S.{}", consumer.name);
        self.ledger.consumers.push(consumer);
        self.ask(client, &subject, &body, Request::CreateConsumer(index));
    }

    /// Asks a consumer for messages.
    fn pull(&mut self, client: usize) {
        let consumers = self.ledger.consumers.iter();
        let pulled = consumers.filter(|consumer| consumer.is_there() && !consumer.plan.is_push);
        let names: Vec<String> = pulled.map(|consumer| consumer.name.clone()).collect();
        if !names.is_empty() {
            let name = pick(&mut self.rngs.workload, &names).clone();
            self.pull_from(client, &name);
        }
    }

    pub(super) fn pull_from(&mut self, client: usize, name: &str) {
        let rng = &mut self.rngs.workload;
        let batch = range(rng, 1, 30);
        let how = pick(rng, &[r#""no_wait":true"#, r#""expires":5000000000"#]);
        let body = format!(r#"{{"batch":{batch},{how}}}"#);
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}");
        self.put(
            client,
            &subject,
            &format!("pull.{client}"),
            "",
            body.as_bytes(),
        );
    }

    /// A client handles what it has got.
    pub(super) fn listen(&mut self, client: usize) -> Checked {
        let mut heard = std::mem::take(&mut self.clients[client].unread);
        heard.append(&mut self.server.host.sockets[client].to_client);
        let mut left = &heard[..];
        loop {
            match read(left) {
                Err(wrong) => return broken(Rule::Answers, wrong),
                Ok(None) => break,
                Ok(Some((line, length))) => {
                    self.trace(client, "gets", &left[..length]);
                    left = &left[length..];
                    match line {
                        Line::Message(message) => self.take(client, &message)?,
                        Line::Err(error) => {
                            let error = String::from_utf8_lossy(error);
                            return broken(Rule::Answers, error);
                        }
                        Line::Ping => self.say(client, b"PONG\r\n"),
                        Line::Info(_) | Line::Ok | Line::Pong => {}
                    }
                }
            }
        }
        self.clients[client].unread = left.to_vec();
        Ok(())
    }

    fn take(&mut self, client: usize, message: &server_lines::Message<'_>) -> Checked {
        if let Some(workers) = &mut self.workers {
            workers.hear(message);
            return Ok(());
        }
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let (subject, reply) = (text(message.subject), text(message.reply));
        if reply.starts_with("$JS.ACK.") {
            return self.take_delivery(client, &subject, &reply, message.payload);
        }
        if let Some(token) = subject.strip_prefix(&format!("in.{client}.")) {
            let token = token.parse().unwrap_or(0);
            let answers = if self.mutant == Mutant::AnswerTwice {
                2
            } else {
                1
            };
            for _ in 0..answers {
                self.take_answer(client, token, message)?;
            }
            return Ok(());
        }
        // The end of a pull request, a heartbeat, or a question about flow control.
        let headers = text(message.headers.unwrap_or_default());
        if !headers.starts_with("NATS/1.0 ") {
            return broken(Rule::Answers, format!("{subject} gets {headers:?}"));
        }
        let stalled = headers
            .lines()
            .find_map(|line| line.strip_prefix("Nats-Consumer-Stalled: "));
        let asked = stalled.map_or(reply, str::to_owned);
        if !asked.is_empty() {
            self.put(client, &asked, "", "", b"");
        }
        Ok(())
    }

    fn take_delivery(
        &mut self,
        client: usize,
        subject: &str,
        reply: &str,
        payload: &[u8],
    ) -> Checked {
        // $JS.ACK.<stream>.<consumer>.<times>.<sequence>.<consumer's sequence>.<time>.<left>
        let words: Vec<&str> = reply.split('.').collect();
        let number = |index: usize| words.get(index).and_then(|word| word.parse().ok());
        let name = words.get(3).copied().unwrap_or_default();
        let mut consumers = self.ledger.consumers.iter();
        let consumer = consumers.position(|consumer| consumer.name == name);
        let (Some(consumer), Some(times), Some(sequence)) = (consumer, number(4), number(5)) else {
            return broken(Rule::Answers, format!("no ack subject: {reply}"));
        };
        let mut payload = payload.to_vec();
        if self.mutant == Mutant::WrongByte && self.ledger.life.number > 0 {
            payload
                .iter_mut()
                .next_back()
                .into_iter()
                .for_each(|byte| *byte ^= 1);
        }
        let message = self.ledger.read(sequence, subject, &payload)?;
        let ledger = &mut self.ledger;
        ledger.deliveries += 1;
        if !ledger.is_damaged {
            let numbers = Numbers { times, sequence };
            let message = &ledger.messages[message];
            let (life, now) = (ledger.life, ledger.now);
            ledger.consumers[consumer].delivered(numbers, message, client, life, now)?;
        }
        let held = Held {
            consumer,
            sequence,
            ack: reply.to_owned(),
        };
        if self.mutant == Mutant::FloorPastPending && chance(&mut self.rngs.workload, 5) {
            // The ledger does not learn of this ack.
            self.put(client, &held.ack, "", "", b"+ACK");
        } else if self.ledger.consumers[consumer].plan.policy != Policy::None {
            self.settle(client, &held);
        }
        Ok(())
    }

    /// Says something about a message that was delivered.
    fn settle(&mut self, client: usize, held: &Held) {
        let Held {
            consumer: index,
            sequence,
            ack,
        } = held;
        let (life, now) = (self.ledger.life.number, self.ledger.now);
        let consumer = &mut self.ledger.consumers[*index];
        let choice = match self.is_resting {
            true => range(&mut self.rngs.workload, 0, 70),
            false => range(&mut self.rngs.workload, 0, 100),
        };
        let (mut body, mut reply) = (&b"+ACK"[..], String::new());
        match choice {
            0..50 => consumer.ack(*sequence, life),
            // The server does not answer an ack if it has forgotten the delivery.
            50..70 if consumer.has_delivered(*sequence, life) => {
                consumer.ack(*sequence, life);
                let (consumer, sequence) = (*index, *sequence);
                reply = self.await_answer(client, Request::Ack { consumer, sequence });
            }
            50..75 => {
                consumer.terminate(*sequence, life);
                body = b"+TERM no use";
            }
            75..80 if !consumer.plan.is_push => {
                consumer.ack(*sequence, life);
                body = b"+NXT";
                reply = format!("pull.{client}");
            }
            80..85 => {
                consumer.nak(*sequence, life, now);
                body = b"-NAK";
            }
            85..88 => {
                consumer.nak(*sequence, life, now);
                body = br#"-NAK {"delay":3000000}"#;
            }
            88..91 => body = b"+WPI",
            _ => {
                self.clients[client].held.push(held.clone());
                return;
            }
        }
        self.put(client, ack, &reply, "", body);
    }

    /// All clients finish what they still work on.
    pub(super) fn settle_all(&mut self) {
        for client in 0..self.clients.len() {
            for held in std::mem::take(&mut self.clients[client].held) {
                self.settle(client, &held);
            }
        }
    }

    fn take_answer(
        &mut self,
        client: usize,
        token: u64,
        message: &server_lines::Message<'_>,
    ) -> Checked {
        let payload = String::from_utf8_lossy(message.payload);
        let headers = String::from_utf8_lossy(message.headers.unwrap_or_default());
        let Some(request) = self.clients[client].requests.get(&token).cloned() else {
            let text = format!("client {client} gets an answer to no request: {headers}{payload}");
            return broken(Rule::Answers, text);
        };
        if let Request::Look(part) = request {
            let is_last = self
                .picture
                .take(part, &headers, message.payload, &mut self.ledger)?;
            if is_last {
                self.clients[client].requests.remove(&token);
            }
            return Ok(());
        }
        self.clients[client].requests.remove(&token);
        let has_responder = !headers.starts_with("NATS/1.0 503");
        let answer: serde_json::Value = serde_json::from_str(&payload).unwrap_or_default();
        let has_failed = !has_responder || answer.get("error").is_some();
        let ledger = &mut self.ledger;
        match request {
            Request::Publish { message, expected } => {
                let Some(sequence) = answer["seq"].as_u64().filter(|_| !has_failed) else {
                    ledger.messages[message].is_refused = true;
                    return Ok(());
                };
                let is_new = answer.get("duplicate").is_none();
                ledger.acknowledged(message, sequence, is_new)?;
                if let Some(expected) = expected.filter(|_| is_new) {
                    ledger.winners.push((expected, sequence));
                }
            }
            Request::NeighbourPublish(place) => ledger.neighbour_answered(place, &answer),
            Request::NeighbourInfo(place) => ledger.neighbour_showed(place, &answer),
            Request::Flood(number) => self.flood.answered(number, &answer)?,
            Request::FloodInfo => self.flood.showed(&answer),
            Request::Get { get, asked } => self.take_get(get, asked, &headers, message.payload)?,
            Request::Remove(removal) => {
                let removal = &mut ledger.removals[removal];
                removal.over = Some(ledger.step);
                removal.has_succeeded = !has_failed;
                match removal.what {
                    Removed::One(_) => ledger.tally.deleted += u64::from(!has_failed),
                    _ => ledger.tally.purged += answer["purged"].as_u64().unwrap_or(0),
                }
            }
            Request::CreateConsumer(consumer) => {
                let consumer = &mut ledger.consumers[consumer];
                consumer.is_refused = has_failed;
                consumer.created = (!has_failed).then_some(ledger.step);
            }
            Request::DeleteConsumer(consumer) => {
                if !has_failed {
                    ledger.consumers[consumer].deletion = Deletion::Done;
                }
            }
            Request::Ack { consumer, sequence } => {
                if !has_failed {
                    ledger.consumers[consumer].confirmed(sequence);
                }
            }
            Request::Nobody if has_responder => {
                return broken(Rule::Answers, format!("nobody says {headers}{payload}"));
            }
            Request::Nobody => {}
            Request::Create | Request::Look(_) => {
                assert!(!has_failed, "a request fails: {headers}{payload}");
            }
            Request::Describe(description) => {
                self.is_describing = false;
                if !has_failed {
                    self.described_at_least = self.described_at_least.max(description);
                }
            }
            // No client deletes the stream before the probe has its answer.
            Request::Other {
                stream,
                exists: true,
            } if !has_failed => self.probe(client, stream),
            Request::Probe(stream) if has_responder => self.others[stream].answered(Some(true)),
            Request::Probe(stream) => {
                return broken(Rule::Ready, format!("T{stream} does not get its messages"));
            }
            Request::Other { stream, exists } => {
                self.others[stream].answered((!has_failed).then_some(exists));
            }
        }
        Ok(())
    }

    /// A client connects again, and sends what the server may not have taken in.
    pub(super) fn come_back(&mut self, client: usize) {
        let requests = std::mem::take(&mut self.clients[client].requests);
        self.clients[client].unread.clear();
        let words = self.first_words(client);
        self.server.connect(client, &words, &mut self.rngs);
        for request in requests.into_values() {
            match request {
                Request::Publish { message, expected } if self.ledger.messages[message].has_id => {
                    self.send(client, message, Some(expected));
                }
                Request::Other { stream, .. } => self.others[stream].answered(None),
                Request::Probe(stream) => self.others[stream].answered(Some(true)),
                Request::Describe(_) => self.is_describing = false,
                _ => {}
            }
        }
    }

    /// Time passes.
    pub(super) fn wait(&mut self, time: Duration) {
        self.ledger.now = self.ledger.now.after(time);
    }
}
