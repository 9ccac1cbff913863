//! A reload reads all certificates again, even if their paths are the same. Existing connections
//! stay, and new handshakes use the new certificates. An invalid certificate refuses the whole
//! reload. The same holds for both servers.

use crate::core::tls::tls_carries_everything::{join, say_hello};
use crate::support::actors::{QUIET, TEST_TIMEOUT, is_served, subscribe};
use crate::support::{Certificates, Launch, RawClient, Server};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::version::{TLS12, TLS13};
use std::fs;
use std::sync::Arc;

on_both_servers!(
    new_handshakes_see_the_new_certificate,
    a_broken_certificate_refuses_the_reload,
    clients_need_certificates_from_now_on,
    tls_begins_and_ends,
    changes_of_tls_are_logged,
);

const CLIENTS: usize = 4;

fn start(launch: Launch, config: &str) -> Server {
    launch
        .config_line(config)
        .start()
        .expect("the server starts")
}

fn reload(server: &Server, config: &str) {
    let is_taken = server.reload(config).expect("an outcome");
    assert!(is_taken, "{}", server.log());
}

/// The certificate that a new client gets.
fn shown(server: &Server, certificates: &Certificates) -> CertificateDer<'static> {
    let mut client = join(server, &certificates.client());
    shown_to(&mut client)
}

fn shown_to(client: &mut RawClient) -> CertificateDer<'static> {
    let chain = client.tls().peer_certificates().expect("a certificate");
    chain[0].clone().into_owned()
}

fn in_file(certificates: &Certificates) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(certificates.path("server.pem")).expect("a certificate")
}

fn many(server: &Server, config: &Arc<ClientConfig>) -> Vec<RawClient> {
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| join(server, config)).collect();
    for client in &mut clients {
        subscribe(client, "a 1");
    }
    clients
}

fn talk(clients: &mut [RawClient]) {
    for publisher in 0..clients.len() {
        clients[publisher]
            .send(b"PUB a 1\r\nx\r\n")
            .expect("the server reads");
        for client in &mut *clients {
            assert_eq!(client.message().expect("a message arrives").body, b"x");
        }
    }
}

fn new_handshakes_see_the_new_certificate(launch: Launch) {
    let certificates = Certificates::create();
    let server = start(launch, &certificates.block(""));
    // Both clients have TLS sessions from the first certificate.
    let versions = [&TLS12, &TLS13].map(|version| certificates.client_of(&[version], None));
    let mut clients: Vec<_> = versions
        .iter()
        .flat_map(|config| many(&server, config))
        .collect();
    let first = shown(&server, &certificates);
    assert_eq!(first, in_file(&certificates));
    for round in 0..3 {
        certificates.issue_server("server", "localhost");
        let next = in_file(&certificates);
        assert_ne!(first, next);
        assert_eq!(shown_to(&mut join(&server, &certificates.client())), {
            // Without a reload, new files change nothing.
            if round == 0 {
                first.clone()
            } else {
                shown(&server, &certificates)
            }
        });
        reload(&server, &certificates.block(""));
        assert!(server.log().contains("[INF] Reloaded: tls = enabled"));
        for config in &versions {
            for _ in 0..CLIENTS {
                assert_eq!(shown_to(&mut join(&server, config)), next);
            }
        }
        assert_eq!(shown(&server, &certificates), next);
        talk(&mut clients);
    }
}

fn a_broken_certificate_refuses_the_reload(launch: Launch) {
    let certificates = Certificates::create();
    let block = certificates.block("");
    let server = start(launch, &format!("max_payload: 1000\n{block}"));
    let first = shown(&server, &certificates);
    let mut clients = many(&server, &certificates.client());
    let path = |file: &str| certificates.path(file);
    let whole = ["server.pem", "server.key", "ca.pem"]
        .map(|file| (path(file), fs::read(path(file)).expect("a file")));
    let key = || fs::read(path("other.key")).expect("a file");
    certificates.issue_server("other", "localhost");
    let breaks: [(&str, &dyn Fn()); 6] = [
        ("garbage", &|| {
            fs::write(path("server.pem"), "no certificate").expect("the file is written")
        }),
        ("half of it", &|| {
            let text = fs::read_to_string(path("server.pem")).expect("a file");
            fs::write(path("server.pem"), &text[..text.len() / 2]).expect("the file is written");
        }),
        ("a certificate that is gone", &|| {
            fs::remove_file(path("server.pem")).expect("removed")
        }),
        ("the key of another", &|| {
            fs::write(path("server.key"), key()).expect("the file is written")
        }),
        ("an empty key", &|| {
            fs::write(path("server.key"), "").expect("the file is written")
        }),
        ("an authority that is none", &|| {
            fs::write(path("ca.pem"), "nobody").expect("the file is written")
        }),
    ];
    for (what, spoil) in breaks {
        spoil();
        let is_taken = server.reload(&format!("max_payload: 10\n{block}"));
        assert_eq!(is_taken, Ok(false), "{what}: {}", server.log());
        assert_eq!(shown(&server, &certificates), first, "{what}");
        talk(&mut clients);
        for client in &mut clients {
            client
                .send(b"PUB b 11\r\n12345678901\r\n")
                .expect("the server reads");
            client.sync().expect("the server answers");
        }
        for (file, bytes) in &whole {
            fs::write(file, bytes).expect("the file is written");
        }
    }
    certificates.issue_server("server", "localhost");
    reload(&server, &block);
    assert_eq!(shown(&server, &certificates), in_file(&certificates));
}

