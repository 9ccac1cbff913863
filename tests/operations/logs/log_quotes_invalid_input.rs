//! The log quotes invalid operations and arguments of clients: with nats-server's texts, escaped
//! and shortened, and never with a secret.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::{Launch, Server, wait_until};
use std::collections::BTreeMap;

on_1_2_and_4_shards!(lines_are_nats_servers);

const CONNECT: &str = "CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true}\r\n";
const PLAIN: &str = "CONNECT {\"verbose\":false,\"pedantic\":false}\r\n";

/// A first part, and invalid input. Both servers log the same text.
const ALIKE: [(&str, &[u8]); 44] = [
    ("", b"GET / HTTP/1.1\r\n\r\n"),
    (
        "",
        b"GET / HTTP/1.1\r\nHost: a.example.com:4222\r\nUser-Agent: curl\r\n\r\n",
    ),
    (
        "",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03abcdefghijklmnopqrstuvwxyz",
    ),
    ("", b"SSH-2.0-OpenSSH_9.6\r\n"),
    (CONNECT, b"\r\n"),
    (CONNECT, b"\x00\xff\xfe\x01\"\\\r\n"),
    (
        CONNECT,
        b"XXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXXX\r\n",
    ),
    (CONNECT, "\u{202e}SUB a b c d e\r\n".as_bytes()),
    (CONNECT, b"MSG a 1 2\r\nhi\r\n"),
    (CONNECT, b"RS+ $G a\r\n"),
    (CONNECT, b"LS+ a\r\n"),
    (CONNECT, b"A+ a\r\n"),
    (CONNECT, b"PIN\r\n"),
    (CONNECT, b"PINS\r\n"),
    (CONNECT, b"POKE\r\n"),
    (CONNECT, b"+OX\r\n"),
    (CONNECT, b"-EX\r\n"),
    (CONNECT, b"INF\r\n"),
    (CONNECT, b"CONNER\r\n"),
    (CONNECT, b"SUB\r\n"),
    (CONNECT, b"SUBX a 1\r\n"),
    (CONNECT, b"SUB a\r\n"),
    (CONNECT, b"SUB my subject here 5\r\n"),
    (CONNECT, b"SUB\ta\tb\tc\td\r\n"),
    (CONNECT, b"UNSUB\r\n"),
    (CONNECT, b"UNSUB a b c\r\n"),
    (CONNECT, b"PUB\r\n"),
    (CONNECT, b"PUB a\r\n"),
    (CONNECT, b"PUB a -1\r\n"),
    (CONNECT, b"PUB a b\r\n"),
    (CONNECT, b"PUB a b c d\r\n"),
    (CONNECT, b"PUB a 99999999999\r\n"),
    (CONNECT, b"PUB a 2000000\r\n"),
    (CONNECT, b"PUB a 2\r\nhixx\r\n"),
    (CONNECT, b"PUB a 2\r\nhi\rx\n"),
    (CONNECT, b"PING\r\nPUB a 2\r\nhi\r\nNONSENSE\r\n"),
    (CONNECT, b"HPUB a\r\n"),
    (CONNECT, b"HPUB a x 5\r\n"),
    (CONNECT, b"HPUB a 1 y\r\n"),
    (CONNECT, b"HPUB a 12 5\r\n"),
    (CONNECT, b"HPUB a b c d e\r\n"),
    (PLAIN, b"HPUB a 12 14\r\nNATS/1.0\r\n\r\nhi\r\n"),
    (CONNECT, b"-ERR 'hello'\r\n"),
    (
        "",
        b"CONNECT {\"verbose\":false,\"headers\":false,\"no_responders\":true}\r\n",
    ),
];

/// Input for which the servers log different texts, with ours.
const APART: [(&str, &[u8], &str); 11] = [
    (
        "",
        b"CONNECT {\"verbose\":false,\"protocol\":7}\r\n",
        "invalid client protocol",
    ),
    (
        "",
        b"CONNECT {\"user\":\"a\",\"pass\":\"hunter2\"\r\n",
        "invalid CONNECT: the JSON ends unexpectedly, at byte 28",
    ),
    (
        "",
        b"CONNECT {\"pass\":\"hunter2\",\"verbose\":\"hunter2\"}\r\n",
        "invalid CONNECT: a value of the wrong type, at byte 37",
    ),
    (
        "",
        b"CONNECT {\"pass\":hunter2}\r\n",
        "invalid CONNECT: no JSON, at byte 9",
    ),
    (
        "",
        b"CONNCT {\"pass\":\"hunter2\"}\r\n",
        "Client parser ERROR, state=13, i=4: proto='\"CT {\\\"pass\"...'",
    ),
    (
        "",
        b"AUTH hunter2\r\n",
        "Client parser ERROR, state=0, i=0: proto='\"AUTH\"...'",
    ),
    (CONNECT, b"INFO {bad\r\n", "invalid INFO: \"{bad\""),
    (
        CONNECT,
        b"INFO {\"a\":\"token=hunter2\r\n",
        "invalid INFO: \"{\\\"a\\\":\\\"token\"",
    ),
    // nats-server has a parser state for this in which anything may follow.
    (
        CONNECT,
        b"HMSG a 1 2 3\r\n",
        "Client parser ERROR, state=18, i=1: proto='\"MSG a 1 2 3\\r\"...'",
    ),
    // The input has no line end, and neither has the text.
    (
        CONNECT,
        b"X",
        "Client parser ERROR, state=0, i=0: proto='\"X\"...'",
    ),
    (CONNECT, b"SUB \r\n", "processSub Parse Error: \"\\r\""),
];

