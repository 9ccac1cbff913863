//! The steps of a handshake, without sockets and clocks.

use super::*;
use crate::wire::tls::pair::{Peer, TestTlsEnvironment, each_suite, tls_block};
use rustls::crypto::aws_lc_rs;
use trunkline_configuration::config::Tls;

const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.8 5000 4222\r\n";
const OPEN_PLAIN: &str = "open";

fn at(ms: u64) -> MonoTime {
    MonoTime::ZERO.after(Duration::from_millis(ms))
}

fn listener_policy(
    world: &TestTlsEnvironment,
    tls: Option<Tls>,
    allow_non_tls: bool,
    proxy_protocol: bool,
) -> Arc<ListenerPolicy> {
    Arc::new(ListenerPolicy {
        is_for_mqtt: false,
        is_for_leafs: false,
        proxy_protocol,
        allow_non_tls,
        tls: tls.map(|tls| world.acceptor(&tls)),
        websocket: None,
        http_gateway: None,
        console: None,
    })
}

/// Runs all steps that are possible now, and returns a summary of each.
fn steps(handshake: &mut Handshake, now: MonoTime) -> Vec<String> {
    let mut outgoing = Vec::new();
    let mut steps = Vec::new();
    while let Some(step) = handshake.advance(now, &mut outgoing) {
        steps.push(short(&step));
        if matches!(step, Step::TlsStarted) {
            // The peer has to answer first.
            break;
        }
    }
    steps
}

fn short(step: &Step) -> String {
    let greeting = |greeting: &Greeting| {
        let tls = if greeting.force_tls_required {
            " tls"
        } else {
            ""
        };
        let ip = if greeting.include_client_ip {
            " ip"
        } else {
            ""
        };
        format!("info{tls}{ip}")
    };
    match step {
        Step::SendInfo(how) => greeting(how),
        Step::SetPeerAddress(address) => format!("from {address}"),
        Step::TlsStarted => "handshake".to_owned(),
        Step::Open(Established {
            tls: None,
            greeting: None,
            ..
        }) => OPEN_PLAIN.to_owned(),
        Step::Open(Established {
            tls, greeting: how, ..
        }) => {
            let tls = tls.as_ref().map(|(_, secured)| secured.version);
            format!(
                "open {tls:?} {}",
                how.as_ref().map(greeting).unwrap_or_default()
            )
        }
        Step::Reject(rejection) => format!("{rejection:?}"),
    }
}

/// Runs the TLS handshake after its first step.
fn shake_hands(handshake: &mut Handshake, peer: &mut Peer, now: MonoTime) -> String {
    let mut outgoing = Vec::new();
    for _ in 0..10 {
        handshake.handle_input(&peer.take_output());
        let step = handshake.advance(now, &mut outgoing);
        peer.receive(&std::mem::take(&mut outgoing));
        if let Some(step) = step {
            return short(&step);
        }
    }
    panic!("both sides wait for each other");
}

fn peer(world: &TestTlsEnvironment) -> Peer {
    Peer::new(
        world.client(aws_lc_rs::default_provider(), None),
        "localhost",
    )
}

#[test]
fn info_precedes_the_tls_handshake() {
    let world = TestTlsEnvironment::new();
    for provider in each_suite() {
        let mut handshake =
            Handshake::new(listener_policy(&world, Some(tls_block()), false, false));
        assert_eq!(steps(&mut handshake, at(0)), ["info ip", "handshake"]);
        assert!(matches!(handshake.phase, Phase::Tls(_)));
        let mut peer = Peer::new(world.client(provider, None), "localhost");
        let verdict = shake_hands(&mut handshake, &mut peer, at(1));
        assert!(verdict.starts_with("open Some(\"1."), "{verdict}");
        assert!(
            verdict.ends_with("\") "),
            "INFO was said already: {verdict}"
        );
    }
}

#[test]
fn tls_may_come_before_info() {
    let world = TestTlsEnvironment::new();
    let tls = Tls {
        handshake_first: HandshakeFirst::Always,
        ..tls_block()
    };
    let mut handshake = Handshake::new(listener_policy(&world, Some(tls), true, false));
    assert_eq!(steps(&mut handshake, at(0)), ["handshake"]);
    assert_eq!(
        shake_hands(&mut handshake, &mut peer(&world), at(1)),
        "open Some(\"1.3\") info tls ip"
    );
}

