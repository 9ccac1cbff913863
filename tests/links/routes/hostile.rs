//! Strangers on the route port, and servers that lie, flood or stop reading. Clients and other
//! servers must not notice.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{Config, LONG, Mesh, QUIET, links, page, poll, received, say};
use crate::support::peer::{Peer, connect_line, greeted, info_line, last_words};
use crate::support::{RawClient, http};

fn alone(config: Config<'_>) -> Mesh {
    Mesh::start(&[Trunkline(2)], |_| config)
}

fn subscriptions(mesh: &Mesh) -> u64 {
    let links = links(&mesh.servers[0]);
    links
        .iter()
        .filter_map(|link| link["subscriptions"].as_u64())
        .sum()
}

/// NATS advisory 2026-16: `no_auth_user` let a connection in that began without `CONNECT`.
#[test]
fn nothing_counts_before_the_login_of_a_server() {
    let mesh = alone(Config {
        cluster: "authorization { user: route, password: secret }",
        more: "authorization { users: [{user: guest, password: guest}] }\nno_auth_user: guest",
        login: "",
    });
    let mut victim = mesh.subscriber(0, QUIET, &["a"]);
    let attack = "RS+ $G >\r\nRMSG $G a 0\r\n\r\nPING\r\n";
    let as_guest = connect_line("P").replace('}', r#","user":"guest","pass":"guest"}"#);
    let info = info_line("P", "");
    for beginning in [
        String::new(),
        info.clone(),
        "PING\r\n".to_owned(),
        connect_line("P") + &info,
        as_guest + &info,
    ] {
        let mut socket = greeted(mesh.servers[0].route_port());
        say(&mut socket, &[&beginning, attack].concat());
        assert_eq!(
            last_words(&mut socket),
            "-ERR 'Authorization Violation'\r\n"
        );
    }
    assert_eq!(received(&mut victim), []);
}

#[test]
fn a_stranger_that_says_nothing_is_closed() {
    let mesh = alone(Config::cluster("authorization { timeout: 0.2 }"));
    let mut socket = greeted(mesh.servers[0].route_port());
    assert_eq!(last_words(&mut socket), "-ERR 'Authentication Timeout'\r\n");
}

#[test]
fn idle_strangers_keep_no_server_out() {
    let config = Config::cluster("authorization { timeout: 600 }");
    let mut mesh = alone(config);
    let before = mesh.servers[0].open_files();
    let mut strangers: Vec<_> = (0..400)
        .map(|_| greeted(mesh.servers[0].route_port()))
        .collect();
    // The oldest ones have made room for the last 256.
    strangers[143].end().expect("it is closed");
    assert!(poll(|| mesh.servers[0].open_files() <= before + 256));
    mesh.add(Trunkline(1), config);
    mesh.await_links(4);
}

#[test]
fn a_line_that_makes_no_sense_ends_its_link_and_nothing_else() {
    let mesh = alone(Config::default());
    let mut witness = Peer::new(mesh.servers[0].route_port(), "W");
    for (number, line) in [
        "PUB a 0\r\n\r\n".to_owned(),
        "RS+ $G\r\n".to_owned(),
        "RMSG $G a -1\r\n".to_owned(),
        "RMSG $G a 99999999999999999999\r\n".to_owned(),
        "RMSG $G a 4000000000\r\n".to_owned(),
        "RMSG $G a 1\r\nxyz\r\n".to_owned(),
        "HMSG $G a 9 3\r\nxyz\r\n".to_owned(),
        "LMSG leaf\r\n".to_owned(),
        "INFO {\r\n".to_owned(),
        connect_line("again"),
        "\0\u{1}\r\n".to_owned(),
        format!("RS+ $G {}", "a".repeat(100_000)),
    ]
    .iter()
    .enumerate()
    {
        let mut peer = Peer::new(mesh.servers[0].route_port(), &format!("P{number}"));
        peer.tell("RS+ $G a\r\n");
        // The server may close the link before it has read everything.
        drop(peer.0.send(line.as_bytes()));
        last_words(&mut peer.0);
    }
    assert!(poll(|| subscriptions(&mesh) == 0));
    witness.tell("");
}

#[test]
fn a_request_for_an_impossible_slot_is_rejected() {
    let mesh = alone(Config::default());
    for (fields, text) in [
        (
            r#","route_pool_size":3,"route_pool_idx":3"#,
            "Invalid route pool index: 3",
        ),
        (
            r#","route_pool_size":3,"route_pool_idx":-1"#,
            "Invalid route pool index: -1",
        ),
        (r#","route_pool_size":257"#, "Route pool size is above 256"),
        (
            r#","route_pool_size":3,"route_account":"X""#,
            "No route for account",
        ),
        (
            r#","compression":"zip""#,
            "unsupported route compression mode",
        ),
    ] {
        let said = last_words(&mut Peer::with(mesh.servers[0].route_port(), "P", fields).0);
        assert!(said.contains(text), "{said}");
    }
    Peer::with(
        mesh.servers[0].route_port(),
        "P",
        r#","route_pool_size":256,"route_pool_idx":255"#,
    )
    .tell("");
}

/// nats-server before 2.15.2 made a list as long as the sum of the weights.
#[test]
fn huge_queue_weights_cost_nothing() {
    let mesh = alone(Config::default());
    let mut peers = ["P", "Q", "R"].map(|name| Peer::new(mesh.servers[0].route_port(), name));
    for peer in &mut peers {
        peer.tell("RS+ $G a q 2147483647\r\nRS+ $G * q 2147483647\r\n");
    }
    let mut publisher = mesh.subscriber(0, QUIET, &[]);
    say(&mut publisher, &"PUB a 0\r\n\r\n".repeat(300));
    let mut counts = [0; 3];
    assert!(
        poll(|| {
            for (peer, count) in peers.iter_mut().zip(&mut counts) {
                *count += peer
                    .tell("")
                    .iter()
                    .filter(|line| line.starts_with("RMSG"))
                    .count();
            }
            counts.iter().sum::<usize>() == 300
        }),
        "{counts:?}"
    );
    assert!(counts.iter().all(|count| *count > 30), "{counts:?}");
}

#[test]
fn interest_above_max_interest_is_ignored_until_there_is_space() {
    let mesh = alone(Config::cluster("max_interest: 1MB"));
    let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
    // Each takes 128 bytes and the 128 of its subject.
    let line =
        |verb: &str, account: &str, number: u32| format!("{verb} {account} {number:0128}\r\n");
    peer.tell(
        &(0..5000)
            .map(|number| line("RS+", "$G", number))
            .collect::<String>(),
    );
    assert_eq!(subscriptions(&mesh), 4096);
    assert!(mesh.servers[0].logs_within("exceeds max_interest", LONG));
    peer.tell(
        &[
            line("RS-", "$G", 0),
            line("RS-", "$G", 1),
            line("RS+", "$G", 9999),
        ]
        .concat(),
    );
    assert_eq!(subscriptions(&mesh), 4095);
    // Accounts that do not exist count, too.
    let mut peer = Peer::new(mesh.servers[0].route_port(), "Q");
    peer.tell(
        &(0..5000)
            .map(|number| line("RS+", "X", number))
            .collect::<String>(),
    );
    // This is more than each account may have in any case.
    peer.tell(&line("RS+", "$G", 0).replace("\r", &format!("{:01000}\r", 0)));
    assert_eq!(subscriptions(&mesh), 4095);
}

#[test]
fn an_account_that_fills_a_link_leaves_space_for_the_others() {
    let mesh = alone(Config {
        more: "accounts { A {}, B {} }",
        ..Config::cluster("max_interest: 1MB")
    });
    let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
    // Each takes 256 bytes, so four are a thousandth.
    for (account, in_all) in [("A", 4096), ("B", 4100)] {
        let lines = (0..5000).map(|number| format!("RS+ {account} {number:0128}\r\n"));
        peer.tell(&lines.collect::<String>());
        assert_eq!(subscriptions(&mesh), in_all);
    }
}

#[test]
fn a_server_that_does_not_read_loses_its_own_messages_only() {
    const COUNT: u64 = 4000;
    let mesh = alone(Config::cluster(
        "max_pending: 1MB, write_deadline: \"10m\", ping_interval: \"30s\"",
    ));
    let server = &mesh.servers[0];
    let mut deaf = Peer::new(server.route_port(), "P");
    deaf.tell("RS+ $G a\r\n");
    let mut subscriber = mesh.subscriber(0, QUIET, &["a"]);
    let mut publisher = server.join(QUIET);
    let body = vec![b'x'; 10_000];
    for _ in 0..COUNT {
        publisher.publish("a", &body);
        subscriber.message().expect("the message");
    }
    let figure = |name: &str| links(server)[0][name].as_u64().expect("a number");
    assert!(poll(|| figure("out_msgs") + figure("dropped_msgs") == COUNT));
    assert!(figure("dropped_msgs") > 0 && figure("pending_size") <= 1 << 20);
    let metrics = http::get(server.monitor(), "/metrics")
        .expect("the monitor answers")
        .text();
    let dropped = format!(
        "trunkline_link_messages_dropped_total{{remote=\"P\",slot=\"pool:0\"}} {}\n",
        figure("dropped_msgs")
    );
    assert!(metrics.contains(&dropped), "{metrics}");
    // The link is whole: each message that was counted arrives.
    let lines = deaf.tell("");
    assert_eq!(
        lines
            .iter()
            .filter(|line| *line == "RMSG $G a 10000")
            .count() as u64,
        figure("out_msgs")
    );
}

#[test]
fn a_server_that_reads_nothing_at_all_is_closed_after_the_write_deadline() {
    let mesh = alone(Config::cluster(
        "write_deadline: \"300ms\", ping_interval: \"30s\"",
    ));
    let mut deaf = Peer::new(mesh.servers[0].route_port(), "P");
    deaf.tell("RS+ $G a\r\n");
    let mut publisher = mesh.subscriber(0, QUIET, &[]);
    let body = vec![b'x'; 1_000_000];
    assert!(poll(|| {
        publisher.publish("a", &body);
        links(&mesh.servers[0]).is_empty()
    }));
    assert!(mesh.servers[0].logs_within("Slow Consumer", LONG));
    publisher.sync().expect("the server answers");
}

#[test]
fn a_slow_client_does_not_hold_up_its_link() {
    let mesh = alone(Config::more("max_pending: 2MB"));
    let slow: RawClient = mesh.subscriber(0, QUIET, &["a"]);
    let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
    let message = format!("RMSG $G a 100000\r\n{}\r\n", "x".repeat(100_000));
    peer.tell(&message.repeat(300));
    assert!(poll(
        || page(&mesh.servers[0], "/varz")["slow_consumers"] == 1
    ));
    assert_eq!(links(&mesh.servers[0])[0]["in_msgs"], 300);
    drop(slow);
}

#[test]
fn a_flood_of_gossip_ends_its_link() {
    let mesh = alone(Config::cluster("ping_interval: \"30s\""));
    let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
    peer.tell("");
    let gossip = |number: u32| {
        info_line(
            &format!("N{number}"),
            r#","ip":"nats-route://127.0.0.1:1/""#,
        )
    };
    drop(
        peer.0
            .send((0..20_000).map(gossip).collect::<String>().as_bytes()),
    );
    last_words(&mut peer.0);
    assert!(mesh.servers[0].logs_within("Too many INFO protocols", LONG));
    Peer::new(mesh.servers[0].route_port(), "Q").tell("");
}

#[test]
fn a_flush_waits_for_two_round_trips_and_not_for_ever() {
    let mesh = alone(Config::cluster("ping_interval: \"30s\""));
    let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
    // No `PING` has asked for these.
    peer.tell("PONG\r\nPONG\r\nPONG\r\n");
    peer.tell("");
    peer.0.leave_pings();
    let mut client = mesh.subscriber(0, QUIET, &["flushed"]);
    for (pongs, answer) in [(2, ""), (1, "NATS/1.0 503\r\n\r\n")] {
        client.publish("$TRUNKLINE.FLUSH flushed", b"");
        for _ in 0..pongs {
            while peer.line() != "PING" {}
            peer.say("PONG\r\n");
        }
        assert_eq!(
            client.message().expect("the answer").body,
            answer.as_bytes()
        );
    }
}

/// NATS advisory 2026-22 was of this kind: what a client says becomes part of a line on a link.
#[test]
fn no_word_of_a_client_breaks_a_link() {
    // No word may pass the permissions as one subject, and arrive as another.
    let config = Config::more(
        "max_control_line: 65535, no_auth_user: few
         authorization { users: [{user: few, password: few, permissions: {publish: {deny: secret}}}] }",
    );
    let words = [
        "|", "+", "0", "a\rb", "\r", "a\0b", "a\u{b}b", "\u{c}", "\rsecret", "a\u{85}b", "a.*",
        ">", "a..b", "$SYS",
    ];
    let long = [4090, 32_000, 65_500].map(|len| "x".repeat(len));
    for other in [Trunkline(1), NatsServer] {
        let mesh = Mesh::start(&[Trunkline(2), other], |index| {
            [config, Config::default()][index]
        });
        mesh.await_links(4);
        let _listener = mesh.subscriber(1, QUIET, &[">", "> q", "* |", "* +"]);
        let mut secret = mesh.subscriber(1, QUIET, &["secret"]);
        mesh.settle(QUIET);
        let numbers = || {
            links(&mesh.servers[0])
                .iter()
                .map(|link| link["rid"].clone())
                .collect::<Vec<_>>()
        };
        let before = numbers();
        for word in words.into_iter().chain(long.iter().map(String::as_str)) {
            for lines in [
                format!("SUB {word} 1\r\nSUB a {word} 2\r\nSUB {word} {word} 3\r\n"),
                format!("PUB {word} 1\r\nx\r\nPUB a {word} 1\r\nx\r\nPUB {word} {word} 0\r\n\r\n"),
                format!("HPUB {word} 0 0\r\n\r\nHPUB a {word} 1 1\r\nx\r\n"),
            ] {
                let mut client = mesh.servers[0].join(QUIET);
                // The server may close the client.
                drop(client.send(format!("{lines}PING\r\n").as_bytes()));
                while client.line().is_ok_and(|line| line != b"PONG\r\n") {}
            }
        }
        mesh.settle(QUIET);
        assert_eq!(numbers(), before);
        assert_eq!(received(&mut secret), []);
    }
}