fn lines_are_nats_servers(shards: u32) {
    let ours = Launch::trunkline(shards).flags(["-DV"]).start();
    let ours = ours.expect("the server starts");
    let theirs = Launch::nats_server().expect("nats-server is installed");
    let theirs = theirs.flags(["-DV"]).start().expect("the server starts");
    let long = [b"SUB ", &b"a"[..].repeat(5_000)[..], b" hunter2 1\r\n"].concat();
    let secret = [b"CONNECT {\"pass\":\"", &b"hunter2"[..].repeat(800)[..]].concat();
    let snip = "a".repeat(28);
    let long = [
        (
            CONNECT,
            &long[..],
            format!("maximum control line exceeded: proto='\"SUB {snip}\"...'"),
        ),
        (
            "",
            &secret[..],
            "maximum control line exceeded: proto='\"CONNECT {\\\"pass\"...'".to_owned(),
        ),
    ];
    let all = || {
        let alike = ALIKE.iter().copied();
        let apart = APART.iter().map(|(first, bad, _)| (*first, *bad));
        let long = long.iter().map(|(first, bad, _)| (*first, *bad));
        alike.chain(apart).chain(long)
    };
    for (first, bad) in all() {
        send(&ours, first, bad);
        send(&theirs, first, bad);
    }
    let ours = told(&ours, all().count());
    let theirs = told(&theirs, all().count());
    for (index, (_, bad)) in ALIKE.iter().enumerate() {
        let bad = String::from_utf8_lossy(bad);
        assert_eq!(ours[index], theirs[index], "of {bad:?}");
        assert!(
            ours[index].iter().any(|line| line.starts_with("[ERR] ")),
            "there is an error for {bad:?}: {:?}",
            ours[index]
        );
    }
    let errors = |lines: &[String]| -> Vec<String> {
        let errors = lines.iter().filter_map(|line| line.strip_prefix("[ERR] "));
        errors.map(str::to_owned).collect()
    };
    let texts = APART.iter().map(|(_, _, text)| (*text).to_owned());
    let texts = texts.chain(long.iter().map(|(.., text)| text.clone()));
    for (lines, text) in ours[ALIKE.len()..].iter().zip(texts) {
        assert_eq!(errors(lines), [text]);
        let secret = lines.iter().find(|line| line.contains("unter"));
        assert_eq!(secret, None, "a secret is told");
    }
}

/// Sends input on a new connection, which the server closes.
fn send(server: &Server, first: &str, bad: &[u8]) {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT);
    client.line().expect("the server greets");
    if !first.is_empty() {
        client.send(first.as_bytes()).expect("the server reads");
        client.sync().expect("the server answers");
    }
    client.send(bad).expect("the server reads");
    while client.line().is_ok() {}
    assert!(
        client.has_ended(),
        "closed for {:?}",
        String::from_utf8_lossy(bad)
    );
}

/// The log lines about each connection, without traces and debug lines.
fn told(server: &Server, connections: usize) -> Vec<Vec<String>> {
    let closed = || server.log().matches("Client connection closed").count();
    assert!(
        wait_until(TEST_TIMEOUT, || closed() >= connections),
        "{}",
        server.log()
    );
    let log = server.log();
    let mut of_client: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    for line in log.lines() {
        let Some((before, about)) = line.split_once(" - cid:") else {
            continue;
        };
        let (number, text) = about.split_once(" - ").expect("a text");
        let lines = of_client
            .entry(number.parse().expect("a number"))
            .or_default();
        let level = ["[ERR]", "[TRC]"]
            .iter()
            .find(|label| before.contains(**label));
        if let Some(level) = level
            && !text.contains("<<- [CONNECT")
            && !text.contains("->> ")
        {
            lines.push(format!("{level} {text}"));
        }
    }
    assert_eq!(of_client.len(), connections, "{log}");
    of_client.into_values().collect()
}
