//! A hub and a leaf node, each with a JetStream domain, and a narrow link between them. Mirrors,
//! sources and dead letters cross it, and one message takes longer than any of their timeouts. One
//! seed is one run, and `SIM_SEED`, `SIM_SEEDS` and `SIM_TRACE` work as for the others.
//!
//! The link must stay, each message must arrive once, and few bytes may be sent in vain.

use crate::chance::{Rngs, pick, range};
use crate::narrow::Narrow;
use crate::server_lines::{self, Line};
use crate::storage::server::{Server, options_of};
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::ClientNumber;
use trunkline::base::keyed;
use trunkline::config::cluster::Compression;
use trunkline::links::{AccountShare, EdgeInfo, FIRST_LINK_SHARD, Link, LinkInfo, LinkKind};
use trunkline::protocol::route::greeting::{LeafConnect, ROUTE_PROTOCOL};

/// Seeds of the quick run: each kind of traffic three times.
const SEEDS: u64 = 15;

const HUB: usize = 0;
const LEAF: usize = 1;
const NAMES: [&str; 2] = ["hub", "leaf"];
/// The sockets of each server.
const CLIENT: usize = 0;
const LINK: usize = 1;

/// The link has 128 kbit/s, so that small messages take long, which keeps a run cheap.
const BYTES_PER_SECOND: u32 = 16_000;
/// What the kernel keeps of a link's bytes.
const SOCKET_BYTES: usize = 32_000;
const MESSAGES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traffic {
    Mirror,
    /// Its consumer is durable.
    SourceOfWorkQueue,
    /// The answers for the second one wait behind the messages of the first.
    TwoMirrors,
    TwoSourcesOfInterest,
    DeadLetters,
}

const TRAFFIC: [Traffic; 5] = [
    Traffic::Mirror,
    Traffic::DeadLetters,
    Traffic::SourceOfWorkQueue,
    Traffic::TwoMirrors,
    Traffic::TwoSourcesOfInterest,
];

struct World {
    servers: [Server; 2],
    /// From each server to the other one.
    ways: [Narrow; 2],
    /// What the hub has said to the leaf node while that logs in.
    greeting: Option<Vec<u8>>,
    carried: usize,
    now: MonoTime,
    rngs: Rngs,
}

#[test]
fn a_narrow_link_is_waited_for() {
    for (seed, traffic) in crate::seeds(SEEDS).map(|it| (it, TRAFFIC[(it % 5) as usize])) {
        println!("SIM_SEED={seed}: {traffic:?}");
        World::new(seed).run(traffic);
    }
}

impl World {
    fn new(seed: u64) -> World {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let servers = NAMES.map(|name| {
            let options = options_of(format!(
                "server_name: {name}\nping_interval: \"1h\"\nleafnodes {{ port: 7422 }}\n\
                 jetstream {{ store_dir: \"/sim\", domain: {name}, max_file_store: 1G }}\n"
            ));
            let mut server = Server::new(name, options, rngs.faults.next_u64());
            server.begin(MonoTime::ZERO, &mut rngs);
            let words =
                format!("CONNECT {{\"verbose\":false,\"headers\":true}}\r\nSUB {name} 1\r\n");
            server.host.connect(CLIENT, &words, &mut rngs);
            server
        });
        let delay = Duration::from_millis(*pick(&mut rngs.faults, &[1, 40, 400, 1_500]));
        let mut world = World {
            servers,
            ways: [(); 2].map(|()| Narrow::new(BYTES_PER_SECOND, delay)),
            greeting: Some(Vec::new()),
            carried: 0,
            now: MonoTime::ZERO,
            rngs,
        };
        let connect = LeafConnect {
            version: "2.15.1".to_owned(),
            trunkline: "1.0.0".to_owned(),
            server_id: "LEAF".to_owned(),
            name: NAMES[LEAF].to_owned(),
            domain: NAMES[LEAF].to_owned(),
            jetstream: true,
            headers: true,
            remote_account: "$G".to_owned(),
            protocol: ROUTE_PROTOCOL,
            ..LeafConnect::default()
        };
        let hub = &mut world.servers[HUB].host;
        assert_eq!(hub.accept_leaf(link(), &connect.line()), LINK);
        hub.sockets[LINK].room = SOCKET_BYTES;
        world.wait(Duration::from_secs(8));
        world
    }

