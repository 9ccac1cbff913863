//! Each setting that an update may change holds from its answer on.

use super::{COMMIT, PATIENCE, assert_rejected, assert_stored, await_more};
use super::{batched, count, last, store_with, update};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};

on_both_servers!(
    the_answer_to_an_update_shows_the_lowered_limits,
    open_batches_end_when_an_update_forbids_them,
    features_that_an_update_turns_on_work_at_once,
);

fn the_answer_to_an_update_shows_the_lowered_limits(launch: Launch) {
    for (limit, left) in [
        (r#""max_msgs":2"#, 2),
        (r#""max_bytes":100"#, 3),
        (r#""max_msgs_per_subject":1"#, 1),
    ] {
        let server = StoringServer::start(launch.clone());
        let mut client = server.client();
        client.add_stream("S", r#""storage":"file""#);
        for _ in 0..5 {
            assert_stored(&client.store("S", b"x"));
        }
        let answer = update(&mut client, "S", limit);
        assert_eq!(answer["state"]["messages"], left, "{limit}");
        update(&mut client, "S", r#""max_age":100000000"#);
        assert!(wait_until(PATIENCE, || client.state("S")["messages"] == 0));
    }
}

fn open_batches_end_when_an_update_forbids_them(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let both = r#""allow_atomic":true,"allow_batched":true"#;
    client.add_stream("S", both);
    client.listen("fast.>");
    assert!(batched(&mut client, "S", "a", 1, &[]).is_null());
    client.send("S", "fast.b.10.ok.1.0.$FI", &[], b"");
    assert_eq!(client.next().json()["type"], "ack");
    update(&mut client, "S", r#""allow_atomic":false"#);
    update(&mut client, "S", both);
    assert_rejected(&batched(&mut client, "S", "a", 2, &[COMMIT]), 10176);
    client.send("S", "fast.b.10.ok.2.2.$FI", &[], b"");
    assert_rejected(&client.next().json(), 10208);
}

fn features_that_an_update_turns_on_work_at_once(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["old.*"]"#);
    let fields = r#""subjects":["s.*"],"allow_direct":true,"max_msg_size":200,
        "allow_msg_schedules":true,"allow_msg_ttl":true,"subject_delete_marker_ttl":1000000000,
        "subject_transform":{"src":"s.from","dest":"s.to"},"republish":{"src":"s.to","dest":"copy"}"#;
    update(&mut client, "S", fields);
    client.listen("copy");
    assert_eq!(client.request("old.a", &[], b"").status(), Some(503));
    assert_rejected(&client.store("s.a", &[b'x'; 201]), 10054);
    assert_stored(&client.store("s.from", b"moved"));
    assert_eq!(last(&mut client, "S", "s.to").payload(), b"moved");
    assert_eq!(client.next().payload(), b"moved");
    assert_stored(&store_with(&mut client, "s.short", &["Nats-TTL: 1"], b""));
    let schedule = ["Nats-Schedule: @every 1s", "Nats-Schedule-Target: s.clock"];
    assert_stored(&store_with(&mut client, "s.tick", &schedule, b""));
    await_more(&mut client, "S", "s.clock", 1);
    assert!(wait_until(PATIENCE, || count(&mut client, "S", "s.short") == 0));
}
