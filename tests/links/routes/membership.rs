//! How servers find each other, agree, leave and come back.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{
    Config, LONG, Mesh, PAIRS, QUIET, TRIOS, links, next_info, page, poll, received, say, user,
};
use crate::support::peer::{Peer, connect_line, info_line};
use crate::support::websocket::WebSocket;
use crate::support::{RawClient, Server};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

fn numbers(server: &Server) -> BTreeSet<u64> {
    links(server)
        .iter()
        .filter_map(|link| link["rid"].as_u64())
        .collect()
}

/// Reads `INFO`s until one names exactly these servers.
fn await_urls(client: &mut RawClient, servers: &[&Server]) {
    let wanted: BTreeSet<_> = servers
        .iter()
        .map(|one| one.address().to_string())
        .collect();
    let urls =
        |info: Value| serde_json::from_value(info["connect_urls"].clone()).unwrap_or_default();
    while wanted != urls(next_info(client)) {}
}

#[test]
fn expensive_six_servers_that_know_one_seed_make_a_full_mesh() {
    let mixed = [
        NatsServer,
        Trunkline(1),
        NatsServer,
        Trunkline(2),
        Trunkline(1),
        NatsServer,
    ];
    let mut turned = mixed;
    turned.rotate_left(1);
    for kinds in [[Trunkline(1); 6], mixed, turned] {
        Mesh::new(&kinds, Config::default()).settle(QUIET);
    }
}

#[test]
fn expensive_servers_that_all_dial_each_other_keep_one_link_in_each_slot() {
    for kinds in TRIOS {
        let mut mesh = Mesh::default();
        for (index, kind) in kinds.into_iter().enumerate() {
            mesh.push(
                kind,
                kind.start(&format!("s{index}"), Config::default(), &[]),
            );
        }
        // The list has the server's own address, too.
        let all: Vec<_> = mesh.servers.iter().collect();
        for (index, server) in all.iter().enumerate() {
            server.write_config(&Config::default().text(&format!("s{index}"), &all));
        }
        std::thread::scope(|scope| {
            for server in &all {
                scope.spawn(|| server.signal("HUP").expect("the server runs"));
            }
        });
        let mut last = Vec::new();
        assert!(
            poll(|| {
                mesh.await_links(4);
                std::thread::sleep(Duration::from_millis(1500));
                let now: Vec<_> = mesh.servers.iter().map(numbers).collect();
                std::mem::replace(&mut last, now) == last
            }),
            "the links keep changing"
        );
        mesh.settle(QUIET);
    }
}

#[test]
fn expensive_pools_of_different_sizes_work_together() {
    let accounts = "accounts { A { users: [{user: a, password: a}] }, B { users: [{user: b, password: b}] }, \
                    D { users: [{user: d, password: d}] } }";
    for kinds in &PAIRS[..3] {
        for (sizes, count) in [
            ([-1, -1], 1),
            ([-1, 3], 1),
            ([3, -1], 1),
            ([1, 1], 2),
            ([2, 5], 6),
            ([5, 2], 6),
        ] {
            let lines = sizes.map(|size| format!("pool_size: {size}"));
            let mesh = Mesh::start(kinds, |index| Config {
                cluster: &lines[index],
                ..Config::more(accounts)
            });
            mesh.await_links(count);
            for name in ["a", "b", "d"] {
                mesh.settle(&crate::links::mesh::user(name));
            }
        }
    }
}

#[test]
fn expensive_servers_agree_on_compression() {
    for kinds in PAIRS {
        for (modes, agreed) in [
            (["accept", "accept"], ["off", "off"]),
            (["off", "s2_fast"], ["off", "off"]),
            (["s2_best", "accept"], ["s2_best", "s2_best"]),
            (["accept", "s2_better"], ["s2_better", "s2_better"]),
            (
                [
                    "{mode: s2_auto, rtt_thresholds: [\"20s\", \"30s\"]}",
                    "s2_fast",
                ],
                ["s2_uncompressed", "s2_fast"],
            ),
        ] {
            let lines = modes.map(|mode| format!("compression: {mode}"));
            let mesh = Mesh::start(&kinds, |index| Config::cluster(&lines[index]));
            mesh.await_links(4);
            mesh.settle(QUIET);
            for (server, agreed) in mesh.servers.iter().zip(agreed) {
                assert_eq!(links(server)[0]["compression"], agreed, "{modes:?}");
            }
        }
    }
}

