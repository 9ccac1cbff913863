//! Certificates and keys on a mount that stalls hold up nothing else, and the log says so. A
//! stalled store also keeps a server that stops alive, so that its last words to HTTP can be read.

use super::calls;
use super::tools::PATIENCE;
use crate::core::tls::tls_carries_everything::join;
use crate::support::jetstream::StoringServer;
use crate::support::{Certificates, Folder, Launch, RawClient, Server, wait_until};
use data_encoding::BASE64URL_NOPAD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// `calls` sees only the files below a folder of this name.
const MOUNT: &str = "jetstream";
const LISTEN: &str = "listen: \"127.0.0.1:-1\"";

/// Runs `test`, which gets a switch that stalls all calls on the mount.
fn with_mount(test: impl FnOnce(&AtomicBool) + Send) {
    let is_stalled = AtomicBool::new(false);
    calls::stall(|_| is_stalled.load(SeqCst), || test(&is_stalled));
}

fn start(config: &str) -> Server {
    let started = Launch::trunkline(1).config_line(config).start();
    started.expect("the server starts")
}

fn expect_log(server: &Server, text: &str) {
    let is_logged = server.logs_within(text, PATIENCE);
    assert!(is_logged, "{text}: {}", server.log());
}

fn watcher_threads(server: &Server) -> usize {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("the server runs");
    let name_of = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).ok();
    let names = tasks.flatten().filter_map(name_of);
    names.filter(|name| name.trim_end() == "tls-files").count()
}

#[test]
fn stalled_certificates_hold_up_no_other_block() {
    with_mount(|is_stalled| {
        let certificates = Certificates::create();
        fs::create_dir(certificates.path(MOUNT)).expect("a folder");
        let far = format!("{MOUNT}/own");
        certificates.issue_server(&far, "localhost");
        let [own, key] = ["pem", "key"].map(|end| certificates.path(&format!("{far}.{end}")));
        let server = start(&format!(
            "{}\nwebsocket {{ {LISTEN}\n\
             tls {{ cert_file: {own:?}, key_file: {key:?}, watch_files: true }} }}",
            certificates.block("watch_files: true, timeout: 20")
        ));
        is_stalled.store(true, SeqCst);
        let warning =
            format!("Reading certificate files timed out, the old ones stay in use: {own}");
        expect_log(&server, &warning);

        certificates.issue_server("server", "localhost");
        let near = certificates.path("server.pem");
        expect_log(&server, &format!("Reloaded certificate files: {near}"));
        let wanted = CertificateDer::from_pem_file(&near).expect("a certificate");
        let is_renewed = || {
            let mut client = join(&server, &certificates.client());
            client.tls().peer_certificates().expect("a certificate")[0] == wanted
        };
        assert!(wait_until(PATIENCE, is_renewed), "{}", server.log());
        assert_eq!(watcher_threads(&server), 2);
        assert_eq!(server.log().matches(&warning).count(), 1);

        certificates.issue_server(&far, "localhost");
        is_stalled.store(false, SeqCst);
        expect_log(
            &server,
            &format!("Certificate files are readable again: {own}"),
        );
        expect_log(&server, &format!("Reloaded certificate files: {own}"));
    });
}

#[test]
fn expensive_a_stalled_keys_file_is_reported() {
    const ISSUER: &str = "https://issuer.example";
    with_mount(|is_stalled| {
        let folder = Folder::create().expect("a folder");
        let keys = folder.path().join(MOUNT);
        // The log tells when the first fetch is over, because it warns of so many keys.
        let key = json!({"kty": "RSA", "n": "_".repeat(344), "e": "AQAB"});
        fs::write(&keys, json!({"keys": vec![key; 65]}).to_string()).expect("a file");
        let server = start(&format!(
            "authorization {{ timeout: 60, oidc: [{{ issuer: {ISSUER:?}, audience: broker, \
             keys_file: {keys:?}, rules: [{{ claims {{ sub: ann }} }}] }}] }}"
        ));
        expect_log(&server, "has 65 keys");
        is_stalled.store(true, SeqCst);

        // A token with an unknown key causes the next fetch.
        let parts = [
            json!({"alg": "RS256", "typ": "JWT", "kid": "new"}),
            json!({"iss": ISSUER, "aud": "broker", "sub": "ann", "exp": 4_000_000_000_u64}),
            json!("no signature"),
        ];
        let parts = parts.map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes()));
        let connect = format!("CONNECT {}\r\n", json!({"auth_token": parts.join(".")}));
        let mut client = server.connect();
        client.line().expect("the server greets");
        client.send(connect.as_bytes()).expect("the server reads");
        let warning = format!("{} is not responding", keys.display());
        let is_logged = server.logs_within(&warning, 2 * PATIENCE);
        assert!(is_logged, "{}", server.log());
    });
}

#[test]
fn a_subscription_over_http_learns_of_the_shutdown() {
    with_mount(|is_stalled| {
        let gateway = format!("http_gateway {{ {LISTEN}, no_tls: true }}");
        let server = StoringServer::start(Launch::trunkline(1).config_line(&gateway));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        assert_eq!(client.store("s", b"one")["seq"], 1);
        let mut events = RawClient::connect(server.server().gateway()).expect("a connection");
        events.patience(PATIENCE);
        let request = b"GET /v1/subscribe/a HTTP/1.1\r\nHost: localhost\r\n\r\n";
        events.send(request).expect("the server reads");
        let mut line_with = |start: &str| loop {
            let line = String::from_utf8(events.line().expect("a line")).expect("UTF-8");
            if line.starts_with(start) {
                break line;
            }
        };
        line_with(": subscribed");

        // The process cannot exit before it has closed the files of the stream.
        is_stalled.store(true, SeqCst);
        server.server().signal("TERM").expect("a signal");
        let reason = line_with("data: ");
        assert!(reason.contains("the server is shutting down"), "{reason}");
    });
}
