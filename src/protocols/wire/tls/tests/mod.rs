//! Tests the server against rustls's client, which has an independent record layer.

mod files;

use super::handshake::{BUFFERED_BYTES_MAX, Progress, TlsHandshake};
use super::pair::{
    Peer, Purpose, TODAY, TestTlsEnvironment, certificate_params, each_suite, tls_block, versions,
    without_resumption,
};
use super::peer::PeerCertificate;
use super::stream::{CloseReason, Opened, Stream};
use super::{Acceptor, Failure, TlsInfo, algorithms};
use proptest::prelude::*;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::client::{Resumption, Tls12Resumption};
use rustls::crypto::aws_lc_rs;
use rustls::{AlertDescription, ClientConfig, HandshakeKind};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::budget::Budget;
use trunkline_base::limits::TIME_SLICE_STEPS;
use trunkline_base::rng::Rng;
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::tls::{CURVES, CertificateFiles, TlsVersion, available};

/// Picks a random length for the next chunk of `bytes`.
fn cut(chance: &mut Rng, bytes: &[u8]) -> usize {
    let max = [1, 7, 100, 5000, 70_000][chance.below(5) as usize];
    (1 + chance.below(max) as usize).min(bytes.len())
}

struct Joined {
    stream: Stream,
    secured: TlsInfo,
    /// The bytes received after the handshake.
    rest: Vec<u8>,
}

/// Performs a handshake with input that arrives in chunks. If it fails, the peer receives the
/// alert.
fn join(
    acceptor: &Arc<Acceptor>,
    peer: &mut Peer,
    early: &[u8],
    seed: u64,
) -> Result<Joined, Failure> {
    let chance = &mut Rng::from_seed(seed);
    let mut handshake = TlsHandshake::new(acceptor).unwrap();
    let mut incoming = Vec::new();
    let mut outgoing = Vec::new();
    let mut said_early = false;
    loop {
        let mut sent = peer.take_output();
        if !peer.connection.is_handshaking() && !said_early {
            said_early = true;
            sent.extend(peer.send(early));
        }
        assert!(!sent.is_empty(), "both sides wait for each other");
        let mut left = &sent[..];
        let mut verdict = Ok(Progress::Waiting);
        while !left.is_empty() {
            let (now, later) = left.split_at(cut(chance, left));
            incoming.extend_from_slice(now);
            left = later;
            if verdict == Ok(Progress::Waiting) {
                verdict = handshake.advance(&mut incoming, &mut outgoing);
            }
        }
        let joined = match verdict {
            Ok(Progress::Waiting) => {
                peer.receive(&std::mem::take(&mut outgoing));
                continue;
            }
            Ok(Progress::Finished) => handshake.into_stream(&mut outgoing),
            Err(failure) => Err(failure),
        };
        peer.receive(&outgoing);
        if joined.is_ok() && !said_early {
            incoming.extend(peer.send(early));
        }
        return joined.map(|(stream, secured)| Joined {
            stream,
            secured,
            rest: incoming,
        });
    }
}

fn joined(tls: &Tls, world: &TestTlsEnvironment, client: ClientConfig) -> Result<TlsInfo, Failure> {
    let acceptor = world.acceptor(tls);
    let mut peer = Peer::new(client, "localhost");
    join(&acceptor, &mut peer, b"", 1).map(|joined| joined.secured)
}

fn any_client(world: &TestTlsEnvironment, shown: Option<&str>) -> ClientConfig {
    world.client(aws_lc_rs::default_provider(), shown)
}

/// Decrypts `sealed` in random chunks, a few records at a time.
fn open(
    stream: &mut Stream,
    sealed: &[u8],
    chance: &mut Rng,
) -> (Vec<u8>, Vec<u8>, Result<(), CloseReason>) {
    let mut plain = Vec::new();
    let mut outgoing = Vec::new();
    let mut left = sealed.to_vec();
    while !left.is_empty() {
        let later = left.split_off(cut(chance, &left));
        while !left.is_empty() {
            let mut records = 1 + chance.below(3);
            let opened = stream.open(&mut left, &mut outgoing, |opened| {
                if let Opened::Data(bytes) = opened {
                    plain.extend_from_slice(bytes);
                }
                records -= 1;
                records > 0
            });
            match opened {
                Ok(taken) => drop(left.drain(..taken)),
                Err(ending) => return (plain, outgoing, Err(ending)),
            }
        }
        left = later;
    }
    (plain, outgoing, Ok(()))
}