#[test]
fn a_client_that_does_not_begin_with_tls_gets_info_after_the_delay() {
    let world = TestTlsEnvironment::new();
    let tls = Tls {
        handshake_first: HandshakeFirst::Within(Duration::from_millis(50)),
        ..tls_block()
    };
    let mut eager = Handshake::new(listener_policy(&world, Some(tls.clone()), false, false));
    assert!(steps(&mut eager, at(0)).is_empty());
    assert_eq!(eager.deadline(), at(50));
    eager.handle_input(b"\x16");
    assert_eq!(steps(&mut eager, at(49)), ["handshake"]);
    assert_eq!(eager.deadline(), at(2049));

    let mut slow = Handshake::new(listener_policy(&world, Some(tls.clone()), false, false));
    assert!(steps(&mut slow, at(0)).is_empty());
    assert_eq!(steps(&mut slow, at(50)), ["info ip", "handshake"]);

    // Optional TLS stays optional after the delay.
    let mut plain = Handshake::new(listener_policy(&world, Some(tls), true, false));
    assert!(steps(&mut plain, at(0)).is_empty());
    assert_eq!(steps(&mut plain, at(50)), ["info ip"]);
    plain.handle_input(b"CONNECT");
    assert_eq!(steps(&mut plain, at(60)), [OPEN_PLAIN]);
    assert_eq!(plain.take_rest(), b"CONNECT");
}

#[test]
fn the_first_byte_shows_who_wants_tls() {
    let world = TestTlsEnvironment::new();
    let open = || Handshake::new(listener_policy(&world, Some(tls_block()), true, false));
    let mut with = open();
    assert_eq!(steps(&mut with, at(0)), ["info ip"]);
    let mut client = peer(&world);
    with.handle_input(&client.take_output());
    assert_eq!(steps(&mut with, at(0)), ["handshake"]);
    assert!(shake_hands(&mut with, &mut client, at(1)).starts_with("open Some"));

    let mut without = open();
    steps(&mut without, at(0));
    without.handle_input(b"P");
    assert_eq!(steps(&mut without, at(0)), [OPEN_PLAIN]);
    assert_eq!(without.take_rest(), b"P");

    let mut silent = open();
    steps(&mut silent, at(0));
    assert!(steps(&mut silent, at(1999)).is_empty());
    assert_eq!(steps(&mut silent, at(2000)), [OPEN_PLAIN]);
}

#[test]
fn a_tls_handshake_has_a_deadline() {
    let world = TestTlsEnvironment::new();
    let mut handshake = Handshake::new(listener_policy(&world, Some(tls_block()), false, false));
    steps(&mut handshake, at(0));
    let hello = peer(&world).take_output();
    handshake.handle_input(&hello[..hello.len() / 2]);
    assert!(steps(&mut handshake, at(1999)).is_empty());
    assert_eq!(steps(&mut handshake, at(2000)), ["TlsTimeout"]);
    assert!(steps(&mut handshake, at(9000)).is_empty());
}

#[test]
fn the_proxy_header_comes_first_and_gives_the_address() {
    let world = TestTlsEnvironment::new();
    let mut handshake = Handshake::new(listener_policy(&world, None, false, true));
    assert_eq!(steps(&mut handshake, at(0)), ["info"]);
    handshake.handle_input(HEADER);
    handshake.handle_input(b"PING\r\n");
    assert_eq!(
        steps(&mut handshake, at(1)),
        ["from 192.0.2.7:5000", OPEN_PLAIN]
    );
    assert_eq!(handshake.take_rest(), b"PING\r\n");

    let mut absent = Handshake::new(listener_policy(&world, None, false, true));
    steps(&mut absent, at(0));
    absent.handle_input(b"CONNECT {}\r\n");
    assert_eq!(steps(&mut absent, at(1)), [OPEN_PLAIN]);
    assert_eq!(absent.take_rest(), b"CONNECT {}\r\n");

    let mut unknown = Handshake::new(listener_policy(&world, None, false, true));
    steps(&mut unknown, at(0));
    unknown.handle_input(b"PROXY UNKNOWN\r\n");
    assert_eq!(steps(&mut unknown, at(1)), [OPEN_PLAIN]);
}

#[test]
fn a_proxy_header_has_a_deadline_and_must_be_valid() {
    let world = TestTlsEnvironment::new();
    let open = || {
        let mut handshake = Handshake::new(listener_policy(&world, None, false, true));
        steps(&mut handshake, at(0));
        handshake
    };
    let rejection = |text: &str| vec![format!("{:?}", Rejection::ProxyHeader(text.to_owned()))];
    let mut silent = open();
    assert!(steps(&mut silent, at(4999)).is_empty());
    assert_eq!(
        steps(&mut silent, at(5000)),
        rejection("failed to read protocol version: i/o timeout")
    );

    let mut half = open();
    half.handle_input(&HEADER[..10]);
    assert!(steps(&mut half, at(4000)).is_empty());
    assert!(steps(&mut half, at(8999)).is_empty());
    assert_eq!(
        half.handle_disconnect(None),
        Some(Rejection::ProxyHeader(
            "failed to read v1 line: EOF".to_owned()
        ))
    );
    assert_eq!(
        steps(&mut half, at(9000)),
        rejection("failed to read v1 line: i/o timeout")
    );

    let mut wrong = open();
    wrong.handle_input(b"PROXY TCP4\r\n");
    assert_eq!(
        steps(&mut wrong, at(1)),
        rejection("invalid PROXY protocol header: invalid v1 format")
    );
}

