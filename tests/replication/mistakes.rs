//! Mistakes of operators. Each gets a warning in a log, and no data is deleted.

use super::files;
use super::repeats::Repeats;
use crate::support::Folder;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::ledger::Ledger;
use crate::{nats_server, trunkline};
use serde_json::json;

/// Waits until a Trunkline has logged a warning or an error with one of these texts.
#[track_caller]
pub(super) fn await_warning(clusters: &[&Cluster], texts: &[&str]) {
    eventually(&format!("a log warns of {texts:?}"), || {
        let members = clusters.iter().flat_map(|cluster| &cluster.members);
        let ours = members.filter(|member| member.launch.is_trunkline());
        let logs: String = ours.map(|member| member.log()).collect();
        let is_warning = |line: &&str| line.contains("[WRN]") || line.contains("[ERR]");
        let warnings = logs
            .lines()
            .filter(is_warning)
            .collect::<Vec<_>>()
            .join("\n");
        require(texts.iter().any(|text| warnings.contains(text)), warnings)
    });
}

/// Both have the same cluster name, and a stream `S` of their own.
#[test]
fn expensive_two_clusters_are_routed_together() {
    let mut one = Cluster::start(trunkline(), 3);
    let mut other = Cluster::start_with(trunkline(), 3, |index, member| {
        member.name = format!("t{index}");
    });
    let of_one = [("S", 10), ("ONE", 20)].map(|(name, count)| Ledger::begin(&one, name, count));
    let of_other = [("S", 30), ("TWO", 40)].map(|(name, count)| Ledger::begin(&other, name, count));
    let _repeats = Repeats::allow();
    other[0].stop("INT");
    other[0].routes.push(one[0].route_address());
    other[0].start();
    await_warning(&[&one, &other], &["belongs to another"]);

    other.stop_all("INT");
    one.stop_all("INT");
    other[0].routes.pop();
    for (cluster, ledgers) in [(&mut one, of_one), (&mut other, of_other)] {
        cluster.start_all();
        ledgers.iter().for_each(|ledger| ledger.verify(cluster, 3));
        let catalog = cluster[0].page("/jsz")["meta_cluster"].take();
        assert_eq!(catalog["cluster_size"], 3, "{catalog}");
    }
}

/// The second one has an empty store. It must not count as the replacement of the first.
#[test]
fn two_servers_have_one_name() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut replicated = Ledger::begin(&cluster, "S", 20);
    cluster
        .client()
        .add_stream("ONE", json!({"num_replicas": 1}));
    let mut single = Ledger::new("ONE");
    single.store(&cluster, 20);
    let name = cluster[cluster.leader("ONE")].name.clone();
    let twin = cluster.add(trunkline());
    twin.name = name;
    twin.start();
    await_warning(
        &[&cluster],
        &["duplicate name", "same name", "Duplicate Server Name"],
    );
    replicated.store(&cluster, 20);

    let _repeats = Repeats::allow();
    cluster[3].stop("INT");
    cluster.await_health();
    single.store(&cluster, 20);
    single.verify(&cluster, 1);
    replicated.verify(&cluster, 3);
}

/// A machine is cloned to get a fourth server.
#[test]
fn a_store_is_copied_to_another_server() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 20);
    ledger.verify(&cluster, 3);
    let _repeats = Repeats::allow();
    cluster[2].stop("INT");
    cluster.add(trunkline());
    files::copy(cluster[2].store(), cluster[3].store());
    cluster[2].start();
    cluster.await_health();
    let texts = ["store id", "same store", "copy", "copied"];
    match cluster[3].try_start() {
        Ok(()) => {
            await_warning(&[&cluster], &texts);
            ledger.store(&cluster, 20);
            cluster[3].stop("INT");
        }
        Err(log) => assert!(texts.iter().any(|text| log.contains(text)), "{log}"),
    }
    assert!(files::contains(cluster[3].store(), "message-00000020"));
    ledger.store(&cluster, 20);
    assert_eq!(cluster.settled("S", 3), [0, 1, 2]);
    ledger.verify(&cluster, 3);
}

/// The old store knows nothing of a stream, and of messages that its server has confirmed.
#[test]
fn an_old_store_is_put_back() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut old = Ledger::begin(&cluster, "OLD", 20);
    let backup = Folder::create().expect("a folder");
    let _repeats = Repeats::allow();
    cluster[2].stop("INT");
    files::copy(cluster[2].store(), backup.path());
    cluster.start_all();
    let mut new = Ledger::begin(&cluster, "NEW", 20);
    old.store(&cluster, 200);
    old.verify(&cluster, 3);
    new.verify(&cluster, 3);

    cluster[2].stop("INT");
    files::copy(backup.path(), cluster[2].store());
    cluster.start_all();
    old.verify(&cluster, 3);
    new.verify(&cluster, 3);
    await_warning(
        &[&cluster],
        &["older", "earlier state", "backup", "has lost"],
    );
    cluster[0].stop("KILL");
    for ledger in [&mut old, &mut new] {
        ledger.store(&cluster, 20);
        ledger.verify_on(&cluster, &[1, 2]);
    }
}

#[test]
fn a_nats_server_with_jetstream_joins() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 20);
    cluster.add(nats_server()).start();
    await_warning(&[&cluster], &["nats-server"]);
    ledger.store(&cluster, 20);
    let _repeats = Repeats::allow();
    cluster[3].stop("KILL");
    cluster.await_health();
    ledger.verify(&cluster, 3);
}

/// The first server has a stream from its time as a single server.
#[test]
fn no_catalog_is_founded_beside_a_nats_server_with_jetstream() {
    let mut cluster = Cluster::plan(trunkline(), 3);
    let routes = std::mem::take(&mut cluster[0].routes);
    cluster[0].start();
    cluster.client().add_stream("S", json!({"num_replicas": 1}));
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 20);
    let _repeats = Repeats::allow();
    cluster[0].stop("INT");
    cluster[0].routes = routes;
    cluster[2].launch = nats_server();
    cluster[2].start();
    cluster[0].start();
    await_warning(&[&cluster], &["nats-server"]);
    assert_ne!(cluster[0].page("/healthz")["status"], "ok");

    cluster[2].stop("KILL");
    files::wipe(cluster[2].store());
    cluster[2].launch = trunkline();
    cluster.start_all();
    ledger.verify(&cluster, 1);
}