fn seal(stream: &mut Stream, slices: &[&[u8]]) -> Vec<u8> {
    let mut sealed = Vec::new();
    let len = slices.iter().map(|slice| slice.len()).sum();
    stream
        .seal(slices.iter().copied(), len, &mut sealed)
        .unwrap();
    sealed
}

#[test]
fn every_suite_works_in_both_directions() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    for (seed, provider) in (0..).zip(each_suite()) {
        let chance = &mut Rng::from_seed(seed);
        let mut peer = Peer::new(world.client(provider, None), "localhost");
        let Joined {
            mut stream,
            secured,
            rest,
        } = join(&acceptor, &mut peer, b"early", seed).unwrap();
        assert_eq!(open(&mut stream, &rest, chance).0, b"early", "{secured:?}");
        for size in [1, 1000, 16_383, 16_384, 16_385, 200_000] {
            let there: Vec<u8> = (0..=250u8).cycle().take(size).collect();
            let sealed = peer.send(&there);
            assert!(
                open(&mut stream, &sealed, chance).0 == there,
                "{size} {secured:?}"
            );
            let (first, second) = there.split_at(size / 3);
            peer.received.clear();
            let sealed = seal(&mut stream, &[first, b"", second]);
            let records = size.div_ceil(16_384);
            assert!(
                sealed.len() <= size + records * 30,
                "{records} records are enough"
            );
            peer.receive(&sealed);
            assert_eq!(peer.error, None);
            assert!(peer.received == there, "{size} {secured:?}");
        }
    }
}

