//! Two other servers send any lines and bytes to a shard, and any bytes go through S2. There is no
//! panic, the shard's client gets valid lines only, and no interest is left when the links end.
#![no_main]

#[path = "../../sim/server_lines.rs"]
mod server_lines;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::ids::{ClientNumber, ConnectionId, ShardId};
use trunkline::base::secrets::Secrets;
use trunkline::cluster::{Link, LinkFacts, RouteSlot, Share};
use trunkline::config::Options;
use trunkline::config::cluster::Compression;
use trunkline::lanes;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::close::CloseReason;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;
use trunkline::wire::s2::S2;
use trunkline::wire::stages::Reader;

#[derive(Arbitrary, Debug)]
enum Part<'a> {
    /// A verb and some of [`WORDS`].
    Line(u8, Vec<u8>),
    /// The same with sizes and a payload.
    Message(u8, Vec<u8>, Option<u8>, &'a [u8]),
    Other(&'a [u8]),
}

const VERBS: [&str; 7] = ["RS+", "RS-", "LS+", "LS-", "PING", "PONG", "INFO {}"];
const MESSAGES: [&str; 3] = ["RMSG", "HMSG", "LMSG"];
const WORDS: [&str; 14] = [
    "$G",
    "$SYS",
    "X",
    "a",
    "a.b",
    "a.*",
    ">",
    "a..b",
    "q",
    "+",
    "|",
    "0",
    "1",
    "4294967295",
];
const CLIENT: &str = "CONNECT {\"verbose\":false,\"headers\":true}\r\nSUB a 1\r\nSUB a.* q 2\r\n";
const PUBLISHES: &str = "PUB a 1\r\nx\r\nHPUB a.b a 12 12\r\nNATS/1.0\r\n\r\n\r\n";

#[derive(Default)]
struct Plain(Vec<u8>);

impl Reader for Plain {
    fn read(&mut self, bytes: &mut [u8]) -> usize {
        self.0.extend_from_slice(bytes);
        bytes.len()
    }

    fn pay(&mut self, _steps: usize) -> bool {
        true
    }

    fn is_known(&self) -> bool {
        true
    }
}

fuzz_target!(|input: (u8, Vec<(bool, Part<'_>)>, &[u8])| {
    let (cut, parts, block) = input;
    let cut = usize::from(cut) + 1;
    through_s2(block, cut);
    let options = Options::default();
    let info = ServerInfo::new(&options, "FUZZ");
    let settings = Settings::new(&options, info, NonceKey::new([0; 32])).expect("valid accounts");
    let lanes = lanes::build(1, 1).pop().expect("one shard");
    let mut shard = Shard::new(settings, lanes, Secrets::from_seed(7));
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
    let client = shard.connect(ClientNumber(1), address);
    shard.receive(client, CLIENT.as_bytes());
    let patterns = shard.snapshot().patterns;
    let slots = [RouteSlot::Pooled(0), RouteSlot::Pinned("$G".to_owned())];
    let links = slots.map(|slot| link(&mut shard, slot));
    for (is_pinned, part) in &parts {
        for piece in bytes_of(part).chunks(cut) {
            shard.receive(links[usize::from(*is_pinned)], piece);
        }
        shard.receive(client, PUBLISHES.as_bytes());
    }
    for id in links {
        shard.hang_up(id, CloseReason::ClientClosed);
    }
    while shard.has_chores() {
        shard.run_chores();
    }
    assert_eq!(shard.snapshot().patterns, patterns);
    let mut heard = Vec::new();
    while let Some(batch) = shard.take_batch(client) {
        heard.extend(batch.slices(0).flatten());
        shard.batch_progressed(client, batch.len());
        shard.batch_finished(client, batch);
    }
    let mut rest = &heard[..];
    while !rest.is_empty() {
        let line = server_lines::read(rest).expect("protocol");
        rest = &rest[line.expect("a whole line").1..];
    }
});

fn link(shard: &mut Shard, slot: RouteSlot) -> ConnectionId {
    let is_pooled = slot == RouteSlot::Pooled(0);
    shard.adopt_link(LinkFacts {
edge: None,
        link: Link {
            number: ClientNumber(u64::from(is_pooled)),
            shard: ShardId(0),
        },
        address: ([127, 0, 0, 1], 1).into(),
        server_id: "OTHER".to_owned(),
        server_name: "other".to_owned(),
        is_trunkline: is_pooled,
        version: String::new(),
        share: Share {
            slot,
            ..Share::everything()
        },
        has_headers: is_pooled,
        has_traces: true,
        is_dialled: false,
        is_configured: false,
        compression: Compression::Off,
        round_trip: Duration::ZERO,
        import: None,
        export: None,
    })
}

fn bytes_of(part: &Part<'_>) -> Vec<u8> {
    let line = |verbs: &[&str], verb: &u8, words: &[u8]| {
        let words = words
            .iter()
            .take(8)
            .map(|word| WORDS[usize::from(*word) % WORDS.len()]);
        let verb = verbs[usize::from(*verb) % verbs.len()];
        words.fold(verb.to_owned(), |line, word| line + " " + word)
    };
    match part {
        Part::Line(verb, words) => (line(&VERBS, verb, words) + "\r\n").into_bytes(),
        Part::Message(verb, words, headers, body) => {
            let headers = headers.map(|len| format!(" {len}")).unwrap_or_default();
            let head = format!(
                "{}{headers} {}\r\n",
                line(&MESSAGES, verb, words),
                body.len()
            );
            [head.as_bytes(), body, b"\r\n"].concat()
        }
        Part::Other(bytes) => bytes.to_vec(),
    }
}

/// Takes bytes as plain ones, as chunks, and as a compressed block.
fn through_s2(bytes: &[u8], cut: usize) {
    let open = |framed: &[u8]| {
        let (mut s2, mut plain) = (S2::new(true), Plain::default());
        framed
            .chunks(cut)
            .any(|piece| s2.open(piece, &mut plain).end.is_some());
        plain.0
    };
    let mut framed = Vec::new();
    S2::new(true).wrap(std::iter::once(bytes), &mut framed);
    assert_eq!(open(&framed), bytes);
    open(bytes);
    let len = u32::try_from(bytes.len() + 4)
        .expect("a short input")
        .to_le_bytes();
    open(&[&[0], &len[..3], &[0; 4], bytes].concat());
}
