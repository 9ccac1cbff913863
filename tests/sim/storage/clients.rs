//! The connections of the NATS clients. Each client stays with one server, and connects again when
//! that is back. All workloads share them.

use super::cluster::Cluster;
use super::mutant::Mutant;
use super::plan::Plan;
use super::rules::{Checked, Rule};
use super::seen::trace;
use super::tasks::Inbox;
use crate::chance::chance;
use crate::host::Socket;
use crate::server_lines::{self, Line};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[derive(Debug)]
pub(super) struct Clients {
    connections: Vec<Connection>,
    /// The place of a request is the last token of its reply subject.
    requests: Vec<Request>,
    /// The requests without an answer whose connections are still there.
    open: BTreeSet<usize>,
    /// By sid, from 1.
    subscriptions: BTreeMap<u64, Subscription>,
    next_sid: u64,
    /// How often a client reads its socket, and how often one begins to move, in percent of the
    /// steps.
    reads: u32,
    moves: u32,
    mutant: Mutant,
}

#[derive(Debug, Default)]
struct Connection {
    server: usize,
    /// Its name and password. `None`: the default user.
    user: Option<&'static str>,
    /// It is closed, and does not connect again.
    has_left: bool,
    /// The start of the server that it is connected to, and its socket.
    plug: Option<(u32, usize)>,
    /// The beginning of a line.
    unread: Vec<u8>,
}

#[derive(Debug)]
struct Request {
    client: usize,
    subject: String,
    sent: MonoTime,
    answers: Inbox<Heard>,
}

#[derive(Debug)]
struct Subscription {
    client: usize,
    /// The subject, and perhaps a queue group.
    words: String,
    inbox: Inbox<Heard>,
}

/// A message that a client has got.
#[derive(Clone, Debug, Default)]
pub(super) struct Heard {
    pub(super) client: usize,
    pub(super) subject: String,
    pub(super) reply: String,
    /// The whole block. Empty: it has none.
    pub(super) headers: String,
    pub(super) payload: Vec<u8>,
}

const CONNECT_FIELDS: &str = r#""verbose":false,"headers":true,"no_responders":true,"protocol":1"#;

/// Where bytes can be lost, a client gives a request up after this time.
pub(super) const TIMEOUT: Duration = Duration::from_millis(2_500);

impl Clients {
    pub(super) fn new(plan: &Plan) -> Clients {
        let connection = |client| Connection {
            server: client % plan.servers,
            ..Connection::default()
        };
        Clients {
            connections: (0..plan.clients).map(connection).collect(),
            requests: Vec::new(),
            open: BTreeSet::new(),
            subscriptions: BTreeMap::new(),
            next_sid: 1,
            reads: plan.reads,
            moves: plan.moves,
            mutant: plan.mutant,
        }
    }

    /// Connects a further client, and returns it.
    pub(super) fn log_in(
        &mut self,
        cluster: &mut Cluster,
        server: usize,
        user: &'static str,
    ) -> usize {
        let client = self.connections.len();
        self.connections.push(Connection {
            server,
            user: Some(user),
            ..Connection::default()
        });
        self.reconnect(cluster, client);
        client
    }

    /// Closes a client's connection for good.
    pub(super) fn log_out(&mut self, cluster: &mut Cluster, client: usize) {
        trace(cluster.now, || format!("c{client} leaves"));
        if let Some(socket) = self.socket(cluster, client) {
            socket.has_ended = true;
        }
        self.connections[client].has_left = true;
        self.connections[client].plug = None;
    }

