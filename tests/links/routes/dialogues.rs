//! The lines on a link, byte by byte: the same from Trunkline and from nats-server.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{Config, Mesh, QUIET, poll, received, say};
use crate::support::RawClient;
use crate::support::peer::{Peer, greeted, last_words};

fn on_each(check: impl Fn(&Mesh)) {
    for kind in [Trunkline(1), Trunkline(4), NatsServer] {
        check(&Mesh::start(&[kind], |_| Config::default()));
    }
}

fn tell(client: &mut RawClient, text: &str) {
    say(client, text);
    client.sync().expect("the server answers");
}

/// Whether a request on this subject has a responder. Another shard may learn that a little later.
fn await_interest(mesh: &Mesh, subject: &str, is_wanted: bool) {
    let page = || crate::links::mesh::page(&mesh.servers[0], "/routez?subs=1").to_string();
    assert!(poll(
        || page().contains(&format!("\"{subject}\"")) == is_wanted
    ));
    mesh.subscriber(0, QUIET, &[]);
}

#[test]
fn the_first_and_the_last_subscription_are_announced_and_each_change_of_a_queue() {
    on_each(|mesh| {
        let mut first = mesh.subscriber(0, QUIET, &["early"]);
        let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
        assert_eq!(peer.line(), "RS+ $G early");
        let mut second = mesh.servers[0].join(QUIET);
        tell(&mut second, "SUB early 1\r\nSUB a.* q 2\r\n");
        assert_eq!(peer.line(), "RS+ $G a.* q 1");
        tell(&mut first, "SUB a.* q 2\r\n");
        assert_eq!(peer.line(), "RS+ $G a.* q 2");
        tell(&mut first, "UNSUB early\r\nUNSUB 2\r\n");
        assert_eq!(peer.line(), "RS+ $G a.* q 1");
        tell(&mut second, "UNSUB 2\r\n");
        assert_eq!(peer.line(), "RS- $G a.* q");
        tell(&mut second, "UNSUB 1\r\n");
        assert_eq!(peer.line(), "RS- $G early");
    });
}

#[test]
fn a_message_is_one_line_with_its_reply_and_its_queue_groups() {
    on_each(|mesh| {
        let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
        peer.tell("RS+ $G a\r\nRS+ $G *\r\nRS+ $G b q 1\r\n");
        await_interest(mesh, "b", true);
        let mut client = mesh.servers[0].join(QUIET);
        let header = "NATS/1.0\r\n\r\n";
        for (published, expected) in [
            ("PUB a 1\r\n".to_owned(), "RMSG $G a 1"),
            ("PUB a back 1\r\n".to_owned(), "RMSG $G a back 1"),
            ("PUB b 1\r\n".to_owned(), "RMSG $G b | q 1"),
            ("PUB b back 1\r\n".to_owned(), "RMSG $G b + back q 1"),
            (format!("HPUB a 12 13\r\n{header}"), "HMSG $G a 12 13"),
            (
                format!("HPUB b back 12 13\r\n{header}"),
                "HMSG $G b + back q 12 13",
            ),
        ] {
            tell(&mut client, &format!("{published}x\r\n"));
            assert_eq!(peer.line(), expected);
            let rest = if published.starts_with('H') {
                format!("{header}x\r\n")
            } else {
                "x\r\n".to_owned()
            };
            assert_eq!(
                peer.0.exactly(rest.len()).expect("the body"),
                rest.as_bytes()
            );
        }
    });
}

#[test]
fn a_server_without_headers_gets_the_payload_alone() {
    on_each(|mesh| {
        let mut peer = Peer::with(mesh.servers[0].route_port(), "P", "");
        peer.tell("RS+ $G a\r\n");
        await_interest(mesh, "a", true);
        tell(
            &mut mesh.servers[0].join(QUIET),
            "HPUB a 12 14\r\nNATS/1.0\r\n\r\nhi\r\n",
        );
        assert_eq!([peer.line(), peer.line()], ["RMSG $G a 2", "hi"]);
    });
}

