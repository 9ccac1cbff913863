//! Several connections of one shard send arbitrary operations and raw bytes, and the shard works
//! with small budgets. There is no panic, all output is valid, and nothing is left after all
//! connections have closed.
#![no_main]

#[path = "../../sim/server_lines.rs"]
mod server_lines;
#[path = "../size.rs"]
mod size;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use size::{PAYLOAD_MAX, Size};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{ClientNumber, ConnectionId};
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::lanes;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::close::CloseReason;
use trunkline::session::settings::Settings;
use trunkline::shard::{Effect, Shard};

#[derive(Arbitrary, Debug)]
enum Operation<'a> {
    Open,
    Raw(u8, &'a [u8]),
    Connect(u8, u8),
    Subscribe {
        who: u8,
        pattern: u8,
        queue: u8,
        sid: u8,
    },
    Unsubscribe {
        who: u8,
        sid: u8,
        max: Option<u8>,
    },
    Publish {
        who: u8,
        subject: u8,
        reply: Option<u8>,
        headers: bool,
        len: Size,
        /// The position at which the bytes are split.
        cut: Size,
    },
    Ping(u8),
    /// Hold back the following data.
    Hold,
    /// Deliver the held data in one piece.
    Arrive,
    HangUp(u8),
    /// The kernel accepts this many bytes of a connection's output.
    Drain(u8, u16),
    DrainAll,
    Wait(u16),
    LameDuck,
    /// Repeat the last operations.
    Repeat {
        last: u8,
        times: u8,
    },
}

const PATTERNS: [&str; 12] = [
    "a", "b", "a.b", "*", ">", "a.*", "*.b", "a.>", "$SYS.a", "_INBOX.1", "a..b", "a*",
];
const QUEUES: [&str; 4] = ["", "", "q", "_sys_"];
/// Limits the work of one input.
const OPERATIONS_MAX: usize = 5000;
const PAYLOAD_BYTES_MAX: usize = 8 * PAYLOAD_MAX;
const CONNECTIONS_MAX: usize = 6;
/// A small limit, at which consumers are soon too slow, and one for the largest messages.
const PENDING_MAX: [usize; 2] = [20_000, 4 * PAYLOAD_MAX];

/// A connection, and output that is not a complete line yet.
struct Peer {
    id: ConnectionId,
    heard: Vec<u8>,
    /// Data that the shard has not received yet.
    unheard: Vec<u8>,
    is_over: bool,
}

#[derive(Arbitrary, Debug)]
struct Input<'a> {
    is_roomy: bool,
    /// The budget for each step; `None` for no limit.
    steps: Option<u16>,
    operations: Vec<Operation<'a>>,
}

fuzz_target!(|input: Input<'_>| {
    let operations = &input.operations;
    let mut world = World::new(
        PENDING_MAX[usize::from(input.is_roomy)],
        input.steps.map_or(u32::MAX, |steps| u32::from(steps) + 1),
    );
    world.open();
    let mut left = OPERATIONS_MAX;
    for (at, operation) in operations.iter().enumerate() {
        let (again, times) = match operation {
            Operation::Repeat { last, times } => {
                let from = at.saturating_sub((*last).into());
                (&operations[from..at], (*times).into())
            }
            _ => (&operations[at..=at], 1),
        };
        for operation in std::iter::repeat_n(again, times).flatten().take(left) {
            left -= 1;
            world.perform(operation);
            world.settle();
        }
    }
    world.end();
});

struct World {
    shard: Shard,
    peers: Vec<Peer>,
    now: MonoTime,
    opened: u64,
    holds: bool,
    /// The shard's budget.
    steps: u32,
    pending_max: usize,
    /// Bytes of payloads that may still be published.
    payload_bytes_left: usize,
}

