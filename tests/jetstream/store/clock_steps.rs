//! The system's clock is stepped under a running server. Dates follow it, and periods do not.

use crate::support::clock::FakeClock;
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use jiff::{SignedDuration, Timestamp};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);

fn start() -> (FakeClock, StoringServer) {
    let clock = FakeClock::new();
    let server = StoringServer::start(clock.given_to(Launch::trunkline(2)));
    (clock, server)
}

#[test]
fn a_message_from_after_a_step_outlasts_a_restart() {
    let (clock, mut server) = start();
    let mut client = server.client();
    for name in ["S", "IDLE"] {
        client.add_stream(name, r#""max_age":3600000000000"#);
        client.store(name, b"before");
    }
    clock.set_hours_ahead(2);
    client.store("S", b"after");
    assert!(
        server
            .server()
            .logs_within("clock has stepped forwards by 7200s", PATIENCE)
    );
    assert!(wait_until(PATIENCE, || client.state("IDLE")["messages"] == 0));
    server.restart("INT");
    let mut client = server.client();
    assert!(wait_until(PATIENCE, || client.state("S")["first_seq"] != 1));
    assert_eq!(client.state("S")["messages"], 1);
}

#[test]
fn times_ascend_and_ack_waits_end_after_a_step_backwards() {
    let (clock, server) = start();
    let mut client = server.client();
    client.add_stream("S", r#""storage":"file""#);
    client.store("S", b"before");
    let mut worker = server.client();
    worker.listen("pushed");
    client.add_consumer(
        "S",
        "C",
        r#""deliver_subject":"pushed","ack_policy":"explicit","ack_wait":1000000000"#,
    );
    assert_eq!(worker.next().payload(), b"before");
    clock.set_hours_ahead(-2);
    assert_eq!(worker.next().payload(), b"before");
    client.store("S", b"after");
    let state = client.state("S");
    let time = |key: &str| state[key].as_str()?.parse::<Timestamp>().ok();
    assert!(
        time("first_ts").expect("a time") < time("last_ts").expect("a time"),
        "{state}"
    );
    assert!(
        server
            .server()
            .logs_within("clock has stepped backwards by 7200s", PATIENCE)
    );
}

#[test]
fn a_pause_ends_at_its_date_and_an_open_batch_goes_on() {
    let (clock, server) = start();
    let mut client = server.client();
    let mut worker = server.client();
    let created = client.add_stream("S", r#""allow_atomic":true"#);
    let now: Timestamp = created["created"]
        .as_str()
        .expect("a time")
        .parse()
        .expect("a time");
    let until = now + SignedDuration::from_hours(1);
    worker.listen("pushed");
    let fields = format!(r#""deliver_subject":"pushed","pause_until":"{until}""#);
    client.add_consumer("S", "C", &fields);
    client.store("S", b"waits");
    client.request("S", &["Nats-Batch-Id: b", "Nats-Batch-Sequence: 1"], b"1");
    clock.set_hours_ahead(2);
    client.state("S");
    assert_eq!(worker.next().payload(), b"waits");
    let last = [
        "Nats-Batch-Id: b",
        "Nats-Batch-Sequence: 2",
        "Nats-Batch-Commit: 1",
    ];
    let ack = client.request("S", &last, b"2").json();
    assert_eq!(ack["seq"], 3, "{ack}");
}