    /// `None` while its server is down.
    pub(super) fn socket<'a>(
        &self,
        cluster: &'a mut Cluster,
        client: usize,
    ) -> Option<&'a mut Socket> {
        let own = &self.connections[client];
        let server = &mut cluster.servers[own.server];
        let (_, socket) = own
            .plug
            .filter(|it| it.0 == server.boot && server.is_up())?;
        Some(&mut server.host.sockets[socket])
    }

    /// The number of a client's present connection.
    pub(super) fn connection(&self, client: usize) -> u32 {
        self.connections[client].plug.map_or(0, |(boot, _)| boot)
    }

    fn say(&self, cluster: &mut Cluster, client: usize, bytes: &[u8]) {
        trace(cluster.now, || format!("c{client} says {}", shown(bytes)));
        if let Some(socket) = self.socket(cluster, client) {
            socket.to_server.extend(bytes);
        }
    }

    /// `lines` are header lines, each with its end.
    pub(super) fn publish(
        &self,
        cluster: &mut Cluster,
        client: usize,
        subject: &str,
        reply: &str,
        lines: &str,
        payload: &[u8],
    ) {
        let gap = if reply.is_empty() { "" } else { " " };
        let head = match lines {
            "" => format!("PUB {subject} {reply}{gap}{}\r\n", payload.len()),
            _ => {
                let block = format!("NATS/1.0\r\n{lines}\r\n");
                let total = block.len() + payload.len();
                format!(
                    "HPUB {subject} {reply}{gap}{} {total}\r\n{block}",
                    block.len()
                )
            }
        };
        self.say(
            cluster,
            client,
            &[head.as_bytes(), payload, b"\r\n"].concat(),
        );
    }

    /// Returns the inbox of the answers, which is closed with the connection.
    pub(super) fn request(
        &mut self,
        cluster: &mut Cluster,
        client: usize,
        subject: &str,
        lines: &str,
        payload: &[u8],
    ) -> Inbox<Heard> {
        let number = self.requests.len();
        let answers = Inbox::default();
        if self.socket(cluster, client).is_none() {
            answers.close();
            return answers;
        }
        self.open.insert(number);
        self.requests.push(Request {
            client,
            subject: subject.to_owned(),
            sent: cluster.now,
            answers: answers.clone(),
        });
        let reply = format!("in.{client}.{number}");
        self.publish(cluster, client, subject, &reply, lines, payload);
        answers
    }

    /// `words` are a subject and perhaps a queue group. Returns the sid.
    pub(super) fn subscribe(
        &mut self,
        cluster: &mut Cluster,
        client: usize,
        words: &str,
        inbox: &Inbox<Heard>,
    ) -> u64 {
        let sid = self.next_sid;
        self.next_sid += 1;
        self.say(cluster, client, format!("SUB {words} {sid}\r\n").as_bytes());
        let subscription = Subscription {
            client,
            words: words.to_owned(),
            inbox: inbox.clone(),
        };
        self.subscriptions.insert(sid, subscription);
        sid
    }

    pub(super) fn unsubscribe(&mut self, cluster: &mut Cluster, sid: u64) {
        if let Some(own) = self.subscriptions.remove(&sid) {
            self.say(cluster, own.client, format!("UNSUB {sid}\r\n").as_bytes());
        }
    }

    pub(super) fn unsubscribe_all(&mut self, cluster: &mut Cluster) {
        (1..self.next_sid).for_each(|sid| self.unsubscribe(cluster, sid));
    }

    /// The subjects of the requests of this time that lack the answer that they must get.
    pub(super) fn unanswered(&self, time: Range<MonoTime>, answers_all: bool) -> Vec<String> {
        let open = self.open.iter().map(|it| (it, &self.requests[*it]));
        open.filter(|(_, it)| {
            time.contains(&it.sent) && (answers_all || !gets_no_errors(&it.subject))
        })
        .map(|(number, it)| format!("in.{}.{number}: {}", it.client, it.subject))
        .collect()
    }

    /// Connects where a server is back, and hands out what has come.
    pub(super) fn step(&mut self, cluster: &mut Cluster) -> Checked {
        for client in 0..self.connections.len() {
            if self.socket(cluster, client).is_none() {
                self.reconnect(cluster, client);
            } else if chance(&mut cluster.rngs.schedule, self.reads) {
                self.read(cluster, client)?;
            }
        }
        Ok(())
    }

    fn reconnect(&mut self, cluster: &mut Cluster, client: usize) {
        let own = &mut self.connections[client];
        if own.plug.take().is_some() {
            own.unread.clear();
            self.open.retain(|number| {
                let request = &self.requests[*number];
                if request.client == client {
                    request.answers.close();
                }
                request.client != client
            });
        }

        let server = &mut cluster.servers[own.server];
        if server.is_up() && !own.has_left {
            let login = match own.user {
                Some(user) => format!(r#","user":"{user}","pass":"{user}""#),
                None => String::new(),
            };
            let mut words =
                format!("CONNECT {{{CONNECT_FIELDS}{login}}}\r\nSUB in.{client}.* 0\r\n");
            for (sid, it) in self.subscriptions.iter().filter(|it| it.1.client == client) {
                words += &format!("SUB {} {sid}\r\n", it.words);
            }
            let socket = server.host.sockets.len();
            server.host.connect(socket, &words, &mut cluster.rngs);
            own.plug = Some((server.boot, socket));
        }
    }

    fn read(&mut self, cluster: &mut Cluster, client: usize) -> Checked {
        let own = &mut self.connections[client];
        let host = &mut cluster.servers[own.server].host;
        let socket = own.plug.expect("open").1;
        if host.sockets[socket].to_client.is_empty() {
            return Ok(());
        }
        let mut bytes = std::mem::take(&mut own.unread);
        bytes.append(&mut host.sockets[socket].to_client);
        if chance(&mut cluster.rngs.moves, self.moves) {
            host.perhaps_move(socket, &mut cluster.rngs);
        }

        let mut rest = &bytes[..];
        while let Some((line, length)) = server_lines::read(rest).expect("a valid line") {
            trace(cluster.now, || {
                format!("c{client} hears {}", shown(&rest[..length]))
            });
            rest = &rest[length..];
            match line {
                Line::Message(message) => self.hear(cluster, client, &message)?,
                Line::Ping => self.say(cluster, client, b"PONG\r\n"),
                Line::Err(text) => return Rule::Answered.broken(shown(text)),
                Line::Info(_) | Line::Ok | Line::Pong => {}
            }
        }
        self.connections[client].unread = rest.to_vec();
        Ok(())
    }

    fn hear(
        &mut self,
        cluster: &Cluster,
        client: usize,
        message: &server_lines::Message<'_>,
    ) -> Checked {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let mut heard = Heard {
            client,
            subject: text(message.subject),
            reply: text(message.reply),
            headers: text(message.headers.unwrap_or_default()),
            payload: message.payload.to_vec(),
        };
        let sid: u64 = text(message.sid).parse().expect("a sid of ours");
        if sid > 0 {
            if let Some(subscription) = self.subscriptions.get(&sid) {
                subscription.inbox.put(heard);
            }
            return Ok(());
        }

        let token = heard.subject.rsplit('.').next();
        let number: usize = token
            .and_then(|it| it.parse().ok())
            .expect("an inbox of ours");
        let request = &self.requests[number];
        match self.mutant {
            Mutant::SilentLeader if heard.is_outcome_unknown() => return Ok(()),
            Mutant::FalseRejection if cluster.now.since(request.sent) > TIMEOUT => {
                heard.headers = "NATS/1.0 503\r\n\r\n".to_owned();
                heard.payload.clear();
            }
            Mutant::AnswerTwice => drop(self.open.remove(&number)),
            _ => {}
        }
        // After a failover, the error of a lost leader may follow its answer.
        let may_repeat = cluster.servers.len() > 1 || request.subject.contains(".DIRECT.GET.");
        Rule::Answered.check(self.open.remove(&number) || may_repeat, || {
            format!("{} gets a second answer: {heard:?}", request.subject)
        })?;
        request.answers.put(heard);
        Ok(())
    }
}

impl Heard {
    /// `null` if the payload is no JSON.
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.payload).unwrap_or_default()
    }

    /// 0 if it is no status message.
    pub(super) fn status(&self) -> u16 {
        let digits = self
            .headers
            .strip_prefix("NATS/1.0 ")
            .and_then(|it| it.get(..3));
        digits.and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    /// Empty if there is no such header.
    pub(super) fn header(&self, name: &str) -> &str {
        let mut lines = self.headers.lines();
        let found = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        found.unwrap_or_default()
    }

    /// Whether it says that its request may still take effect.
    pub(super) fn is_outcome_unknown(&self) -> bool {
        memchr::memmem::find(&self.payload, b"may still take effect").is_some()
    }
}

/// Whether such a request gets no answer when its stream loses its leader, or takes too long.
pub(super) fn gets_no_errors(subject: &str) -> bool {
    ["$JS.ACK.", "$JS.SNAPSHOT.", "_STAN."]
        .iter()
        .any(|start| subject.starts_with(start))
}

/// The beginning and the end of a long text.
fn shown(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=600 => bytes.escape_ascii().to_string(),
        length => format!("{}…{}", shown(&bytes[..200]), shown(&bytes[length - 400..])),
    }
    .replace("\\\"", "\"")
}
