//! The history of a stream says who changed what, and discarded work raises an alert.

use super::listed;
use crate::support::actors::TEST_TIMEOUT;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;

const SUBJECT: &str = "$TRUNKLINE.HISTORY";
const EXPLICIT: &str = r#""ack_policy":"explicit""#;
const LIMITS: &str = r#""retention":"limits""#;
const WORK_QUEUE: &str = r#""retention":"workqueue""#;

fn start() -> (StoringServer, ApiClient) {
    let server = StoringServer::start(Launch::trunkline(2));
    let client = ApiClient::join(server.server(), r#","name":"deploy""#);
    (server, client)
}

fn store_many(client: &mut ApiClient, subject: &str, count: usize) {
    for _ in 1..count {
        client.send(subject, "", &[], b"job");
    }
    client.store(subject, b"job");
}

/// Waits until the history has these summaries, oldest first. Returns its events in that order.
#[track_caller]
fn assert_history(server: &StoringServer, wanted: &[&str]) -> Vec<Value> {
    let events = || {
        let mut events = listed(server.server(), "history&clients=1");
        events.reverse();
        events
    };
    let summaries = || Vec::from_iter(events().iter().map(|it| it["summary"].clone()));
    wait_until(TEST_TIMEOUT, || summaries() == wanted);
    assert_eq!(summaries(), wanted);
    events()
}

/// Waits until these are the only alerts, each as its kind, stream, consumer and lost messages.
#[track_caller]
fn assert_alerts(server: &StoringServer, wanted: &Value) {
    let alerts = || {
        let rows = listed(server.server(), "troubles").into_iter();
        let fields = ["kind", "stream", "consumer", "lost"];
        Value::from_iter(rows.map(|row| fields.map(|it| row[it].clone())))
    };
    wait_until(TEST_TIMEOUT, || alerts() == *wanted);
    assert_eq!(alerts(), *wanted);
}

#[track_caller]
fn assert_logged(server: &StoringServer, text: &str) {
    let server = server.server();
    assert!(server.logs_within(text, TEST_TIMEOUT), "{}", server.log());
}

#[test]
fn a_durable_consumer_that_expires_with_a_backlog_is_reported() {
    let (server, mut client) = start();
    client.add_stream("S", LIMITS);
    store_many(&mut client, "S", 200);
    client.add_consumer("S", "c", r#""inactive_threshold":300000000"#);

    let expired = "Consumer expired after its inactive_threshold, with 200 unfinished messages";
    let events = assert_history(&server, &["Stream created", "Consumer created", expired]);
    assert_eq!(events[2]["by"], Value::Null);
    assert_alerts(&server, &json!([["consumer_expired", "S", "c", 200]]));
    assert_logged(&server, expired);

    client.add_consumer("S", "other", r#""inactive_threshold":300000000"#);
    assert_alerts(&server, &json!([["consumer_expired", "S", "", 400]]));
}

#[test]
fn a_recreated_work_queue_shows_who_deleted_its_jobs_after_a_restart() {
    let (mut server, mut client) = start();
    client.add_stream("JOBS", WORK_QUEUE);
    store_many(&mut client, "JOBS", 500);
    client.must("STREAM.DELETE.JOBS", "");
    client.add_stream("JOBS", WORK_QUEUE);
    let deleted = "Stream deleted, discarding 500 unfinished messages";
    assert_logged(
        &server,
        &format!(r#"{deleted}, requested by client "deploy" at "127.0.0.1""#),
    );

    server.restart("TERM");
    let events = assert_history(&server, &["Stream created", deleted, "Stream created"]);
    assert_eq!(events[1]["by"]["name"], "deploy");
    assert_eq!(listed(server.server(), "history")[1]["by"], Value::Null);
    assert_alerts(&server, &json!([["discarded", "JOBS", "", 500]]));
    assert!(!server.server().log().contains("%history"));

    let alert = listed(server.server(), "troubles").remove(0);
    assert!(alert["started_at"].is_string(), "{alert}");
    let body = alert.to_string();
    let mut client = server.client();
    client.request("$TRUNKLINE.SILENCE", &[], body.as_bytes());
    assert_alerts(&server, &json!([]));
}

#[test]
fn a_stream_that_is_deleted_before_its_first_use_counts_its_jobs() {
    let (mut server, mut client) = start();
    client.add_stream("S", LIMITS);
    client.add_consumer("S", "c", EXPLICIT);
    store_many(&mut client, "S", 7);
    server.restart("TERM");
    server.client().must("STREAM.DELETE.S", "");
    assert_alerts(&server, &json!([["discarded", "S", "", 7]]));
}

#[test]
fn deleting_a_durable_consumer_discards_only_what_no_other_one_needs() {
    let (server, mut client) = start();
    client.add_stream("S", r#""retention":"interest""#);
    client.add_consumer("S", "first", EXPLICIT);
    client.add_consumer("S", "last", EXPLICIT);
    store_many(&mut client, "S", 180);
    client.must("CONSUMER.DELETE.S.first", "");
    client.must("CONSUMER.DELETE.S.last", "");
    client.add_consumer("S", "last", EXPLICIT);

    let wanted = [
        "Stream created",
        "Consumer created",
        "Consumer created",
        "Consumer deleted, with 180 unfinished messages",
        "Consumer deleted, discarding 180 unfinished messages",
        "Consumer created",
    ];
    assert_history(&server, &wanted);
    assert_alerts(&server, &json!([["discarded", "S", "last", 180]]));
    let consumer = listed(server.server(), "consumers").remove(0);
    assert_eq!(consumer["trouble"]["kind"], "discarded");
}

#[test]
fn an_update_shows_the_changed_fields_and_one_without_changes_is_omitted() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["a","b"]"#);
    for _ in 0..2 {
        client.must("STREAM.UPDATE.S", r#"{"name":"S","subjects":["a"]}"#);
    }
    for wait in [1, 2, 2] {
        client.add_consumer(
            "S",
            "c",
            &format!(r#"{EXPLICIT},"ack_wait":{wait}000000000"#),
        );
    }

    let wanted = [
        "Stream created",
        "Stream updated",
        "Consumer created",
        "Consumer updated",
    ];
    let events = assert_history(&server, &wanted);
    let subjects = json!([{"field": "subjects", "old": ["a", "b"], "new": ["a"]}]);
    assert_eq!(events[1]["changes"], subjects);
    let initial = json!({"field": "ack_wait", "old": null, "new": 1_000_000_000});
    assert!(events[2]["changes"].as_array().unwrap().contains(&initial));
    assert_eq!(events[1]["by"]["name"], "deploy");
    assert_eq!(events[3]["changes"][0]["field"], "ack_wait");
    assert_eq!(listed(server.server(), "history&major=1").len(), 2);
}

#[test]
fn jobs_that_a_limit_drops_are_one_event_and_one_log_line() {
    let (server, mut client) = start();
    client.add_stream("JOBS", &format!(r#"{WORK_QUEUE},"max_msgs":100"#));
    client.add_consumer("JOBS", "c", EXPLICIT);
    store_many(&mut client, "JOBS", 1000);

    let dropped = "Discarded 900 unfinished messages because of max_msgs";
    assert_history(&server, &["Stream created", "Consumer created", dropped]);
    assert_logged(&server, dropped);
}

#[test]
fn a_purge_discards_only_what_a_durable_consumer_still_needs() {
    let (server, mut client) = start();
    client.add_stream("S", LIMITS);
    client.add_consumer("S", "c", EXPLICIT);
    store_many(&mut client, "S", 50);
    for message in client.fetch("S", "c", 20, TEST_TIMEOUT) {
        client.ack(&message, "+ACK");
    }
    client.must("STREAM.PURGE.S", r#"{"seq":11}"#);
    let mut wanted = vec!["Stream created", "Consumer created", "Purged 10 messages"];
    assert_history(&server, &wanted);
    assert_alerts(&server, &json!([]));

    client.must("STREAM.PURGE.S", r#"{"keep":5}"#);
    wanted.push("Purged 35 messages, discarding 25 unfinished messages");
    assert_history(&server, &wanted);
    assert_alerts(&server, &json!([["discarded", "S", "", 25]]));
}

#[test]
fn an_update_or_a_rollup_that_empties_a_stream_shows_the_count() {
    let (server, mut client) = start();
    client.add_stream("S", LIMITS);
    store_many(&mut client, "S", 20);
    client.must("STREAM.UPDATE.S", r#"{"name":"S","retention":"interest"}"#);
    let trimmed = "Removed 20 messages to apply the new configuration";
    let mut wanted = vec!["Stream created", "Stream updated", trimmed];
    assert_history(&server, &wanted);

    client.add_stream("Q", &format!(r#"{WORK_QUEUE},"allow_rollup_hdrs":true"#));
    store_many(&mut client, "Q", 9);
    client.request("Q", &["Nats-Rollup: all"], b"");
    wanted.extend([
        "Stream created",
        "Discarded 9 unfinished messages in a rollup",
    ]);
    assert_history(&server, &wanted);
}

#[test]
fn an_ephemeral_consumer_has_an_event_only_if_messages_go_with_it() {
    let (server, mut client) = start();
    client.add_stream("S", r#""retention":"interest""#);
    let body = json!({"stream_name": "S", "config": {"ack_policy": "explicit"}}).to_string();
    for name in ["first", "last"] {
        client.must(&format!("CONSUMER.CREATE.S.{name}"), &body);
    }
    store_many(&mut client, "S", 35);
    for name in ["first", "last"] {
        client.must(&format!("CONSUMER.DELETE.S.{name}"), "");
    }
    let discarded = "Discarded 35 unfinished messages with an ephemeral consumer";
    assert_history(&server, &["Stream created", discarded]);
}

#[test]
fn deleting_a_job_that_was_given_up_discards_nothing() {
    let (server, mut client) = start();
    client.add_stream("JOBS", WORK_QUEUE);
    client.add_consumer("JOBS", "c", &format!(r#"{EXPLICIT},"max_deliver":1"#));
    store_many(&mut client, "JOBS", 2);
    let job = client.fetch("JOBS", "c", 1, TEST_TIMEOUT).remove(0);
    client.ack(&job, "-NAK");
    let last = client.fetch("JOBS", "c", 1, TEST_TIMEOUT).remove(0);
    client.ack(&last, "+ACK");
    let given_up = "Gave up on 1 unfinished message after max_deliver attempts";
    let mut wanted = vec!["Stream created", "Consumer created", given_up];
    assert_history(&server, &wanted);

    client.must("STREAM.MSG.DELETE.JOBS", r#"{"seq":1}"#);
    wanted.push("Deleted 1 message");
    assert_history(&server, &wanted);
}

#[test]
fn intended_losses_and_ephemeral_consumers_raise_no_alert() {
    let (server, mut client) = start();
    let meant = r#""metadata":{"trunkline.losses_are_meant":"true"}"#;
    client.add_stream("S", &format!("{WORK_QUEUE},{meant}"));
    store_many(&mut client, "S", 3);
    for number in 0..20 {
        let body = json!({"stream_name": "S", "config": {"ack_policy": "explicit"}});
        client.must(&format!("CONSUMER.CREATE.S.e{number}"), &body.to_string());
        client.must(&format!("CONSUMER.DELETE.S.e{number}"), "");
    }
    client.must("STREAM.PURGE.S", "");

    let purged = "Purged 3 messages, discarding 3 unfinished messages";
    let events = assert_history(&server, &["Stream created", purged]);
    assert_eq!(events[1]["intended"], true);
    assert_alerts(&server, &json!([]));
}

#[test]
fn an_encrypted_store_encrypts_the_history_and_a_damaged_file_costs_only_its_lines() {
    let mut server = StoringServer::start_with(Launch::trunkline(2), "key: secret");
    server.client().add_stream("CONFIDENTIAL", LIMITS);
    server.client().must("STREAM.DELETE.CONFIDENTIAL", "");
    server.stop("TERM");
    let path = server.store().join("jetstream/%history");
    let mut stored = fs::read(&path).expect("the history is stored");
    assert!(!String::from_utf8_lossy(&stored).contains("CONFIDENTIAL"));

    stored.truncate(stored.len() - 10);
    fs::write(&path, stored).expect("the file is writable");
    server.start_again();
    assert_history(&server, &["Stream created"]);
    assert_logged(&server, "Skipped 1 damaged line");
}

const ACCOUNTS: &str = r#"system_account: SYS
    accounts {
      SYS { users: [{ user: sys, password: p }] }
      A {
        jetstream: enabled
        users: [
          { user: admin, password: p }
          { user: reader, password: p, permissions: { publish: "$TRUNKLINE.HISTORY", streams: { S: [read] } } }
          { user: blind, password: p, permissions: { publish: "$TRUNKLINE.>" } }
        ]
        exports: [{ service: slow, response_threshold: "50ms" }]
      }
      B {
        jetstream: enabled
        users: [{ user: b, password: p }]
        imports: [{ service: { account: A, subject: slow } }]
      }
    }"#;

#[test]
fn a_user_reads_the_history_of_the_streams_that_it_may_see() {
    let server = StoringServer::start(Launch::trunkline(2).config_line(ACCOUNTS));
    let mut admin = server.client_of("admin");
    for stream in ["S", "OTHER"] {
        admin.add_stream(stream, LIMITS);
        admin.must(&format!("STREAM.DELETE.{stream}"), "");
    }
    let read = |user: &str, request: Value| {
        let mut client = server.client_of(user);
        client
            .request(SUBJECT, &[], request.to_string().as_bytes())
            .json()
    };
    assert!(wait_until(TEST_TIMEOUT, || {
        read("admin", json!({}))["data"]["total"] == 4
    }));

    let page = read("reader", json!({"stream": "S"}));
    assert_eq!(page["data"]["total"], 2, "{page}");
    assert_eq!(page["data"]["events"][0]["action"], "stream_deleted");
    assert_eq!(page["data"]["events"][0]["by"]["user"], "admin");
    assert_eq!(read("sys", json!({"account": "A"}))["data"]["total"], 4);
    assert_eq!(read("b", json!({"stream": "S"}))["data"]["total"], 0);
    for (user, request) in [
        ("b", json!({"account": "A"})),
        ("blind", json!({"stream": "S"})),
        ("blind", json!({})),
    ] {
        let page = read(user, request);
        assert!(page["error"].is_object(), "{user}: {page}");
        assert_eq!(page["data"], Value::Null);
    }
    for request in ["{}", r#"{"stream":"OTHER"}"#] {
        let login = r#"{"verbose":false,"user":"reader","pass":"p"}"#;
        let mut client = server.server().join(login);
        let publish = format!("PUB {SUBJECT} _INBOX.a {}\r\n{request}\r\n", request.len());
        client.send(publish.as_bytes()).expect("the server reads");
        let line = client.line().expect("the server answers");
        assert!(String::from_utf8_lossy(&line).contains("Permissions Violation"));
    }
}

#[test]
fn responses_after_the_response_threshold_raise_an_alert() {
    let server = StoringServer::start(Launch::trunkline(2).config_line(ACCOUNTS));
    let mut service = server.client_of("admin");
    service.listen("slow");
    let mut requester = server.client_of("b");
    requester.listen("reply");
    for _ in 0..12 {
        requester.send("slow", "reply", &[], b"");
    }
    let requests = [(); 12].map(|()| service.next());
    assert!(requester.next_within(Duration::from_secs(1)).is_none());
    assert_alerts(&server, &json!([]));

    for request in requests {
        service.send(&request.reply, "", &[], b"late");
    }
    assert_alerts(&server, &json!([["dropped", "", "", null]]));
    let alert = listed(server.server(), "troubles").remove(0);
    assert_eq!(alert["failure"], "dropped.response_threshold");
}