#[test]
fn proxy_and_tls_go_together_in_every_mode() {
    let world = TestTlsEnvironment::new();
    let within = HandshakeFirst::Within(Duration::from_millis(50));
    for first in [HandshakeFirst::No, HandshakeFirst::Always, within] {
        for allow_non_tls in [false, true] {
            let tls = Tls {
                handshake_first: first,
                ..tls_block()
            };
            let mut handshake =
                Handshake::new(listener_policy(&world, Some(tls), allow_non_tls, true));
            let is_first = first != HandshakeFirst::No;
            let greeted = if is_first { vec![] } else { vec!["info"] };
            assert_eq!(steps(&mut handshake, at(0)), greeted);
            let mut client = peer(&world);
            handshake.handle_input(&[HEADER, &client.take_output()].concat());
            assert_eq!(
                steps(&mut handshake, at(1)),
                ["from 192.0.2.7:5000", "handshake"]
            );
            let verdict = shake_hands(&mut handshake, &mut client, at(2));
            let info = if is_first { "info tls ip" } else { "" };
            assert_eq!(verdict, format!("open Some(\"1.3\") {info}"));
        }
    }
    // TLS detection restarts after the PROXY header.
    let mut plain = Handshake::new(listener_policy(&world, Some(tls_block()), true, true));
    steps(&mut plain, at(0));
    plain.handle_input(HEADER);
    assert_eq!(steps(&mut plain, at(1)), ["from 192.0.2.7:5000"]);
    plain.handle_input(b"+");
    assert_eq!(steps(&mut plain, at(1)), [OPEN_PLAIN]);
}

#[test]
fn tls_handshakes_beyond_the_rate_limit_are_rejected() {
    let world = TestTlsEnvironment::new();
    let tls = Tls {
        connection_rate_limit: Some(2),
        ..tls_block()
    };
    let listener_policy = listener_policy(&world, Some(tls), false, false);
    let verdicts: Vec<String> = (0..3)
        .flat_map(|ms| steps(&mut Handshake::new(Arc::clone(&listener_policy)), at(ms)))
        .filter(|step| step != "info ip")
        .collect();
    assert_eq!(verdicts, ["handshake", "handshake", "Throttled"]);
    assert_eq!(
        listener_policy.tls.as_ref().unwrap().take_rejected_count(),
        1
    );
}

#[test]
fn an_interrupted_handshake_is_logged_as_in_go() {
    let world = TestTlsEnvironment::new();
    let mut handshake = Handshake::new(listener_policy(&world, Some(tls_block()), false, false));
    steps(&mut handshake, at(0));
    assert_eq!(
        handshake.handle_disconnect(None),
        Some(Rejection::TlsNotStarted("EOF".to_owned()))
    );
    let is_expected = |handshake: &Handshake| {
        let rejection = handshake.handle_disconnect(Some("reset")).unwrap();
        rejection.failure().reason.is_expected
    };
    assert!(is_expected(&handshake), "a health check raises no alert");
    handshake.handle_input(b"\x16\x03");
    steps(&mut handshake, at(0));
    assert!(!is_expected(&handshake));
    assert_eq!(
        handshake.handle_disconnect(None),
        Some(Rejection::Tls(Failure::new("unexpected EOF")))
    );
    assert_eq!(
        handshake.handle_disconnect(Some("reset")),
        Some(Rejection::Tls(Failure::new("reset")))
    );
    let mut sniffing = Handshake::new(listener_policy(&world, Some(tls_block()), true, false));
    steps(&mut sniffing, at(0));
    assert_eq!(sniffing.handle_disconnect(None), None);
}

#[test]
fn rejected_clients_get_info_unless_tls_comes_first() {
    let world = TestTlsEnvironment::new();
    let of =
        |tls: Option<Tls>, proxy| listener_policy(&world, tls, false, proxy).rejection_greeting();
    let greeting = |tls, include_client_ip| {
        Some(Greeting {
            tls,
            force_tls_required: false,
            include_client_ip,
            ..Greeting::PLAIN
        })
    };
    let required = TlsOffer {
        is_required: true,
        ..TlsOffer::NONE
    };
    assert_eq!(of(None, true), greeting(TlsOffer::NONE, false));
    assert_eq!(of(Some(tls_block()), false), greeting(required, true));
    let first = Tls {
        handshake_first: HandshakeFirst::Always,
        ..tls_block()
    };
    assert_eq!(of(Some(first), false), None);
}
