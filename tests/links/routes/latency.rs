//! Measurements of a service whose responder is on another server.

use crate::links::mesh::Kind::Trunkline;
use crate::links::mesh::{CLOCKS_APART, Config, LONG, Mesh, PAIRS, received, user};
use crate::support::peer::Peer;
use serde_json::{Value, json};
use std::time::Duration;

const ACCOUNTS: &str = r#"
accounts {
  SYS { users: [{user: sys, password: sys}] }
  A { users: [{user: a, password: a}], imports: [{service: {account: B, subject: help}}] }
  B {
    users: [{user: b, password: b}]
    exports: [{service: help, latency: {sampling: 100, subject: latency}}]
  }
}
system_account: SYS
"#;

#[test]
fn a_measurement_has_the_halves_of_both_servers() {
    for kinds in PAIRS.into_iter().chain(CLOCKS_APART) {
        let mesh = Mesh::new(&kinds, Config::more(ACCOUNTS));
        mesh.settle(&user("sys"));
        for (from, to) in [(0, 1), (1, 0)] {
            let mut responder = mesh.subscriber(to, &user("b"), &["help"]);
            let mut watcher = mesh.subscriber(from, &user("b"), &["latency"]);
            mesh.settle(&user("b"));
            // New connections go to other shards.
            for _ in 0..3 {
                let mut requester = mesh.subscriber(from, &user("a"), &["inbox"]);
                requester.publish("help inbox", b"?");
                let reply = responder.message().expect("the request").reply;
                responder.publish(&reply, b"!");
                assert_eq!(requester.message().expect("the response").body, b"!");
                let metric = watcher.message().expect("a measurement").body;
                let metric: Value = serde_json::from_slice(&metric).expect("JSON");
                assert_eq!(metric["status"], 200, "{kinds:?}");
                assert_eq!(metric["requestor"]["acc"], "A");
                assert_eq!(metric["responder"]["server"], format!("s{to}"), "{metric}");
                let nanos = |value: &Value| Duration::from_nanos(value.as_u64().unwrap_or(0));
                let there = nanos(&metric["service"]) + nanos(&metric["responder"]["rtt"]);
                assert!(there > Duration::ZERO && nanos(&metric["total"]) > Duration::ZERO);
                assert!(there < LONG && nanos(&metric["total"]) < LONG, "{metric}");
            }
            assert_eq!(received(&mut watcher), []);
        }
    }
}

#[test]
fn the_halves_may_come_in_any_order() {
    let mesh = Mesh::start(&[Trunkline(3)], |_| Config::more(ACCOUNTS));
    let mut peer = Peer::new(mesh.servers[0].route_port(), "other");
    let mut watcher = mesh.subscriber(0, &user("b"), &["latency"]);
    peer.tell("RS+ B help\r\n");
    for is_response_first in [true, false, false, true] {
        let mut requester = mesh.subscriber(0, &user("a"), &["inbox"]);
        requester.publish("help inbox", b"");
        let mut lines = std::iter::repeat_with(|| peer.line());
        let line = lines.find(|line| line.starts_with("HMSG B help"));
        let line = line.expect("the request");
        let reply = line.split(' ').nth(3).expect("a reply subject");
        let hash = reply.rsplit('.').nth(1).expect("the hash of the server");
        let half = |name: &str| {
            let m2 = json!({"responder": {"name": name}, "service": 7});
            let half = json!({"account": "B", "req_id": reply, "m2": m2}).to_string();
            format!(
                "RMSG SYS $SYS.LATENCY.M2.{hash} {}\r\n{half}\r\n",
                half.len()
            )
        };
        let response = format!("RMSG B {reply} 0\r\n\r\n");
        let too_long = "x".repeat(70_000);
        let mut all = [response, half(&too_long), half("r")];
        if !is_response_first {
            all.rotate_left(1);
        }
        peer.say(&all.concat());
        let metric = watcher.message().expect("a measurement").body;
        let metric: Value = serde_json::from_slice(&metric).expect("JSON");
        assert!(
            metric["service"] == 7 && metric["responder"]["name"] == "r",
            "{metric}"
        );
    }
}
