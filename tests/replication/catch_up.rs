//! A server that has missed something, or has lost its files, gets it from the others.

use super::client::{EMPTY, code, payload, sequences};
use super::files;
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::ledger::Ledger;
use serde_json::json;

on_both_brands!(
    expensive_catch_up,
    a_wiped_server_gets_everything_back,
    missed_changes_and_removals_arrive,
);

const MISSED: u64 = 200_000;
const WINDOW: u64 = 2000;

fn expensive_catch_up(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    let leader = cluster.leader("S");
    let [late, other] = cluster.others(leader)[..] else {
        panic!("two followers");
    };
    let _repeats = Repeats::allow();
    cluster[late].stop("KILL");
    let mut client = cluster[leader].client();
    for sequence in 1..=MISSED {
        if sequence % WINDOW == 0 {
            assert_eq!(client.store("S.a", &[], &sequence.to_string()), sequence);
        } else {
            client.send("S.a", "", &[], &sequence.to_string());
        }
    }

    // The leader needs the late server for its majority.
    cluster[other].stop("KILL");
    cluster[late].start();
    cluster[late].await_replica("S", MISSED);
    cluster.hand_over("S", late);
    assert_eq!(client.store("S.a", &[], "last"), MISSED + 1);
    for sequence in (1..=MISSED).step_by(9973) {
        assert_eq!(
            client.get("S", json!({"seq": sequence})),
            sequence.to_string()
        );
    }
}

fn a_wiped_server_gets_everything_back(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 500);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let deliveries = client.fetch("S", "C", 5);
    client.ack(&deliveries);

    let wiped = cluster.fail_over("S");
    files::wipe(cluster[wiped].store());
    ledger.store(&cluster, 50);
    let _repeats = Repeats::allow();
    cluster.start_all();
    ledger.verify(&cluster, 3);

    cluster.hand_over("S", wiped);
    let other = cluster.others(wiped)[0];
    cluster[other].stop("KILL");
    ledger.store(&cluster, 50);
    ledger.verify_on(&cluster, &[wiped]);
    assert_eq!(sequences(&cluster.client().fetch("S", "C", 2)), [6, 7]);
}

fn missed_changes_and_removals_arrive(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    for name in ["S", "GONE"] {
        client.add_stream(name, json!({}));
        for body in ["purged", "a secret", "kept"] {
            client.store(&format!("{name}.a"), &[], &format!("{body} of {name}"));
        }
        cluster[2].await_replica(name, 3);
    }
    client.add_consumer("S", "OLD", json!({}));
    client.add_stream("NEW", json!({}));
    let _repeats = Repeats::allow();
    cluster[2].stop("INT");
    cluster.await_health();
    client.insist("STREAM.DELETE.GONE", EMPTY);
    client.insist("STREAM.PURGE.S", json!({"seq": 2}));
    client.insist("STREAM.MSG.DELETE.S", json!({"seq": 2}));
    client.insist("CONSUMER.DELETE.S.OLD", EMPTY);
    client.update("S", json!({"subjects": ["S.>", "more"]}));
    // The same name is another stream now.
    client.store("NEW.a", &[], "of the first one");
    client.must("STREAM.DELETE.NEW", EMPTY);
    client.add_stream("NEW", json!({"num_replicas": 2}));

    cluster.start_all();
    cluster[2].await_replica("S", 1);
    cluster[2].await_no_replica("GONE");
    cluster[2].await_no_replica("NEW");
    eventually("the deleted stream has no files", || {
        let left = files::stream_files(cluster[2].store(), "GONE");
        require(left.is_empty(), format!("{left:?}"))
    });
    if cluster.is_trunkline() {
        eventually("the message is erased", || {
            require(
                !files::contains(cluster[2].store(), "a secret of S"),
                "it is in a file",
            )
        });
    }
    cluster.settled("S", 3);
    cluster.hand_over("S", 2);
    assert_eq!(client.store("more", &[], "new subject"), 4);
    client.until("CONSUMER.INFO.S.OLD", EMPTY, |answer| code(answer) == 10014);
    client.await_messages("NEW", 0);
    let reply = client.begin(
        "$JS.API.DIRECT.GET.S",
        &[],
        r#"{"seq":1,"next_by_subj":">"}"#,
    );
    assert_eq!(
        payload(&client.answer(&reply, PATIENCE).expect("an answer")),
        "kept of S"
    );
}
