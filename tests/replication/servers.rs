//! What operators do with whole servers and accounts.

use super::advisories::Listener;
use super::client::{EMPTY, code, list};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::ledger::Ledger;
use serde_json::json;

on_both_brands!(
    a_dead_server_is_replaced_by_a_new_one,
    servers_are_removed_one_at_a_time,
    a_server_is_evacuated,
    an_account_is_purged,
    a_catalog_without_a_majority_is_rescued,
);

fn await_catalog_size(cluster: &Cluster, size: usize) {
    eventually("the catalog has the size", || {
        let catalog = cluster[cluster.catalog_leader()].page("/jsz")["meta_cluster"].take();
        require(catalog["cluster_size"] == size, catalog)
    });
}

fn a_dead_server_is_replaced_by_a_new_one(launch: Launch) {
    let mut cluster = Cluster::start(launch.clone(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 200);
    let _repeats = Repeats::allow();
    cluster[2].stop("KILL");
    cluster.add(launch).start();
    cluster.await_health();
    await_catalog_size(&cluster, 4);
    let mut system = Listener::new(&cluster, |index| cluster[index].admin(), 0);
    let mut admin = cluster.admin();
    let rejection = admin.rejected("SERVER.REMOVE", json!({"peer": "x"}), 10044);
    assert_eq!(rejection, "server is not a member of the cluster");
    let answer = admin.must("SERVER.REMOVE", json!({"peer": "s2"}));
    let kind = "io.nats.jetstream.api.v1.meta_server_remove_response";
    assert_eq!(answer, json!({"type": kind, "success": true}));
    await_catalog_size(&cluster, 3);
    assert_eq!(cluster.settled("S", 3), [0, 1, 3]);
    ledger.verify(&cluster, 3);

    // A server that runs announces its own removal.
    let leaving = if cluster.catalog_leader() == 1 { 3 } else { 1 };
    admin.must("SERVER.REMOVE", json!({"peer": cluster[leaving].name}));
    let event = system.expect("SERVER.REMOVED", "server_removed", None);
    assert_eq!(event["cluster"], "C", "{event}");
    cluster[leaving].stop("KILL");
    await_catalog_size(&cluster, 2);
    ledger.store(&cluster, 10);
    ledger.verify_on(&cluster, &cluster.running());
}

/// The second request comes while the first one is most likely not committed yet.
fn servers_are_removed_one_at_a_time(launch: Launch) {
    let mut cluster = Cluster::start(launch, 5);
    let leader = cluster.catalog_leader();
    let mut admin = cluster[leader].admin();
    let leaving = cluster.others(leader);
    let _repeats = Repeats::allow();
    for index in &leaving[..2] {
        cluster[*index].stop("KILL");
    }
    for index in &leaving[..2] {
        let peer = json!({"peer": cluster[*index].name});
        admin.begin("$JS.API.SERVER.REMOVE", &[], &peer.to_string());
    }
    let mut codes = [(); 2].map(|()| code(&admin.any_answer(PATIENCE).expect("an answer").json()));
    codes.sort_unstable();
    assert!(matches!(codes, [0, 0 | 10202]), "{codes:?}");
    await_catalog_size(&cluster, if codes[1] == 0 { 3 } else { 4 });
}

fn a_server_is_evacuated(launch: Launch) {
    let cluster = Cluster::start(launch, 4);
    let replicated = Ledger::begin(&cluster, "S", 100);
    let mut single = Ledger::new("ONE");
    cluster
        .client()
        .add_stream("ONE", json!({"num_replicas": 1}));
    single.store(&cluster, 100);
    let mut admin = cluster.admin();
    admin.rejected("SERVER.EVACUATE", json!({"peer": "x"}), 10044);
    let old = cluster.leader("ONE");
    let _repeats = Repeats::allow();
    let answer = admin.must("SERVER.EVACUATE", json!({"peer": cluster[old].name}));
    let kind = "io.nats.jetstream.api.v1.meta_server_evacuate_response";
    assert_eq!(answer, json!({"type": kind, "success": true}));
    for (name, ledger, replicas) in [("S", replicated, 3), ("ONE", single, 1)] {
        cluster.settled_where(name, |servers| {
            servers.len() == replicas && !servers.contains(&old)
        });
        ledger.verify(&cluster, replicas);
        cluster[old].await_no_replica(name);
    }
}

/// Follows "Removing a server" in the manual, twice. The three servers that stay must then survive
/// the loss of one more.
#[test]
fn a_cluster_shrinks_from_five_servers_to_three() {
    let mut cluster = Cluster::start(crate::trunkline(), 5);
    let mut streams = Vec::new();
    for (number, replicas) in [1, 1, 1, 1, 1, 3, 3, 3, 5].into_iter().enumerate() {
        let name = format!("S{number}");
        let mut ledger = Ledger::new(&name);
        (cluster.client()).add_stream(&name, json!({"num_replicas": replicas}));
        ledger.store(&cluster, 20);
        streams.push((ledger, replicas.min(3)));
    }

    let _repeats = Repeats::allow();
    let mut config = cluster.client().must("STREAM.INFO.S8", EMPTY)["config"].take();
    config["num_replicas"] = json!(3);
    cluster.client().must("STREAM.UPDATE.S8", config);
    for leaving in [4, 3] {
        let peer = json!({"peer": cluster[leaving].name});
        cluster.admin().must("SERVER.EVACUATE", peer.clone());
        eventually("the server has no streams", || {
            let count = cluster[leaving].page("/jsz")["streams"].take();
            require(count == 0, count)
        });
        cluster[leaving].stop("INT");
        cluster.catalog_leader();
        cluster.admin().must("SERVER.REMOVE", peer);
        await_catalog_size(&cluster, leaving);
    }
    for (ledger, replicas) in &streams {
        ledger.verify(&cluster, *replicas);
    }

    cluster[2].stop("KILL");
    cluster.catalog_leader();
    (cluster.client()).add_stream("NEW", json!({"num_replicas": 1}));
    for (ledger, _) in streams.iter_mut().filter(|(_, replicas)| *replicas == 3) {
        ledger.store(&cluster, 5);
    }
}

fn an_account_is_purged(launch: Launch) {
    let cluster = Cluster::start_with(launch, 3, |_, member| {
        member.accounts = r#"no_auth_user: b
            accounts {
              A { jetstream: enabled, users: [ { user: a, password: p } ] }
              B { jetstream: enabled, users: [ { user: b, password: p } ] }
              "$SYS" { users: [ { user: sys, password: p } ] }
            }"#
        .to_owned();
    });
    let spared = Ledger::begin(&cluster, "KEPT", 10);
    let mut client = cluster[0].login(json!({"user": "a", "pass": "p"}));
    for (name, replicas) in [("S", 3), ("ONE", 1)] {
        client.add_stream(name, json!({"num_replicas": replicas}));
        client.add_consumer(name, "C", json!({}));
        client.store(&format!("{name}.a"), &[], "purged");
    }
    client.rejected("STREAM.INFO.KEPT", EMPTY, 10059);
    assert_eq!(
        cluster.admin().must("ACCOUNT.PURGE.A", EMPTY)["initiated"],
        true
    );
    client.until("STREAM.NAMES", EMPTY, |names| {
        code(names) == 0 && list(&names["streams"]).is_empty()
    });
    for member in &cluster.members {
        member.await_no_replica("S");
        member.await_no_replica("ONE");
    }
    spared.verify(&cluster, 3);
    client.add_stream("S", json!({}));
    assert_eq!(client.store("S.a", &[], "new"), 1);
}

fn a_catalog_without_a_majority_is_rescued(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    cluster
        .client()
        .add_stream("ONE", json!({"num_replicas": 1}));
    let mut ledger = Ledger::new("ONE");
    ledger.store(&cluster, 10);
    let last = cluster.leader("ONE");
    let mut admin = cluster[last].admin();
    let rescue = json!({"quorum_needed": 1});
    let rejection = admin.rejected("META.RESCUE", rescue.clone(), 10224);
    assert!(
        rejection.starts_with("JetStream system rescue not applied: "),
        "{rejection}"
    );

    let dead = cluster.others(last);
    let _repeats = Repeats::allow();
    for index in &dead {
        cluster[*index].stop("KILL");
    }
    // A stream with a majority of its own needs no catalog.
    ledger.store(&cluster, 10);
    let mut system = Listener::new(&cluster, |index| cluster[index].admin(), last);
    let answer = admin.insist("META.RESCUE", rescue);
    assert_eq!(answer["server"], cluster[last].name, "{answer}");
    assert_eq!(
        (&answer["prev_quorum"], &answer["new_quorum"]),
        (&json!(2), &json!(1))
    );
    system.expect("SERVER.META_RESCUE", "meta_rescue", None);
    cluster.catalog_leader();
    for index in dead {
        let peer = json!({"peer": cluster[index].name});
        let answer = admin.try_api("SERVER.REMOVE", &peer, PATIENCE);
        assert_eq!(answer.as_ref().map(code), Ok(0), "{answer:?}");
    }
    await_catalog_size(&cluster, 1);
    cluster
        .client()
        .add_stream("NEW", json!({"num_replicas": 1}));
    ledger.verify(&cluster, 1);
}
