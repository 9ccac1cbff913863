//! Servers, disks and routes that are slow for a while cost no error and no election.

use super::calls::{self, Call, Kind};
use super::client::Client;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, Member, PATIENCE, eventually, require};
use crate::support::narrow_link::NarrowLink;
use crate::trunkline;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// It is well beyond the timers of a group, and leaves a busy machine room below `peer_timeout`.
const PAUSE: Duration = Duration::from_millis(2800);

/// The terms of all groups on a server, that of the catalog among them.
fn terms(cluster: &Cluster, server: usize) -> Vec<u64> {
    let term = |group: &Value| group["term"].as_u64().expect("a term");
    groups(cluster, server).iter().map(term).collect()
}

/// The Raft groups of a server, in the order of their names.
fn groups(cluster: &Cluster, server: usize) -> Vec<Value> {
    let accounts = ["/raftz", "/raftz?acc=$G"].map(|path| cluster[server].page(path));
    let mut all = std::collections::BTreeMap::new();
    let values = |map: &Value| map.as_object().cloned().unwrap_or_default();
    for (_, groups) in accounts.iter().flat_map(values) {
        all.extend(values(&groups));
    }
    all.into_values().collect()
}

/// A cluster with the stream `S`, its leader, and the terms so far.
struct Calm {
    cluster: Cluster,
    leader: usize,
    terms: Vec<u64>,
}

impl Calm {
    fn new(cluster: Cluster) -> Calm {
        cluster.client().add_stream("S", json!({}));
        cluster.settled("S", 3);
        let leader = cluster.leader("S");
        let terms = terms(&cluster, leader);
        assert_eq!(terms.len(), 2);
        Calm {
            cluster,
            leader,
            terms,
        }
    }

    #[track_caller]
    fn assert_undisturbed(&self) {
        assert_eq!(terms(&self.cluster, self.leader), self.terms);
        for member in &self.cluster.members {
            assert!(!member.log().contains("is down"), "{}", member.name);
        }
    }
}

fn publish(client: &mut Client, count: usize, body: &str) {
    for _ in 0..count {
        client.begin("S.a", &[], body);
    }
}

#[track_caller]
fn expect_acks(client: &mut Client, count: usize) {
    for _ in 0..count {
        let answer = client.any_answer(PATIENCE).expect("an answer").json();
        assert!(
            answer["error"].is_null() && answer["seq"].is_u64(),
            "{answer}"
        );
    }
}

fn is_write(call: &Call) -> bool {
    matches!(call.kind, Kind::Write | Kind::Flush)
}

/// Pauses the servers that `choose` finds from the leader, with publishes in flight.
fn outlast_a_pause(choose: impl Fn(&Cluster, usize) -> Vec<usize>) {
    let mut calm = Calm::new(Cluster::start(trunkline(), 3));
    let paused = choose(&calm.cluster, calm.leader);
    let mut client = calm.cluster[(calm.leader + 1) % 3].client();
    client.store("S.a", &[], "first");
    publish(&mut client, 50, "before");
    let began = Instant::now();
    for index in &paused {
        calm.cluster[*index].signal("STOP");
    }
    publish(&mut client, 50, "during");
    sleep(PAUSE.saturating_sub(began.elapsed()));
    for index in &paused {
        calm.cluster[*index].signal("CONT");
    }
    expect_acks(&mut client, 100);
    calm.assert_undisturbed();
}

#[test]
fn a_pause_of_the_leader_costs_nothing() {
    outlast_a_pause(|_, leader| vec![leader]);
}

#[test]
fn a_pause_of_both_followers_costs_nothing() {
    outlast_a_pause(Cluster::others);
}

#[test]
fn a_pause_of_all_servers_costs_nothing() {
    outlast_a_pause(|cluster, _| cluster.running());
}

#[test]
fn publishes_wait_as_long_as_a_raised_peer_timeout_forgives() {
    let mut calm = Calm::new(Cluster::start_with(trunkline(), 3, |_, member| {
        member.jetstream = Some("peer_timeout: 14".to_owned());
    }));
    let followers = calm.cluster.others(calm.leader);
    let mut client = calm.cluster[calm.leader].client();
    client.store("S.a", &[], "first");
    for index in &followers {
        calm.cluster[*index].signal("STOP");
    }
    publish(&mut client, 10, "during");
    sleep(Duration::from_secs(9));
    for index in &followers {
        calm.cluster[*index].signal("CONT");
    }
    expect_acks(&mut client, 10);
}

#[test]
fn a_server_that_resumes_does_not_log_the_others_as_down() {
    let mut cluster = Cluster::start_impatient(trunkline(), 3);
    let paused = (cluster.catalog_leader() + 1) % 3;
    let line = format!("{:?} is down", cluster[paused].name);
    let _repeats = Repeats::allow();
    cluster[paused].signal("STOP");
    for index in [1, 2].map(|step| (paused + step) % 3) {
        eventually("the others count it as down", || {
            let log = cluster[index].log();
            require(log.contains(&line), log)
        });
    }
    // Their next beats say so.
    sleep(Duration::from_millis(600));
    cluster[paused].signal("CONT");
    cluster.await_health();
    let log = cluster[paused].log();
    assert!(!log.contains("is down"), "{log}");
}

#[test]
fn a_server_that_stops_does_not_log_the_others_as_down() {
    let mut cluster = Cluster::start(trunkline(), 3);
    cluster[0].stop("TERM");
    let log = cluster[0].log();
    assert!(log.contains("Server Exiting"), "{log}");
    assert!(!log.contains("is down"), "{log}");
}

