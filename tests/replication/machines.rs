//! The machine changes under a member: its store is put back from a copy, or its clock is wrong.

use super::client::seconds;
use super::files;
use super::repeats::Repeats;
use crate::support::clock::FakeClock;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::{Folder, http};
use crate::trunkline;
use serde_json::json;

fn await_alert(member: &Member, kind: &str, is_shown: bool) {
    eventually(&format!("the trouble {kind} is shown: {is_shown}"), || {
        let metrics = http::get(member.server().monitor(), "/metrics").expect("a page");
        require(
            metrics.text().contains(&format!("kind=\"{kind}\"")) == is_shown,
            "",
        )
    });
}

fn store(cluster: &Cluster, history: &str, sequences: std::ops::RangeInclusive<u64>) {
    for sequence in sequences {
        let id = format!("Nats-Msg-Id: {history}{sequence}");
        let body = format!("{history}-{sequence}");
        assert_eq!(cluster.client().store("S.a", &[&id], &body), sequence);
    }
}

#[test]
fn a_replica_whose_history_has_forked_is_set_aside_and_copied() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let backup = Folder::create().expect("a folder");
    let _repeats = Repeats::allow();
    cluster.client().add_stream("S", json!({}));
    store(&cluster, "common", 1..=3);
    cluster.settled("S", 3);
    cluster[2].stop("KILL");
    cluster[1].stop("KILL");
    files::copy(cluster[1].store(), backup.path());
    cluster[1].start();
    store(&cluster, "lost", 4..=8);
    cluster[0].await_replica("S", 8);
    cluster.stop_all("KILL");
    files::copy(backup.path(), cluster[1].store());
    cluster[1].start();
    cluster[2].start();
    store(&cluster, "kept", 4..=20);
    // After these, the two have the higher term, and no entries for the third.
    for leader in [1, 2, 1, 2] {
        cluster.hand_over("S", leader);
    }
    cluster.stop_all("INT");
    cluster.start_all();
    await_alert(&cluster[0], "replica_forked", true);
    cluster[0].await_replica("S", 20);
    cluster.settled("S", 3);
    cluster.hand_over("S", 0);
    for (sequence, body) in [(3, "common-3"), (4, "kept-4"), (8, "kept-8")] {
        assert_eq!(cluster.client().get("S", json!({"seq": sequence})), body);
    }
    let all = files::files(cluster[0].store());
    let mut folders = all.iter().filter_map(|it| it.parent());
    let is_aside = |it: &std::path::Path| it.extension().is_some_and(|it| it == "set-aside");
    assert!(
        folders.any(|it| is_aside(it) && files::contains(it, "lost-8")),
        "{all:?}"
    );
}

#[test]
fn a_wrong_clock_of_the_leader_expires_nothing() {
    let clock = FakeClock::new();
    let cluster = Cluster::start_with(trunkline(), 3, |index, member| {
        if index == 0 {
            member.launch = clock.given_to(member.launch.clone());
        }
    });
    let _repeats = Repeats::allow();
    cluster
        .client()
        .add_stream("S", json!({"max_age": seconds(3600)}));
    cluster.settled("S", 3);
    cluster.hand_over("S", 0);
    for (sequence, hours) in [(1, -2), (2, 0), (3, 2), (4, 0)] {
        clock.set_hours_ahead(hours);
        store(&cluster, "young", sequence..=sequence);
        await_alert(&cluster[0], "clock_skew", hours != 0);
    }
    cluster.hand_over("S", 1);
    assert_eq!(cluster.client().info("S")["state"]["messages"], 4);
    assert!(!cluster[1].log().contains("has a clock"));
}
