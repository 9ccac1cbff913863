//! Two other servers send any lines and bytes to a shard, and any bytes go through S2. There is no
//! panic, the shard's client gets valid lines only, and no interest is left when the links end.
#![no_main]

#[path = "../link_words.rs"]
mod link_words;

use libfuzzer_sys::fuzz_target;
use link_words::{Part, Server};
use trunkline::config::Options;
use trunkline::links::AccountShare;
use trunkline::wire::s2::S2;
use trunkline::wire::stages::Reader;

const VERBS: [&str; 7] = ["RS+", "RS-", "LS+", "LS-", "PING", "PONG", "INFO {}"];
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

    fn charge(&mut self, _steps: usize) -> bool {
        true
    }

    fn is_authenticated(&self) -> bool {
        true
    }
}

fuzz_target!(|input: (u8, Vec<(bool, Part<'_>)>, &[u8])| {
    let (cut, parts, block) = input;
    let cut = usize::from(cut) + 1;
    through_s2(block, cut);
    let mut server = Server::new(&Options::default(), CLIENT);
    let pooled = server.link(AccountShare::all_accounts(), None, true);
    let pinned = server.link(AccountShare::single_account("$G".to_owned()), None, false);
    for (is_pinned, part) in &parts {
        let link = if *is_pinned { pinned } else { pooled };
        server.receive(link, &part.bytes(&VERBS, &WORDS), cut);
        server.shard.receive(server.client, PUBLISHES.as_bytes());
    }
    server.subjects_for(pooled, true, false);
    server.subjects_for(pinned, false, false);
    server.end(&[pooled, pinned], |_| {});
});

/// Takes bytes as plain ones, as chunks, and as a compressed block.
fn through_s2(bytes: &[u8], cut: usize) {
    let open = |framed: &[u8]| {
        let mut s2 = S2::new(true);
        let mut plain = Plain::default();
        framed
            .chunks(cut)
            .any(|piece| s2.open(piece, &mut plain).end.is_some());
        plain.0
    };
    let mut framed = Vec::new();
    S2::new(true).encode(std::iter::once(bytes), &mut framed);
    assert_eq!(open(&framed), bytes);
    open(bytes);
    let len = u32::try_from(bytes.len() + 4)
        .expect("a short input")
        .to_le_bytes();
    open(&[&[0], &len[..3], &[0; 4], bytes].concat());
}
