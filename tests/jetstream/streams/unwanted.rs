//! Messages for which a stream with interest retention has no consumer.

use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use std::time::Duration;

on_both_servers!(a_message_without_interest_is_the_last_one);

fn a_message_without_interest_is_the_last_one(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    for (name, storage) in [("M", "memory"), ("F", "file")] {
        let fields = format!(r#""retention":"interest","storage":"{storage}""#);
        client.add_stream(name, &fields);
        for sequence in 1..3 {
            let before = client.state(name);
            // The clock of nats-server's store has steps of 100 ms.
            std::thread::sleep(Duration::from_millis(250));
            assert_eq!(client.store(name, b"x")["seq"], sequence);
            let state = client.state(name);
            assert_eq!(state["messages"], 0);
            assert_ne!(state["last_ts"], before["last_ts"]);
        }
    }
    let last = client.state("F")["last_ts"].take();
    server.restart(if server.is_trunkline() { "KILL" } else { "INT" });
    assert_eq!(server.client().state("F")["last_ts"], last);
}
