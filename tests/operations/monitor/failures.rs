//! Failures for which no rule was written become troubles, and expected ones do not.

use crate::operations::monitor::metrics::samples;
use crate::support::actors::TEST_TIMEOUT;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, RawClient, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;

/// Enough for a failure to count as going on.
const TIMES: usize = 10;

fn rows(server: &StoringServer, query: &str) -> Vec<Value> {
    super::listed(server.server(), query)
}

fn failures_in(server: &StoringServer, query: &str) -> BTreeSet<String> {
    let rows = rows(server, query);
    let names = rows.iter().filter_map(|row| row["failure"].as_str());
    names.map(str::to_owned).collect()
}

fn assert_failures(server: &StoringServer, query: &str, wanted: &[&str]) {
    let wanted: BTreeSet<String> = wanted.iter().map(|it| (*it).to_owned()).collect();
    wait_until(TEST_TIMEOUT, || failures_in(server, query) == wanted);
    assert_eq!(failures_in(server, query), wanted);
}

#[test]
fn any_rejection_that_goes_on_raises_an_alert() {
    let users = r#"accounts { A { jetstream { max_streams: 3 }, users: [{user: a, password: p}] }
                              B { users: [{user: b, password: p}] } }
                   max_payload: 4096"#;
    let server = StoringServer::start(Launch::trunkline(2).config_line(users));
    let join = |user| {
        let credentials = format!(r#","user":"{user}","pass":"p""#);
        ApiClient::join(server.server(), &credentials)
    };
    let mut client = join("a");
    let mut other = join("b");
    client.add_stream("SMALL", r#""subjects":["small"],"max_msg_size":10"#);
    client.add_stream("QUEUE", r#""subjects":["queue"],"retention":"workqueue""#);
    client.add_stream("BRIEF", r#""subjects":["brief"],"max_msgs":1"#);
    client.add_consumer("QUEUE", "work", r#""ack_policy":"explicit","max_batch":5"#);
    client.add_consumer("BRIEF", "slow", r#""ack_policy":"explicit""#);
    let reject_connection = |bytes: &str| {
        let mut raw = RawClient::connect(server.server().address()).expect("it accepts");
        raw.send(bytes.as_bytes()).expect("the server reads");
        while raw.line().is_ok_and(|line| !line.is_empty()) {}
    };
    for _ in 0..=TIMES {
        // No reply subject, so its publisher never hears of the refusal.
        client.send("small", "", &[], &[b'x'; 11]);
        client.request("queue", &["Nats-TTL: 5s"], b"");
        client.api("STREAM.CREATE.MORE", r#"{"name":"MORE"}"#);
        client.try_consumer("QUEUE", "second", r#""ack_policy":"explicit""#);
        client.request("$JS.API.CONSUMER.MSG.NEXT.QUEUE.work", &[], b"6");
        client.request("$JS.API.CONSUMER.MSG.NEXT.QUEUE.gone", &[], b"1");
        client.store("brief", b"");
        assert_eq!(client.fetch("BRIEF", "slow", 1, TEST_TIMEOUT).len(), 1);
        other.api("INFO", "");
        reject_connection("CONNECT {\"user\":\"a\",\"pass\":\"wrong\"}\r\n");
        reject_connection("CONNECT {\"user\":\"a\",\"pass\":\"p\"}\r\nPUB x 4097\r\n");
    }
    let wanted = [
        "disconnected.max_payload",
        "dropped.removed_before_ack",
        "refused_connection.authentication_failure",
        "refused_publish.max_msg_size",
        "refused_publish.message_ttl_disabled",
        "refused_request.consumer_wq_multiple_unfiltered",
        "refused_request.max_batch",
        "refused_request.maximum_streams_limit",
        "refused_request.no_responders",
        "refused_request.not_enabled_for_account",
    ];
    assert_failures(&server, "troubles", &wanted);
    let pulls = rows(&server, "failures&failure=refused_request.no_responders");
    assert_eq!(
        [&pulls[0]["stream"], &pulls[0]["consumer"]],
        ["QUEUE", "gone"]
    );
    let small = &rows(&server, "failures&stream=SMALL")[0];
    assert_eq!(
        (&small["count"], &small["subject"]),
        (&(TIMES + 1).into(), &"small".into())
    );
    let stream = &rows(&server, "streams&stream=SMALL")[0];
    assert_eq!(stream["trouble"]["failure"], "refused_publish.max_msg_size");
    let counted = samples(server.server());
    let is_small = |name: &String| {
        name.starts_with("trunkline_failures_total") && name.contains("max_msg_size")
    };
    let counted: Vec<_> = counted.iter().filter(|(name, _)| is_small(name)).collect();
    assert_eq!(
        counted.iter().map(|(_, count)| **count).collect::<Vec<_>>(),
        [11.0]
    );
}

#[test]
fn expensive_a_consumer_that_rejects_all_pulls_says_so_and_an_abandoned_ephemeral_one_is_quiet() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    let ephemeral = r#"{"stream_name":"S","config":{"inactive_threshold":300000000000}}"#;
    client.must("CONSUMER.CREATE.S", ephemeral);
    client.add_consumer("S", "C", r#""ack_policy":"explicit","ack_wait":1000000000"#);
    client.store("s", &[0; 1000]);
    let mut alerts = Vec::new();
    wait_until(TEST_TIMEOUT * 2, || {
        client.request(
            "$JS.API.CONSUMER.MSG.NEXT.S.C",
            &[],
            br#"{"max_bytes":200}"#,
        );
        alerts = rows(&server, "troubles");
        alerts.iter().any(|it| it["kind"] == "pulls_refused")
    });
    assert_eq!(alerts.len(), 1, "{alerts:?}");
    let text = "is rejecting its clients' pull requests, with 1 message left: \
                409 Message Size Exceeds MaxBytes";
    assert_eq!(alerts[0]["text"], text);
}

#[test]
fn expected_rejections_are_counted_and_stay_quiet() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream("KV_a", r#""subjects":["a.>"],"allow_direct":true"#);
    client.add_consumer(
        "KV_a",
        "idle",
        r#""ack_policy":"explicit","filter_subject":"a.none""#,
    );
    client.add_stream("UNREAD", r#""subjects":["unread"],"retention":"interest""#);
    for _ in 0..=TIMES {
        client.store("unread", b"");
        client.request("a.lock", &["Nats-Expected-Last-Subject-Sequence: 0"], b"");
        client.request("a.once", &["Nats-Msg-Id: 1"], b"");
        client.request("$JS.API.DIRECT.GET.KV_a.a.none", &[], b"");
        client.request(
            "$JS.API.CONSUMER.MSG.NEXT.KV_a.idle",
            &[],
            br#"{"no_wait":true}"#,
        );
        client.api("STREAM.INFO.LATER", "");
        client.api("CONSUMER.INFO.KV_a.later", "");
        client.request("$SRV.PING", &[], b"");
        let mut probe = RawClient::connect(server.server().address()).expect("it accepts");
        probe
            .send(b"GET / HTTP/1.1\r\n\r\n")
            .expect("the server reads");
        while probe.line().is_ok_and(|line| !line.is_empty()) {}
    }
    let wanted = [
        "dropped.duplicate_id",
        "dropped.no_interest",
        "refused_connection.protocol_violation",
        "refused_publish.stream_wrong_last_sequence",
        "refused_request.consumer_not_found",
        "refused_request.no_message_found",
        "refused_request.no_responders",
        "refused_request.stream_not_found",
    ];
    assert_failures(&server, "failures&expected=1", &wanted);
    assert_failures(&server, "failures", &[]);
    assert_failures(&server, "troubles", &[]);
}
