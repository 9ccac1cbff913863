//! Each message is accounted for, and lost work is a trouble with its count and its cause.

use crate::operations::monitor::metrics::samples;
use crate::support::actors::{TEST_TIMEOUT, join_as};
use crate::support::clock::FakeClock;
use crate::support::http::get;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, RawClient, Server, wait_until};
use serde_json::{Value, json};
use std::time::Duration;

const EXPLICIT: &str = r#""ack_policy":"explicit""#;

fn start() -> (StoringServer, ApiClient) {
    let server = StoringServer::start(Launch::trunkline(2));
    let client = server.client();
    (server, client)
}

/// A stream on `/jsz`, with its ledger and those of its consumers.
fn detail(server: &StoringServer, stream: &str) -> Value {
    let path = "/jsz?accounts=1&streams=1&consumers=1&ledger=1";
    let page = get(server.server().monitor(), path).expect("the server replies");
    let page = page.json();
    let streams = page["account_details"][0]["stream_detail"].as_array();
    let found = streams.and_then(|all| all.iter().find(|it| it["name"] == stream));
    found.cloned().unwrap_or_default()
}

/// Waits until a ledger of a stream has these fields.
fn assert_ledger(server: &StoringServer, stream: &str, pointer: &str, wanted: &Value) {
    let shown = || {
        let detail = detail(server, stream);
        let ledger = detail.pointer(pointer).unwrap_or(&Value::Null);
        let fields = wanted.as_object().expect("fields").keys();
        Value::Object(fields.map(|it| (it.clone(), ledger[it].clone())).collect())
    };
    wait_until(TEST_TIMEOUT, || shown() == *wanted);
    assert_eq!(shown(), *wanted);
}

/// Each as its kind, its stream, its consumer and its text.
fn alerts(server: &Server) -> Vec<String> {
    let line = |row: &Value| {
        let fields = ["kind", "stream", "consumer", "text"];
        fields.map(|it| row[it].as_str().expect("a text")).join("|")
    };
    super::listed(server, "troubles").iter().map(line).collect()
}

/// Waits for a trouble that begins with this.
fn assert_alert(server: &Server, start: &str) {
    let is_shown = || alerts(server).iter().any(|it| it.starts_with(start));
    assert!(wait_until(TEST_TIMEOUT, is_shown), "{:#?}", alerts(server));
}

fn store_many(client: &mut ApiClient, subject: &str, count: usize) {
    for _ in 1..count {
        client.send(subject, "", &[], b"job");
    }
    client.store(subject, b"job");
}

fn finish(client: &mut ApiClient, stream: &str, consumer: &str, count: usize) {
    let jobs = client.fetch(stream, consumer, count, TEST_TIMEOUT);
    assert_eq!(jobs.len(), count);
    for job in &jobs {
        client.ack(job, "+ACK");
    }
}

#[test]
fn a_work_queue_reports_jobs_that_newer_ones_of_their_subject_have_displaced() {
    let (mut server, mut client) = start();
    let config = r#""subjects":["jobs"],"retention":"workqueue","max_msgs_per_subject":5"#;
    client.add_stream("JOBS", config);
    client.add_consumer("JOBS", "work", EXPLICIT);
    store_many(&mut client, "jobs", 234);
    finish(&mut client, "JOBS", "work", 5);

    let removed = json!({"released": 5, "max_msgs_per_subject": 229});
    let wanted = json!({"accepted": 234, "held": 0, "removed": removed});
    assert_ledger(&server, "JOBS", "/ledger", &wanted);
    let removed = json!({"max_msgs_per_subject": 229});
    let wanted = json!({"messages": 234, "acknowledged": 5, "removed": removed, "waiting": 0});
    assert_ledger(&server, "JOBS", "/consumer_ledgers/work", &wanted);

    let lost = "dropped|JOBS|work|has lost 229 unfinished messages to the stream's \
                max_msgs_per_subject, which is 5";
    assert_alert(server.server(), lost);
    assert_eq!(alerts(server.server()).len(), 1);

    server.restart("TERM");
    assert_alert(server.server(), lost);
    let counted = samples(server.server());
    let is_lost = |name: &String| name.starts_with("trunkline_consumer_lost_messages_total");
    let counted = counted.iter().filter(|(name, _)| is_lost(name));
    assert_eq!(counted.map(|(_, it)| *it).collect::<Vec<_>>(), [229.0]);
}

