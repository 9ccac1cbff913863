//! A certificate in `crl_file` gets no connection, and loses those that it has: on every listener,
//! and on links in both directions.

use super::tls_carries_everything::join;
use crate::links::mesh::{page, poll};
use crate::support::actors::{QUIET, TEST_TIMEOUT, is_served};
use crate::support::{Certificates, Folder, Launch, RawClient, Server};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::version::{TLS12, TLS13};
use rustls::{ALL_VERSIONS, ClientConfig, HandshakeKind};
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::sync::Arc;

const DISCONNECTED: &str = "Disconnected because its certificate has been revoked";
const REJECTED: &str = "x509: certificate has been revoked";
const LISTEN: &str = "listen: \"127.0.0.1:-1\"";
/// The year in which a current list expires.
const FAR: i32 = 2200;
/// Serial numbers. In DER, the first one begins with a zero.
const ALICE: u64 = 0x80;
const BOB: u64 = 2;

/// For a certificate that serves both ends of a connection.
fn numbered(serial: u64) -> CertificateParams {
    let names = ["localhost", "127.0.0.1"].map(str::to_owned);
    let mut params = CertificateParams::new(names).expect("names");
    params.serial_number = Some(serial.into());
    params
}

/// With certificates for `alice` and `bob`, and an empty list in `crl`.
fn authority() -> Certificates {
    let certificates = Certificates::create();
    certificates.issue("alice", &numbered(ALICE));
    certificates.issue("bob", &numbered(BOB));
    revoke(&certificates, "crl", &[]);
    certificates
}

fn pem(certificates: &Certificates, serials: &[u64], last_year: i32) -> String {
    let list = certificates.revocation_list(serials, last_year);
    list.pem().expect("a list")
}

fn revoke(certificates: &Certificates, file: &str, serials: &[u64]) {
    certificates.replace(file, pem(certificates, serials, FAR).as_bytes());
}

fn block(certificates: &Certificates, more: &str) -> String {
    let list = certificates.path("crl");
    certificates.block(&format!(
        "verify: true, timeout: 20, crl_file: {list:?}\n{more}"
    ))
}

fn start(config: &str) -> Server {
    let launch = Launch::trunkline(2).flags(["-m", "-1", "-D"]);
    let started = launch.config_line(config).start();
    started.expect("the server starts")
}

fn gets_in(server: &Server, config: &Arc<ClientConfig>) -> bool {
    let mut client = server.connect();
    client.line().expect("the server greets");
    let connect = format!("CONNECT {QUIET}\r\n");
    // In TLS 1.3 a client learns only after the handshake that it is refused.
    client.secure(config, "localhost").is_ok()
        && client.send(connect.as_bytes()).is_ok()
        && is_served(&mut client).is_ok()
}

fn is_closed(client: &mut RawClient) -> bool {
    loop {
        if let Err(error) = client.line() {
            return error.kind() != ErrorKind::TimedOut;
        }
    }
}

fn expect_log(server: &Server, text: &str) {
    let is_logged = server.logs_within(text, TEST_TIMEOUT);
    assert!(is_logged, "{text}: {}", server.log());
}

#[test]
fn a_reload_closes_a_revoked_client_and_its_session_does_not_resume() {
    for version in [&TLS12, &TLS13] {
        let certificates = authority();
        let config = block(&certificates, "");
        let server = start(&config);
        let [alice, bob] =
            ["alice", "bob"].map(|name| certificates.client_of(&[version], Some(name)));
        let mut revoked = [join(&server, &alice), join(&server, &alice)];
        let kind = revoked[1].tls().handshake_kind();
        assert_eq!(kind, Some(HandshakeKind::Resumed));
        let mut other = join(&server, &bob);

        revoke(&certificates, "crl", &[ALICE]);
        assert_eq!(server.reload(&config), Ok(true));
        assert!(revoked.iter_mut().all(is_closed), "{}", server.log());
        expect_log(&server, DISCONNECTED);
        assert!(!gets_in(&server, &alice));
        expect_log(&server, REJECTED);
        is_served(&mut other).expect("another client stays");
        assert!(gets_in(&server, &bob));
    }
}