#[test]
fn the_server_prefers_its_own_order_in_both_versions() {
    let world = TestTlsEnvironment::new();
    let of = |tls: &Tls, client| joined(tls, &world, client).map(|secured| versions(&secured));
    let any = of(&tls_block(), any_client(&world, None)).unwrap();
    assert_eq!(any, ("1.3", "TLS_AES_128_GCM_SHA256"));
    let mut old = aws_lc_rs::default_provider();
    old.cipher_suites.retain(|suite| suite.tls13().is_none());
    let old = || world.client(old.clone(), None);
    let expected = ("1.2", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256");
    assert_eq!(of(&tls_block(), old()).unwrap(), expected);
    let mut tls = tls_block();
    tls.cipher_suites = vec!["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256".to_owned()];
    let expected = ("1.2", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256");
    assert_eq!(of(&tls, old()).unwrap(), expected);
    tls.min_version = TlsVersion::V1_3;
    let rejected = of(&tls, old()).unwrap_err();
    assert_eq!(
        rejected.text,
        "tls: client offered only unsupported versions"
    );
}

#[test]
fn a_client_may_know_one_curve_only() {
    let world = TestTlsEnvironment::new();
    for curve in available(CURVES) {
        let mut provider = algorithms::provider(&[], &[curve.to_owned()]).unwrap();
        let secured = joined(&tls_block(), &world, world.client(provider.clone(), None));
        assert_eq!(secured.unwrap().version, "1.3", "{curve}");
        provider
            .cipher_suites
            .retain(|suite| suite.tls13().is_none());
        let secured = joined(&tls_block(), &world, world.client(provider, None));
        // ML-KEM needs TLS 1.3.
        assert_eq!(secured.is_ok(), !curve.contains("MLKEM"), "{curve}");
    }
}

#[test]
fn a_client_certificate_is_required_and_verified() {
    let mut world = TestTlsEnvironment::new();
    world.issue("alice", &["alice.acme.de"], Purpose::Client);
    world.issue("server-only", &["x"], Purpose::Server);
    let mut past = certificate_params("late", &["late"]);
    past.not_after = rcgen::date_time_ymd(2025, 6, 1);
    world.issue_as("late", past, Purpose::Client);
    let mut stranger = TestTlsEnvironment::new();
    stranger.issue("eve", &["eve"], Purpose::Client);
    for name in ["eve.pem", "eve.key"] {
        let text = String::from_utf8(stranger.text(name).to_vec()).unwrap();
        world.put(name, &text);
    }
    let tls = Tls {
        verify: true,
        ..tls_block()
    };
    let of = |shown| joined(&tls, &world, any_client(&world, shown));

    let secured = of(Some("alice")).unwrap();
    assert_eq!(secured.peer[0].dns_names, ["alice.acme.de"]);
    let text = |shown| of(shown).unwrap_err().text;
    assert_eq!(text(None), "tls: client didn't provide a certificate");
    let verify = "tls: failed to verify certificate: x509: ";
    let starts = [
        (
            "server-only",
            "certificate specifies an incompatible key usage (CN=server-only SHA-256: ",
        ),
        (
            "late",
            "certificate has expired or is not yet valid: current time 2026-01-01T00:00:00Z is after 2025-06-01T00:00:00Z (CN=late SHA-256: ",
        ),
        (
            "eve",
            "certificate signed by unknown authority (CN=eve SHA-256: ",
        ),
    ];
    for (shown, start) in starts {
        let text = text(Some(shown));
        assert!(text.starts_with(&format!("{verify}{start}")), "{text}");
    }
}

#[test]
fn a_rejected_client_gets_an_alert_with_the_reason() {
    let mut world = TestTlsEnvironment::new();
    world.issue("server-only", &["x"], Purpose::Server);
    let tls = Tls {
        verify: true,
        ..tls_block()
    };
    let acceptor = world.acceptor(&tls);
    for provider in each_suite() {
        let mut peer = Peer::new(world.client(provider, Some("server-only")), "localhost");
        assert!(join(&acceptor, &mut peer, b"", 3).is_err());
        assert!(
            matches!(peer.error, Some(rustls::Error::AlertReceived(_))),
            "{:?}",
            peer.error
        );
    }
}

#[test]
fn only_pinned_keys_are_accepted() {
    let mut world = TestTlsEnvironment::new();
    world.issue("alice", &["alice"], Purpose::Client);
    world.issue("bob", &["bob"], Purpose::Client);
    let mut tls = Tls {
        verify: true,
        ..tls_block()
    };
    let alice = joined(&tls, &world, any_client(&world, Some("alice"))).unwrap();
    tls.pinned_certs = Some(BTreeSet::from([alice.peer[0].key_sha256]));
    assert!(joined(&tls, &world, any_client(&world, Some("alice"))).is_ok());
    let bob = joined(&tls, &world, any_client(&world, Some("bob"))).unwrap_err();
    assert_eq!(bob.text, "certificate not pinned");
    assert!(
        bob.debug_line
            .unwrap()
            .starts_with("Failed pinned cert test for key id: ")
    );
    // The second certificate of Bob's chain proves nothing: every client may have a copy of it.
    let text = |name| String::from_utf8(world.text(name).to_vec()).unwrap();
    let chain = text("bob.pem") + &text("alice.pem");
    let key = text("bob.key");
    world.put("both.pem", &chain);
    world.put("both.key", &key);
    let both = joined(&tls, &world, any_client(&world, Some("both"))).unwrap_err();
    assert_eq!(both.text, "certificate not pinned");
    tls.verify = false;
    let nobody = joined(&tls, &world, any_client(&world, Some("alice"))).unwrap_err();
    assert_eq!(
        nobody.debug_line.unwrap(),
        "Failed pinned cert test as client did not provide a certificate"
    );
}

/// An alternative name with an indefinite length. webpki and OpenSSL accept the certificate, Go
/// does not.
const UNREADABLE_NAMES: [u8; 8] = [0x30, 0x06, 0xa4, 0x80, 0x30, 0x00, 0x00, 0x00];

fn with_unreadable_names(common_name: &str) -> CertificateParams {
    let mut params = certificate_params(common_name, &[]);
    let names = CustomExtension::from_oid_content(&[2, 5, 29, 17], UNREADABLE_NAMES.to_vec());
    params.custom_extensions = vec![names];
    params
}

#[test]
fn an_unreadable_certificate_is_not_replaced_by_the_next() {
    let mut world = TestTlsEnvironment::new();
    world.issue("low", &["low"], Purpose::Client);
    world.issue_as("forged", with_unreadable_names("low"), Purpose::Client);
    // Every client can make such a certificate, or have a copy of the real one.
    let admin = certificate_params("admin", &["admin"])
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap();
    let unreadable = with_unreadable_names("admin")
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap();
    for (name, shown, more) in [
        ("forged", "forged, admin", &admin),
        ("low", "low, admin", &admin),
        ("low", "low, unreadable", &unreadable),
    ] {
        let mut chain = world.text(&format!("{name}.pem")).to_vec();
        chain.extend(more.pem().into_bytes());
        let key = String::from_utf8(world.text(&format!("{name}.key")).to_vec()).unwrap();
        world.put(&format!("{shown}.pem"), &String::from_utf8(chain).unwrap());
        world.put(&format!("{shown}.key"), &key);
    }
    let pin = PeerCertificate::read(admin.der()).unwrap().key_sha256;
    for pinned_certs in [None, Some(BTreeSet::from([pin]))] {
        let is_pinned = pinned_certs.is_some();
        let acceptor = world.acceptor(&Tls {
            verify: true,
            pinned_certs,
            ..tls_block()
        });
        for provider in each_suite() {
            let shake = |shown: &str| {
                let mut peer = Peer::new(world.client(provider.clone(), Some(shown)), "localhost");
                let verdict = join(&acceptor, &mut peer, b"", 6);
                let is_told = matches!(peer.error, Some(rustls::Error::AlertReceived(_)));
                assert_eq!(is_told, verdict.is_err(), "{shown}: {:?}", peer.error);
                verdict.map(|joined| joined.secured.peer)
            };
            for shown in ["forged", "forged, admin", "low, unreadable"] {
                let rejected = shake(shown).unwrap_err();
                let start = "tls: failed to parse client certificate: x509: ";
                assert!(rejected.text.starts_with(start), "{shown}: {rejected:?}");
            }
            // Further certificates after a good one change nothing.
            let low = shake("low, admin");
            if is_pinned {
                assert_eq!(low.unwrap_err().text, "certificate not pinned");
            } else {
                let names: Vec<_> = low.unwrap().iter().map(|one| one.subject_text()).collect();
                assert_eq!(names, ["CN=low", "CN=admin"]);
            }
        }
    }
}

#[test]
fn a_client_gets_the_certificate_with_the_name_it_asks_for() {
    let mut world = TestTlsEnvironment::new();
    world.issue("other", &["other.acme.de", "*.wild.de"], Purpose::Server);
    let mut tls = tls_block();
    tls.certificates.push(CertificateFiles {
        certificate: "other.pem".into(),
        key: "other.key".into(),
    });
    let acceptor = world.acceptor(&tls);
    let works = |name: &str| {
        let mut peer = Peer::new(any_client(&world, None), name);
        join(&acceptor, &mut peer, b"", 5).is_ok() && peer.error.is_none()
    };
    for name in ["localhost", "other.acme.de", "a.wild.de"] {
        assert!(works(name), "{name}");
    }
    // This client gets the first certificate, and rejects it.
    assert!(!works("nobody.acme.de"));
}

#[test]
fn any_shard_resumes_a_session() {
    let mut world = TestTlsEnvironment::new();
    world.issue("alice", &["alice"], Purpose::Client);
    for (verify, shown) in [(false, None), (true, Some("alice"))] {
        let acceptor = world.acceptor(&Tls {
            verify,
            ..tls_block()
        });
        for provider in each_suite() {
            let client = Arc::new(world.client(provider, shown));
            let kinds: Vec<_> = (0..2)
                .map(|_| {
                    let mut peer = Peer::with_config(&client, "localhost");
                    let joined = join(&acceptor, &mut peer, b"", 9).unwrap();
                    assert_eq!(joined.secured.peer.len(), usize::from(verify));
                    peer.connection.handshake_kind()
                })
                .collect();
            assert_eq!(
                kinds,
                [Some(HandshakeKind::Full), Some(HandshakeKind::Resumed)]
            );
        }
    }
}

/// As in Go, such a session is not resumed, so that the client learns why.
#[test]
fn a_session_is_not_resumed_once_its_certificate_has_expired() {
    let mut world = TestTlsEnvironment::new();
    let mut soon = certificate_params("soon", &["soon"]);
    soon.not_after = rcgen::date_time_ymd(2026, 1, 1);
    world.issue_as("soon", soon, Purpose::Client);
    let acceptor = world.acceptor(&Tls {
        verify: true,
        ..tls_block()
    });
    for provider in each_suite() {
        for without_tickets in [false, true] {
            let mut client = world.client(provider.clone(), Some("soon"));
            if without_tickets {
                let memory = Resumption::in_memory_sessions(8);
                client.resumption = memory.tls12_resumption(Tls12Resumption::SessionIdOnly);
            }
            let client = Arc::new(client);
            let join_at = |today: u64| {
                world.set_today(today);
                let mut peer = Peer::with_config(&client, "localhost");
                let verdict = join(&acceptor, &mut peer, b"", 1).map(|joined| joined.secured);
                (peer.connection.handshake_kind(), verdict, peer.error)
            };
            for (today, kind) in [
                (TODAY - 600, HandshakeKind::Full),
                (TODAY - 300, HandshakeKind::Resumed),
                // The ticket of a resumed session expires with the same certificate.
                (TODAY, HandshakeKind::Resumed),
            ] {
                let (known, verdict, _) = join_at(today);
                assert!(verdict.is_ok(), "{verdict:?}");
                assert_eq!(known, Some(kind));
            }
            let (kind, verdict, told) = join_at(TODAY + 1);
            assert_eq!(kind, Some(HandshakeKind::Full));
            let rejected = verdict.unwrap_err();
            assert!(
                rejected.text.contains("certificate has expired"),
                "{rejected:?}"
            );
            let expired = rustls::Error::AlertReceived(AlertDescription::CertificateExpired);
            assert_eq!(told, Some(expired));
        }
    }
}

#[test]
fn a_peer_without_tls_gets_no_alert() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    let reject = |bytes: &[u8]| {
        let mut handshake = TlsHandshake::new(&acceptor).unwrap();
        let mut outgoing = Vec::new();
        let verdict = handshake.advance(&mut bytes.to_vec(), &mut outgoing);
        (verdict.unwrap_err(), outgoing)
    };
    let (failure, said) = reject(b"CONNECT {}\r\n");
    assert_eq!(
        failure,
        Failure::probe("tls: first record does not look like a TLS handshake")
    );
    assert!(said.is_empty());
    let (failure, said) = reject(b"\x80\x2e\x01\x00\x02");
    assert!(!failure.is_probe && said == [21, 3, 1, 0, 2, 2, 70]);
    let (failure, said) = reject(b"\x16\x03\x01\x00\x05hello");
    assert!(!failure.is_probe && said[0] == 21, "{failure:?} {said:?}");
    // A record that is too long, and a message that never ends.
    let (failure, said) = reject(b"\x16\x03\x01\xff\xff");
    assert_eq!(
        failure.text,
        "tls: oversized record received with length 65535"
    );
    assert_eq!(said, [21, 3, 1, 0, 2, 2, 22]);
    let endless: Vec<u8> = [0x16, 3, 1, 0x40, 0]
        .into_iter()
        .chain([11; 16_384])
        .collect();
    let (failure, _) = reject(&endless.repeat(BUFFERED_BYTES_MAX / endless.len() + 2));
    assert!(!failure.is_probe);
}

#[test]
fn keys_are_updated_by_either_side() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    let mut peer = Peer::new(any_client(&world, None), "localhost");
    let mut stream = join(&acceptor, &mut peer, b"", 2).unwrap().stream;
    let chance = &mut Rng::from_seed(2);
    for round in 0..5u8 {
        peer.connection.refresh_traffic_keys().unwrap();
        let sealed = peer.send(&[round; 100]);
        let (plain, outgoing, verdict) = open(&mut stream, &sealed, chance);
        assert_eq!((plain, verdict), (vec![round; 100], Ok(())));
        assert!(!outgoing.is_empty(), "the request is answered");
        peer.received.clear();
        peer.receive(&outgoing);
        peer.receive(&seal(&mut stream, &[&[round; 50]]));
        assert_eq!((&peer.error, &peer.received[..]), (&None, &[round; 50][..]));
    }
}

