//! Leaf nodes send any lines and bytes to a shard, before and after their `CONNECT`, and so does a
//! hub. There is no panic, all written lines are valid, a denied subject passes no leaf link in
//! either direction, and no interest is left when the links end.
#![no_main]

#[path = "../link_words.rs"]
mod link_words;

use libfuzzer_sys::fuzz_target;
use link_words::{Part, Server, address};
use trunkline::base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline::config::Options;
use trunkline::config::leafnodes::Leafnodes;
use trunkline::links::{AccountShare, EdgeInfo, LinkKind};
use trunkline::model::{Auth, ConnectionType, Credentials, Permissions, Secret, User};
use trunkline::wire::handshake::{Greeting, HandshakeInfo};

const SECRET: &str = "secret";
const LOGIN: &str = r#"CONNECT {"user":"leaf","pass":"leaf","headers":true,"server_id":"L"}"#;
const VERBS: [&str; 12] = [
    "LS+",
    "LS+",
    "LS-",
    "RS+",
    "PING",
    "PONG",
    "SUB",
    "INFO {}",
    r#"INFO {"compression":"s2_fast"}"#,
    LOGIN,
    r#"CONNECT {"user":"leaf","pass":"leaf","server_id":"H","is_hub":true,"cluster":"up"}"#,
    r#"CONNECT {"user":"leaf","pass":"leaf","trunkline":"1","isolate":true,"deny_pub":["a.*"]}"#,
];
const WORDS: [&str; 18] = [
    SECRET,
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
    "$LDS.x",
    "_R_.x",
    "$JS.API.INFO",
    "$JS.ACK.s.c.1.1.1.1.0@a",
    "_GR_.aaaaaa.bbbbbb.a",
    "_GR_.aaaaaa.bbbbbb.secret",
];
const CLIENT: &str = concat!(
    r#"CONNECT {"user":"client","pass":"client","verbose":false,"headers":true,"echo":false}"#,
    "\r\nSUB a 1\r\nSUB a.* q 2\r\nSUB secret secret\r\n"
);
const PUBLISHES: &str = "PUB secret 0\r\n\r\nHPUB a.b a 12 12\r\nNATS/1.0\r\n\r\n\r\n";

fuzz_target!(|input: (u8, Vec<(u8, Part<'_>)>)| {
    let cut = usize::from(input.0) + 1;
    let parts = input.1;
    let mut server = Server::new(&options(), CLIENT);
    let route = server.link(AccountShare::all_accounts(), None, true);
    server.receive(route, b"RS+ $G >\r\nRS+ $G a q 2\r\n", cut);
    let hub = EdgeInfo {
        deny_imports: vec![SECRET.to_owned()],
        deny_exports: vec![SECRET.to_owned()],
        ..EdgeInfo::new(LinkKind::Hub, "hub".to_owned())
    };
    let hub = server.link(
        AccountShare::single_account("$G".to_owned()),
        Some(hub),
        true,
    );
    let [stranger, known] = [2, 3].map(|number| accept(&mut server, number));
    server.receive(known, format!("{LOGIN}\r\n").as_bytes(), cut);
    server.receive(known, b"LS+ >\r\n", cut);
    server.shard.receive(server.client, PUBLISHES.as_bytes());
    assert_eq!(server.subjects_for(known, false, true), [b"a.b"]);
    let leafs = [hub, stranger, known];
    for (from, part) in &parts {
        let link = leafs[usize::from(*from) % leafs.len()];
        server.receive(link, &part.bytes(&VERBS, &WORDS), cut);
        server.shard.receive(server.client, PUBLISHES.as_bytes());
    }
    let is_secret = |subject: &&Vec<u8>| *subject == SECRET.as_bytes();
    for id in leafs {
        let subjects = server.subjects_for(id, false, true);
        assert_eq!(subjects.iter().find(is_secret), None);
    }
    let routed = server.subjects_for(route, true, false);
    assert_eq!(routed.iter().filter(is_secret).count(), parts.len() + 1);
    server.end(&[route, hub, stranger, known], |message| {
        assert_ne!(message.sid, SECRET.as_bytes());
    });
});

fn options() -> Options {
    let mut denied = Permissions::default();
    denied.publish.deny.push(SECRET.to_owned());
    denied.subscribe.deny.push(SECRET.to_owned());
    let user = |name: &str, permissions, kind| User {
        credentials: Credentials::Password {
            name: name.to_owned(),
            password: Secret::new(name),
        },
        account: AccountId::GLOBAL,
        permissions,
        connection_types: Some(vec![kind]),
        proxy_required: false,
    };
    Options {
        auth: Auth::Users(vec![
            user("client", None, ConnectionType::Standard),
            user("leaf", Some(denied), ConnectionType::Leafnode),
        ]),
        leafnodes: Some(Leafnodes {
            port: Some(7422),
            ..Leafnodes::default()
        }),
        ..Options::default()
    }
}

fn accept(server: &mut Server, number: u64) -> ConnectionId {
    let shard = &mut server.shard;
    let id = shard.admit(ClientNumber(number), address(), ConnectionType::Leafnode);
    shard.greet(id, Greeting::PLAIN);
    shard.open(id, HandshakeInfo::default());
    id
}