    fn run(&mut self, traffic: Traffic) {
        let seconds = range(&mut self.rngs.workload, 6, 25);
        let body = "x".repeat((seconds * BYTES_PER_SECOND) as usize);
        let (side, copies) = match traffic {
            Traffic::DeadLetters => (HUB, self.begin_letters(&body)),
            _ => (LEAF, self.begin_copies(traffic, &body)),
        };
        // A durable consumer must send a message again until the feed has learned to wait for it.
        let needed = seconds * MESSAGES * u32::try_from(copies.len()).expect("few");
        let is_ephemeral = matches!(traffic, Traffic::Mirror | Traffic::TwoMirrors);
        let allowed = if is_ephemeral {
            needed + 20
        } else {
            5 * needed
        };
        let end = self.now.after(Duration::from_secs(allowed.into()));
        for name in copies {
            loop {
                let info = self.ask(side, &format!("$JS.API.STREAM.INFO.{name}"), "");
                if info["state"]["messages"] == MESSAGES {
                    assert_eq!(info["state"]["last_seq"], MESSAGES, "{info}");
                    break;
                }
                assert!(self.now < end, "each message takes {seconds} s: {info}");
                self.wait(Duration::from_secs(3));
            }
        }
        let took = self.carried / BYTES_PER_SECOND as usize;
        println!("the link has been busy for {took} s, and {needed} s were needed");
        assert!(took >= needed as usize, "each copy has crossed the link");
    }