#[test]
fn a_routed_message_reaches_plain_subscriptions_and_only_the_named_groups() {
    on_each(|mesh| {
        let mut clients = ["a", "a one", "a two"].map(|one| mesh.subscriber(0, QUIET, &[one]));
        let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
        peer.tell(
            "RMSG $G a 1\r\n1\r\nRMSG $G a | one 1\r\n2\r\nrmsg\t$G  a + back one two 1\r\n3\r\n",
        );
        peer.tell("LMSG leaf $G a | two 0 1\r\n4\r\nRMSG nobody a | one two 1\r\n5\r\nRMSG $G a | one two 1\r\n6\r\n");
        for (client, expected) in clients.iter_mut().zip(["12346", "236", "346"]) {
            for number in expected.bytes() {
                let message = client.message().expect("a message");
                assert_eq!(message.body, [number]);
                assert_eq!(message.reply, if number == b'3' { "back" } else { "" });
            }
            assert_eq!(received(client), []);
        }
    });
}

#[test]
fn a_routed_message_goes_to_no_other_server() {
    on_each(|mesh| {
        let mut local = mesh.subscriber(0, QUIET, &["a"]);
        let [mut one, mut other] =
            ["P", "Q"].map(|name| Peer::new(mesh.servers[0].route_port(), name));
        other.tell("RS+ $G a\r\nRS+ $G b\r\n");
        one.tell("RS+ $G a\r\nRMSG $G a 0\r\n\r\n");
        local.message().expect("the message");
        await_interest(mesh, "b", true);
        tell(&mut local, "PUB b 0\r\n\r\n");
        let mut lines = std::iter::repeat_with(|| other.line());
        assert_eq!(
            lines.find(|line| line.starts_with("RMSG")).as_deref(),
            Some("RMSG $G b 0")
        );
        assert!(one.tell("").iter().all(|line| line == "RS+ $G a"));
    });
}

#[test]
fn interest_of_leaf_nodes_lasts_until_its_last_origin_ends() {
    on_each(|mesh| {
        let mut peer = Peer::new(mesh.servers[0].route_port(), "P");
        peer.tell("LS+ east $G a\r\nLS+ west $G a\r\nRS+ $G a\r\nRS- $G a\r\nLS- east $G a\r\n");
        await_interest(mesh, "a", true);
        tell(&mut mesh.servers[0].join(QUIET), "PUB a 0\r\n\r\n");
        assert_eq!(peer.line(), "RMSG $G a 0");
        peer.tell("LS- west $G a\r\n");
        await_interest(mesh, "a", false);
    });
}

#[test]
fn a_client_on_the_route_port_gets_an_error() {
    on_each(|mesh| {
        let mut socket = greeted(mesh.servers[0].route_port());
        say(
            &mut socket,
            "CONNECT {\"verbose\":false,\"lang\":\"go\"}\r\n",
        );
        assert!(last_words(&mut socket).contains("-ERR 'attempted to connect to route port'"));
    });
}

/// Only a Trunkline can be told that the message is not for its plain subscriptions.
#[test]
fn a_message_whose_group_has_left_is_handed_on_without_a_second_copy() {
    for shards in [1, 4] {
        let mesh = Mesh::start(&[Trunkline(shards)], |_| Config::default());
        let server = &mesh.servers[0];
        let mut nats = Peer::new(server.route_port(), "N");
        let mut ours = Peer::with(server.route_port(), "T", r#","trunkline":"1""#);
        nats.tell("RS+ $G a\r\nRS+ $G * q 1\r\n");
        ours.tell("RS+ $G a\r\nRS+ $G a q 1\r\n");
        let mut sender = Peer::new(server.route_port(), "S");
        for _ in 0..20 {
            sender.tell("RMSG $G a | q 1\r\nx\r\n");
            // Further repetitions count the hops between shards.
            let line = ours.line();
            let rest = line.strip_prefix("RMSG $G a | q q ");
            assert_eq!(
                rest.map(|rest| rest.trim_start_matches("q ")),
                Some("1"),
                "{line}"
            );
            assert_eq!(ours.line(), "x");
        }
        sender.tell("RMSG $G b | q 1\r\nx\r\n");
        assert_eq!(nats.line(), "RMSG $G b | q 1");
        let mut client = mesh.subscriber(0, QUIET, &["c", "c q"]);
        ours.tell("RMSG $G c | q q 0\r\n\r\n");
        assert_eq!(client.message().expect("the message").sid, "c/q");
        assert_eq!(received(&mut client), []);
    }
}
