//! A message that is given up or terminated is stored as a dead letter before it leaves its work
//! queue. The simulator adds failovers.

use crate::support::Launch;
use crate::support::actors::TEST_TIMEOUT;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::wait_until;
use std::time::Duration;

on_1_2_and_4_shards!(
    letters_name_their_origin,
    a_message_stays_until_its_letter_is_stored
);

const TO_DEAD: &str = r#""metadata":{"trunkline.dead_letter_subject":"dead.jobs"}"#;

fn work_queue(shards: u32) -> (StoringServer, ApiClient) {
    let server = StoringServer::start(Launch::trunkline(shards));
    let mut client = server.client();
    client.add_stream("JOBS", r#""subjects":["jobs.>"],"retention":"workqueue""#);
    client.add_consumer(
        "JOBS",
        "C",
        &format!(r#""ack_policy":"explicit","max_deliver":2,{TO_DEAD}"#),
    );
    (server, client)
}

fn answer_next(client: &mut ApiClient, form: &str) {
    let message = client.fetch("JOBS", "C", 1, TEST_TIMEOUT).remove(0);
    client.ack(&message, form);
}

fn wait_for(client: &mut ApiClient, jobs: u64, letters: u64) {
    let is_there = wait_until(TEST_TIMEOUT, || {
        client.state("JOBS")["messages"] == jobs && client.state("DEAD")["messages"] == letters
    });
    assert!(is_there, "{}", client.consumer("JOBS", "C"));
}

fn letters_name_their_origin(shards: u32) {
    let (_server, mut client) = work_queue(shards);
    client.add_stream("DEAD", r#""subjects":["dead.>"],"allow_direct":true"#);
    client.request(
        "jobs.a",
        &["Nats-Expected-Stream: JOBS", "Trace: 7"],
        b"first",
    );
    answer_next(&mut client, "+TERM bad\r\nForged: 1");
    assert_eq!(client.state("DEAD")["messages"], 1, "the ack waits for it");
    client.store("jobs.b", b"second");
    (0..2).for_each(|_| answer_next(&mut client, "-NAK"));
    client.store("jobs.c", b"third");
    answer_next(&mut client, "+ACK");
    wait_for(&mut client, 0, 2);

    let first = [
        "Subject: jobs.a",
        "Sequence: 1",
        "Deliveries: 1",
        "Reason: terminated",
        "Detail: bad  Forged: 1",
    ];
    let second = [
        "Subject: jobs.b",
        "Stream: JOBS",
        "Consumer: C",
        "Deliveries: 2",
        "Reason: max_deliver",
    ];
    for (sequence, payload, lines) in [(1, "first", first), (2, "second", second)] {
        let body = format!(r#"{{"seq":{sequence}}}"#);
        let letter = client.request("$JS.API.DIRECT.GET.DEAD", &[], body.as_bytes());
        let headers = letter.headers();
        assert_eq!(letter.payload(), payload.as_bytes());
        for line in lines {
            assert!(
                headers.contains(&format!("\nNats-Dead-Letter-{line}\r")),
                "{line}: {headers}"
            );
        }
        let own = "\nOriginal-Nats-Expected-Stream: JOBS\r\nTrace: 7\r";
        assert_eq!(headers.contains(own), sequence == 1, "{headers}");
    }
}

fn a_message_stays_until_its_letter_is_stored(shards: u32) {
    let (mut server, mut client) = work_queue(shards);
    client.store("jobs.a", b"job");
    (0..2).for_each(|_| answer_next(&mut client, "-NAK"));
    assert!(
        client
            .fetch("JOBS", "C", 1, Duration::from_millis(300))
            .is_empty()
    );
    server.restart("KILL");
    let mut client = server.client();
    let full = r#""subjects":["dead.>"],"max_msgs":1,"discard":"new""#;
    client.add_stream(
        "DEAD",
        r#""subjects":["other"],"max_msgs":1,"discard":"new""#,
    );
    client.store("other", b"fills it");
    client.listen("dead.jobs");
    client.must(
        "STREAM.UPDATE.DEAD",
        &format!(r#"{{"name":"DEAD",{full}}}"#),
    );
    // The kill may have undone a delivery.
    let is_sent = wait_until(TEST_TIMEOUT, || {
        client.pull("JOBS", "C", r#"{"batch":1,"expires":500000000}"#);
        let message = client.next();
        if message.subject == "jobs.a" {
            client.ack(&message, "-NAK");
        }
        message.subject == "dead.jobs"
    });
    assert!(is_sent);
    assert_eq!(client.state("JOBS")["messages"], 1);
    client.must("STREAM.PURGE.DEAD", "");
    wait_for(&mut client, 0, 1);
}

#[test]
fn a_subject_that_cannot_work_is_rejected() {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.>"]"#);
    for (subject, policy, reason) in [
        ("dead.*", "explicit", "without wildcards"),
        ("a b", "explicit", "without wildcards"),
        ("", "explicit", "without wildcards"),
        (
            "$JS.API.STREAM.DELETE.S",
            "explicit",
            "subject of JetStream",
        ),
        ("s.dead", "explicit", "forms a cycle"),
        ("dead", "all", "needs explicit acks"),
    ] {
        let fields = format!(
            r#""ack_policy":"{policy}","metadata":{{"trunkline.dead_letter_subject":"{subject}"}}"#
        );
        let answer = client.try_consumer("S", "C", &fields);
        assert!(
            answer["error"].to_string().contains(reason),
            "{subject}: {answer}"
        );
    }
}
