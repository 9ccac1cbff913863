//! What a server says on a link, and what it shows of its cluster.

use crate::links::mesh::{Config, LONG, QUIET, next_info, page, poll, say};
use crate::support::peer::{Peer, info_line};
use crate::support::{Launch, Server};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

fn start(launch: Launch, name: &str, cluster: &str, seeds: &[&Server]) -> Server {
    let config = Config::cluster(cluster).text(name, seeds);
    let started = launch.flags(["-m", "-1"]).config_line(&config).start();
    started.expect("the server starts")
}

fn reload(server: &Server, cluster: &str) {
    let config = Config::cluster(cluster).text("s", &[]);
    assert_eq!(server.reload(&config), Ok(true));
}

/// The lines of interest before a marker that follows all changes so far.
fn interest(server: &Server, peer: &mut Peer) -> Vec<String> {
    let mut client = server.join(QUIET);
    let marker = format!("marker.{}", client.local_address().expect("a port").port());
    client.subscribe(&marker);
    let next = || Some(peer.line()).filter(|line| !line.ends_with(&marker));
    let mut lines: Vec<_> = std::iter::from_fn(next).collect();
    lines.extend(peer.tell(""));
    lines.retain(|line| {
        !line.contains(" marker.") && !line.contains(" $G $") && !line.contains("_R_.")
    });
    lines
}

fn equal_subscriptions_are_announced_once(launch: Launch) {
    let server = start(launch, "s", "", &[]);
    let mut peer = Peer::new(server.route_port(), "P");
    peer.tell("");
    let mut clients = [(); 4].map(|()| server.join(QUIET));
    let mut tell_all = |line: fn(usize) -> String| {
        for (number, client) in (0..100).flat_map(|number| (0..4).map(move |at| (number, at))) {
            say(&mut clients[client], &line(number));
            clients[client].sync().expect("the server answers");
        }
    };
    tell_all(|number| format!("SUB a {number}\r\n"));
    assert_eq!(interest(&server, &mut peer), ["RS+ $G a"]);
    tell_all(|number| format!("UNSUB {}\r\n", number + 1));
    assert_eq!(interest(&server, &mut peer), [""; 0]);
}

