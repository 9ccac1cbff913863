//! A publish or a get has the same answer whether the messages that it needs are cached or not.

use super::{COMMIT, assert_rejected, assert_stored, batched, last, store_with};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use std::collections::BTreeSet;

on_both_servers!(
    a_key_of_a_full_bucket_is_overwritten_after_a_restart,
    batches_go_on_from_the_stored_values_of_counters,
    expensive_a_burst_of_gets_for_values_on_the_disk_is_answered,
    gets_that_wait_for_the_disk_are_answered_when_the_stream_is_deleted,
);

/// With so short a window, a start does not read the messages for their ids.
const WINDOW: &str = r#""duplicate_window":100000000"#;

fn restart_after_the_window(server: &mut StoringServer) {
    std::thread::sleep(std::time::Duration::from_millis(150));
    server.restart("INT");
}

fn a_key_of_a_full_bucket_is_overwritten_after_a_restart(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    let bucket = r#""max_msgs_per_subject":1,"discard":"new","max_bytes":1010000"#;
    client.add_stream("B", &format!(r#""subjects":["b.*"],{bucket},{WINDOW}"#));
    let value = vec![b'x'; 100_000];
    for key in 0..10 {
        assert_stored(&client.store(&format!("b.{key}"), &value));
    }
    restart_after_the_window(&mut server);
    let mut client = server.client();
    assert_stored(&client.store("b.0", &value));
    let revision = ["Nats-Expected-Last-Subject-Sequence: 5"];
    assert_rejected(&store_with(&mut client, "b.3", &revision, b""), 10071);
    assert_stored(&store_with(&mut client, "b.4", &revision, &value[100..]));
    assert_rejected(&client.store("b.6", &vec![b'x'; 120_000]), 10077);
}

fn batches_go_on_from_the_stored_values_of_counters(launch: Launch) {
    let lines = if launch.is_trunkline() {
        "max_cache: 1"
    } else {
        ""
    };
    let mut server = StoringServer::start_with(launch, lines);
    let mut client = server.client();
    let counters = r#""allow_msg_counter":true,"allow_atomic":true,"allow_batched":true"#;
    let fields = format!(r#""subjects":["c.*"],"allow_direct":true,{counters},{WINDOW}"#);
    client.add_stream("C", &fields);
    // Each value is a read of its own.
    let filler = format!("Filler: {}", "x".repeat(10_000));
    for subject in ["c.fast", "c.b", "c.a", "c.last"] {
        assert_stored(&store_with(
            &mut client,
            subject,
            &["Nats-Incr: 100", &filler],
            b"",
        ));
    }
    restart_after_the_window(&mut server);
    let mut client = server.client();
    assert!(batched(&mut client, "c.a", "b", 1, &["Nats-Incr: 1"]).is_null());
    assert!(batched(&mut client, "c.b", "b", 2, &["Nats-Incr: -2"]).is_null());
    let ack = batched(&mut client, "c.a", "b", 3, &["Nats-Incr: 10", COMMIT]);
    assert_eq!(
        (&ack["seq"], &ack["count"]),
        (&7.into(), &3.into()),
        "{ack}"
    );
    client.listen("fast.>");
    client.send("c.fast", "fast.b.10.fail.1.0.$FI", &["Nats-Incr: 3"], b"");
    client.send("c.fast", "fast.b.10.fail.2.2.$FI", &["Nats-Incr: 4"], b"");
    assert_eq!(client.next().json()["type"], "ack");
    assert_eq!(client.next().json()["count"], 2);
    // A batch with a message that is no increment changes no counter.
    assert!(batched(&mut client, "c.a", "b", 1, &["Nats-Incr: 1"]).is_null());
    assert_rejected(&batched(&mut client, "c.a", "b", 2, &[COMMIT]), 10169);
    for (subject, value) in [("c.a", "111"), ("c.b", "98"), ("c.fast", "107")] {
        assert_eq!(last(&mut client, "C", subject).json()["val"], value);
    }
}

/// Stores the keys `b.0` and so on, whose values are then only on the disk.
fn cold_bucket(launch: Launch, keys: usize) -> StoringServer {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    let bucket = r#""max_msgs_per_subject":1,"allow_direct":true"#;
    client.add_stream("B", &format!(r#""subjects":["b.*"],{bucket},{WINDOW}"#));
    for key in 0..keys {
        let subject = format!("b.{key}");
        let value = format!("{key:0480}");
        match key % 1000 {
            999 => assert_stored(&client.store(&subject, value.as_bytes())),
            _ => client.send(&subject, "", &[], value.as_bytes()),
        }
    }
    restart_after_the_window(&mut server);
    server
}

/// A get for each key, in an order that reading ahead does not help.
fn burst_of_gets(keys: usize) -> String {
    let get = |at| {
        format!(
            "PUB $JS.API.DIRECT.GET.B.b.{} got 0\r\n\r\n",
            at * 7919 % keys
        )
    };
    (0..keys).map(get).collect::<Vec<_>>().concat()
}

/// They are far more than may wait for one stream.
fn expensive_a_burst_of_gets_for_values_on_the_disk_is_answered(launch: Launch) {
    const KEYS: usize = 20_000;
    let server = cold_bucket(launch, KEYS);
    let mut client = server.client();
    client.listen("got");
    let burst = burst_of_gets(KEYS);
    client.raw.send(burst.as_bytes()).expect("the server reads");
    let mut values = BTreeSet::new();
    for _ in 0..KEYS {
        let answer = client.next();
        assert_eq!(answer.status(), None, "after {} answers", values.len());
        values.insert(answer.payload().to_vec());
    }
    assert_eq!(values.len(), KEYS);
}

fn gets_that_wait_for_the_disk_are_answered_when_the_stream_is_deleted(launch: Launch) {
    const KEYS: usize = 2000;
    let server = cold_bucket(launch, KEYS);
    let mut client = server.client();
    client.listen("got");
    let burst = burst_of_gets(KEYS) + "PUB $JS.API.STREAM.DELETE.B deleted 0\r\n\r\n";
    client.raw.send(burst.as_bytes()).expect("the server reads");
    for _ in 0..KEYS {
        let status = client.next().status();
        assert!(matches!(status, None | Some(503)), "{status:?}");
    }
}
