//! A schedule that a plain message has ended stays ended on every replica.

use super::repeats::Repeats;
use super::samples::{pack, sample_of};
use crate::support::cluster::Cluster;
use serde_json::{Value, json};
use std::path::Path;

/// Ends a schedule that would fire every second, and deletes the message that has ended it.
fn with_ended_schedule() -> Cluster {
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"allow_msg_schedules": true}));
    cluster.settled("S", 3);
    let headers = ["Nats-Schedule: @every 1s", "Nats-Schedule-Target: S.silent"];
    client.store("S.ended", &headers, "");
    let plain = client.store("S.ended", &[], "");
    client.must("STREAM.MSG.DELETE.S", json!({"seq": plain}));
    client.must("STREAM.PURGE.S", json!({"filter": "S.silent"}));
    cluster
}

/// Lets a new schedule fire twice, by which time the ended one would have fired too.
fn assert_stays_ended(cluster: &Cluster) {
    let mut client = cluster.client();
    let headers = ["Nats-Schedule: @every 1s", "Nats-Schedule-Target: S.clock"];
    client.store("S.running", &headers, "");
    let has_fired_twice = |info: &Value| {
        let subjects = &info["state"]["subjects"];
        assert!(subjects["S.silent"].is_null(), "{subjects}");
        subjects["S.clock"].as_u64() >= Some(2)
    };
    client.until(
        "STREAM.INFO.S",
        json!({"subjects_filter": ">"}),
        has_fired_twice,
    );
}

#[test]
fn the_next_leader_does_not_run_an_ended_schedule() {
    let mut cluster = with_ended_schedule();
    cluster.fail_over("S");
    assert_stays_ended(&cluster);
}

/// `11-ended-schedule.tar.gz` has the record of an ended schedule. `WRITE_STORE=DIR` writes it.
#[test]
fn stores_with_an_ended_schedule_are_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = with_ended_schedule();
        cluster.stop_all("TERM");
        return pack(
            &cluster,
            &Path::new(&folder).join("11-ended-schedule.tar.gz"),
        );
    }

    let mut cluster = sample_of("11-ended-schedule");
    cluster.start_all();
    cluster.settled("S", 3);
    assert_stays_ended(&cluster);
}
