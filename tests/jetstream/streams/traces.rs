//! The trace of a message tells what a stream has done with it.

use super::{PATIENCE, assert_stored, last};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use serde_json::{Value, json};

on_both_servers!(
    a_trace_has_the_step_of_the_stream,
    a_message_that_is_only_traced_is_checked_and_not_stored,
    traces_name_a_stream_that_was_not_used_since_the_start,
    a_stream_of_another_account_is_shown_only_if_its_import_allows_it,
);

const ONLY: &str = "Nats-Trace-Only: true";

fn start(launch: Launch) -> (StoringServer, ApiClient) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let transform = r#""subject_transform":{"src":"s.from","dest":"s.to"}"#;
    let fields = format!(r#""subjects":["s.*"],"allow_direct":true,{transform}"#);
    client.add_stream("S", &fields);
    client.add_stream("I", r#""retention":"interest""#);
    client.listen("events");
    (server, client)
}

fn send(client: &mut ApiClient, subject: &str, headers: &[&str]) {
    client.send(
        subject,
        "",
        &[&["Nats-Trace-Dest: events"], headers].concat(),
        b"x",
    );
}

/// The one step after the ingress in the next event, without its time.
fn step(client: &mut ApiClient) -> Value {
    let mut event = client.next().json();
    assert_eq!(event["events"].as_array().map(Vec::len), Some(2), "{event}");
    let mut step = event["events"][1].take();
    assert!(
        step.as_object_mut()
            .and_then(|step| step.remove("ts"))
            .is_some()
    );
    step
}

fn stored_as(subject: &str) -> Value {
    json!({"type": "js", "stream": "S", "subject": subject})
}

fn rejected(error: &str) -> Value {
    json!({"type": "js", "stream": "S", "error": error})
}

fn a_trace_has_the_step_of_the_stream(launch: Launch) {
    let (_server, mut client) = start(launch);
    send(&mut client, "s.from", &["Nats-Msg-Id: 1"]);
    assert_eq!(step(&mut client), stored_as("s.to"));
    for (header, error) in [
        ("Nats-Msg-Id: 1", "msgid is duplicate"),
        ("Nats-Expected-Stream: T", "expected stream does not match"),
        (
            "Nats-Expected-Last-Sequence: 7",
            "last sequence mismatch: 7 vs 1",
        ),
        (
            "Nats-Expected-Last-Subject-Sequence: 7",
            "last sequence by subject mismatch: 7 vs 0",
        ),
        (
            "Nats-Expected-Last-Msg-Id: 7",
            r#"last msgid mismatch: "7" vs "1""#,
        ),
        ("Nats-Rollup: sub", "rollup not permitted"),
    ] {
        send(&mut client, "s.a", &[header]);
        assert_eq!(step(&mut client), rejected(error));
    }
    // The step tells what has happened, also behind a message that the stream has not read yet.
    client.send("s.a", "", &[], b"");
    send(&mut client, "s.a", &["Nats-Expected-Last-Sequence: 2"]);
    assert_eq!(step(&mut client), stored_as("s.a"));
    let headers = last(&mut client, "S", "s.a").headers();
    assert!(
        headers.contains("Nats-Trace-Dest: trace disabled"),
        "{headers}"
    );
    send(&mut client, "I", &[]);
    let unwanted = json!({"type": "js", "stream": "I", "subject": "I", "nointerest": true});
    assert_eq!(step(&mut client), unwanted);
}

fn a_message_that_is_only_traced_is_checked_and_not_stored(launch: Launch) {
    let (_server, mut client) = start(launch);
    send(&mut client, "s.from", &[ONLY, "Nats-Msg-Id: 1"]);
    assert_eq!(step(&mut client), stored_as("s.to"));
    send(
        &mut client,
        "s.a",
        &[ONLY, "Nats-Expected-Last-Sequence: 7"],
    );
    assert_eq!(
        step(&mut client),
        rejected("last sequence mismatch: 7 vs 0")
    );
    client.send(
        "$JS.API.STREAM.DELETE.S",
        "gone",
        &["Nats-Trace-Dest: events", ONLY],
        b"",
    );
    assert!(client.next().json()["events"].is_array());
    assert_eq!(client.state("S")["last_seq"], 0);
}

fn traces_name_a_stream_that_was_not_used_since_the_start(launch: Launch) {
    let (mut server, mut client) = start(launch);
    assert_stored(&client.store("s.a", b""));
    server.restart("INT");
    server.restart("INT");
    let mut client = server.client();
    client.listen("events");
    send(&mut client, "s.a", &[]);
    assert_eq!(step(&mut client)["stream"], "S");
    assert_eq!(client.state("S")["messages"], 2);
}

fn a_stream_of_another_account_is_shown_only_if_its_import_allows_it(launch: Launch) {
    let accounts = "accounts {
        A { users: [{user: a, password: p}], exports: [{stream: open}, {stream: hidden}] }
        B { jetstream: enabled, users: [{user: b, password: p}], imports: [
            {stream: {account: A, subject: open}, allow_trace: true}
            {stream: {account: A, subject: hidden}} ] } }";
    let server = StoringServer::start(launch.config_line(accounts));
    let mut owner = server.client_of("b");
    owner.add_stream("S", r#""subjects":["open","hidden"]"#);
    let mut client = server.client_of("a");
    client.listen("events");
    for headers in [&[][..], &[ONLY]] {
        for (subject, shown) in [("open", &["in", "se", "js"][..]), ("hidden", &["in", "se"])] {
            send(&mut client, subject, headers);
            let event = client.next().json();
            let steps = event["events"].as_array().expect("steps").iter();
            let kinds: Vec<_> = steps.filter_map(|step| step["type"].as_str()).collect();
            assert_eq!(kinds, shown, "{event}");
        }
    }
    assert!(wait_until(PATIENCE, || owner.state("S")["messages"] == 2));
}