#[test]
fn a_watched_list_closes_the_clients_of_every_listener() {
    const UPGRADE: &[u8] = b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n\
        Connection: Upgrade\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
        Sec-WebSocket-Version: 13\r\n\r\n";
    const MQTT_CONNECT: &[u8] = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01a";
    let certificates = authority();
    let store = Folder::create().expect("a folder");
    let tls = block(&certificates, "watch_files: true");
    let server = start(&format!(
        "server_name: a\njetstream {{ store_dir: {:?} }}\n{tls}\n\
         websocket {{ {LISTEN}\nhandshake_timeout: 60\n{tls} }}\n\
         mqtt {{ {LISTEN}\n{tls} }}\nhttp_gateway {{ {LISTEN}\n{tls} }}",
        store.path()
    ));
    let alice = certificates.client_of(ALL_VERSIONS, Some("alice"));
    let [mut browser, mut device, http] = ["websocket", "mqtt", "http_gateway"].map(|name| {
        let mut client = RawClient::connect(server.listener(name)).expect("a connection");
        client.secure(&alice, "localhost").expect("a handshake");
        client
    });
    browser.send(UPGRADE).expect("the server reads");
    while !String::from_utf8_lossy(&browser.line().expect("a line")).contains("INFO {") {}
    device.send(MQTT_CONNECT).expect("the server reads");
    assert_eq!(device.exactly(4).expect("CONNACK"), [0x20, 2, 0, 0]);
    let mut revoked = [join(&server, &alice), browser, device, http];
    let mut other = join(&server, &certificates.client_of(ALL_VERSIONS, Some("bob")));

    revoke(&certificates, "crl", &[ALICE]);
    assert!(revoked.iter_mut().all(is_closed), "{}", server.log());
    let is_logged = poll(|| server.log().matches(DISCONNECTED).count() == revoked.len());
    assert!(is_logged, "{}", server.log());
    assert!(!gets_in(&server, &alice));
    is_served(&mut other).expect("another client stays");
}

#[test]
fn the_ports_for_http_word_a_rejection_as_the_client_port_does() {
    let certificates = authority();
    revoke(&certificates, "crl", &[ALICE]);
    let tls = block(&certificates, "");
    let server = start(&format!(
        "{tls}\nhttp_gateway {{ {LISTEN}\n{tls} }}\nconsole {{ {LISTEN}\n{tls} }}"
    ));
    let reasons = || -> Vec<String> {
        let log = server.log();
        let lines = log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        let parts = lines.filter_map(|line| line.split_once("TLS handshake error: "));
        parts.map(|(_, reason)| reason.to_owned()).collect()
    };
    for (shown, wanted) in [(Some("alice"), REJECTED), (None, "provide a certificate")] {
        let before = reasons().len();
        let config = certificates.client_of(&[&TLS13], shown);
        assert!(!gets_in(&server, &config));
        for name in ["http_gateway", "console"] {
            let mut client = RawClient::connect(server.listener(name)).expect("a connection");
            assert!(client.secure(&config, "localhost").is_err() || is_closed(&mut client));
        }
        assert!(poll(|| reasons().len() == before + 3), "{}", server.log());
        let new = reasons().split_off(before);
        let is_alike = |reason: &String| reason.contains(wanted) && *reason == new[0];
        assert!(new.iter().all(is_alike), "{new:?}");
    }
}

#[test]
fn lists_count_in_der_in_a_bundle_and_after_their_end() {
    let certificates = authority();
    let der = certificates.revocation_list(&[ALICE], FAR).der().to_vec();
    let bundle = [&[7][..], &[ALICE][..]].map(|serials| pem(&certificates, serials, FAR));
    let expired = pem(&certificates, &[ALICE], 2001);
    for (list, is_expired) in [
        (der, false),
        (bundle.concat().into_bytes(), false),
        (expired.into_bytes(), true),
    ] {
        certificates.replace("crl", &list);
        let server = start(&block(&certificates, ""));
        let is_in = |name| gets_in(&server, &certificates.client_of(ALL_VERSIONS, Some(name)));
        assert_eq!(["alice", "bob"].map(is_in), [false, true]);
        expect_log(&server, REJECTED);
        assert_eq!(server.log().contains("has expired: it stays"), is_expired);
    }
}

