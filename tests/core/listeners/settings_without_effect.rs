//! Configurations that nats-server starts with, and that ask for nothing that Trunkline lacks.

use super::{WITHIN, both_servers, check, start};
use crate::support::{Certificates, Folder, Launch, Server, tokens};
use nkeys::KeyPair;
use serde_json::json;

fn operator() -> String {
    let key = KeyPair::new_operator();
    let token = tokens::token(&key, &key, "operator", json!({}), json!({}));
    format!("operator: {token}\nresolver: MEMORY\n")
}

fn warnings(server: &Server) -> String {
    assert!(server.logs_within("Server is ready", WITHIN));
    let log = server.log();
    let lines = log.lines().filter(|line| line.contains("[WRN]"));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn a_server_starts_and_warns() {
    let certificates = Certificates::create();
    let store = Folder::create().expect("a folder");
    let operator = operator();
    let jetstream = format!(
        "jetstream {{ store_dir: '{}', max_outstanding_catchup: 64MB }}",
        store.path().display()
    );
    let tls = certificates.block(
        "ocsp_peer { verify: false }, curve_preferences: [CurveP256, SecP384r1MLKEM1024]\n\
         cipher_suites: [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA]",
    );
    // Each file, with what the warnings name.
    for (config, named) in [
        (
            "authorization { default_permissions { publish: a } }",
            "permissions",
        ),
        (
            "authorization { user: a, password: b, permissions { publish: a } }",
            "permissions",
        ),
        (
            "authorization { proxy_required: true, users: [{user: a, password: b}] }",
            "proxy_required",
        ),
        (
            "leafnodes {}, mqtt {}, gateway {}, websocket {}",
            "leafnodes mqtt gateway websocket",
        ),
        (
            "leafnodes { remotes: [], no_advertise: true }, mqtt { port: 0 }",
            "leafnodes mqtt",
        ),
        (
            "ocsp { mode: never }, ocsp_cache: true, feature_flags { js_raft_delete_range: true }",
            "ocsp ocsp_cache feature_flags",
        ),
        (
            "resolver: MEMORY, resolver_preload {}, default_sentinel: ''",
            "resolver resolver_preload",
        ),
        ("max_control_line: 64KB, log_size_limit: -1", "65535"),
        (
            "accounts { A { exports: [{service: q}] }\n\
             B { imports: [{service: {account: A, subject: q}, prefix: p}] } }",
            "prefix",
        ),
        (
            &format!("{operator}accounts {{}}, authorization {{ users: [] }}"),
            "accounts",
        ),
        (
            &format!("{operator}resolver_tls {{ timeout: 2 }}"),
            "timeout",
        ),
        (&jetstream, "max_outstanding_catchup"),
        (&tls, "ocsp_peer SecP384r1MLKEM1024 CBC_SHA"),
    ] {
        let [ours, _theirs] = both_servers().map(|launch| start(launch, config));
        let (is_valid, checked) = check(config.as_bytes(), &[]);
        assert!(is_valid, "{config}: {checked}");
        for told in [warnings(&ours), checked] {
            for name in named.split(' ') {
                let is_named = |verb| told.contains(&format!("{name} {verb} no effect"));
                assert!(is_named("has") || is_named("have"), "{name}: {told}");
            }
        }
    }
}

#[test]
fn a_request_for_a_missing_feature_is_still_rejected() {
    for config in ["ocsp { mode: always }", "ocsp: true"] {
        let (is_valid, text) = check(config.as_bytes(), &[]);
        assert!(
            !is_valid && text.contains("not supported yet") && text.contains("crl_file"),
            "{config}: {text}"
        );
    }
}

#[test]
fn a_token_beside_an_operator_lets_no_client_in() {
    let config = format!("{}authorization {{ token: a, timeout: 60 }}", operator());
    for launch in both_servers() {
        let server = start(launch, &config);
        let mut client = server.connect();
        client.line().expect("a greeting");
        client
            .send(b"CONNECT {\"auth_token\":\"a\"}\r\nPING\r\n")
            .expect("the server reads");
        let answer = client.line().expect("an answer");
        assert_eq!(answer, b"-ERR 'Authorization Violation'\r\n");
    }
}

#[test]
fn an_empty_allow_list_means_what_it_means_in_nats_server() {
    let config = "authorization { users: [\n\
        {user: denied, password: p, permissions { publish { allow: [], deny: [b] } }}\n\
        {user: responder, password: p, permissions { publish: [], allow_responses: true }}\n] }";
    for launch in both_servers() {
        let server = start(launch, config);
        for (user, subject, may) in [
            ("denied", "a", true),
            ("denied", "b", false),
            ("responder", "a", false),
        ] {
            let mut client = server.join(&format!(
                r#"{{"verbose":false,"user":"{user}","pass":"p"}}"#
            ));
            client
                .send(format!("PUB {subject} 0\r\n\r\nPING\r\n").as_bytes())
                .expect("the server reads");
            let mut lines = std::iter::from_fn(|| client.line().ok());
            let answer = lines
                .find(|line| !line.starts_with(b"INFO "))
                .expect("an answer");
            assert_eq!(answer == b"PONG\r\n", may, "{user} {subject}");
        }
    }
}

#[test]
fn jetstream_of_an_account_needs_that_of_the_server() {
    const WARNING: &str = "jetstream of account SHOP has no effect: the server has no JetStream";
    let config = "accounts { SHOP { jetstream: enabled, users: [{user: a, password: b}] } }";
    let (is_valid, text) = check(config.as_bytes(), &[]);
    assert!(is_valid && text.contains(WARNING), "{text}");
    let server = start(Launch::trunkline(1), config);
    assert!(warnings(&server).contains(WARNING), "{}", server.log());
    assert_eq!(server.reload(config), Ok(true));
    assert_eq!(warnings(&server).matches(WARNING).count(), 2);
    let with_block = format!("{config}\njetstream {{}}");
    for (is_valid, text) in [
        check(config.as_bytes(), &["-js"]),
        check(with_block.as_bytes(), &[]),
    ] {
        assert!(is_valid && !text.contains("no effect"), "{text}");
    }
}
