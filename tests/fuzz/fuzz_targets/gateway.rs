//! Gateways of both directions and a route send any lines and bytes to a shard, with marked replies
//! among them. There is no panic, all written lines are valid, the client sees no mark, no
//! message goes to an inbound gateway, and no interest is left when the links end.
#![no_main]

#[path = "../link_words.rs"]
mod link_words;

use libfuzzer_sys::fuzz_target;
use link_words::{Part, SERVER_ID, Server};
use trunkline::config::Options;
use trunkline::config::gateway::Gateway;
use trunkline::links::{AccountShare, EdgeInfo, LinkKind};
use trunkline::protocol::route::marks::{ReplyMark, may_be_marked};

const VERBS: [&str; 9] = [
    "RS+",
    "RS+ $G",
    "RS- $G",
    "LS+",
    "A-",
    "PING",
    "PONG",
    "INFO {}",
    r#"INFO {"gateway":"west","gateway_cmd":2,"gateway_cmd_payload":"JEc="}"#,
];
const WORDS: [&str; 14] = [
    "$G", "$G", "$G", "X", "a", "a.b", "a.*", ">", "q", "+", "|", "1", "_GR_.a", "$GR.a.b",
];
/// For this server, for the one behind its route, and for another cluster.
const MARKS: [(&str, &str); 3] = [("east", SERVER_ID), ("east", "OTHER"), ("west", "FAR")];
const CLIENT: &str = "CONNECT {\"verbose\":false,\"headers\":true}\r\nSUB > 1\r\nSUB a.* q 2\r\n";
const PUBLISHES: &str = "PUB a 1\r\nx\r\nHPUB a.b a 12 12\r\nNATS/1.0\r\n\r\n\r\n";

fuzz_target!(|input: (u8, Vec<(u8, Part<'_>)>)| {
    let cut = usize::from(input.0) + 1;
    let parts = input.1;
    let marked = MARKS.map(|(cluster, server)| ReplyMark::new(cluster, server).prepend_to(b"a"));
    let marked = marked.iter().map(|it| str::from_utf8(it).expect("letters"));
    let words: Vec<&str> = marked.chain(WORDS).collect();
    let options = Options {
        gateway: Some(Gateway {
            name: "east".to_owned(),
            ..Gateway::default()
        }),
        ..Options::default()
    };
    let mut server = Server::new(&options, CLIENT);
    let links = [
        (Some(LinkKind::GatewayIn), true),
        (Some(LinkKind::GatewayIn), false),
        (Some(LinkKind::GatewayOut), true),
        (None, true),
    ];
    let links = links.map(|(kind, is_trunkline)| {
        let edge = kind.map(|kind| EdgeInfo::new(kind, "west".to_owned()));
        server.link(AccountShare::all_accounts(), edge, is_trunkline)
    });
    for (from, part) in &parts {
        let link = links[usize::from(*from) % links.len()];
        server.receive(link, &part.bytes(&VERBS, &words), cut);
        server.shard.receive(server.client, PUBLISHES.as_bytes());
    }
    let subjects = links.map(|id| server.subjects_for(id, true, false));
    assert!(subjects[..2].iter().all(Vec::is_empty));
    server.end(&links, |message| {
        assert!(!may_be_marked(message.reply), "{message:?}");
    });
});