#[test]
fn a_worn_key_is_updated_or_the_connection_ends() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    for provider in each_suite() {
        let mut peer = Peer::new(world.client(provider, None), "localhost");
        let Joined {
            mut stream,
            secured,
            ..
        } = join(&acceptor, &mut peer, b"", 2).unwrap();
        stream.exhaust_key(1);
        let sealed = stream.seal([&b"x"[..]].into_iter(), 1, &mut Vec::new());
        assert_eq!(sealed, Ok(()), "one more is allowed: {secured:?}");
        stream.exhaust_key(0);
        let mut sealed = Vec::new();
        let verdict = stream.seal([&b"y"[..]].into_iter(), 1, &mut sealed);
        let is_1_3 = secured.version == "1.3";
        assert_eq!(verdict.is_ok(), is_1_3);
        assert_eq!(sealed.is_empty(), !is_1_3);
        // The first record is a key update: two records in all.
        let first = 5 + usize::from(u16::from_be_bytes([
            *sealed.get(3).unwrap_or(&0),
            *sealed.get(4).unwrap_or(&0),
        ]));
        assert_eq!(sealed.len() > first, is_1_3);
    }
}

#[test]
fn both_sides_can_close_in_order() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    for provider in each_suite() {
        let mut peer = Peer::new(
            without_resumption(world.client(provider, None)),
            "localhost",
        );
        let mut stream = join(&acceptor, &mut peer, b"", 4).unwrap().stream;
        let mut farewell = seal(&mut stream, &[b"last words"]);
        stream.close_notify(&mut farewell);
        let len = farewell.len();
        stream.close_notify(&mut farewell);
        assert_eq!(farewell.len(), len, "once is enough");
        peer.receive(&farewell);
        assert_eq!(
            (&peer.error, &peer.received[..]),
            (&None, &b"last words"[..])
        );

        let mut peer = Peer::new(
            without_resumption(world.client(aws_lc_rs::default_provider(), None)),
            "localhost",
        );
        let mut stream = join(&acceptor, &mut peer, b"", 4).unwrap().stream;
        let mut sent = peer.send(b"bye");
        peer.connection.send_close_notify();
        sent.extend(peer.take_output());
        sent.extend(b"what comes later is not looked at");
        let (plain, _, verdict) = open(&mut stream, &sent, &mut Rng::from_seed(7));
        assert_eq!(
            (&plain[..], verdict),
            (&b"bye"[..], Err(CloseReason::Closed))
        );
    }
}

