//! One self-signed certificate that is its own authority, as `openssl req -x509` makes it.

use crate::links::mesh::{Config, LONG, links, poll};
use crate::support::tokens::{token, unlimited};
use crate::support::{Certificates, Folder, Launch, Server};
use nkeys::KeyPair;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, date_time_ymd};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;

struct SelfSigned {
    certificate: PathBuf,
    key: PathBuf,
    _folder: Folder,
}

impl SelfSigned {
    fn new(name: &str, change: impl FnOnce(&mut CertificateParams)) -> SelfSigned {
        let mut params = CertificateParams::new([name.to_owned()]).expect("a name");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let pair = rcgen::KeyPair::generate();
        let folder = Folder::create();
        let pair = pair.expect("a key");
        let folder = folder.expect("a folder");
        let [certificate, key] = ["own.pem", "own.key"].map(|file| folder.path().join(file));
        let signed = params.self_signed(&pair).expect("a certificate");
        fs::write(&certificate, signed.pem()).expect("a file");
        fs::write(&key, pair.serialize_pem()).expect("a file");
        SelfSigned {
            certificate,
            key,
            _folder: folder,
        }
    }

    fn usual() -> SelfSigned {
        SelfSigned::new("localhost", |_| {})
    }

    fn block(&self) -> String {
        let SelfSigned {
            certificate, key, ..
        } = self;
        format!(
            "tls {{ cert_file: {certificate:?}, key_file: {key:?}, ca_file: {certificate:?}, timeout: 20 }}"
        )
    }

    fn identity(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let certificate = CertificateDer::from_pem_file(&self.certificate).expect("a certificate");
        let key = PrivateKeyDer::from_pem_file(&self.key).expect("a key");
        (vec![certificate], key)
    }
}

/// The second server dials the first one as `localhost`.
fn pair(launch: &Launch, certificates: [&SelfSigned; 2]) -> [Server; 2] {
    let start = |name, own: &SelfSigned, seeds: &[&Server]| {
        let config = Config::cluster(&own.block()).text(name, seeds);
        let launch = launch.clone().flags(["-m", "-1"]).config_line(&config);
        launch.start().expect("the server starts")
    };
    let first = start("a", certificates[0], &[]);
    let second = start("b", certificates[1], &[&first]);
    [first, second]
}

fn routes_share_one_certificate(launch: Launch) {
    let own = SelfSigned::usual();
    let servers = pair(&launch, [&own, &own]);
    let has_all = poll(|| servers.iter().all(|server| links(server).len() == 4));
    assert!(has_all, "{}", servers[1].log());
}

#[test]
fn expensive_a_trusted_certificate_must_still_be_right() {
    let expired = SelfSigned::new("localhost", |params| {
        params.not_after = date_time_ymd(2001, 1, 1);
    });
    let for_clients = SelfSigned::new("localhost", |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    let misnamed = SelfSigned::new("other.test", |_| {});
    for (certificates, error) in [
        ([&expired; 2], "has expired"),
        ([&for_clients; 2], "incompatible key usage"),
        ([&misnamed; 2], "certificate is valid for"),
        (
            [&SelfSigned::usual(), &SelfSigned::usual()],
            "failed to verify",
        ),
    ] {
        let servers = pair(&Launch::trunkline(1), certificates);
        assert!(servers[1].logs_within(error, LONG), "{}", servers[1].log());
        assert_eq!(links(&servers[0]).len(), 0);
    }
}

#[test]
fn files_may_begin_with_a_byte_order_mark() {
    let own = SelfSigned::usual();
    for path in [&own.certificate, &own.key] {
        let text = fs::read_to_string(path).expect("a file");
        fs::write(path, format!("\u{feff}{text}")).expect("a file");
    }
    let started = Launch::trunkline(1).config_line(&own.block()).start();
    started.expect("the server starts");
}

#[test]
fn top_trusts_the_certificate_in_its_cacert() {
    let own = SelfSigned::usual();
    let launch = Launch::trunkline(1).flags(["-ms", "-1"]);
    let server = launch.config_line(&own.block()).start();
    let server = server.expect("the server starts");
    let url = format!("https://localhost:{}", server.monitor().port());
    for (trusted, expected) in [(&own, true), (&SelfSigned::usual(), false)] {
        let mut top = std::process::Command::new(env!("CARGO_BIN_EXE_trunkline"));
        top.arg("top")
            .args([&url, "-o", "-", "-d", "0.1", "--cacert"]);
        let output = top.arg(&trusted.certificate).output().expect("it runs");
        assert_eq!(output.status.success(), expected, "{output:?}");
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn a_client_shows_the_certificate_in_ca_file(launch: Launch) {
    let issued = Certificates::create();
    let trusted = SelfSigned::usual();
    let more = format!(
        "verify: true, timeout: 20, ca_file: {:?}",
        trusted.certificate
    );
    let server = launch.config_line(&issued.block(&more)).start();
    let server = server.expect("the server starts");
    let is_let_in = |shown: &SelfSigned| {
        let mut roots = RootCertStore::empty();
        let authority = CertificateDer::from_pem_file(issued.path("ca.pem"));
        roots.add(authority.expect("a file")).expect("an authority");
        let (chain, key) = shown.identity();
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions().expect("TLS");
        let config = builder
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key);
        let mut client = server.connect();
        client.line().expect("the server greets");
        client
            .secure(&Arc::new(config.expect("a key")), "localhost")
            .is_ok()
            && client.send(b"CONNECT {\"verbose\":false}\r\n").is_ok()
            && client.sync().is_ok()
    };
    assert!(is_let_in(&trusted), "{}", server.log());
    assert!(!is_let_in(&SelfSigned::usual()));
}

/// Answers each request with `body`, until the test's process ends. Returns the port.
fn serve_https(own: &SelfSigned, body: String) -> u16 {
    let (chain, key) = own.identity();
    let builder = ServerConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().expect("TLS");
    let config = builder.with_no_client_auth().with_single_cert(chain, key);
    let config = Arc::new(config.expect("a key"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let connection = ServerConnection::new(Arc::clone(&config)).expect("TLS");
            let mut stream = StreamOwned::new(connection, socket);
            let mut lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            if lines.any(|line| line.is_empty()) {
                let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
                // The server may have gone.
                let _ = write!(stream, "{head}: {}\r\n\r\n{body}", body.len());
            }
        }
    });
    port
}

fn a_resolver_shows_the_certificate_in_ca_file(launch: Launch) {
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let limits = json!({ "limits": unlimited() });
    let own = SelfSigned::usual();
    let port = serve_https(
        &own,
        token(&operator, &account, "account", limits, json!({})),
    );
    let operator = token(&operator, &operator, "operator", json!({}), json!({}));
    let start = |trusted: &SelfSigned| {
        let config = format!(
            "operator: {operator}\nsystem_account: {}\n\
             resolver: \"URL(https://localhost:{port}/)\"\nresolver_tls {{ ca_file: {:?} }}",
            account.public_key(),
            trusted.certificate
        );
        launch.clone().config_line(&config).start()
    };
    start(&own).expect("the server starts");
    let rejection = start(&SelfSigned::usual()).expect_err("the resolver is not trusted");
    assert!(rejection.contains("certificate"), "{rejection}");
}

on_both_servers!(
    routes_share_one_certificate,
    a_client_shows_the_certificate_in_ca_file,
    a_resolver_shows_the_certificate_in_ca_file,
);
