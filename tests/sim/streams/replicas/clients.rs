//! A client on each server: what they ask, and what they make of the answers.

use super::answers::{Answers, is_unknown};
use super::cluster::Cluster;
use super::ledger::{KEYS, Ledger};
use super::plan::{Checked, Mutant, Plan, Rule, Seen, Weather, trace};
use crate::chance::{chance, pick, range};
use crate::server_lines::{self, Line, Message};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline::base::clock::Now;

#[derive(Debug)]
pub(super) struct Clients {
    plan: Plan,
    /// By server: the start that it is connected to, and its socket.
    plugs: Vec<Option<(u32, usize)>>,
    /// By number, each with its server and its deadline.
    waiting: BTreeMap<u64, (Request, usize, Now)>,
    next: u64,
    /// Publishes without an answer. They are sent again under their ids.
    unanswered: Vec<u64>,
    /// The number in the name of the stream that is created and deleted, and whether it exists.
    scratch: (u64, bool),
    /// The answer to the last [`Request::Plain`].
    pub(super) answer: Option<Value>,
    /// Pulls are acknowledged without exception.
    pub(super) is_draining: bool,
    /// The consistent gets that have had a message or a 404.
    pub(super) consistent_answers: usize,
    pub(super) answers: Answers,
    pub(super) ledger: Ledger,
    pub(super) seen: Seen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// With its value, and whether that was sent before.
    Publish(u64, bool),
    /// With the key, its newest sequence that is known, and the expected one.
    Swap(usize, u64, u64),
    Get(usize, u64),
    DirectGet(char),
    /// A direct get of a key, with its newest sequence that is known.
    ConsistentGet(usize, u64),
    /// A direct get of a message of `S` that is known to be stored.
    KnownMessage(u64),
    Pull,
    Ack(u64),
    Remove(u64),
    /// The stream exists afterwards, or does not.
    Scratch(bool),
    ScratchInfo,
    /// Any answer is right.
    Change,
    Plain,
}

const CONNECT: &str =
    "CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true,\"protocol\":1}\r\n";
const PATIENCE: Duration = Duration::from_millis(2_500);
const WAITING_MAX: usize = 24;
const NO_STREAM: u64 = 10_059;
const NO_MESSAGE: u64 = 10_037;
const WRONG_SEQUENCE: u64 = 10_071;

/// The configuration of `S`.
pub(super) fn config_of_s(plan: &Plan, replicas: usize) -> Value {
    json!({
        "name": "S", "subjects": ["s.>"], "num_replicas": replicas, "allow_direct": true,
        "storage": if plan.in_memory { "memory" } else { "file" },
        "retention": if plan.is_work_queue { "workqueue" } else { "limits" },
        "duplicate_window": 3_600_000_000_000_u64, "metadata": plan.metadata(),
    })
}

/// The payload of a message in an answer.
pub(super) fn data_of(answer: &Value) -> String {
    let text = answer["message"]["data"].as_str().unwrap_or_default();
    let bytes = data_encoding::BASE64
        .decode(text.as_bytes())
        .expect("Base64");
    String::from_utf8_lossy(&bytes).trim_end().to_owned()
}

/// The sequence that the dead letter in an answer had in `S`.
pub(super) fn origin_of(answer: &Value) -> u64 {
    let text = answer["message"]["hdrs"].as_str().unwrap_or_default();
    let bytes = data_encoding::BASE64
        .decode(text.as_bytes())
        .expect("Base64");
    let headers = String::from_utf8_lossy(&bytes);
    let mut lines = headers.lines();
    let found = lines.find_map(|line| {
        line.strip_prefix("Nats-Dead-Letter-Sequence: ")?
            .parse()
            .ok()
    });
    found.expect("a letter names its origin")
}