#[test]
fn a_flipped_bit_ends_the_connection_and_gives_no_bytes() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    for (seed, provider) in (0..).zip(each_suite()) {
        let chance = &mut Rng::from_seed(seed);
        for _ in 0..20 {
            let mut peer = Peer::new(world.client(provider.clone(), None), "localhost");
            let mut stream = join(&acceptor, &mut peer, b"", seed).unwrap().stream;
            let mut sealed = peer.send(b"thirty-two bytes of secret text.");
            let at = chance.below(u32::try_from(sealed.len()).unwrap()) as usize;
            sealed[at] ^= 1 << chance.below(8);
            let (plain, outgoing, verdict) = open(&mut stream, &sealed, chance);
            assert!(plain.is_empty());
            if verdict.is_ok() {
                assert!(
                    (3..5).contains(&at),
                    "only a length that grew asks for more, not byte {at}"
                );
                continue;
            }
            peer.receive(&outgoing);
            assert!(
                matches!(peer.error, Some(rustls::Error::AlertReceived(_))),
                "{:?}",
                peer.error
            );
        }
    }
}

#[test]
fn a_record_that_is_a_byte_too_long_ends_the_connection() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    for provider in each_suite() {
        let announce = |more: u16| {
            let mut peer = Peer::new(world.client(provider.clone(), None), "localhost");
            let joined = join(&acceptor, &mut peer, b"", 3).unwrap();
            let Joined {
                mut stream,
                secured,
                ..
            } = joined;
            let max: u16 = match secured.version {
                "1.3" => 16_384 + 256,
                _ => 16_384 + 2048,
            };
            let [high, low] = (max + more).to_be_bytes();
            let mut outgoing = Vec::new();
            let verdict = stream.open(&mut [23, 3, 3, high, low], &mut outgoing, |_| true);
            (verdict, outgoing, peer, secured, max)
        };
        let (verdict, outgoing, ..) = announce(0);
        assert_eq!((verdict, outgoing), (Ok(5), Vec::new()));
        let (verdict, outgoing, mut peer, secured, max) = announce(1);
        let text = format!("tls: oversized record received with length {}", max + 1);
        assert_eq!(verdict, Err(CloseReason::Error(text)), "{secured:?}");
        peer.receive(&outgoing);
        let alert = rustls::Error::AlertReceived(AlertDescription::RecordOverflow);
        assert_eq!(peer.error, Some(alert), "{secured:?}");
    }
}