#[test]
fn expensive_generated_cluster_names_give_way() {
    for kinds in TRIOS {
        // nats-server goes on calling its name generated after it has taken a configured one.
        let lasts = ["name: \"\"", "name: fixed"];
        for last in lasts
            .into_iter()
            .take(1 + usize::from(!kinds.contains(&NatsServer)))
        {
            let mesh = Mesh::start(&kinds, |index| {
                Config::cluster(["name: \"\"", "name: \"\"", last][index])
            });
            let names = || {
                mesh.servers
                    .iter()
                    .map(|one| next_info(&mut one.connect())["cluster"].to_string())
                    .collect::<BTreeSet<_>>()
            };
            assert!(poll(|| names().len() == 1), "{:?}", names());
            assert_eq!(names().contains("\"fixed\""), last.contains("fixed"));
            mesh.await_links(4);
        }
    }
}

#[test]
fn another_cluster_name_or_the_same_server_name_gets_no_link() {
    for kinds in PAIRS {
        for (config, text) in [
            (Config::cluster("name: D"), "does not match"),
            (Config::more("server_name: s0"), "duplicate name"),
        ] {
            let mesh = Mesh::start(&kinds, |index| [Config::default(), config][index]);
            assert!(
                poll(|| mesh.servers.iter().any(|one| one.log().contains(text))),
                "{text}"
            );
            mesh.await_links(0);
        }
    }
}

#[test]
fn clients_learn_of_servers_that_come_and_go() {
    for [first, second, third] in TRIOS {
        let mut mesh = Mesh::new(&[first, second], Config::default());
        let mut client = mesh.servers[0].join(QUIET);
        mesh.add(third, Config::default());
        await_urls(&mut client, &mesh.servers.iter().collect::<Vec<_>>());
        let greeting = || next_info(&mut mesh.servers[0].connect());
        assert!(poll(
            || greeting()["connect_urls"].as_array().map(Vec::len) == Some(3)
        ));
        assert_eq!(greeting()["cluster"], "C");
        drop(mesh.remove(1));
        await_urls(&mut client, &mesh.servers.iter().collect::<Vec<_>>());
    }
}

#[test]
fn no_advertise_keeps_the_addresses_from_clients() {
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, Config::cluster("no_advertise: true"));
        mesh.settle(QUIET);
        for server in &mesh.servers {
            assert_eq!(
                next_info(&mut server.connect())["connect_urls"],
                Value::Null
            );
        }
    }
}

#[test]
fn a_lame_duck_leaves_the_lists_of_all_clients_and_still_routes() {
    let config = Config::more("lame_duck_grace_period: \"25s\"\nlame_duck_duration: \"30s\"");
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, config);
        let [duck, other] = &mesh.servers[..] else {
            unreachable!()
        };
        let mut leaving = mesh.subscriber(0, QUIET, &["late"]);
        mesh.settle(QUIET);
        assert!(poll(
            || !next_info(&mut other.connect())["connect_urls"][1].is_null()
        ));
        let mut staying = other.join(QUIET);
        duck.signal("USR2").expect("the server runs");
        await_urls(&mut staying, &[other]);
        let info =
            std::iter::repeat_with(|| next_info(&mut leaving)).find(|info| info["ldm"] == true);
        assert_eq!(
            info.expect("an INFO")["connect_urls"],
            serde_json::json!([other.address().to_string()])
        );
        staying.publish("late", b"x");
        assert_eq!(leaving.message().expect("the message").body, b"x");
    }
}

#[test]
fn expensive_a_seed_that_is_killed_and_started_again_is_found() {
    for kinds in TRIOS {
        let mut mesh = Mesh::new(&kinds, Config::default());
        let mut subscriber = mesh.subscriber(1, QUIET, &["kept"]);
        let listen = format!("listen: \"{}\"", mesh.remove(0).route_port());
        mesh.await_links(4);
        mesh.push(
            kinds[0],
            kinds[0].start("s0", Config::cluster(&listen), &[]),
        );
        mesh.await_links(4);
        mesh.settle(QUIET);
        mesh.servers[2].join(QUIET).publish_and_sync("kept", b"x");
        assert_eq!(subscriber.message().expect("the message").body, b"x");
    }
}

#[test]
fn expensive_a_paused_server_is_given_up_and_comes_back() {
    for kinds in &TRIOS[..3] {
        let mesh = Mesh::new(
            kinds,
            Config::cluster("ping_interval: \"500ms\", ping_max: 3"),
        );
        let mut subscriber = mesh.subscriber(2, QUIET, &["kept"]);
        mesh.servers[2].signal("STOP").expect("the server runs");
        assert!(poll(|| mesh.servers[..2]
            .iter()
            .all(|one| links(one).len() == 4)));
        mesh.servers[2].signal("CONT").expect("the server runs");
        assert!(poll(|| {
            mesh.servers[1].join(QUIET).publish_and_sync("kept", b"x");
            !received(&mut subscriber).is_empty()
        }));
        mesh.await_links(4);
    }
}

