//! Leaders that hand over: on request, and in lame duck mode.

use super::client::{EMPTY, sequences, text};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::ledger::Ledger;
use serde_json::json;

on_both_brands!(
    a_stream_leader_steps_down,
    a_consumer_leader_steps_down,
    the_catalog_leader_steps_down,
    a_lame_duck_hands_over_before_it_ends,
    a_rolling_restart_is_paced_by_healthz,
);

fn a_stream_leader_steps_down(launch: Launch) {
    const STEPDOWN: &str = "STREAM.LEADER.STEPDOWN.S";
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    let mut client = cluster.client();
    ledger.under_load(&mut cluster, |cluster, load| {
        let old = cluster.leader("S");
        let answer = client.must(STEPDOWN, EMPTY);
        let kind = "io.nats.jetstream.api.v1.stream_leader_stepdown_response";
        assert_eq!(answer, json!({"type": kind, "success": true}));
        eventually("another leads", || require(cluster.leader("S") != old, old));
        load.await_progress();
    });
    let _repeats = Repeats::allow();
    for _ in 0..2 {
        ledger.verify(&cluster, 3);
        let wanted = (cluster.leader("S") + 1) % 3;
        client.must(STEPDOWN, cluster.preferring(wanted));
        eventually("the preferred one leads", || {
            require(cluster.leader("S") == wanted, wanted)
        });
        ledger.store(&cluster, 10);
    }
    let leader = cluster.leader("S");
    assert_eq!(
        client.rejected(STEPDOWN, cluster.preferring(leader), 10005),
        format!(r#"preferred server "s{leader}" is already leader"#)
    );
    let unknown = json!({"placement": {"preferred": "x"}});
    assert_eq!(
        client.rejected(STEPDOWN, unknown, 10005),
        r#"preferred server "x" not known"#
    );
    client.rejected("STREAM.LEADER.STEPDOWN.T", EMPTY, 10059);
}

fn a_consumer_leader_steps_down(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 1);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let first = client.fetch("S", "C", 1);
    let mut puller = cluster.client();
    let pull = json!({"batch": 1, "expires": PATIENCE.as_nanos()}).to_string();
    let reply = puller.begin("$JS.API.CONSUMER.MSG.NEXT.S.C", &[], &pull);
    client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
        info["num_waiting"] == 1 && cluster.current_servers(info).is_some()
    });

    let wanted = (cluster.consumer_leader("S", "C") + 1) % 3;
    let _repeats = Repeats::allow();
    let answer = client.must("CONSUMER.LEADER.STEPDOWN.S.C", cluster.preferring(wanted));
    assert_eq!(
        answer["type"],
        "io.nats.jetstream.api.v1.consumer_leader_stepdown_response"
    );
    if !cluster.is_trunkline() {
        let end = puller
            .answer(&reply, PATIENCE)
            .expect("the pull ends")
            .headers();
        assert!(
            end.starts_with("NATS/1.0 409 Leadership Change\r\n"),
            "{end}"
        );
    }
    eventually("the preferred one leads", || {
        require(cluster.consumer_leader("S", "C") == wanted, wanted)
    });
    client.ack(&first);
    if cluster.is_trunkline() {
        // The pull waits on at the new leader.
        client.until("CONSUMER.INFO.S.C", EMPTY, |info| info["num_waiting"] == 1);
        ledger.store(&cluster, 1);
        client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
            info["delivered"]["stream_seq"] == 2
        });
    } else {
        ledger.store(&cluster, 1);
        assert_eq!(sequences(&client.fetch("S", "C", 1)), [2]);
    }
    client.rejected("CONSUMER.LEADER.STEPDOWN.S.D", EMPTY, 10014);
}

fn the_catalog_leader_steps_down(launch: Launch) {
    const STEPDOWN: &str = "META.LEADER.STEPDOWN";
    let cluster = Cluster::start(launch, 3);
    let mut admin = cluster.admin();
    let old = cluster.catalog_leader();
    let _repeats = Repeats::allow();
    let answer = admin.must(STEPDOWN, EMPTY);
    let kind = "io.nats.jetstream.api.v1.meta_leader_stepdown_response";
    assert_eq!(answer, json!({"type": kind, "success": true}));
    eventually("another leads", || {
        require(cluster.catalog_leader() != old, old)
    });
    cluster.client().add_stream("S", json!({}));

    admin.must(STEPDOWN, cluster.preferring(old));
    eventually("the preferred one leads", || {
        require(cluster.catalog_leader() == old, old)
    });
    admin.rejected(STEPDOWN, json!({"placement": {"preferred": "x"}}), 10005);
    let nowhere = json!({"placement": {"tags": ["nowhere"]}});
    assert_eq!(
        admin.rejected(STEPDOWN, nowhere, 10005),
        "no replacement peer connected"
    );

    // Only the system account may ask.
    let mut client = cluster.client();
    let answer = client.try_api(STEPDOWN, &EMPTY, std::time::Duration::from_millis(500));
    assert!(!answer.is_ok_and(|answer| answer["success"] == true));
    assert_eq!(text(&client.must("STREAM.NAMES", EMPTY)["streams"][0]), "S");
    assert_eq!(cluster.catalog_leader(), old);
}

fn a_lame_duck_hands_over_before_it_ends(launch: Launch) {
    let mut cluster = Cluster::start_with(launch, 3, |_, member| {
        member.lines = "lame_duck_grace_period: 300s\nlame_duck_duration: 600s".to_owned();
    });
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    let duck = cluster.catalog_leader();
    cluster.hand_over("S", duck);
    // It has no reason to stay without a client.
    let mut resident = cluster[duck].client();
    let other = cluster.others(duck)[0];
    let mut client = cluster[other].client();
    let _repeats = Repeats::allow();
    cluster[duck].signal("USR2");
    let is_other = |name: &serde_json::Value| cluster.named(name).is_some_and(|at| at != duck);
    client.until("STREAM.INFO.S", EMPTY, |info| {
        is_other(&info["cluster"]["leader"])
    });
    eventually("another leads the catalog", || {
        let catalog = cluster[other].page("/jsz")["meta_cluster"].take();
        require(is_other(&catalog["leader"]), catalog)
    });
    let ack = resident.publish("S.ledger", &["Nats-Msg-Id: message-00000001"], "");
    assert_eq!(
        ack["duplicate"], true,
        "its clients are still served: {ack}"
    );
    cluster[duck].stop("KILL");
    ledger.store(&cluster, 10);
    ledger.verify_on(&cluster, &cluster.running());
}

/// As Kubernetes does it: the next server stops as soon as the one before is healthy.
fn a_rolling_restart_is_paced_by_healthz(launch: Launch) {
    let mut cluster = Cluster::start_with(launch, 3, |_, member| {
        member.lines = "lame_duck_grace_period: 100ms\nlame_duck_duration: 30s".to_owned();
    });
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    ledger.under_load(&mut cluster, |cluster, load| {
        for member in &mut cluster.members {
            member.stop("USR2");
            load.await_progress();
            member.start();
            member.await_health();
        }
    });
    ledger.verify(&cluster, 3);
}