    /// The leaf node copies a stream of the hub. Returns the names of the copies.
    fn begin_copies(&mut self, traffic: Traffic, body: &str) -> &'static [&'static str] {
        let (retention, names): (_, &[&str]) = match traffic {
            Traffic::SourceOfWorkQueue => ("workqueue", &["A"]),
            Traffic::TwoSourcesOfInterest => ("interest", &["A", "B"]),
            Traffic::TwoMirrors => ("limits", &["A", "B"]),
            _ => ("limits", &["A"]),
        };
        let config = json!({"name": "O", "subjects": ["o"], "retention": retention});
        self.create(HUB, &config);
        if retention == "interest" {
            self.consume(HUB, &json!({}));
        }
        self.store(HUB, body);
        let origin = json!({"name": "O", "external": {"api": "$JS.hub.API"}});
        for name in names {
            match retention {
                "limits" => self.create(LEAF, &json!({"name": name, "mirror": origin})),
                _ => self.create(LEAF, &json!({"name": name, "sources": [origin]})),
            }
            self.wait(Duration::from_secs(4));
        }
        names
    }

    /// A consumer on the leaf node gives its messages up, and the hub has the stream for them.
    fn begin_letters(&mut self, body: &str) -> &'static [&'static str] {
        let window = 3_600_000_000_000_u64;
        let letters = json!({"name": "D", "subjects": ["d"], "duplicate_window": window});
        self.create(HUB, &letters);
        self.create(LEAF, &json!({"name": "O", "subjects": ["o"]}));
        self.store(LEAF, body);
        self.wait(Duration::from_secs(3));
        self.say(LEAF, "SUB ignored 2\r\n");
        let config = json!({
            "deliver_subject": "ignored", "headers_only": true, "max_deliver": 1,
            "ack_wait": 100_000_000, "metadata": {"trunkline.dead_letter_subject": "d"},
        });
        self.consume(LEAF, &config);
        &["D"]
    }

    fn create(&mut self, side: usize, config: &Value) {
        let name = config["name"].as_str().expect("a name");
        let subject = format!("$JS.API.STREAM.CREATE.{name}");
        self.ask(side, &subject, &config.to_string());
    }

    fn consume(&mut self, side: usize, config: &Value) {
        let mut request = json!({"stream_name": "O", "config": config});
        request["config"]["durable_name"] = json!("C");
        request["config"]["ack_policy"] = json!("explicit");
        self.ask(side, "$JS.API.CONSUMER.CREATE.O.C", &request.to_string());
    }

    fn store(&mut self, side: usize, body: &str) {
        for _ in 0..MESSAGES {
            self.ask(side, "o", body);
        }
    }

    fn say(&mut self, side: usize, text: &str) {
        let socket = &mut self.servers[side].host.sockets[CLIENT];
        socket.to_server.extend(text.as_bytes());
    }

    /// Makes a request that does not cross the link, and must succeed.
    fn ask(&mut self, side: usize, subject: &str, body: &str) -> Value {
        let reply = NAMES[side];
        let request = format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len());
        self.say(side, &request);
        let end = self.now.after(Duration::from_secs(5));
        loop {
            let heard = &mut self.servers[side].host.sockets[CLIENT].to_client;
            let Some((line, length)) = server_lines::read(heard).expect("a valid line") else {
                assert!(self.now < end, "no answer to {subject}");
                self.step(self.now.after(Duration::from_millis(1)));
                continue;
            };
            let answer = match line {
                Line::Message(message) if message.subject == reply.as_bytes() => {
                    Some(serde_json::from_slice::<Value>(message.payload).expect("JSON"))
                }
                _ => None,
            };
            heard.drain(..length);
            if let Some(answer) = answer {
                assert!(answer["error"].is_null(), "{subject}: {answer}");
                return answer;
            }
        }
    }

    fn wait(&mut self, time: Duration) {
        let end = self.now.after(time);
        while self.now < end {
            self.step(end);
        }
    }

    /// Everything goes on a little. If nothing can, the time does, at most until `end`.
    fn step(&mut self, end: MonoTime) {
        let mut next = end;
        let mut is_busy = false;
        for side in [HUB, LEAF] {
            let server = &mut self.servers[side];
            server.host.all_turns(self.now, &mut self.rngs);
            server.disks.submit(&mut server.host);
            is_busy |= server.disks.can_work();
            (0..4).for_each(|_| server.disks.work(&mut server.host));
            for line in server.host.log.iter_mut().flat_map(|log| log.drain(..)) {
                println!(
                    "{:?} {}: {line}",
                    self.now.since(MonoTime::ZERO),
                    NAMES[side]
                );
            }
            is_busy |= self.carry(side) || self.servers[side].host.has_work();
            next = next.min(self.servers[side].next_time(self.now));
            next = next.min(self.ways[side].next_arrival());
        }
        let soon = self.now.after(Duration::from_micros(50));
        self.now = if is_busy { soon } else { next.max(soon) };
    }

    /// Hands over what has arrived of one server's bytes. Returns whether there are any.
    fn carry(&mut self, from: usize) -> bool {
        let Some(socket) = self.servers[from].host.sockets.get_mut(LINK) else {
            return false;
        };
        let mut bytes = self.ways[from].carry(&mut socket.to_client, self.now);
        let has_some = !bytes.is_empty();
        self.carried += bytes.len();
        let to = &mut self.servers[1 - from].host;
        if let Some(greeting) = &mut self.greeting {
            // The second `INFO` ends the login.
            greeting.extend(bytes);
            let Some(rest) = greeting.splitn(3, |byte| *byte == b'\n').nth(2) else {
                return has_some;
            };
            bytes = rest.to_vec();
            self.greeting = None;
            to.adopt(LINK, info_of_hub());
            to.sockets[LINK].room = SOCKET_BYTES;
        }
        to.sockets[LINK].to_server.extend(bytes);
        has_some
    }
}

fn link() -> Link {
    Link {
        number: ClientNumber(u64::MAX - 1),
        shard: FIRST_LINK_SHARD,
    }
}

fn info_of_hub() -> LinkInfo {
    let edge = EdgeInfo {
        remote_account: "$G".to_owned(),
        domain: NAMES[HUB].to_owned(),
        ..EdgeInfo::new(LinkKind::Hub, String::new())
    };
    LinkInfo {
        edge: Some(Box::new(edge)),
        link: link(),
        address: ([127, 0, 0, 1], 7422).into(),
        server_id: "HUB".to_owned(),
        server_name: NAMES[HUB].to_owned(),
        version: String::new(),
        share: AccountShare::single_account("$G".to_owned()),
        has_headers: true,
        has_traces: true,
        is_trunkline: true,
        is_dialled: true,
        is_configured: false,
        compression: Compression::Off,
        round_trip: Duration::ZERO,
        import: None,
        export: None,
    }
}