/// After an orderly close, the kernel would deliver old messages when the network is back.
#[test]
fn a_link_that_is_given_up_ends_with_a_reset() {
    use std::io::Write;

    for (lines, words, reason) in [
        (
            "ping_interval: \"100ms\", ping_max: 1",
            "",
            "Stale Connection",
        ),
        ("", "-ERR 'Stale Connection'\r\n", "Parse Error"),
        ("ping_max: 9", "", "Duplicate Route"),
    ] {
        let server = Trunkline(1).start("s0", Config::cluster(lines), &[]);
        let dial = || {
            let mut peer = std::net::TcpStream::connect(server.route_port()).expect("an open port");
            let said = [&connect_line("P"), &info_line("P", ""), words].concat();
            peer.write_all(said.as_bytes()).expect("the server reads");
            peer
        };
        let peer = dial();
        let mut later = Vec::new();
        assert!(poll(|| server.log().contains("Route connection created")));
        assert!(poll(|| {
            later.extend((reason == "Duplicate Route").then(dial));
            server.log().contains(&format!("closed: {reason} - Remote"))
        }));
        assert!(
            poll(|| peer.take_error().expect("a socket").is_some()),
            "{reason}"
        );
    }
}

#[test]
fn a_replaced_link_does_not_wait_for_its_full_socket() {
    let server = Trunkline(1).start("s0", Config::cluster("ping_max: 9"), &[]);
    let mut old = Peer::new(server.route_port(), "P");
    old.tell("RS+ $G a\r\n");
    let mut publisher = server.join(QUIET);
    let body = vec![b'x'; 1_000_000];
    (0..40).for_each(|_| publisher.publish("a", &body));
    publisher.sync().expect("the server answers");
    let mut later = Vec::new();
    assert!(poll(|| {
        later.push(Peer::new(server.route_port(), "P"));
        server.log().contains("closed: Duplicate Route - Remote")
    }));
    // Some turns. Other connections with a full socket stay for many more.
    let is_reset = (0..200).any(|_| {
        publisher.sync().expect("the server answers");
        std::thread::sleep(Duration::from_millis(1));
        old.0.stream().take_error().expect("a socket").is_some()
    });
    assert!(is_reset);
}

#[test]
fn a_reload_adds_and_removes_routes() {
    for [first, second] in PAIRS {
        let mut mesh = Mesh::start(&[first], |_| Config::default());
        mesh.push(second, second.start("s1", Config::default(), &[]));
        for (seeds, count) in [
            (&[&mesh.servers[0]][..], 4),
            (&[], 0),
            (&[&mesh.servers[0]], 4),
        ] {
            assert_eq!(
                mesh.servers[1].reload(&Config::default().text("s1", seeds)),
                Ok(true)
            );
            mesh.await_links(count);
        }
        mesh.settle(QUIET);
    }
}

const ACCOUNT: &str = "accounts { A { users: [{user: a, password: a}] } }";

/// Reloads one server of a mesh whose servers have the account `A`.
fn reload(mesh: &Mesh, index: usize, cluster: &str) {
    let config = Config {
        cluster,
        ..Config::more(ACCOUNT)
    };
    let text = config.text(&format!("s{index}"), &[&mesh.servers[0]][..index.min(1)]);
    assert_eq!(mesh.servers[index].reload(&text), Ok(true), "{cluster}");
}

/// Each server gets one copy of each other server's message in the account `A`.
fn assert_delivers_once(mesh: &Mesh, links_each: usize) {
    mesh.await_links(links_each);
    let login = user("a");
    let all = 0..mesh.servers.len();
    let subscribe = |index| mesh.subscriber(index, &login, &["once"]);
    let mut clients: Vec<_> = all.map(subscribe).collect();
    mesh.settle(&login);
    for server in &mesh.servers {
        let mut publisher = server.join(&login);
        publisher.publish("once", b"");
        publisher.sync().expect("the server answers");
    }
    mesh.settle(&login);
    for client in &mut clients {
        assert_eq!(received(client).len(), mesh.servers.len());
    }
}

#[test]
fn expensive_a_reload_changes_the_size_of_the_pool() {
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, Config::more(ACCOUNT));
        for (index, size, links_each) in [(0, 5, 6), (1, 7, 8), (1, 2, 6), (0, 1, 3)] {
            reload(&mesh, index, &format!("pool_size: {size}"));
            assert_delivers_once(&mesh, links_each);
        }
    }
}

#[test]
fn expensive_an_account_that_one_server_pins_is_pinned_by_all() {
    // Among three nats-servers, some links come only when all have reloaded.
    for kinds in &TRIOS[..4] {
        let mesh = Mesh::new(kinds, Config::more(ACCOUNT));
        for index in [1, 0, 2] {
            reload(&mesh, index, "accounts: [A]");
            assert_delivers_once(&mesh, 5);
        }
        (0..3).for_each(|index| reload(&mesh, index, ""));
        assert_delivers_once(&mesh, 4);
    }
}