impl World {
    fn new(pending_max: usize, steps: u32) -> World {
        let lanes = lanes::build(1, 1).pop().expect("one shard");
        World {
            shard: Shard::new(settings(pending_max), lanes, Secrets::from_seed(7)),
            peers: Vec::new(),
            now: MonoTime::ZERO,
            opened: 0,
            holds: false,
            steps,
            pending_max,
            payload_bytes_left: PAYLOAD_BYTES_MAX,
        }
    }

    fn open(&mut self) {
        if self.peers.len() >= CONNECTIONS_MAX {
            return;
        }
        self.opened += 1;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = self.shard.connect(ClientNumber(self.opened), address);
        self.peers.push(Peer {
            id,
            heard: Vec::new(),
            unheard: Vec::new(),
            is_over: false,
        });
    }

    fn perform(&mut self, operation: &Operation<'_>) {
        match operation {
            Operation::Open => self.open(),
            Operation::Raw(who, bytes) => self.say(*who, bytes),
            Operation::Connect(who, flags) => {
                let flag = |bit: u8| flags & (1 << bit) != 0;
                let json = format!(
                    "CONNECT {{\"verbose\":{},\"pedantic\":{},\"echo\":{},\"headers\":{},\"no_responders\":{},\
                     \"protocol\":{}}}\r\n",
                    flag(0),
                    flag(1),
                    flag(2),
                    flag(3),
                    flag(4),
                    flags >> 6
                );
                self.say(*who, json.as_bytes());
            }
            Operation::Subscribe {
                who,
                pattern,
                queue,
                sid,
            } => {
                let pattern = word(&PATTERNS, *pattern);
                let queue = word(&QUEUES, *queue);
                let line = format!("SUB {pattern} {queue} {}\r\n", sid % 8);
                self.say(*who, line.as_bytes());
            }
            Operation::Unsubscribe { who, sid, max } => {
                let max = max.map(|max| format!(" {max}")).unwrap_or_default();
                self.say(*who, format!("UNSUB {}{max}\r\n", sid % 8).as_bytes());
            }
            Operation::Publish {
                who,
                subject,
                reply,
                headers,
                len,
                cut,
            } => {
                let reply = reply.map(|reply| format!("{} ", word(&PATTERNS, reply)));
                let reply = reply.unwrap_or_default();
                let subject = word(&PATTERNS, *subject);
                let payload = vec![b'x'; len.bytes().min(self.payload_bytes_left)];
                self.payload_bytes_left -= payload.len();
                let block: &[u8] = if *headers { b"NATS/1.0\r\n\r\n" } else { b"" };
                let total = block.len() + payload.len();
                let line = if *headers {
                    format!("HPUB {subject} {reply}{} {total}\r\n", block.len())
                } else {
                    format!("PUB {subject} {reply}{total}\r\n")
                };
                let whole = [line.as_bytes(), block, &payload, b"\r\n"].concat();
                let (first, second) = whole.split_at(cut.bytes() % whole.len());
                self.say(*who, first);
                self.say(*who, second);
            }
            Operation::Ping(who) => self.say(*who, b"PING\r\n"),
            Operation::Hold => self.holds = true,
            Operation::Arrive => self.arrive(),
            Operation::HangUp(who) => {
                if let Some(id) = self.id_of(*who) {
                    self.shard.hang_up(id, CloseReason::ClientClosed);
                }
            }
            Operation::Drain(who, bytes) => {
                if let Some(id) = self.id_of(*who) {
                    self.drain(id, usize::from(*bytes));
                }
            }
            Operation::DrainAll => {
                for place in 0..self.peers.len() {
                    self.drain(self.peers[place].id, usize::MAX);
                }
            }
            Operation::Wait(millis) => {
                self.now = self.now.after(Duration::from_millis((*millis).into()));
                self.shard.set_now(self.now);
            }
            Operation::LameDuck => self.shard.enter_lame_duck(),
            // Do not nest repeats.
            Operation::Repeat { .. } => {}
        }
    }

    fn id_of(&self, who: u8) -> Option<ConnectionId> {
        let count = self.peers.len();
        (count > 0).then(|| self.peers[usize::from(who) % count].id)
    }

