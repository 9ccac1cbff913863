//! The frames of streams travel on links of their own, from shard to shard.

use super::client::Client;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, Member, PATIENCE, eventually, require};
use crate::support::narrow_link::NarrowLink;
use crate::support::{Certificates, Launch, http};
use rcgen::CertificateParams;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use serde_json::json;
use std::time::{Duration, Instant};

/// The values of `trunkline_replica_NAME` on the shards of a server.
fn by_shard(member: &Member, name: &str) -> Vec<f64> {
    let page = http::get(member.server().monitor(), "/metrics").expect("the monitor answers");
    let text = page.text();
    let start = format!("trunkline_replica_{name}{{");
    let lines = text.lines().filter(|line| line.starts_with(&start));
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok());
    values.collect()
}

fn sum(cluster: &Cluster, name: &str) -> f64 {
    let running = cluster.running().into_iter();
    running.flat_map(|it| by_shard(&cluster[it], name)).sum()
}

/// Stores messages until each stream has had a round in which all frames went straight to their
/// shards.
fn await_direct_frames(cluster: &Cluster, streams: &[&str]) {
    let mut client = cluster.client();
    let detours =
        || sum(cluster, "frames_routed_total") + sum(cluster, "link_frames_passed_on_total");
    eventually("no frame takes a detour", || {
        let before = (detours(), sum(cluster, "link_frames_received_total"));
        for stream in streams {
            for size in [10, 5000, 300_000] {
                client.store(&format!("{stream}.a"), &[], &"x".repeat(size));
            }
        }
        let after = (detours(), sum(cluster, "link_frames_received_total"));
        require(
            after.0 <= before.0 && after.1 > before.1,
            format!("{before:?} {after:?}"),
        )
    });
}

fn add_streams(cluster: &Cluster, streams: &[&str]) {
    for stream in streams {
        cluster.client().add_stream(stream, json!({}));
        cluster.settled(stream, 3);
    }
}

fn behind_proxies() -> (Cluster, [NarrowLink; 3]) {
    let mut cluster = Cluster::plan(Launch::trunkline(1), 3);
    let proxies = [0, 1, 2].map(|index| NarrowLink::to(cluster[index].route_address()));
    for (member, proxy) in cluster.members.iter_mut().zip(&proxies) {
        member.routes = proxies.iter().map(|proxy| proxy.address).collect();
        let flags = ["--cluster_advertise", &proxy.address.to_string()];
        member.launch = member.launch.clone().flags(flags);
    }
    cluster.start_all();
    (cluster, proxies)
}

#[test]
fn expensive_each_shard_has_its_links_which_are_no_routes_and_end_with_them() {
    let mut cluster = Cluster::start(Launch::trunkline(2), 3);
    assert_eq!(by_shard(&cluster[0], "links"), [0.0, 0.0]);
    add_streams(&cluster, &["A", "B"]);
    await_direct_frames(&cluster, &["A", "B"]);
    for member in &cluster.members {
        let links = by_shard(member, "links");
        assert!(links.iter().all(|it| (1.0..=2.0).contains(it)), "{links:?}");
        eventually("only routes count as routes", || {
            let page = member.page("/routez");
            require(page["num_routes"] == 8, page)
        });
    }
    assert!(sum(&cluster, "link_frames_passed_on_total") < 1.0);

    let _repeats = Repeats::allow();
    cluster[1].stop("KILL");
    cluster[2].stop("KILL");
    eventually("the links have ended", || {
        let links = sum(&cluster, "links");
        require(links < 1.0, links)
    });
    cluster.start_all();
    for stream in ["A", "B"] {
        cluster.settled(stream, 3);
    }
    await_direct_frames(&cluster, &["A", "B"]);
}

#[test]
fn frames_find_their_shards_on_servers_with_other_numbers_of_shards() {
    let cluster = Cluster::start_with(Launch::trunkline(1), 3, |index, member| {
        member.launch = Launch::trunkline([1, 2, 3][index]);
    });
    let streams = ["A", "B", "C", "D"];
    add_streams(&cluster, &streams);
    // Stream D is on the shards 0, 1 and 0, and stream C on 0, 0 and 2.
    for stream in ["C", "D"] {
        cluster.hand_over(stream, 0);
    }
    await_direct_frames(&cluster, &streams);
    assert!(sum(&cluster, "link_frames_passed_on_total") > 0.0);
}

#[test]
fn links_have_the_login_tls_and_compression_of_the_routes() {
    let certificates = Certificates::create();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    certificates.issue("server", &params);
    let cluster = Cluster::start_with(Launch::trunkline(2), 3, |_, member| {
        let url = |route| format!("nats://route:secret@{route}");
        let urls: Vec<String> = member.routes.drain(..).map(url).collect();
        member.lines = format!(
            "cluster {{\nname: C\nlisten: \"{}\"\nroutes: {urls:?}\ncompression: s2_fast\n\
             authorization {{ user: route, password: secret }}\n{}\n}}",
            member.route_address(),
            certificates.block("timeout: 20"),
        );
    });
    add_streams(&cluster, &["A"]);
    await_direct_frames(&cluster, &["A"]);
}