impl Clients {
    pub(super) fn new(plan: &Plan) -> Clients {
        Clients {
            plan: plan.clone(),
            plugs: vec![None; plan.servers],
            waiting: BTreeMap::new(),
            next: 1,
            unanswered: Vec::new(),
            scratch: (0, false),
            answer: None,
            is_draining: false,
            consistent_answers: 0,
            answers: Answers::default(),
            ledger: Ledger::default(),
            seen: Seen::default(),
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Sends a request through a random server that is up.
    pub(super) fn send(
        &mut self,
        cluster: &mut Cluster,
        request: Request,
        subject: &str,
        header: &str,
        body: &str,
    ) {
        self.connect(cluster);
        // A write that cannot be committed would hold up the reads behind it.
        let spares_first =
            self.plan.mutant == Mutant::NoReadIndex && !matches!(request, Request::Get(..));
        let up: Vec<usize> = (0..self.plugs.len())
            .filter(|it| self.plugs[*it].is_some())
            .filter(|it| *it > 0 || !spares_first)
            .collect();
        if up.is_empty() {
            return self.give_up(request);
        }
        let (server, number) = (*pick(&mut cluster.rngs.workload, &up), self.next);
        self.next += 1;
        trace(cluster.now, || {
            format!(
                "#{number} at n{server}: {subject} {header} {:.200}",
                body.trim_end()
            )
        });
        let value = match request {
            Request::Publish(value, _) => Some(value),
            _ => None,
        };
        self.answers.expect(number, subject, value);
        self.ledger.publishes += u64::from(value.is_some());
        let (size, head) = (body.len(), format!("NATS/1.0\r\n{header}\r\n\r\n"));
        let text = match request {
            Request::Pull => {
                format!("SUB p.{number} {number}\r\nPUB {subject} p.{number} {size}\r\n")
            }
            _ if header.is_empty() => format!("PUB {subject} n{server}.{number} {size}\r\n"),
            _ => format!(
                "HPUB {subject} n{server}.{number} {} {}\r\n{head}",
                head.len(),
                head.len() + size
            ),
        };
        self.say(cluster, server, &format!("{text}{body}\r\n"));
        let patience = if request == Request::Pull {
            PATIENCE / 5
        } else {
            PATIENCE
        };
        self.waiting
            .insert(number, (request, server, cluster.now.after(patience)));
    }

    fn say(&self, cluster: &mut Cluster, server: usize, text: &str) {
        if let Some((_, socket)) = self.plugs[server] {
            cluster.servers[server].host.sockets[socket]
                .to_server
                .extend(text.bytes());
        }
    }

    fn connect(&mut self, cluster: &mut Cluster) {
        for (plug, server) in self.plugs.iter_mut().zip(&mut cluster.servers) {
            *plug = plug.filter(|(boot, _)| *boot == server.boot && server.is_up());
            if plug.is_none() && server.is_up() {
                let socket = server.host.sockets.len();
                let says = format!("{CONNECT}SUB {}.* 0\r\n", server.name);
                server.host.connect(socket, &says, &mut cluster.rngs);
                *plug = Some((server.boot, socket));
            }
        }
    }

    /// Makes one random request.
    pub(super) fn act(&mut self, cluster: &mut Cluster) {
        if self.waiting.len() >= WAITING_MAX {
            return;
        }
        let rng = &mut cluster.rngs.workload;
        let key = rng.below(u32::try_from(KEYS).expect("few")) as usize;
        let (floor, last) = (self.ledger.newest[key], self.ledger.last_of_s());
        let some = last.saturating_sub(rng.below(8).into()).max(1);
        match rng.below(100) {
            0..35 => self.publish(cluster),
            35..52 => {
                let expected = if chance(rng, 85) {
                    floor
                } else {
                    floor.saturating_sub(1)
                };
                let header = format!("Nats-Expected-Last-Subject-Sequence: {expected}");
                let value = format!("value {}", self.next);
                self.send(
                    cluster,
                    Request::Swap(key, floor, expected),
                    &format!("k.{key}"),
                    &header,
                    &value,
                );
            }
            58..70 if self.plan.has_consistent_reads => self.get_directly(cluster, key),
            70..74 if self.plan.has_consistent_reads && last > 0 => self.send(
                cluster,
                Request::KnownMessage(last),
                "$JS.API.DIRECT.GET.S",
                "",
                &json!({"seq": last}).to_string(),
            ),
            52..66 => self.get(cluster, key),
            66..70 => self.send(
                cluster,
                Request::DirectGet('K'),
                &format!("$JS.API.DIRECT.GET.K.k.{key}"),
                "",
                "",
            ),
            70..74 => self.send(
                cluster,
                Request::DirectGet('S'),
                "$JS.API.DIRECT.GET.S",
                "",
                &json!({"seq": last + 1}).to_string(),
            ),
            74..88 => self.pull(cluster),
            88..91 => {
                let body = json!({"seq": some, "no_erase": !self.plan.erases}).to_string();
                self.ledger.doomed.insert(some);
                self.send(
                    cluster,
                    Request::Remove(some),
                    "$JS.API.STREAM.MSG.DELETE.S",
                    "",
                    &body,
                );
            }
            91..96 => self.use_catalog(cluster),
            // A stream that hands over its lead may have no responder for a moment.
            _ if self.plan.weather == Weather::BriefPauses => self.publish(cluster),
            _ => self.change(cluster),
        }
    }

    pub(super) fn publish(&mut self, cluster: &mut Cluster) {
        let (value, is_again) = self
            .unanswered
            .pop()
            .map_or((self.next, false), |value| (value, true));
        let width = range(&mut cluster.rngs.workload, 1, self.plan.payload_max) as usize;
        let (header, body) = (
            format!("Nats-Msg-Id: {value}"),
            format!("value {value:<width$}"),
        );
        self.send(
            cluster,
            Request::Publish(value, is_again),
            &format!("s.{}", value % 3),
            &header,
            &body,
        );
    }

    pub(super) fn get(&mut self, cluster: &mut Cluster, key: usize) {
        let body = json!({"last_by_subj": format!("k.{key}")}).to_string();
        self.send(
            cluster,
            Request::Get(key, self.ledger.newest[key]),
            "$JS.API.STREAM.MSG.GET.K",
            "",
            &body,
        );
    }

    /// Asks for the last message of a key in one of the forms of a direct get. The first answer
    /// counts, so the end of a batch is ignored.
    pub(super) fn get_directly(&mut self, cluster: &mut Cluster, key: usize) {
        let (name, floor) = (format!("k.{key}"), self.ledger.newest[key]);
        let body = match cluster.rngs.workload.below(5) {
            0 => json!({"last_by_subj": name}).to_string(),
            1 => json!({"multi_last": [name]}).to_string(),
            _ => String::new(),
        };
        let subject = match body.is_empty() {
            true => format!("$JS.API.DIRECT.GET.K.{name}"),
            false => "$JS.API.DIRECT.GET.K".to_owned(),
        };
        let request = Request::ConsistentGet(key, floor);
        self.send(cluster, request, &subject, "", &body);
    }

    pub(super) fn pull(&mut self, cluster: &mut Cluster) {
        let body = json!({"batch": if self.is_draining { 200 } else { 4 }, "expires": 200_000_000});
        self.send(
            cluster,
            Request::Pull,
            "$JS.API.CONSUMER.MSG.NEXT.S.C",
            "",
            &body.to_string(),
        );
    }

    /// One request at a time, so that each answer is known beforehand.
    fn use_catalog(&mut self, cluster: &mut Cluster) {
        let is_own = |(it, ..): &(Request, usize, Now)| {
            matches!(it, Request::Scratch(_) | Request::ScratchInfo)
        };
        if self.waiting.values().any(is_own) {
            return;
        }
        let (name, exists) = (format!("T{}", self.scratch.0), self.scratch.1);
        let (request, verb, body) = match (chance(&mut cluster.rngs.workload, 40), exists) {
            (true, _) => (Request::ScratchInfo, "INFO", String::new()),
            (_, true) => (Request::Scratch(false), "DELETE", String::new()),
            (_, false) => (
                Request::Scratch(true),
                "CREATE",
                json!({"name": name, "num_replicas": 3}).to_string(),
            ),
        };
        self.send(
            cluster,
            request,
            &format!("$JS.API.STREAM.{verb}.{name}"),
            "",
            &body,
        );
    }

    fn change(&mut self, cluster: &mut Cluster) {
        let (rng, plan) = (&mut cluster.rngs.workload, &self.plan);
        let (subject, body) = match rng.below(5) {
            0 | 1 if plan.reshapes => {
                let fewest = if plan.victim.is_some() { 3 } else { 1 };
                let replicas = range(rng, fewest, u32::try_from(plan.servers).expect("few") + 1);
                self.seen.count("scalings");
                ("UPDATE.S", config_of_s(plan, replicas as usize).to_string())
            }
            2 if plan.reshapes && plan.servers > 3 => {
                self.seen.count("moves");
                (
                    "PEER.EVACUATE.S",
                    json!({"peer": format!("n{}", rng.below(4))}).to_string(),
                )
            }
            3 => ("LEADER.STEPDOWN.K", String::new()),
            _ => ("LEADER.STEPDOWN.S", String::new()),
        };
        self.send(
            cluster,
            Request::Change,
            &format!("$JS.API.STREAM.{subject}"),
            "",
            &body,
        );
    }

    /// The outcome of a request stays unknown.
    fn give_up(&mut self, request: Request) {
        match request {
            Request::Publish(value, _) => self.unanswered.push(value),
            Request::Scratch(_) => self.scratch = (self.scratch.0 + 1, false),
            _ => {}
        }
    }

    /// Reads what has come, and gives up what is overdue.
    pub(super) fn step(&mut self, cluster: &mut Cluster) -> Checked {
        self.connect(cluster);
        for server in 0..self.plugs.len() {
            let Some((_, socket)) = self.plugs[server] else {
                continue;
            };
            let bytes = std::mem::take(&mut cluster.servers[server].host.sockets[socket].to_client);
            let mut rest = &bytes[..];
            while let Some((line, length)) = server_lines::read(rest).expect("a valid line") {
                rest = &rest[length..];
                match line {
                    Line::Message(message) => self.hear(cluster, &message)?,
                    Line::Ping => self.say(cluster, server, "PONG\r\n"),
                    Line::Err(text) => panic!("n{server}: {}", String::from_utf8_lossy(text)),
                    _ => {}
                }
            }
        }
        let now = cluster.now;
        let overdue = self.waiting.iter().filter(|(_, (.., until))| *until <= now);
        for (number, (request, server, _)) in overdue.map(|(at, it)| (*at, *it)).collect::<Vec<_>>()
        {
            self.waiting.remove(&number);
            if request == Request::Pull {
                self.say(cluster, server, &format!("UNSUB {number}\r\n"));
            }
            self.give_up(request);
        }
        Ok(())
    }

    fn hear(&mut self, cluster: &mut Cluster, message: &Message<'_>) -> Checked {
        let [subject, sid, reply, head, body] = [
            message.subject,
            message.sid,
            message.reply,
            message.headers.unwrap_or_default(),
            message.payload,
        ]
        .map(String::from_utf8_lossy);
        let number: u64 = if sid == "0" { &subject[3..] } else { &sid }
            .parse()
            .expect("a number");
        trace(cluster.now, || {
            format!(
                "#{number} hears {reply} {:?} {}",
                head.trim_end(),
                body.trim_end()
            )
        });
        if reply.starts_with("$JS.ACK.") {
            let sequence = reply
                .rsplit('.')
                .nth(3)
                .and_then(|it| it.parse().ok())
                .expect("a sequence");
            self.ledger.deliver(number, sequence, &body)?;
            let rng = &mut cluster.rngs.workload;
            if self.plan.has_dead_letters && chance(rng, 75) {
                match rng.below(3) {
                    0 => {
                        self.ledger.terminated.insert(sequence);
                        self.send(cluster, Request::Ack(sequence), &reply, "", "+TERM");
                    }
                    1 => self.send(cluster, Request::Change, &reply, "", "-NAK"),
                    _ => {}
                }
            } else if self.is_draining || chance(rng, 85) {
                self.ledger.acked.insert(sequence);
                self.ledger.acks += 1;
                self.send(cluster, Request::Ack(sequence), &reply, "", "+ACK");
            }
            return Ok(());
        }
        let answer = serde_json::from_str(&body).unwrap_or(Value::Null);
        match self.plan.mutant {
            Mutant::SilentLeader if is_unknown(&answer) => {}
            Mutant::FalseRefusal
                if !self.waiting.contains_key(&number) && answer["duplicate"] != true =>
            {
                self.answers.hear(number, "NATS/1.0 503", &Value::Null)?;
            }
            _ => self.answers.hear(number, &head, &answer)?,
        }
        if head.starts_with("NATS/1.0 500 Read Not Confirmed") {
            self.seen.count("unconfirmed gets");
        }
        let Some((request, ..)) = self.waiting.remove(&number) else {
            return Ok(());
        };
        let header = |name: &str| {
            head.lines()
                .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
        };
        let is_status = head.starts_with("NATS/1.0 ");
        let is_missing = head.starts_with("NATS/1.0 404");
        match (request, header("Nats-Sequence: ")) {
            (Request::DirectGet(stream), Some(sequence)) => {
                return self.ledger.see(stream, sequence, &body);
            }
            (Request::ConsistentGet(key, floor), sequence) if is_missing || sequence.is_some() => {
                self.seen.count("consistent gets");
                self.consistent_answers += 1;
                if let Some(sequence) = sequence {
                    self.ledger.see('K', sequence, &body)?;
                }
                return self.ledger.get(key, floor, sequence.unwrap_or(0));
            }
            (Request::KnownMessage(_), Some(sequence)) => {
                return self.ledger.see('S', sequence, &body);
            }
            (Request::KnownMessage(sequence), None) if is_missing => {
                return self.ledger.miss(&self.plan, sequence);
            }
            (Request::Ack(sequence), _) if !is_status => {
                self.seen.count("confirmed acks");
                self.ledger.confirm_ack(sequence, self.next);
                let mut servers = cluster.servers.iter();
                if servers.any(|server| server.failing_until > cluster.now) {
                    self.ledger.may_stay.insert(sequence);
                }
            }
            _ if is_status || body.is_empty() => self.give_up(request),
            _ => {
                assert!(answer.is_object(), "{body} is no JSON");
                return self.judge(number, request, answer);
            }
        }
        Ok(())
    }

    fn judge(&mut self, number: u64, request: Request, answer: Value) -> Checked {
        let (ledger, error) = (&mut self.ledger, answer["error"]["err_code"].as_u64());
        let sequence = answer["seq"]
            .as_u64()
            .or_else(|| answer["message"]["seq"].as_u64())
            .unwrap_or(0);
        match (request, error) {
            (Request::Publish(value, is_again), None) => {
                self.seen.count("acks");
                let is_forged = is_again
                    && self.plan.mutant == Mutant::IdsSurvive
                    && answer["duplicate"] != true;
                ledger.see(
                    'S',
                    sequence - u64::from(is_forged),
                    &format!("value {value}"),
                )?;
            }
            (Request::Swap(key, floor, expected), None) => {
                self.seen.count("swaps");
                ledger.see('K', sequence, &format!("value {number}"))?;
                ledger.swap(key, (floor, expected), sequence)?;
            }
            (Request::Swap(key, floor, _), Some(WRONG_SEQUENCE)) => {
                let text = answer["error"]["description"].as_str().unwrap_or_default();
                ledger.read(
                    key,
                    floor,
                    text.rsplit(' ')
                        .next()
                        .and_then(|it| it.parse().ok())
                        .expect("a sequence"),
                )?;
            }
            (Request::Get(key, floor), None) => {
                self.seen.count("reads");
                ledger.see('K', sequence, &data_of(&answer))?;
                ledger.read(key, floor, sequence)?;
            }
            (Request::Get(key, floor), Some(NO_MESSAGE)) => ledger.read(key, floor, 0)?,
            (Request::Remove(sequence), None) => ledger.confirm_removal(sequence),
            (Request::Scratch(exists), None) => {
                self.seen.count("creations and deletions");
                self.scratch.1 = exists;
            }
            (Request::ScratchInfo, None | Some(NO_STREAM)) => {
                // Replicas that are cut off from the catalog's leader learn of a deletion later.
                let mut others = answer["cluster"]["replicas"]
                    .as_array()
                    .into_iter()
                    .flatten();
                let is_cut_off = others.any(|it| it["offline"] == true);
                Rule::Linearizable
                    .check(error.is_none() == self.scratch.1 || is_cut_off, || {
                        format!("{:?}: {answer}", self.scratch)
                    })?;
            }
            (Request::Plain, _) => self.answer = Some(answer),
            (
                Request::Scratch(_) | Request::Get(..) | Request::Remove(_) | Request::Change,
                Some(NO_STREAM),
            ) => {
                return Err(Rule::Linearizable.broken(format!("{request:?}: {answer}")));
            }
            _ => self.give_up(request),
        }
        Ok(())
    }
}