#[test]
fn records_without_data_are_limited() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    let mut peer = Peer::new(any_client(&world, None), "localhost");
    let mut stream = join(&acceptor, &mut peer, b"", 2).unwrap().stream;
    let chance = &mut Rng::from_seed(2);
    let update = |peer: &mut Peer| {
        peer.connection.refresh_traffic_keys().unwrap();
        peer.take_output()
    };
    for _ in 0..40 {
        let mut sealed = update(&mut peer);
        sealed.extend(peer.send(b"something"));
        assert_eq!(open(&mut stream, &sealed, chance).2, Ok(()));
    }
    let verdicts: Vec<bool> = (0..33)
        .map(|_| open(&mut stream, &update(&mut peer), chance).2.is_ok())
        .collect();
    assert_eq!(verdicts.iter().filter(|is_ok| **is_ok).count(), 32);
}

/// New keys or a record for each byte must not delay other connections.
#[test]
fn tiny_records_use_up_a_budget() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    for (is_updated, records_max) in [(true, 64), (false, 512)] {
        let mut peer = Peer::new(any_client(&world, None), "localhost");
        let mut stream = join(&acceptor, &mut peer, b"", 2).unwrap().stream;
        let mut sealed = Vec::new();
        while sealed.len() < 64 * 1024 {
            if is_updated {
                peer.connection.refresh_traffic_keys().unwrap();
            }
            sealed.extend(peer.send(b"+"));
        }
        let mut budget = Budget::with_steps(TIME_SLICE_STEPS);
        let mut records = 0;
        let opened = stream.open(&mut sealed, &mut Vec::new(), |opened| {
            records += 1;
            budget.charge(opened.cost());
            !budget.is_spent()
        });
        assert!(records <= records_max, "{records}");
        assert!(opened.unwrap() < sealed.len() / 2);
    }
}