#[test]
fn s2_auto_follows_the_round_trip() {
    let config = |near: &str| {
        format!(
            "ping_interval: \"100ms\"\nping_max: 300\ncompression {{mode: s2_auto, rtt_thresholds: [{near:?}, \"60s\"]}}"
        )
    };
    let near = config("20s");
    let mesh = Mesh::new(&[Trunkline(2), NatsServer], Config::cluster(&near));
    let far = config("1ns");
    let server = &mesh.servers[0];
    for (lines, mode) in [(&far, "s2_fast"), (&near, "s2_uncompressed")] {
        assert_eq!(
            server.reload(&Config::cluster(lines).text("s0", &[])),
            Ok(true)
        );
        assert!(poll(|| links(server)
            .iter()
            .all(|link| link["compression"] == mode)));
        mesh.settle(QUIET);
    }
}

#[test]
fn a_reload_that_the_other_servers_could_not_follow_is_rejected() {
    let server = Trunkline(1).start("s0", Config::default(), &[]);
    for line in ["name: D", "listen: \"127.0.0.1:1\""] {
        assert_eq!(
            server.reload(&Config::cluster(line).text("s0", &[])),
            Ok(false),
            "{line}"
        );
    }
    assert_eq!(server.reload("server_name: s0"), Ok(false));
    assert_eq!(
        server.reload(&Config::cluster("ping_max: 9").text("s0", &[])),
        Ok(true)
    );
}

#[test]
fn flags_alone_make_a_cluster() {
    for kinds in PAIRS {
        let mut mesh = Mesh::default();
        for kind in kinds {
            let mut launch = kind.launch().flags([
                "--cluster",
                "nats://u:p@127.0.0.1:-1",
                "--cluster_name",
                "F",
            ]);
            if let Some(seed) = mesh.servers.first() {
                launch = launch.flags(["--routes", &format!("nats://u:p@{}", seed.route_port())]);
            }
            mesh.push(
                kind,
                launch.start().unwrap_or_else(|error| panic!("{error}")),
            );
        }
        mesh.await_links(4);
        assert_eq!(page(&mesh.servers[1], "/varz")["cluster"]["name"], "F");
    }
}

/// Each round adds a Trunkline, moves the clients of a nats-server to it, and stops that server.
#[test]
fn nats_servers_are_replaced_one_by_one_and_no_message_is_lost() {
    let mut mesh = Mesh::new(&[NatsServer; 3], Config::default());
    let mut clients: Vec<_> = (0..3)
        .map(|index| mesh.subscriber(index, QUIET, &["tick"]))
        .collect();
    for round in 0..3 {
        mesh.add(Trunkline(2), Config::default());
        clients.push(mesh.subscriber(3, QUIET, &["tick"]));
        mesh.await_links(4);
        mesh.settle(QUIET);
        drop(clients.remove(0));
        let mut old = mesh.remove(0);
        let mut publishers: Vec<_> = mesh.servers.iter().map(|one| one.join(QUIET)).collect();
        for number in 0..600 {
            if number == 300 {
                old.signal("TERM").expect("the server runs");
            }
            let text = number.to_string();
            say(
                &mut publishers[number % 3],
                &format!("PUB tick {}\r\n{text}\r\n", text.len()),
            );
        }
        for client in &mut clients {
            let mut next = [0, 1, 2];
            for _ in 0..600 {
                let body = client.message().expect("a message").body;
                let number: usize = String::from_utf8_lossy(&body).parse().expect("a number");
                assert_eq!(number, next[number % 3], "round {round}");
                next[number % 3] += 3;
            }
        }
        old.exit_status(LONG).expect("the server ends");
        mesh.await_links(4);
    }
}

#[test]
fn clients_do_not_wait_for_ever_for_a_route_that_does_not_answer() {
    let config = Config::cluster("accept_clients_after: synced, routes: [\"nats://127.0.0.1:1\"]");
    let server = Trunkline(1).start("s0", config, &[]);
    assert!(server.logs_within("Accepting clients before all routes have sent", LONG));
    server.join(QUIET);
}

#[test]
fn clients_of_a_websocket_learn_the_other_websockets() {
    let config = Config::more("websocket { listen: \"127.0.0.1:-1\", no_tls: true }");
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, config);
        let wanted: BTreeSet<_> = mesh
            .servers
            .iter()
            .map(|one| one.websocket().to_string())
            .collect();
        for server in &mesh.servers {
            assert!(poll(|| {
                let greeting = WebSocket::connect(server.websocket(), "").line();
                let mut info: Value =
                    serde_json::from_str(&greeting["INFO".len()..]).expect("JSON");
                serde_json::from_value(info["connect_urls"].take())
                    .is_ok_and(|urls: BTreeSet<_>| urls == wanted)
            }));
        }
    }
}