#[test]
fn an_authority_without_a_list_counts_until_it_is_revoked() {
    let certificates = authority();
    let read = |file: &str| fs::read_to_string(certificates.path(file)).expect("a file");
    let mut params = numbered(9);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "middle");
    certificates.issue("middle", &params);
    let middle = Issuer::new(
        params,
        KeyPair::from_pem(&read("middle.key")).expect("a key"),
    );
    let key = KeyPair::generate().expect("a key");
    let own = numbered(BOB)
        .signed_by(&key, &middle)
        .expect("signed")
        .pem();
    certificates.replace("carol.key", key.serialize_pem().as_bytes());
    let root = read("ca.pem");
    let middle = read("middle.pem");
    // Either the client shows the authority in the middle, or the server has it.
    for (chain, trusted) in [
        (format!("{own}{middle}"), root.clone()),
        (own.clone(), format!("{root}{middle}")),
    ] {
        certificates.replace("carol.pem", chain.as_bytes());
        certificates.replace("ca.pem", trusted.as_bytes());
        // The same number, but of another authority.
        revoke(&certificates, "crl", &[BOB]);
        let config = block(&certificates, "");
        let server = start(&config);
        let carol = certificates.client_of(ALL_VERSIONS, Some("carol"));
        let mut client = join(&server, &carol);

        revoke(&certificates, "crl", &[9]);
        assert_eq!(server.reload(&config), Ok(true));
        assert!(is_closed(&mut client), "{}", server.log());
        assert!(!gets_in(&server, &carol));
        expect_log(&server, REJECTED);
        let is_warned = server.log().contains("\"CN=middle\" has none");
        assert_eq!(is_warned, trusted != root);
    }
}

#[test]
fn a_revoked_authority_does_not_lock_out_its_successor() {
    let certificates = authority();
    let read = |file: &str| fs::read_to_string(certificates.path(file)).expect("a file");
    let mut trusted = read("ca.pem");
    let [old, new] = [8, 9].map(|serial| {
        let mut params = numbered(serial);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "middle");
        certificates.issue("middle", &params);
        trusted += &read("middle.pem");
        let middle = Issuer::new(
            params,
            KeyPair::from_pem(&read("middle.key")).expect("a key"),
        );
        let key = KeyPair::generate().expect("a key");
        let own = numbered(BOB).signed_by(&key, &middle).expect("signed");
        certificates.replace("carol.key", key.serialize_pem().as_bytes());
        certificates.replace("carol.pem", own.pem().as_bytes());
        certificates.client_of(ALL_VERSIONS, Some("carol"))
    });
    certificates.replace("ca.pem", trusted.as_bytes());
    revoke(&certificates, "crl", &[8]);
    let server = start(&block(&certificates, ""));
    assert_eq!(
        [gets_in(&server, &old), gets_in(&server, &new)],
        [false, true]
    );
}

#[test]
fn a_faulty_list_is_rejected_and_the_old_one_stays() {
    let certificates = authority();
    revoke(&certificates, "crl", &[ALICE]);
    let config = block(&certificates, "");
    let server = start(&config);
    let alice = certificates.client_of(ALL_VERSIONS, Some("alice"));
    let text = pem(&certificates, &[], FAR).into_bytes();
    let der = certificates.revocation_list(&[], FAR).der().to_vec();
    // This authority has the same name, and another key.
    let foreign = pem(&Certificates::create(), &[], FAR).into_bytes();
    let mixed = [
        &text[..],
        b"-----BEGIN PKCS7-----\nAAAA\n-----END PKCS7-----\n",
    ]
    .concat();
    for (list, error) in [
        (&mixed[..], "has a section \"PKCS7\""),
        (&foreign[..], "is not signed by a CA in"),
        (&text[..text.len() / 2], "is not in PEM format"),
        (&der[..der.len() / 2], "cannot be read"),
        (&text[..0], "has no revocation list in it"),
    ] {
        certificates.replace("crl", list);
        assert_eq!(server.reload(&config), Ok(false), "{error}");
        expect_log(&server, error);
        assert!(!gets_in(&server, &alice), "{error}");
    }
    let without_authority = block(&certificates, "ca_file: \"\"");
    let started = Launch::trunkline(1).config_line(&without_authority).start();
    let rejection = started.expect_err("no list can be verified");
    assert!(rejection.contains("ca_file"), "{rejection}");
}

