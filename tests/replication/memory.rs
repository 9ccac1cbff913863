//! All groups of a server stay within `memory_limit`, and publishers wait instead of failing.

use super::calls::{self, Call, Kind};
use super::client::{Client, EMPTY, code};
use super::repeats::Repeats;
use crate::support::cluster::Cluster;
use crate::trunkline;
use serde_json::json;
use std::path::PathBuf;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

const LIMIT_MB: u64 = 128;

/// The stores whose disks stand still.
#[derive(Default)]
struct Frozen(Mutex<Vec<PathBuf>>);

impl Frozen {
    fn with(test: impl FnOnce(&Frozen) + Send) {
        let frozen = Frozen::default();
        let must_wait = |call: &Call| {
            let stores = frozen.0.lock().expect("no test has failed");
            matches!(call.kind, Kind::Write | Kind::Flush)
                && stores.iter().any(|store| call.path.starts_with(store))
        };
        calls::stall(must_wait, || test(&frozen));
    }

    fn set(&self, stores: Vec<PathBuf>) {
        *self.0.lock().expect("no test has failed") = stores;
    }
}

fn start(streams: usize) -> Cluster {
    start_with_limit(streams, LIMIT_MB)
}

fn start_with_limit(streams: usize, limit_mb: u64) -> Cluster {
    let cluster = Cluster::start_with(trunkline(), 3, |_, member| {
        member.lines = format!("memory_limit: {limit_mb}MB");
    });
    let mut client = cluster.client();
    for number in 0..streams {
        client.add_stream(&format!("S{number}"), json!({"max_bytes": 1 << 20}));
    }
    cluster
}

fn begin(client: &mut Client, stream: usize, count: usize) {
    let subject = format!("S{stream}.a");
    let body = "x".repeat(32 << 10);
    for _ in 0..count {
        client.begin(&subject, &[], &body);
    }
}

fn await_acks(client: &mut Client, count: usize) {
    for _ in 0..count {
        let answer = client.any_answer(client.patience());
        let ack = answer.expect("each message gets an answer").json();
        assert_eq!(code(&ack), 0, "{ack}");
    }
}

fn assert_within_limit(cluster: &Cluster) {
    for member in &cluster.members {
        let peak = member.server().memory_kib("VmHWM").expect("it runs");
        assert!(peak >> 10 <= LIMIT_MB, "{}: {peak} KiB", member.name);
    }
}

#[test]
fn expensive_a_follower_with_a_frozen_disk_costs_no_memory() {
    Frozen::with(|frozen| {
        let cluster = start(8);
        for name in (0..8).map(|number| format!("S{number}")) {
            cluster.settled(&name, 3);
            if cluster.leader(&name) != 0 {
                cluster.hand_over(&name, 0);
            }
        }
        let mut client = cluster[0].client();
        frozen.set(vec![cluster[2].store().to_owned()]);
        for round in 0..96 {
            begin(&mut client, round % 8, 32);
            await_acks(&mut client, 32);
        }
        frozen.set(Vec::new());
        cluster.await_health();
        assert_within_limit(&cluster);
    });
}

#[test]
fn expensive_a_publisher_on_another_server_waits_for_the_disks() {
    Frozen::with(|frozen| {
        let cluster = start(1);
        cluster.settled("S0", 3);
        let mut client = cluster[cluster.others(cluster.leader("S0"))[0]].client();
        let stores = cluster.members.iter().map(|it| it.store().to_owned());
        frozen.set(stores.collect());
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_secs(2));
                frozen.set(Vec::new());
            });
            begin(&mut client, 0, 1500);
        });
        await_acks(&mut client, 1500);
        assert_within_limit(&cluster);
    });
}

#[test]
fn expensive_a_crowd_on_many_streams_gets_no_error() {
    let cluster = start(40);
    let mut clients: Vec<Client> = (0..90).map(|it| cluster[it % 3].client()).collect();
    thread::scope(|scope| {
        for (number, client) in clients.iter_mut().enumerate() {
            scope.spawn(move || {
                for _ in 0..5 {
                    begin(client, number % 40, 4);
                    await_acks(client, 4);
                }
            });
        }
    });
    assert_within_limit(&cluster);
}

#[test]
fn expensive_a_thousand_publishers_stay_within_the_limit() {
    let cluster = start_with_limit(200, 256);
    let mut clients: Vec<Client> = (0..1000).map(|_| cluster[0].client()).collect();
    for round in 0..12 {
        for (number, client) in clients.iter_mut().enumerate() {
            // Some of so many may be refused.
            assert!(round == 0 || client.any_answer(client.patience()).is_some());
            begin(client, number % 200, if round == 0 { 4 } else { 1 });
        }
    }
    for member in &cluster.members {
        // Without the program's own pages, of which the build of the tests has many more.
        let kib = |name| member.server().memory_kib(name).expect("it runs");
        let peak = kib("VmHWM") - kib("RssFile");
        println!("{}: {peak} KiB", member.name);
        assert!(peak >> 10 <= 230, "{}: {peak} KiB", member.name);
    }
}

#[test]
fn consumers_that_were_admitted_work_in_full_after_a_failover() {
    const STREAMS: usize = 6;
    let mut cluster = start_with_limit(STREAMS, 80);
    let mut client = cluster.client();
    let mut is_admitted = |number: &usize| {
        let stream = format!("S{}", number % STREAMS);
        let name = format!("C{number}");
        let config = json!({"durable_name": name, "ack_policy": "explicit"});
        let body = json!({"stream_name": stream, "config": config});
        code(&client.api(&format!("CONSUMER.CREATE.{stream}.{name}"), body)) == 0
    };
    // 5 MiB for all streams, whoever leads them.
    let admitted = (0..5000).take_while(&mut is_admitted).count();
    assert!((900..1500).contains(&admitted), "{admitted}");

    let leader = cluster.leader("S0");
    cluster[leader].stop("KILL");
    let mut client = cluster[cluster.others(leader)[0]].client();
    let _repeats = Repeats::allow();
    for _ in 0..100 {
        client.store("S0.a", &[], "job");
    }
    assert_eq!(client.fetch("S0", "C0", 100).len(), 100);
}

#[test]
fn a_server_without_space_for_new_streams_takes_its_replicas_back() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("M", json!({"storage": "memory"}));
    client.store("M.a", &[], "kept");
    let follower = cluster.others(cluster.leader("M"))[0];
    cluster[follower].stop("KILL");
    cluster[follower].jetstream = Some("max_asset_memory: 1".to_owned());
    cluster.start_all();
    cluster[follower].await_replica("M", 1);
}

#[test]
fn an_account_with_many_streams_counts_a_new_consumer_at_once() {
    let cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    let names = Vec::from_iter((0..20).map(|it| format!("S{it}")));
    for name in &names {
        client.add_stream(name, json!({}));
    }
    for (before, name) in names.iter().enumerate() {
        client.add_consumer(name, "C", json!({}));
        assert_eq!(client.must("INFO", EMPTY)["consumers"], before + 1);
    }
}