#[test]
fn expensive_a_small_stream_is_served_beside_a_flood_on_a_narrow_link() {
    let (cluster, proxies) = behind_proxies();
    add_streams(&cluster, &["BIG", "SMALL"]);
    for stream in ["BIG", "SMALL"] {
        cluster.hand_over(stream, 0);
    }
    for proxy in &proxies {
        proxy.set_bytes_per_second(Some(2_500_000));
    }
    await_direct_frames(&cluster, &["SMALL"]);

    let mut flood = cluster[0].client();
    let mut client = cluster[0].client();
    let body = "x".repeat(125_000);
    for _ in 0..64 {
        flood.begin("BIG.a", &[], &body);
    }
    // The flood takes three seconds or more. On one queue, these would wait for most of it.
    let began = Instant::now();
    for _ in 0..4 {
        client.store("SMALL.a", &[], "small");
    }
    assert!(
        began.elapsed() < Duration::from_secs(2),
        "{:?}",
        began.elapsed()
    );
    for _ in 0..64 {
        let ack = flood.any_answer(PATIENCE).expect("an answer").json();
        assert!(ack["error"].is_null(), "{ack}");
    }
}

/// A client of the leader of the stream `S`, whose followers each get so many bytes a second.
fn narrowed(bytes_per_second: u32) -> (Cluster, [NarrowLink; 3], Client) {
    let (cluster, proxies) = behind_proxies();
    add_streams(&cluster, &["S"]);
    await_direct_frames(&cluster, &["S"]);
    let client = cluster[cluster.leader("S")].client();
    for proxy in &proxies {
        proxy.set_bytes_per_second(Some(bytes_per_second));
    }
    (cluster, proxies, client)
}

#[test]
fn a_burst_on_a_narrow_link_is_acknowledged_steadily() {
    let (_cluster, _proxies, mut client) = narrowed(1_500_000);
    let body = "x".repeat(100_000);
    for _ in 0..40 {
        client.begin("S.a", &[], &body);
    }
    let times = [(); 40].map(|()| {
        let ack = client.any_answer(PATIENCE).expect("an answer").json();
        assert!(ack["error"].is_null(), "{ack}");
        Instant::now()
    });
    // Two messages make an entry, which takes 130 ms or more.
    let is_pause = |pair: &&[Instant]| pair[1] - pair[0] > Duration::from_millis(30);
    let pauses = times.windows(2).filter(is_pause).count();
    assert!(pauses >= 8, "{pauses}");
}

#[test]
fn a_message_that_a_narrow_link_carries_for_long_gets_no_error() {
    // This is one part of an entry, so only the link knows of its progress.
    let (mut cluster, proxies, mut client) = narrowed(25_000);
    // Two followers may share the queue of one proxy, which leaves each without a byte for so long
    // that it rightly takes the leader for dead. Bytes for a dead follower fill that queue too.
    let leader = cluster.leader("S");
    cluster[(leader + 1) % 3].stop("KILL");
    eventually("the leader has no link to the dead follower", || {
        let routes = cluster[leader].page("/routez")["num_routes"].clone();
        let links = by_shard(&cluster[leader], "links");
        require(routes == 4 && links == [1.0], format!("{routes} {links:?}"))
    });
    client.begin("S.a", &[], &"x".repeat(250_000));
    let ack = client.any_answer(2 * PATIENCE).expect("an answer").json();
    assert!(ack["error"].is_null(), "{ack}");
    for proxy in &proxies {
        proxy.set_bytes_per_second(None);
    }
}

#[test]
fn a_link_that_the_network_has_forgotten_is_replaced() {
    let (cluster, proxies) = behind_proxies();
    for member in &cluster.members {
        eventually("all routes are there", || {
            let page = member.page("/routez");
            require(page["num_routes"] == 8, page)
        });
    }
    let routes = proxies.each_ref().map(NarrowLink::connections);
    add_streams(&cluster, &["S"]);
    await_direct_frames(&cluster, &["S"]);
    let leader = &cluster[cluster.leader("S")];
    for (proxy, kept) in proxies.iter().zip(routes) {
        proxy.forget_all_but(kept);
    }
    let mut client = leader.client();
    client.begin("S.a", &[], "");
    eventually("the leader gives up its links", || {
        let log = leader.log();
        require(log.matches("Replica link closed").count() >= 1, log)
    });
    let _repeats = Repeats::allow();
    cluster.settled("S", 3);
    await_direct_frames(&cluster, &["S"]);
}

#[test]
fn the_metrics_show_the_memory_of_replication_and_its_limit() {
    let mut cluster = Cluster::start(Launch::trunkline(1), 3);
    add_streams(&cluster, &["S"]);
    let leader = cluster.leader("S");
    let mut client = cluster[leader].client();
    for index in cluster.others(leader) {
        cluster[index].signal("STOP");
    }
    client.begin("S.a", &[], &"x".repeat(500_000));
    eventually("the uncommitted message counts", || {
        let [used, limit] =
            ["memory_bytes", "memory_max_bytes"].map(|it| by_shard(&cluster[leader], it)[0]);
        require((500_000.0..limit).contains(&used), used)
    });
    for index in cluster.others(leader) {
        cluster[index].signal("CONT");
    }
}