    fn say(&mut self, who: u8, bytes: &[u8]) {
        if self.peers.is_empty() {
            return;
        }
        let place = usize::from(who) % self.peers.len();
        let peer = &mut self.peers[place];
        peer.unheard.extend_from_slice(bytes);
        if !self.holds {
            hear(&mut self.shard, self.steps, peer);
        }
    }

    fn arrive(&mut self) {
        self.holds = false;
        for peer in &mut self.peers {
            hear(&mut self.shard, self.steps, peer);
        }
    }

    /// Does the driver's work at the end of a turn.
    fn settle(&mut self) {
        self.shard.set_budget(self.steps);
        self.shard.run_timers();
        self.shard.run_jobs();
        self.shard.push_parcels(|| MonoTime::ZERO);
        assert!(self.shard.may_send(), "a lonely shard waits for nobody");
        let mut effects = Vec::new();
        self.shard.take_effects(&mut effects);
        for effect in effects {
            if let Effect::Close(id, _) = effect {
                let peer = self.peers.iter_mut().find(|peer| peer.id == id);
                peer.expect("closed once").is_over = true;
            }
        }
        self.shard.take_log();
        for peer in &self.peers {
            let pending = self.shard.pending(peer.id);
            let most = self.pending_max + PAYLOAD_MAX + 20_000;
            assert!(pending <= most, "{pending} pending");
        }
        let over: Vec<ConnectionId> = (self.peers.iter())
            .filter(|peer| peer.is_over)
            .map(|peer| peer.id)
            .collect();
        for id in over {
            self.drain(id, usize::MAX);
            self.peers.retain(|peer| peer.id != id);
            self.shard.release(id);
        }
    }

    /// Sends output to one connection and reads it.
    fn drain(&mut self, id: ConnectionId, bytes: usize) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == id) else {
            return;
        };
        let mut left = bytes;
        while left > 0 {
            let Some(batch) = self.shard.take_batch(id) else {
                break;
            };
            let sent: Vec<u8> = batch.slices(0).flatten().copied().collect();
            assert_eq!(sent.len(), batch.len());
            self.shard.batch_progressed(id, sent.len());
            self.shard.batch_finished(id, batch);
            left = left.saturating_sub(sent.len());
            peer.heard.extend_from_slice(&sent);
        }
        let mut taken = 0;
        while let Some((_, len)) = server_lines::read(&peer.heard[taken..]).expect("protocol") {
            taken += len;
        }
        peer.heard.drain(..taken);
    }

    fn end(&mut self) {
        self.arrive();
        self.settle();
        for place in 0..self.peers.len() {
            self.drain(self.peers[place].id, usize::MAX);
            assert!(self.peers[place].heard.is_empty(), "half a line is left");
        }
        self.shard.shut_down();
        self.settle();
        while self.shard.has_jobs() {
            self.settle();
        }
        let snapshot = self.shard.snapshot();
        let left = (
            snapshot.connections,
            snapshot.subscriptions,
            snapshot.patterns,
        );
        assert_eq!(left, (0, 0, 0));
    }
}

/// Passes a connection's data to the shard, within the budget.
fn hear(shard: &mut Shard, steps: u32, peer: &mut Peer) {
    let unheard = std::mem::take(&mut peer.unheard);
    let mut left = &unheard[..];
    while !left.is_empty() {
        shard.set_budget(steps);
        let taken = shard.receive(peer.id, left);
        assert!(taken > 0, "each helping gets something done");
        left = &left[taken..];
    }
}

fn word<'a>(words: &[&'a str], number: u8) -> &'a str {
    words[usize::from(number) % words.len()]
}

fn settings(pending_max: usize) -> Settings {
    let info = ServerInfo::new(&Options::default(), "FUZZ");
    let mut settings =
        Settings::new(&Options::default(), info, NonceKey::new([0; 32])).expect("valid accounts");
    settings.payload_max = PAYLOAD_MAX;
    settings.outbox.pending = pending_max;
    settings
}
