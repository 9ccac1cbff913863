//! Idle connections cannot take the file descriptors that the store needs.

use crate::support::jetstream::StoringServer;
use crate::support::{Launch, RawClient};

#[test]
fn streams_work_on_while_connections_are_rejected() {
    let server = StoringServer::start(Launch::trunkline(12).prelude("ulimit -n 512"));
    let mut client = server.client();
    let names: Vec<String> = (0..24).map(|number| format!("S{number}")).collect();
    for name in &names {
        client.add_stream(name, r#""storage":"file""#);
    }
    let join = || {
        let mut idle = RawClient::connect(server.server().address()).ok()?;
        idle.line().ok()?;
        idle.send(b"CONNECT {\"verbose\":false}\r\nPING\r\n").ok()?;
        (idle.line().ok()? == b"PONG\r\n").then_some(idle)
    };
    let idle: Vec<RawClient> = std::iter::from_fn(join).take(512).collect();
    assert!((200..512).contains(&idle.len()), "{}", idle.len());
    client.listen("acks");
    // So many that each shard makes the files of its write-ahead log.
    for sequence in 1..=150 {
        names
            .iter()
            .for_each(|name| client.send(name, "acks", &[], b"x"));
        for _ in &names {
            assert_eq!(client.next().json()["seq"], sequence);
        }
    }
    let log = server.server().log();
    assert!(!log.contains("Store: "), "{log}");
}