#[test]
fn a_stall_of_all_disks_costs_nothing() {
    let is_frozen = AtomicBool::new(false);
    calls::stall(
        |call| is_write(call) && is_frozen.load(SeqCst),
        || {
            let calm = Calm::new(Cluster::start(trunkline(), 3));
            let mut client = calm.cluster.client();
            is_frozen.store(true, SeqCst);
            for _ in 0..30 {
                publish(&mut client, 1, "during");
                sleep(Duration::from_millis(110));
            }
            is_frozen.store(false, SeqCst);
            expect_acks(&mut client, 30);
            calm.assert_undisturbed();
        },
    );
}

#[test]
fn a_leader_whose_disk_alone_stands_still_hands_over() {
    let store = OnceLock::<PathBuf>::new();
    let is_frozen = AtomicBool::new(true);
    let is_in_store = |call: &Call| store.get().is_some_and(|it| call.path.starts_with(it));
    calls::stall(
        |call| is_write(call) && is_in_store(call) && is_frozen.load(SeqCst),
        || {
            let calm = Calm::new(Cluster::start_impatient(trunkline(), 3));
            let cluster = &calm.cluster;
            let old = calm.leader;
            let mut client = cluster[(old + 1) % 3].client();
            store.get_or_init(|| cluster[old].store().to_owned());
            publish(&mut client, 1, "the followers store it");
            expect_acks(&mut client, 1);
            let _repeats = Repeats::allow();
            eventually("another server leads", || {
                let leader = cluster.leader("S");
                require(leader != old, leader)
            });
            is_frozen.store(false, SeqCst);
        },
    );
}

#[test]
fn expensive_narrow_routes_cost_nothing() {
    let mut cluster = Cluster::plan(trunkline(), 3);
    let links = [0, 1, 2].map(|index| NarrowLink::to(cluster[index].route_address()));
    for (member, link) in cluster.members.iter_mut().zip(&links) {
        member.routes = links.iter().map(|link| link.address).collect();
        let flags = ["--cluster_advertise", &link.address.to_string()];
        member.launch = member.launch.clone().flags(flags);
    }
    cluster.start_all();
    let calm = Calm::new(cluster);
    for link in &links {
        link.set_bytes_per_second(Some(30_000_000 / 8));
    }
    let mut client = calm.cluster[calm.leader].client();
    publish(&mut client, 160, &"x".repeat(125_000));
    expect_acks(&mut client, 160);
    calm.assert_undisturbed();
}

#[test]
fn a_silent_leader_is_replaced_after_the_peer_timeout() {
    let mut calm = Calm::new(Cluster::start(trunkline(), 3));
    let old = calm.leader;
    let began = Instant::now();
    calm.cluster[old].signal("STOP");
    eventually("another server leads", || {
        let replica = calm.cluster[(old + 1) % 3].replica("S");
        let leader = calm.cluster.named(&replica["cluster"]["leader"]);
        require(leader.is_some(), replica)
    });
    assert!(began.elapsed() > Duration::from_secs(3));
    calm.cluster[old].signal("CONT");
}

/// The votes wait for the disks for much longer than an attempt takes.
#[test]
fn expensive_a_start_on_slow_disks_takes_one_election_for_each_stream() {
    const STREAMS: usize = 20;
    let slow_since = OnceLock::<Instant>::new();
    let is_slow = AtomicBool::new(true);
    // The disks work for 50 ms in each 600 ms.
    let stands_still = || {
        let since = slow_since.get().filter(|_| is_slow.load(SeqCst));
        since.is_some_and(|since| since.elapsed().as_millis() % 600 >= 50)
    };
    calls::stall(
        |call| matches!(call.kind, Kind::Flush) && stands_still(),
        || {
            let mut cluster = Cluster::start(trunkline(), 3);
            let mut client = cluster.client();
            for number in 0..STREAMS {
                client.add_stream(&format!("S{number}"), json!({}));
                cluster.settled(&format!("S{number}"), 3);
            }
            let _repeats = Repeats::allow();
            let before = terms(&cluster, 0);
            let of_last = groups(&cluster, 2);
            // Otherwise the last two may elect leaders between one kill and the next.
            (0..3).for_each(|index| cluster[index].signal("STOP"));
            for member in &mut cluster.members {
                member.stop("KILL");
            }
            cluster.members.iter_mut().for_each(Member::start);
            slow_since.get_or_init(Instant::now);
            cluster.await_health();
            is_slow.store(false, SeqCst);
            let after = terms(&cluster, 0);
            assert_eq!(after.len(), STREAMS + 1);
            // A former leader campaigns first. If it starts while the two others elect, it may
            // split their vote once.
            let expected = |group: &Value| 1 + u64::from(group["state"] == "LEADER");
            let counts = after
                .iter()
                .zip(before)
                .map(|(after, before)| after - before);
            let counts: Vec<_> = counts.zip(of_last.iter().map(expected)).collect();
            let extra = counts.iter().map(|(held, most)| held.saturating_sub(*most));
            assert!(extra.sum::<u64>() <= 4, "{counts:?}");
        },
    );
}

#[test]
fn the_console_names_a_server_that_does_not_answer() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let await_silent = |cluster: &Cluster, names: &[&str]| {
        eventually(&format!("the silent servers are {names:?}"), || {
            let page = cluster[0].page("/dashboard/list?of=servers");
            let is_counted = page["silent"] == names.len() && page["total"] == 3 - names.len();
            require(is_counted && page["silent_servers"] == json!(names), page)
        });
    };
    await_silent(&cluster, &[]);
    cluster[2].signal("STOP");
    await_silent(&cluster, &["s2"]);
    cluster[2].signal("CONT");
    await_silent(&cluster, &[]);
}