fn new_permissions_announce_only_what_is_new(launch: Launch) {
    let imports = |more| format!(r#"permissions {{ import: [a, b, "marker.*"{more}] }}"#);
    let exports = |more| format!(r#","export":{{"allow":["a","marker.*"{more}]}}"#);
    let server = start(launch, "s", &imports(""), &[]);
    let mut client = server.join(QUIET);
    ["a", "b", "c"].iter().for_each(|one| client.subscribe(one));
    let mut peer = Peer::with(server.route_port(), "P", &exports(""));
    peer.tell("");
    let lines = peer.tell(&info_line("P", &exports(r#","b","c""#)));
    assert_eq!(lines, ["RS+ $G b"]);
    reload(&server, &imports(", c"));
    assert_eq!(interest(&server, &mut peer), ["RS+ $G c"]);
}

#[test]
fn a_reload_withdraws_the_interest_of_an_unfinished_list() {
    let denied = r#"permissions { import { deny: "x.>" } }"#;
    let server = start(Launch::trunkline(2), "s", denied, &[]);
    let mut client = server.join(QUIET);
    let padding = "p".repeat(2000);
    let lines: String = (0..8000)
        .map(|number| format!("SUB x.{number}.{padding} {number}\r\n"))
        .collect();
    say(&mut client, &lines);
    client.sync().expect("the server answers");
    let mut peer = Peer::new(server.route_port(), "P");
    peer.tell("");

    // The list is larger than the sockets' buffers, so it stalls after the peer's first read.
    reload(&server, "");
    let mut lines = vec![peer.line()];
    reload(&server, denied);
    lines.extend(peer.tell(""));

    let mut announced = BTreeSet::new();
    for line in &lines {
        if let Some(subject) = line.strip_prefix("RS+ $G x.") {
            announced.insert(subject);
        } else if let Some(subject) = line.strip_prefix("RS- $G x.") {
            announced.remove(subject);
        }
    }
    assert!(lines[0].starts_with("RS+ $G x."));
    assert_eq!(announced.len(), 0);
}

fn a_narrower_export_ends_the_interest_of_other_servers(launch: Launch) {
    let server = start(launch, "s", "permissions { export: [a, b] }", &[]);
    let mut peer = Peer::new(server.route_port(), "P");
    peer.tell("RS+ $G a\r\nRS+ $G b\r\nRS+ $G b q 2\r\n");
    let subjects = || page(&server, "/routez?subs=1")["routes"][0]["subscriptions_list"].take();
    assert_eq!(subjects().as_array().map(Vec::len), Some(3));
    reload(&server, "permissions { export: [a] }");
    assert!(poll(|| subjects() == serde_json::json!(["a"])));
}

fn the_subscriptions_of_other_servers_are_counted(launch: Launch) {
    let server = start(launch, "s", "", &[]);
    let mut peer = Peer::new(server.route_port(), "P");
    peer.tell("");
    let counts = || {
        let fields = [
            ("/varz", "subscriptions"),
            ("/subsz", "num_subscriptions"),
            ("/subsz?acc=$G", "num_subscriptions"),
        ];
        fields.map(|(path, field)| page(&server, path)[field].as_u64().expect("a count"))
    };
    let before = counts();
    peer.tell("RS+ $G a\r\nRS+ $G b\r\nRS+ $G c\r\nRS+ $G b q 5\r\nRS- $G c\r\n");
    assert!(
        poll(|| counts() == before.map(|count| count + 3)),
        "{:?}",
        counts()
    );
    drop(peer);
    assert!(poll(|| counts() == before));
}

fn a_new_link_is_not_pinged_at_once(launch: Launch) {
    let server = start(launch, "s", "", &[]);
    let began = Instant::now();
    let mut peer = Peer::new(server.route_port(), "P");
    peer.0.leave_pings().patience(LONG);
    while peer.line() != "PING" {}
    assert!(began.elapsed() >= Duration::from_millis(900));
}

fn the_dialled_server_logs_a_conflict_of_names(launch: Launch) {
    let dialled = start(launch.clone(), "s", "compression: s2_fast", &[]);
    let twin = start(launch.clone(), "s", "", &[&dialled]);
    assert!(dialled.logs_within("has a duplicate name", LONG));
    drop(twin);
    let _stranger = start(launch, "t", "name: other", &[&dialled]);
    assert!(dialled.logs_within("does not match", LONG));
}

fn a_cluster_without_a_port_has_its_name(launch: Launch) {
    let mappings = r#"mappings { a: [
        { destination: here, weight: 100%, cluster: east }
        { destination: elsewhere, weight: 100% }
    ] }"#;
    let launch = launch.config_line(mappings);
    let in_file = launch.clone().config_line("cluster { name: east }");
    for launch in [in_file, launch.flags(["--cluster_name", "east"])] {
        let server = launch.start().expect("the server starts");
        assert_eq!(next_info(&mut server.connect())["cluster"], "east");
        let mut client = server.join(QUIET);
        client.subscribe("*");
        client.publish("a", b"");
        assert_eq!(client.message().expect("the message").subject, "here");
    }
}

fn negative_numbers_mean_none(launch: Launch) {
    let server = start(launch, "s", "connect_retries: -1, pool_size: -2", &[]);
    let greeting = next_info(
        &mut crate::support::RawClient::connect(server.route_port()).expect("it listens"),
    );
    assert!(
        greeting["route_pool_size"]
            .as_i64()
            .is_none_or(|size| size <= 0)
    );
}

on_both_servers!(
    equal_subscriptions_are_announced_once,
    new_permissions_announce_only_what_is_new,
    a_narrower_export_ends_the_interest_of_other_servers,
    the_subscriptions_of_other_servers_are_counted,
    a_new_link_is_not_pinged_at_once,
    the_dialled_server_logs_a_conflict_of_names,
    a_cluster_without_a_port_has_its_name,
    negative_numbers_mean_none,
);