#[test]
fn a_burst_over_max_msgs_is_reported_after_the_rest_is_drained_and_after_a_kill() {
    let (mut server, mut client) = start();
    let config = r#""subjects":["jobs"],"retention":"workqueue","max_msgs":100"#;
    client.add_stream("JOBS", config);
    store_many(&mut client, "jobs", 5000);
    client.add_consumer("JOBS", "work", EXPLICIT);
    finish(&mut client, "JOBS", "work", 100);

    server.restart("KILL");
    let lost = "dropped|JOBS||has lost 4900 unfinished messages to the stream's max_msgs";
    assert_alert(server.server(), lost);
}

#[test]
fn a_consumer_that_loses_messages_has_one_advisory_for_many() {
    let (server, mut client) = start();
    client.add_stream("LOG", r#""subjects":["log"],"max_msgs":10"#);
    client.add_consumer("LOG", "slow", EXPLICIT);
    let mut listener = server.client();
    listener.listen("$JS.EVENT.ADVISORY.CONSUMER.MESSAGES_LOST.LOG.slow");
    // Its answer comes behind the subscription.
    listener.state("LOG");

    store_many(&mut client, "log", 11);
    let first = listener.next().json();
    assert_eq!(
        (&first["cause"], &first["messages"]),
        (&json!("max_msgs"), &json!(1))
    );

    store_many(&mut client, "log", 500);
    let rest = listener
        .next_within(TEST_TIMEOUT * 2)
        .expect("it comes late");
    assert_eq!(rest.json()["messages"], 500);
}

#[test]
fn overwritten_keys_old_telemetry_purges_and_meant_losses_are_not_lost_work() {
    let (server, mut client) = start();
    client.add_stream("KV_a", r#""subjects":["key"],"max_msgs_per_subject":1"#);
    client.add_stream("TICKS", r#""subjects":["ticks"],"max_msgs":3"#);
    client.add_stream("PURGED", r#""subjects":["purged"],"retention":"workqueue""#);
    let meant = r#""subjects":["meant"],"retention":"workqueue","max_msgs_per_subject":3,
                   "metadata":{"trunkline.losses_are_meant":"true"}"#;
    client.add_stream("MEANT", meant);
    for stream in ["KV_a", "PURGED", "MEANT"] {
        client.add_consumer(stream, "c", EXPLICIT);
    }
    for subject in ["key", "ticks", "purged", "meant"] {
        store_many(&mut client, subject, 50);
    }
    finish(&mut client, "PURGED", "c", 20);
    assert_ledger(&server, "PURGED", "/ledger", &json!({"held": 30}));
    client.must("STREAM.PURGE.PURGED", "");

    let wanted = json!({"messages": 50, "acknowledged": 20, "removed": {"purged": 30}});
    assert_ledger(&server, "PURGED", "/consumer_ledgers/c", &wanted);
    let wanted = json!({"removed": {"max_msgs_per_subject": 47}});
    assert_ledger(&server, "MEANT", "/consumer_ledgers/c", &wanted);
    finish(&mut client, "KV_a", "c", 1);
    finish(&mut client, "MEANT", "c", 3);
    // The history reports the purge, and the ledger reports nothing.
    assert_alert(server.server(), "discarded|PURGED||was purged");
    assert_eq!(alerts(server.server()).len(), 1);
}

#[test]
fn a_purge_counts_what_a_consumer_amid_the_messages_had_yet_to_get() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s.*"]"#);
    client.add_consumer(
        "S",
        "c",
        r#""ack_policy":"explicit","filter_subject":"s.a""#,
    );
    store_many(&mut client, "s.a", 300);
    store_many(&mut client, "s.b", 300);
    finish(&mut client, "S", "c", 100);
    assert_eq!(client.fetch("S", "c", 7, TEST_TIMEOUT).len(), 7);

    client.must("CONSUMER.RESET.S.c", r#"{"seq":151}"#);
    finish(&mut client, "S", "c", 10);
    assert_ledger(&server, "S", "/consumer_ledgers/c", &json!({"pending": 0}));
    client.must("STREAM.PURGE.S", "");

    let wanted = json!({
        "messages": 300, "acknowledged": 110, "skipped": 50, "removed": {"purged": 140}, "lost": [],
    });
    assert_ledger(&server, "S", "/consumer_ledgers/c", &wanted);
}

#[test]
fn a_source_reports_messages_that_its_origin_has_removed_during_an_outage() {
    let (server, mut client) = start();
    let origin = r#""subjects":["origin"],"max_msgs":50"#;
    client.add_stream("ORIGIN", origin);
    let copy = r#""sources":[{"name":"ORIGIN"}],"discard":"new""#;
    client.add_stream("COPY", &format!(r#"{copy},"max_msgs":20"#));
    store_many(&mut client, "origin", 20);
    assert_ledger(&server, "COPY", "/ledger", &json!({"accepted": 20}));

    // The copy is full, so it takes nothing until its limit is raised.
    let mut server = server;
    for _ in 0..20 {
        store_many(&mut client, "origin", 50);
    }
    server.restart("TERM");
    let update = format!(r#"{{"name":"COPY",{copy},"max_msgs":1000}}"#);
    server.client().must("STREAM.UPDATE.COPY", &update);

    assert_ledger(
        &server,
        "COPY",
        "/ledger",
        &json!({"held": 70, "skipped": 950}),
    );
    assert_alert(
        server.server(),
        "origin_skipped|COPY||has skipped up to 950 messages",
    );
    let log = server.server().log();
    assert!(log.contains("skipped messages 21 to 970"), "{log}");
}

#[test]
fn a_stream_that_keeps_none_of_its_messages_says_why() {
    let (server, mut client) = start();
    client.add_stream("UNREAD", r#""subjects":["unread"],"retention":"interest""#);
    client.add_stream("SAME", r#""subjects":["same"]"#);
    store_many(&mut client, "unread", 40);
    for _ in 0..40 {
        client.request("same", &["Nats-Msg-Id: constant"], b"");
    }

    let server = server.server();
    assert_alert(
        server,
        "nothing_kept|UNREAD||did not store 40 of its last 40 messages: it has interest retention",
    );
    assert_alert(
        server,
        "nothing_kept|SAME||did not store 39 of its last 40 messages: they",
    );
}

#[test]
fn one_payment_that_reaches_max_deliver_raises_an_alert() {
    let (server, mut client) = start();
    client.add_stream("PAY", r#""subjects":["pay"]"#);
    client.add_consumer("PAY", "bank", r#""ack_policy":"explicit","max_deliver":1"#);
    client.store("pay", b"");
    let payment = client.fetch("PAY", "bank", 1, TEST_TIMEOUT);
    client.ack(&payment[0], "-NAK");

    assert_alert(
        server.server(),
        "given_up|PAY|bank|has given up on 1 message, ",
    );
}

#[test]
fn jobs_that_outlast_ack_wait_raise_an_alert_although_all_are_acknowledged() {
    let (server, mut client) = start();
    client.add_stream("SLOW", r#""subjects":["slow"]"#);
    client.add_consumer(
        "SLOW",
        "work",
        r#""ack_policy":"explicit","ack_wait":200000000"#,
    );
    store_many(&mut client, "slow", 6);
    for _ in 0..3 {
        assert_eq!(client.fetch("SLOW", "work", 6, TEST_TIMEOUT).len(), 6);
    }
    finish(&mut client, "SLOW", "work", 6);

    let text = "redelivering|SLOW|work|has repeated 18 of its last 24 deliveries";
    assert_alert(server.server(), text);
}

#[test]
fn logins_that_all_fail_raise_an_alert_although_each_user_tries_once() {
    let users = "authorization { users: [{user: a, password: p}] }";
    let server = Launch::trunkline(2).flags(["-m", "-1"]).config_line(users);
    let server = server.start().expect("the server starts");
    for user in 0..12 {
        let mut raw = RawClient::connect(server.address()).expect("it accepts");
        let connect = format!("CONNECT {{\"user\":\"u{user}\",\"pass\":\"p\"}}\r\n");
        raw.send(connect.as_bytes()).expect("the server reads");
        while raw.line().is_ok_and(|line| !line.is_empty()) {}
    }

    assert_alert(&server, "refused|||has rejected 12 connections");
}

#[test]
fn a_rejected_reload_raises_an_alert_until_one_succeeds() {
    let server = Launch::trunkline(2)
        .flags(["-m", "-1"])
        .config_line("max_payload: 100");
    let server = server.start().expect("the server starts");
    assert!(!server.reload("max_payload: 5x").expect("it answers"));
    assert_alert(&server, "reload_refused|||rejected a reload");

    assert!(server.reload("max_payload: 50").expect("it answers"));
    assert!(wait_until(TEST_TIMEOUT, || alerts(&server).is_empty()));
}

#[test]
fn an_earlier_reload_that_ends_later_keeps_the_alert_of_a_rejected_one() {
    let config = |cost| {
        let hash = bcrypt::hash("p", cost).expect("a hash");
        format!("authorization {{ users: [ {{ user: app, password: '{hash}' }} ] }}")
    };
    let launch = Launch::trunkline(2).flags(["-m", "-1"]);
    let server = launch.config_line(&config(4)).start();
    let server = server.expect("the server starts");
    let _client = join_as(server.address(), "app", "p");

    // This reload waits for the comparison of the client's password with the new hash.
    server.write_config(&config(9));
    server.signal("HUP").expect("the server runs");
    assert!(server.logs_within("Reloaded: authorization users", TEST_TIMEOUT));
    server.write_config("max_payload: 5x");
    server.signal("HUP").expect("the server runs");

    assert!(wait_until(TEST_TIMEOUT, || server.reloads().len() == 2));
    assert_alert(&server, "reload_refused|||rejected a reload");
}

#[test]
fn expected_failures_raise_an_alert_only_if_nearly_all_attempts_fail() {
    let (server, mut client) = start();
    for stream in ["BROKEN", "BUSY"] {
        client.add_stream(stream, r#""allow_direct":true"#);
        for round in 0..20 {
            client.request(stream, &["Nats-Expected-Last-Sequence: 99"], b"");
            client.request(&format!("$JS.API.DIRECT.GET.{stream}.other"), &[], b"");
            client.api(&format!("CONSUMER.INFO.{stream}.absent"), "");
            if stream == "BUSY" && round % 5 == 0 {
                client.store(stream, b"");
                client.add_consumer(stream, "c", EXPLICIT);
            }
        }
    }

    let are_shown = || alerts(server.server()).len() >= 2;
    wait_until(TEST_TIMEOUT, are_shown);
    let all = alerts(server.server());
    // The gets raise no alert: applications poll keys that are normally absent.
    assert_eq!(all.len(), 2, "{all:#?}");
    for cause in ["wrong last sequence: 0", "consumer not found"] {
        let names_it = |it: &String| it.starts_with("refused|BROKEN|") && it.ends_with(cause);
        assert!(all.iter().any(names_it), "{cause}: {all:#?}");
    }
}

#[test]
fn a_term_under_the_ack_policy_all_ends_the_earlier_messages_as_acknowledged() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_consumer("S", "c", r#""ack_policy":"all""#);
    store_many(&mut client, "s", 3);
    let jobs = client.fetch("S", "c", 3, TEST_TIMEOUT);
    client.ack(&jobs[2], "+TERM");
    client.ack(&jobs[2], "+TERM");

    let wanted = json!({"acknowledged": 2, "terminated": 1});
    assert_ledger(&server, "S", "/consumer_ledgers/c", &wanted);
}

#[test]
fn workers_that_terminate_all_their_jobs_raise_an_alert() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s"]"#);
    // The trouble of a misspelt setting must not hide it.
    client.add_consumer(
        "S",
        "c",
        &format!(r#"{EXPLICIT},"metadata":{{"trunkline.typo":"1"}}"#),
    );
    store_many(&mut client, "s", 12);
    for job in client.fetch("S", "c", 12, TEST_TIMEOUT) {
        client.ack(&job, "+TERM");
    }
    assert_alert(server.server(), "terminating|S|c|has had 12 of its last 12");
}

#[test]
fn duplicates_in_a_fast_batch_are_counted() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s"],"allow_batched":true"#);
    for (number, operation) in [(1, 0), (2, 1), (3, 2)] {
        let reply = format!("fast.b.10.ok.{number}.{operation}.$FI");
        client.send("s", &reply, &["Nats-Msg-Id: same"], b"");
    }
    assert_ledger(
        &server,
        "S",
        "/ledger",
        &json!({"accepted": 1, "duplicates": 2}),
    );
}

#[test]
fn a_durable_consumer_without_acks_loses_what_it_has_not_read() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s"],"max_msgs":3"#);
    client.add_consumer("S", "c", r#""ack_policy":"none""#);
    store_many(&mut client, "s", 10);
    assert_alert(server.server(), "dropped|S|c|has lost 7 unfinished");
}

#[test]
fn an_interest_stream_distinguishes_the_jobs_of_an_inactive_consumer_from_those_of_a_deleted_one() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s"],"retention":"interest""#);
    client.add_consumer("S", "c", EXPLICIT);
    store_many(&mut client, "s", 7);
    client.must("CONSUMER.DELETE.S.c", "");
    client.add_consumer("S", "c", EXPLICIT);
    store_many(&mut client, "s", 30);
    client.add_consumer(
        "S",
        "c",
        &format!(r#"{EXPLICIT},"inactive_threshold":100000000"#),
    );

    let wanted = json!({"removed": {"abandoned": 7, "inactive_threshold": 30}});
    assert_ledger(&server, "S", "/ledger", &wanted);
    assert_alert(
        server.server(),
        "dropped|S||has lost 30 unfinished messages to the inactive",
    );
}

#[test]
fn lost_work_outlasts_its_consumer() {
    let (server, mut client) = start();
    client.add_stream("S", r#""subjects":["s"],"max_msgs":5"#);
    client.add_consumer("S", "c", EXPLICIT);
    store_many(&mut client, "s", 30);
    client.must("CONSUMER.DELETE.S.c", "");
    assert_alert(server.server(), "dropped|S||has lost 25 unfinished");
}

#[test]
fn a_delete_marker_does_not_hide_that_a_job_has_expired() {
    let (server, mut client) = start();
    let markers = r#""allow_msg_ttl":true,"subject_delete_marker_ttl":3600000000000"#;
    client.add_stream(
        "S",
        &format!(r#""retention":"workqueue","max_age":1000000000,{markers}"#),
    );
    client.store("S", b"");
    // The marker reaches `max_age` too.
    assert_ledger(&server, "S", "/ledger", &json!({"removed": {"max_age": 2}}));
}

#[test]
fn a_job_that_its_worker_acknowledges_after_its_removal_raises_no_alert() {
    let (server, mut client) = start();
    client.add_stream("S", r#""retention":"workqueue","max_msgs_per_subject":12"#);
    client.add_consumer("S", "c", EXPLICIT);
    store_many(&mut client, "S", 12);
    let jobs = client.fetch("S", "c", 12, TEST_TIMEOUT);
    store_many(&mut client, "S", 12);
    finish(&mut client, "S", "c", 12);
    for job in jobs[1..].iter().chain(&jobs[1..]) {
        client.ack(job, "+ACK");
    }
    assert_alert(
        server.server(),
        "dropped|S|c|has lost 1 unfinished message ",
    );

    client.ack(&jobs[0], "+ACK");
    assert!(wait_until(TEST_TIMEOUT, || alerts(server.server()).is_empty()));
}

#[test]
fn a_mirror_reports_an_origin_that_was_recreated_but_not_of_old_gaps() {
    let (mut server, mut client) = start();
    client.add_stream("O", r#""subjects":["o"]"#);
    store_many(&mut client, "o", 6);
    client.must("STREAM.MSG.DELETE.O", r#"{"seq":4}"#);
    client.add_stream("M", r#""mirror":{"name":"O"}"#);
    assert_ledger(&server, "M", "/ledger", &json!({"held": 5, "lost": []}));

    client.must("STREAM.DELETE.O", "");
    client.add_stream("O", r#""subjects":["o"]"#);
    store_many(&mut client, "o", 8);
    server.restart("TERM");
    assert_alert(
        server.server(),
        "origin_skipped|M||has skipped up to 6 messages",
    );
}

#[test]
fn a_mirror_counts_the_reused_sequences_of_its_origin_once() {
    let (mut server, mut client) = start();
    client.add_stream("O", r#""subjects":["o"]"#);
    store_many(&mut client, "o", 6);
    client.add_stream("M", r#""mirror":{"name":"O"}"#);
    assert_ledger(&server, "M", "/ledger", &json!({"held": 6}));
    client.must("STREAM.DELETE.O", "");
    client.add_stream("O", r#""subjects":["o"]"#);
    server.restart("TERM");
    assert_ledger(&server, "M", "/ledger", &json!({"skipped": 6}));

    server.restart("TERM");
    store_many(&mut server.client(), "o", 7);
    assert_ledger(&server, "M", "/ledger", &json!({"held": 7, "skipped": 0}));
}

#[test]
fn a_gap_that_a_fast_clock_has_dated_hides_no_reused_sequences() {
    let clock = FakeClock::new();
    let mut server = StoringServer::start(clock.given_to(Launch::trunkline(2)));
    let mut client = server.client();
    client.add_stream("O", r#""subjects":["o"],"max_msgs":5"#);
    let mirror = r#""mirror":{"name":"O"},"discard":"new""#;
    client.add_stream("M", &format!(r#"{mirror},"max_msgs":2"#));
    store_many(&mut client, "o", 2);
    assert_ledger(&server, "M", "/ledger", &json!({"held": 2}));
    store_many(&mut client, "o", 8);
    server.stop("TERM");

    clock.set_hours_ahead(1);
    server.start_again();
    let update = format!(r#"{{"name":"M",{mirror},"max_msgs":100}}"#);
    server.client().must("STREAM.UPDATE.M", &update);
    assert_ledger(&server, "M", "/ledger", &json!({"held": 7, "skipped": 3}));
    server.stop("TERM");

    clock.set_hours_ahead(0);
    server.start_again();
    let mut client = server.client();
    client.must("STREAM.DELETE.O", "");
    client.add_stream("O", r#""subjects":["o"]"#);
    server.restart("TERM");
    assert_ledger(&server, "M", "/ledger", &json!({"skipped": 10}));
}

#[test]
fn a_pull_through_a_singleton_export_raises_an_alert() {
    let accounts = r#"accounts {
        A { jetstream: true, users: [{user: a, password: p}], exports: [{service: "$JS.API.>"}] }
        B { users: [{user: b, password: p}], imports: [{service: {account: A, subject: "$JS.API.>"}}] }
    }"#;
    let server = StoringServer::start(Launch::trunkline(2).config_line(accounts));
    let mut owner = server.client_of("a");
    owner.add_stream("S", r#""subjects":["s"]"#);
    owner.add_consumer("S", "c", EXPLICIT);
    store_many(&mut owner, "s", 20);

    let mut worker = server.client_of("b");
    worker.pull("S", "c", r#"{"batch":20}"#);
    assert_alert(server.server(), "dropped|||has dropped 19 messages");
}

#[test]
fn expensive_unclaimed_jobs_and_unanswered_flow_control_raise_alerts() {
    let (server, mut client) = start();
    client.add_stream("JOBS", r#""subjects":["jobs.*"],"retention":"workqueue""#);
    client.add_consumer(
        "JOBS",
        "c",
        &format!(r#"{EXPLICIT},"filter_subject":"jobs.a""#),
    );
    client.store("jobs.typo", b"");

    client.add_stream("S", r#""subjects":["s"]"#);
    for _ in 0..50 {
        client.store("s", &vec![0; 100_000]);
    }
    let mut subscriber = server.client();
    subscriber.listen("pushed");
    let config = r#""ack_policy":"none","deliver_subject":"pushed","flow_control":true,
                    "idle_heartbeat":5000000000"#;
    client.add_consumer("S", "c", config);

    let are_shown = || {
        while subscriber.next_within(Duration::from_secs(1)).is_some() {}
        alerts(server.server()).len() == 2
    };
    wait_until(Duration::from_secs(60), are_shown);
    assert_alert(server.server(), "flow_control|S|c|");
    assert_alert(server.server(), "unclaimed|JOBS||");
}

#[test]
fn a_source_counts_the_duplicates_that_it_drops() {
    let (server, mut client) = start();
    for origin in ["A", "B"] {
        client.add_stream(origin, r#""max_msgs":9"#);
        client.request(origin, &["Nats-Msg-Id: 1"], b"");
    }
    client.add_stream(
        "S",
        r#""sources":[{"name":"A"},{"name":"B"}],"duplicate_window":120000000000"#,
    );
    assert_ledger(
        &server,
        "S",
        "/ledger",
        &json!({"held": 1, "duplicates": 1}),
    );
}

#[test]
fn consumers_that_get_none_or_few_of_their_messages_raise_an_alert() {
    let (server, mut client) = start();
    client.add_stream("S", r#""max_msgs_per_subject":5"#);
    client.add_consumer("S", "slow", EXPLICIT);
    client.add_consumer(
        "S",
        "ahead",
        r#""deliver_policy":"by_start_sequence","opt_start_seq":5000"#,
    );
    store_many(&mut client, "S", 30);
    assert_alert(server.server(), "overtaken|S|slow|has missed 25 messages");
    assert_alert(server.server(), "starts_ahead|S|ahead|");
}

#[test]
fn a_stream_with_timestamps_ahead_of_the_clock_raises_an_alert() {
    let clock = FakeClock::new();
    let server = StoringServer::start(clock.given_to(Launch::trunkline(2)));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    clock.set_hours_ahead(48);
    client.store("s", b"early");
    assert!(
        server
            .server()
            .logs_within("clock has stepped forwards", TEST_TIMEOUT)
    );
    client.store("s", b"early");

    clock.set_hours_ahead(0);
    assert_alert(server.server(), "clock_skew|S||has timestamps that are ");
}
