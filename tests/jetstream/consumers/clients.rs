//! A consumer knows which of its clients are there, and tells them what it cannot do.

use super::{EXPLICIT, expect_soon, fetch_one, fill};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

on_both_servers!(
    a_deliver_subject_can_change_once_its_subscriber_has_left,
    the_pull_of_a_client_that_has_left_does_not_count,
    a_pull_for_a_later_server_is_refused,
    a_rate_limit_allows_a_burst,
    pulls_of_all_forms_take_turns,
);

const STREAM: &str = r#""subjects":["s"],"storage":"memory""#;

fn a_deliver_subject_can_change_once_its_subscriber_has_left(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let mut subscriber = server.client();
    let to = |subject: &str| format!(r#"{EXPLICIT},"deliver_subject":"{subject}""#);
    client.add_stream("S", STREAM);
    subscriber.raw.subscribe("old");
    client.add_consumer("S", "C", &to("old"));
    let rejected = client.try_consumer("S", "C", &to("new"));
    assert_eq!(rejected["error"]["err_code"], 10013, "{rejected}");
    subscriber.raw.send(b"UNSUB old\r\n").expect("it reads");
    subscriber.raw.sync().expect("it answers");
    if !server.is_trunkline() {
        // nats-server hears of it on another goroutine.
        let is_free = || client.consumer("S", "C")["push_bound"].is_null();
        assert!(crate::support::wait_until(super::LONG, is_free));
    }
    client.add_consumer("S", "C", &to("new"));
}

fn the_pull_of_a_client_that_has_left_does_not_count(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let mut leaving = server.client();
    client.add_stream("S", STREAM);
    client.add_consumer("S", "C", &format!(r#"{EXPLICIT},"max_waiting":1"#));
    let mut pull_and_leave = |client: &mut _| {
        leaving.raw.subscribe("inbox");
        leaving.send("$JS.API.CONSUMER.MSG.NEXT.S.C", "inbox", &[], b"1");
        expect_soon(client, "CONSUMER.INFO.S.C", "/num_waiting", 1);
        leaving.raw.send(b"UNSUB inbox\r\n").expect("it reads");
        leaving.raw.sync().expect("it answers");
    };
    pull_and_leave(&mut client);
    assert_eq!(client.consumer("S", "C")["num_waiting"], 0);
    pull_and_leave(&mut client);
    let list = client.must("CONSUMER.LIST.S", "");
    assert_eq!(list["consumers"][0]["num_waiting"], 0);
    if server.is_trunkline() {
        // Nor does it take the only place.
        pull_and_leave(&mut client);
        client.pull("S", "C", "1");
        fill(&mut client, "s", 1);
        assert_eq!(client.next().body, b"1");
    }
}

fn a_pull_for_a_later_server_is_refused(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", STREAM);
    client.add_consumer("S", "C", EXPLICIT);
    fill(&mut client, "s", 1);
    let level = ["Nats-Required-Api-Level: 999"];
    let answer = client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", &level, b"1");
    assert_eq!(answer.headers(), "NATS/1.0 412 Required Api Level\r\n\r\n");
    assert_eq!(fetch_one(&mut client).payload(), b"1");
}

fn a_rate_limit_allows_a_burst(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", STREAM);
    fill(&mut client, "s", 20);
    client.listen("out");
    // Without a burst, each message would take a minute.
    let fields = r#""ack_policy":"none","deliver_subject":"out","rate_limit_bps":8"#;
    client.add_consumer("S", "C", fields);
    let last = (0..20).map(|_| client.next()).last();
    assert_eq!(last.expect("messages").payload(), b"20");
}

fn pulls_of_all_forms_take_turns(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut first = server.client();
    let mut second = server.client();
    first.add_stream("S", STREAM);
    first.add_consumer("S", "C", EXPLICIT);
    first.pull("S", "C", r#"{"batch":100}"#);
    expect_soon(&mut first, "CONSUMER.INFO.S.C", "/num_waiting", 1);
    second.pull("S", "C", "");
    expect_soon(&mut second, "CONSUMER.INFO.S.C", "/num_waiting", 2);
    fill(&mut first, "s", 2);
    assert_eq!([first.next().body, second.next().body], [b"1", b"2"]);
}