/// Whether a client with this TLS configuration is served.
fn gets_in(server: &Server, config: &Arc<ClientConfig>) -> bool {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT);
    client.line().expect("the server greets");
    // In TLS 1.3 a client learns only after the handshake that it is refused.
    client.secure(config, "localhost").is_ok()
        && client
            .send(format!("CONNECT {QUIET}\r\n").as_bytes())
            .is_ok()
        && is_served(&mut client).is_ok()
}

/// Old TLS sessions do not help either.
fn clients_need_certificates_from_now_on(launch: Launch) {
    let certificates = Certificates::create();
    certificates.issue_client("alice", "alice@acme.de");
    let stranger = Certificates::create();
    stranger.issue_client("alice", "alice@acme.de");
    let server = start(launch, &certificates.block(""));
    for version in [&TLS12, &TLS13] {
        reload(&server, &certificates.block(""));
        let nobody = certificates.client_of(&[version], None);
        let alice = certificates.client_of(&[version], Some("alice"));
        let mut clients = many(&server, &nobody);
        reload(&server, &certificates.block("verify: true"));
        assert!(gets_in(&server, &alice));
        for _ in 0..CLIENTS {
            assert!(!gets_in(&server, &nobody), "without a certificate");
        }
        talk(&mut clients);
        // With another authority, certificates of the first one are invalid.
        let authority = format!("verify: true, ca_file: \"{}\"", stranger.path("ca.pem"));
        reload(&server, &certificates.block(&authority));
        assert!(!gets_in(&server, &alice), "of the authority of before");
        talk(&mut clients);
    }
}

fn tls_begins_and_ends(launch: Launch) {
    let certificates = Certificates::create();
    let server = start(launch, "max_payload: 1000");
    let mut plain: Vec<_> = (0..CLIENTS)
        .map(|_| crate::support::actors::join(server.address()))
        .collect();
    for client in &mut plain {
        subscribe(client, "a 1");
    }
    reload(&server, &certificates.block(""));
    talk(&mut plain);
    let mut sealed = many(&server, &certificates.client());
    let mut late = server.connect();
    late.patience(TEST_TIMEOUT)
        .line()
        .expect("the server greets");
    late.send(format!("CONNECT {QUIET}\r\nPING\r\n").as_bytes())
        .expect("the server reads");
    assert!(
        late.line().is_err() && late.has_ended(),
        "TLS is wanted now"
    );
    reload(&server, "max_payload: 1000");
    assert!(server.log().contains("[INF] Reloaded: tls = disabled"));
    let mut all: Vec<_> = plain.drain(..).chain(sealed.drain(..)).collect();
    talk(&mut all);
    let mut last = server.connect();
    last.patience(TEST_TIMEOUT);
    let info = String::from_utf8(last.line().expect("the server greets")).expect("valid UTF-8");
    assert!(!info.contains("\"tls_required\":true"), "{info}");
    say_hello(&mut last);
}

/// Without a `tls` block, the defaults apply.
fn changes_of_tls_are_logged(launch: Launch) {
    let certificates = Certificates::create();
    let plain = "max_payload: 1000\n";
    let with_tls = |more: &str| format!("{plain}{}", certificates.block(more));
    let server = start(launch, &with_tls("timeout: 5, handshake_first: 300ms"));
    let told = || -> Vec<String> {
        let log = server.log();
        let lines = log.lines().filter_map(|line| line.split_once("Reloaded: "));
        // nats-server reports each time that these have changed.
        let is_about_tls = |line: &&str| !matches!(*line, "accounts" | "authorization users");
        let texts = lines.map(|(_, text)| text).filter(is_about_tls);
        texts.map(str::to_owned).collect()
    };
    let mut before = 0;
    for (config, wanted) in [
        (
            plain.to_owned(),
            &[
                "authorization timeout = 2",
                "tls timeout = 2",
                "tls = disabled",
                "Client TLS handshake first: false",
                "Client TLS handshake first fallback delay: 0s",
            ][..],
        ),
        (
            with_tls(""),
            &["authorization timeout = 3", "tls = enabled"],
        ),
        (
            plain.to_owned(),
            &["authorization timeout = 2", "tls = disabled"],
        ),
        (
            with_tls("timeout: 2.5, handshake_first: true"),
            &[
                "authorization timeout = 3.5",
                "tls timeout = 2.5",
                "tls = enabled",
                "Client TLS handshake first: true",
            ],
        ),
    ] {
        reload(&server, &config);
        let all = told();
        assert_eq!(all[before..], *wanted, "{config}");
        before = all.len();
    }
}
