//! What the targets for routes, leaf nodes and gateways share: the lines of other servers, and a
//! shard with one client that gets them.

#[path = "../sim/server_lines.rs"]
pub mod server_lines;

use arbitrary::Arbitrary;
use std::net::SocketAddr;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::ids::{ClientNumber, ConnectionId, ShardId};
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::config::cluster::Compression;
use trunkline::lanes;
use trunkline::links::{AccountShare, EdgeInfo, Link, LinkInfo};
use trunkline::protocol::info::ServerInfo;
use trunkline::protocol::route::RouteOp;
use trunkline::protocol::route::parser::{RouteLimits, RouteStep, parse_as};
use trunkline::session::close::CloseReason;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;

pub const SERVER_ID: &str = "FUZZ";
const MESSAGES: [&str; 3] = ["RMSG", "HMSG", "LMSG"];

#[derive(Arbitrary, Debug)]
pub enum Part<'a> {
    /// A verb and some words.
    Line(u8, Vec<u8>),
    /// The same with sizes and a payload.
    Message(u8, Vec<u8>, Option<u8>, &'a [u8]),
    Other(&'a [u8]),
}

impl Part<'_> {
    pub fn bytes(&self, verbs: &[&str], words: &[&str]) -> Vec<u8> {
        let line = |verbs: &[&str], verb: &u8, chosen: &[u8]| {
            let chosen = chosen.iter().take(8);
            let chosen = chosen.map(|word| words[usize::from(*word) % words.len()]);
            let verb = verbs[usize::from(*verb) % verbs.len()];
            chosen.fold(verb.to_owned(), |line, word| line + " " + word)
        };
        match self {
            Part::Line(verb, chosen) => (line(verbs, verb, chosen) + "\r\n").into_bytes(),
            Part::Message(verb, chosen, headers, body) => {
                let headers = headers.map(|len| format!(" {len}")).unwrap_or_default();
                let head = line(&MESSAGES, verb, chosen);
                let head = format!("{head}{headers} {}\r\n", body.len());
                [head.as_bytes(), body, b"\r\n"].concat()
            }
            Part::Other(bytes) => bytes.to_vec(),
        }
    }
}

pub struct Server {
    pub shard: Shard,
    pub client: ConnectionId,
    /// Those of the client.
    patterns: usize,
    links_made: u64,
}

pub fn address() -> SocketAddr {
    ([127, 0, 0, 1], 1).into()
}

impl Server {
    /// `says` are the first words of the client.
    pub fn new(options: &Options, says: &str) -> Server {
        let info = ServerInfo::new(options, SERVER_ID);
        let settings = Settings::new(options, info, NonceKey::new([0; 32])).expect("accounts");
        let lanes = lanes::build(1, 1).pop().expect("one shard");
        let mut shard = Shard::new(settings, lanes, Secrets::from_seed(7));
        let client = shard.connect(ClientNumber(1), address());
        shard.receive(client, says.as_bytes());
        Server {
            patterns: shard.snapshot().patterns,
            shard,
            client,
            links_made: 0,
        }
    }

    /// A link to the server `OTHER`. One with an edge is dialled.
    pub fn link(
        &mut self,
        share: AccountShare,
        edge: Option<EdgeInfo>,
        is_trunkline: bool,
    ) -> ConnectionId {
        self.links_made += 1;
        self.shard.adopt_link(LinkInfo {
            link: Link {
                number: ClientNumber(u64::MAX - self.links_made),
                shard: ShardId(0),
            },
            address: address(),
            server_id: "OTHER".to_owned(),
            server_name: "other".to_owned(),
            is_trunkline,
            version: String::new(),
            share,
            has_headers: is_trunkline,
            has_traces: true,
            is_dialled: edge.is_some(),
            is_configured: false,
            compression: Compression::Off,
            round_trip: Duration::ZERO,
            import: None,
            export: None,
            edge: edge.map(Box::new),
        })
    }

    pub fn receive(&mut self, id: ConnectionId, bytes: &[u8], cut: usize) {
        for piece in bytes.chunks(cut) {
            self.shard.receive(id, piece);
            self.run_jobs();
        }
    }

    fn run_jobs(&mut self) {
        while self.shard.has_jobs() {
            self.shard.run_jobs();
        }
    }

    fn sent_to(&mut self, id: ConnectionId) -> Vec<u8> {
        let mut sent = Vec::new();
        while let Some(batch) = self.shard.take_batch(id) {
            sent.extend(batch.slices(0).flatten());
            self.shard.batch_progressed(id, batch.len());
            self.shard.batch_finished(id, batch);
        }
        sent
    }

    /// Checks that a link has got valid lines only. Returns the subjects of its messages.
    pub fn subjects_for(
        &mut self,
        id: ConnectionId,
        names_accounts: bool,
        is_leaf: bool,
    ) -> Vec<Vec<u8>> {
        let limits = RouteLimits {
            has_account_field: names_accounts,
            payload_max: usize::MAX / 2,
            uniform_batches: false,
        };
        let sent = self.sent_to(id);
        let mut subjects = Vec::new();
        let mut rest = &sent[..];
        while !rest.is_empty() {
            let Ok(RouteStep::Op(op, len)) = parse_as(rest, &limits, is_leaf) else {
                panic!("a link gets {}", rest.escape_ascii());
            };
            match op {
                RouteOp::Messages { uniform, .. } => subjects.push(uniform.first.subject.to_vec()),
                RouteOp::NonCanonicalMessage { message, .. } => {
                    subjects.push(message.subject.to_vec())
                }
                _ => {}
            }
            rest = &rest[len..];
        }
        subjects
    }

    /// Ends the links, and checks that their interest ends too, and that the client has got valid
    /// lines only. Calls `check` for its messages.
    pub fn end(mut self, links: &[ConnectionId], check: impl Fn(&server_lines::Message<'_>)) {
        for id in links {
            self.shard.hang_up(*id, CloseReason::ClientClosed);
        }
        self.run_jobs();
        assert_eq!(self.shard.snapshot().patterns, self.patterns);
        let heard = self.sent_to(self.client);
        let mut rest = &heard[..];
        while !rest.is_empty() {
            let (line, len) = server_lines::read(rest)
                .expect("protocol")
                .expect("a whole line");
            if let server_lines::Line::Message(message) = line {
                check(&message);
            }
            rest = &rest[len..];
        }
    }
}