/// The routes, leaf nodes and gateways of a server.
fn link_count(server: &Server) -> usize {
    let length = |list: &Value| list.as_array().map_or(0, Vec::len);
    let gateways = page(server, "/gatewayz");
    let of = |side: &str| gateways[side].as_object().cloned().unwrap_or_default();
    let outbound = of("outbound_gateways");
    let inbound = of("inbound_gateways");
    let dialled = outbound.values().filter(|it| it["connection"].is_object());
    length(&page(server, "/routez")["routes"])
        + length(&page(server, "/leafz")["leafs"])
        + dialled.count()
        + inbound.values().map(length).sum::<usize>()
}

/// `bob` dials the `listener` of `alice`. `text` makes a configuration from a `tls` block and the
/// port to dial. Once `alice` revokes by a reload, and once `bob` by a watched file.
fn links_end(listener: &str, text: fn(&str, Option<u16>) -> String) {
    for (revoker, revoked) in [(0, BOB), (1, ALICE)] {
        let certificates = authority();
        let config = |name: &str, port: Option<u16>| {
            revoke(&certificates, &format!("{name}.crl"), &[]);
            let [own, key, list] =
                ["pem", "key", "crl"].map(|end| certificates.path(&format!("{name}.{end}")));
            let more = format!(
                "cert_file: {own:?}, key_file: {key:?}, crl_file: {list:?}, watch_files: {}",
                port.is_some()
            );
            let tls = certificates.block(&format!("verify: true, timeout: 20, {more}"));
            let links = text(&tls, port);
            format!("server_name: {name}\n{links}")
        };
        let of_alice = config("alice", None);
        let alice = start(&of_alice);
        let bob = start(&config("bob", Some(alice.listener(listener).port())));
        let servers = [alice, bob];
        let logs = || format!("{}\n{}", servers[0].log(), servers[1].log());
        let are_linked = poll(|| servers.iter().all(|server| link_count(server) > 0));
        assert!(are_linked, "{}", logs());

        revoke(&certificates, ["alice.crl", "bob.crl"][revoker], &[revoked]);
        if revoker == 0 {
            assert_eq!(servers[0].reload(&of_alice), Ok(true));
        }
        expect_log(&servers[revoker], DISCONNECTED);
        expect_log(&servers[revoker], REJECTED);
        let are_apart = poll(|| servers.iter().all(|server| link_count(server) == 0));
        assert!(are_apart, "{}", logs());
    }
}

#[test]
fn a_revoked_server_loses_its_routes() {
    links_end("cluster", |tls, port| {
        let routes = port.map(|port| format!("routes: [\"nats://localhost:{port}\"]"));
        let routes = routes.unwrap_or_default();
        format!("cluster {{\nname: C\n{LISTEN}\n{routes}\n{tls}\n}}")
    });
}

#[test]
fn a_revoked_server_loses_its_gateways() {
    links_end("gateway", |tls, port| match port {
        None => format!("gateway {{\nname: A\n{LISTEN}\n{tls}\n}}"),
        Some(port) => format!(
            "gateway {{\nname: B\n{LISTEN}\n{tls}\n\
             gateways: [{{ name: A, urls: [\"nats://localhost:{port}\"] }}]\n}}"
        ),
    });
}

#[test]
fn a_revoked_server_loses_its_leaf_links() {
    links_end("leafnodes", |tls, port| match port {
        None => format!("leafnodes {{\n{LISTEN}\n{tls}\n}}"),
        Some(port) => format!(
            "leafnodes {{ remotes: [{{\nurl: \"nats-leaf://localhost:{port}\"\n{tls}\n}}] }}"
        ),
    });
}