#[test]
fn many_key_update_requests_get_one_answer() {
    let world = TestTlsEnvironment::new();
    let acceptor = world.acceptor(&tls_block());
    let mut peer = Peer::new(any_client(&world, None), "localhost");
    let mut stream = join(&acceptor, &mut peer, b"", 2).unwrap().stream;
    let mut outgoing = Vec::new();
    for _ in 0..10 {
        peer.connection.refresh_traffic_keys().unwrap();
        let mut sealed = peer.send(b"x");
        stream.open(&mut sealed, &mut outgoing, |_| true).unwrap();
    }
    let one = 5 + 5 + 1 + 16;
    assert_eq!(outgoing.len(), one);
    peer.receive(&outgoing);
    peer.receive(&seal(&mut stream, &[b"still in step"]));
    assert_eq!(
        (&peer.error, &peer.received[..]),
        (&None, &b"still in step"[..])
    );
}

proptest! {
    /// Arbitrary bytes never complete a handshake, and never cause a panic.
    #[test]
    fn a_handshake_takes_any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..2000), looks_right: bool) {
        let world = TestTlsEnvironment::new();
        let mut handshake = TlsHandshake::new(&world.acceptor(&tls_block())).unwrap();
        let mut incoming = if looks_right { vec![0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3] } else { Vec::new() };
        incoming.extend(bytes);
        let verdict = handshake.advance(&mut incoming, &mut Vec::new());
        prop_assert_ne!(verdict, Ok(Progress::Finished));
    }
}
