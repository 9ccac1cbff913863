//! Changes of many messages that a crash interrupts.

use super::tools::publish_many;
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

#[test]
fn an_acknowledged_rollup_is_whole_after_a_crash() {
    for (rollup, left) in [("Nats-Rollup: sub", 2), ("Nats-Rollup: all", 1)] {
        let mut server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s.*"],"allow_rollup_hdrs":true"#);
        client.store("s.other", b"x");
        publish_many(&mut client, "s.a", 20_000, 1);
        let ack = client.request("s.a", &[rollup], b"all in one").json();
        server.restart("KILL");
        assert_eq!(ack["seq"], 20_002);
        assert_eq!(server.client().state("S")["messages"], left, "{rollup}");
    }
}
