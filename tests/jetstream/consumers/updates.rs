//! A new configuration of a consumer holds at once.

use super::{EXPLICIT, SHORT, fill};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

on_both_servers!(pins_begin_and_end_with_an_update);

fn pins_begin_and_end_with_an_update(launch: Launch) {
    const PULL: &str = r#"{"batch":5,"group":"G"}"#;
    let server = StoringServer::start(launch);
    let mut first = server.client();
    let mut second = server.client();
    let policy =
        |name: &str| format!(r#"{EXPLICIT},"priority_groups":["G"],"priority_policy":"{name}""#);
    first.add_stream("S", r#""subjects":["s"]"#);
    first.add_consumer("S", "C", &policy("overflow"));
    first.add_consumer("S", "C", &policy("pinned_client"));
    first.pull("S", "C", PULL);
    fill(&mut first, "s", 1);
    assert!(first.next().headers().contains("Nats-Pin-Id"));
    second.pull("S", "C", PULL);
    fill(&mut second, "s", 4);
    for _ in 0..4 {
        assert!(first.next().headers().contains("Nats-Pin-Id"));
    }
    assert_eq!(second.next_within(SHORT), None);
    if server.is_trunkline() {
        second.add_consumer("S", "C", &policy("overflow"));
        fill(&mut second, "s", 1);
        assert_eq!(second.next().body, b"1");
    }
}
