//! With `verify`, only clients with a valid certificate get in. The certificate may name the user.
//! Invalid files are reported at the start.

use super::tls_carries_everything::join;
use crate::support::actors::{QUIET, TEST_TIMEOUT, is_served};
use crate::support::{Certificates, Launch, RawClient, Server, http, wait_until};
use rcgen::{
    CertificateParams, CustomExtension, DistinguishedName, DnType, ExtendedKeyUsagePurpose, SanType,
};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind};
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

on_1_2_and_4_shards!(
    only_good_certificates_get_in,
    only_pinned_keys_get_in,
    a_certificate_names_the_user,
    a_subject_in_the_older_order_names_the_same_user,
    a_server_may_have_several_names,
    wrong_files_are_named
);
on_both_servers!(
    the_log_names_the_used_name,
    an_unreadable_certificate_is_not_replaced_by_the_next,
    subjects_are_printed_like_gos,
    a_session_ends_with_its_certificate,
);

fn start(shards: u32, block: &str) -> Server {
    Launch::trunkline(shards)
        .flags(["-D"])
        .config_line(block)
        .start()
        .expect("the server starts")
}

/// Whether a client with this certificate is served.
fn gets_in(server: &Server, certificates: &Certificates, shown: Option<&str>) -> bool {
    let verdicts = [&TLS12, &TLS13].map(|version| {
        let mut client = server.connect();
        client.patience(TEST_TIMEOUT);
        client.line().expect("the server greets");
        let config = certificates.client_of(&[version], shown);
        // In TLS 1.3 a client learns only after the handshake that it is refused.
        client.secure(&config, "localhost").is_ok()
            && client
                .send(format!("CONNECT {QUIET}\r\n").as_bytes())
                .is_ok()
            && is_served(&mut client).is_ok()
    });
    assert_eq!(verdicts[0], verdicts[1], "whichever version is spoken");
    verdicts[0]
}

fn only_good_certificates_get_in(shards: u32) {
    let certificates = Certificates::create();
    certificates.issue_client("alice", "alice@acme.de");
    let server = start(shards, &certificates.block("verify: true"));
    assert!(gets_in(&server, &certificates, Some("alice")));
    assert!(!gets_in(&server, &certificates, None));
    let told = "[ERR] 127.0.0.1:";
    let why = "TLS handshake error: tls: client didn't provide a certificate";
    let is_told = || {
        let log = server.log();
        log.lines()
            .any(|line| line.contains(told) && line.ends_with(why))
    };
    assert!(wait_until(TEST_TIMEOUT, is_told), "{}", server.log());
    // A server's certificate is not valid for clients.
    assert!(!gets_in(&server, &certificates, Some("server")));
    let why = "x509: certificate specifies an incompatible key usage (CN=localhost SHA-256: ";
    assert!(server.logs_within(why, TEST_TIMEOUT), "{}", server.log());
}

fn only_pinned_keys_get_in(shards: u32) {
    let certificates = Certificates::create();
    certificates.issue_client("alice", "alice@acme.de");
    certificates.issue_client("bob", "bob@acme.de");
    let verify = "verify: true, pinned_certs: [\"0000000000000000000000000000000000000000000000000000000000000000\"]";
    let server = start(shards, &certificates.block(verify));
    assert!(!gets_in(&server, &certificates, Some("alice")));
    assert!(server.logs_within("TLS handshake error: certificate not pinned", TEST_TIMEOUT));
    let log = server.log();
    let (_, rest) = log
        .split_once("Failed pinned cert test for key id: ")
        .expect("the key is told");
    let pin = &rest[..64];
    let verify = format!("verify: true, pinned_certs: [\"{}\"]", pin.to_uppercase());
    let server = start(shards, &certificates.block(&verify));
    assert!(gets_in(&server, &certificates, Some("alice")));
    assert!(!gets_in(&server, &certificates, Some("bob")));
}

fn a_certificate_names_the_user(shards: u32) {
    let certificates = Certificates::create();
    certificates.issue_client("alice", "alice@acme.de");
    certificates.issue_client("eve", "eve@acme.de");
    let server = Launch::trunkline(shards)
        .config_line(&certificates.block("verify_and_map: true"))
        .config_line(
            "authorization { users: [{user: \"alice@acme.de\", permissions: {publish: \"a.>\"}}] }",
        )
        .start()
        .expect("the server starts");
    let mut alice = join(&server, &certificates.client_of(&[&TLS13], Some("alice")));
    alice.send(b"PUB b.c 0\r\n\r\n").expect("the server reads");
    alice.expect_line("-ERR 'Permissions Violation for Publish to \"b.c\"'");
    assert!(!gets_in(&server, &certificates, Some("eve")));
}

/// A client's certificate without alternative names.
fn client_called(parts: &[(DnType, &str)]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for (kind, value) in parts {
        params.distinguished_name.push(kind.clone(), *value);
    }
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params
}

/// The first certificate of a chain is the client's. If it cannot be parsed, the second one must
/// not replace it: a client can add any certificate there without owning its key.
fn an_unreadable_certificate_is_not_replaced_by_the_next(launch: Launch) {
    let certificates = Certificates::create();
    let low = client_called(&[(DnType::CommonName, "low")]);
    let admin = client_called(&[(DnType::CommonName, "admin")]);
    let unreadable = |params: &CertificateParams| {
        let mut params = params.clone();
        // A directory name of indefinite length.
        let names = vec![0x30, 0x06, 0xa4, 0x80, 0x30, 0x00, 0x00, 0x00];
        let names = CustomExtension::from_oid_content(&[2, 5, 29, 17], names);
        params.custom_extensions = vec![names];
        params
    };
    certificates.issue("forged", &unreadable(&low));
    let pin = certificates.append_self_signed("forged", &admin);
    certificates.issue("plain", &low);
    certificates.append_self_signed("plain", &admin);
    certificates.issue("odd", &low);
    certificates.append_self_signed("odd", &unreadable(&admin));
    let users =
        "accounts { A { users: [ {user: \"CN=admin\"} ] }, B { users: [ {user: \"CN=low\"} ] } }";
    let server = launch
        .clone()
        .config_line(&certificates.block("verify_and_map: true"))
        .config_line(users)
        .start()
        .expect("the server starts");
    assert!(gets_in(&server, &certificates, Some("plain")));
    for shown in ["forged", "odd"] {
        assert!(!gets_in(&server, &certificates, Some(shown)), "{shown}");
    }
    let why = "TLS handshake error: tls: failed to parse client certificate: x509: ";
    assert!(server.logs_within(why, TEST_TIMEOUT), "{}", server.log());
    let pinned = format!("verify: true, pinned_certs: [\"{pin}\"]");
    let server = launch
        .config_line(&certificates.block(&pinned))
        .start()
        .expect("the server starts");
    for shown in ["forged", "plain", "odd"] {
        assert!(!gets_in(&server, &certificates, Some(shown)), "{shown}");
    }
}

/// A client with an expired certificate is refused, even if it wants to resume a TLS session.
fn a_session_ends_with_its_certificate(launch: Launch) {
    let certificates = Certificates::create();
    let server = launch
        .config_line(&certificates.block("verify: true"))
        .start()
        .expect("the server starts");
    // On a busy machine, the certificate may have to be valid for longer.
    let valid_for = [3, 10, 60].map(Duration::from_secs);
    let tried = valid_for.into_iter().find_map(|valid_for| {
        let mut soon = client_called(&[(DnType::CommonName, "soon")]);
        let not_after = SystemTime::now() + valid_for;
        let since_1970 = not_after.duration_since(UNIX_EPOCH).expect("a time");
        soon.not_after = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
        certificates.issue("soon", &soon);
        let clients =
            [&TLS12, &TLS13].map(|version| certificates.client_of(&[version], Some("soon")));
        let come = |config: &Arc<ClientConfig>, then: fn(&mut RawClient) -> io::Result<()>| {
            let mut client = server.connect();
            client.patience(TEST_TIMEOUT);
            client.line().expect("the server greets");
            // In TLS 1.3 a client learns only after the handshake that it is refused.
            let done = client.secure(config, "localhost");
            let done = done.and_then(|()| then(&mut client));
            let error = done.err().map(|error| error.to_string());
            let is_resumed = client.tls().handshake_kind() == Some(HandshakeKind::Resumed);
            (is_resumed, error)
        };
        let stay = |config| come(config, RawClient::sync);
        let before = [0, 1].map(|_| clients.each_ref().map(stay));
        // The times in certificates are whole seconds.
        let left = not_after.duration_since(SystemTime::now()).ok()?;
        thread::sleep(left.checked_sub(Duration::from_secs(1))? + Duration::from_secs(2));
        let leave = |config| come(config, RawClient::end);
        Some((before, clients.each_ref().map(leave)))
    });
    let (before, after) = tried.expect("handshakes take less than a minute");
    let served = |is_resumed| [(is_resumed, None), (is_resumed, None)];
    assert_eq!(before, [served(false), served(true)]);
    for (is_resumed, error) in after {
        assert!(!is_resumed);
        let error = error.expect("it is refused");
        assert!(error.contains("CertificateExpired"), "{error}");
    }
}

fn subjects_are_printed_like_gos(launch: Launch) {
    let certificates = Certificates::create();
    let domain = DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]);
    let name = [
        (domain, "o,rg"),
        (DnType::CountryName, "US"),
        (DnType::StateOrProvinceName, "CA"),
        (DnType::LocalityName, "Los Angeles"),
        (DnType::OrganizationName, "NATS"),
        (DnType::OrganizationalUnitName, "Dev"),
        (DnType::CommonName, "localhost"),
    ];
    certificates.issue("bob", &client_called(&name));
    let bob = "CN=localhost,OU=Dev,O=NATS,L=Los Angeles,ST=CA,C=US";
    let server = launch
        .flags(["-m", "-1"])
        .config_line(&certificates.block("verify_and_map: true"))
        .config_line(&format!(
            "authorization {{ users: [ {{user: \"{bob}\"}} ] }}"
        ))
        .start()
        .expect("the server starts");
    assert!(gets_in(&server, &certificates, Some("bob")));
    let _bob = join(&server, &certificates.client_of(&[&TLS13], Some("bob")));
    let page = http::get(server.monitor(), "/connz?auth=1").expect("the server replies");
    let shown = page.json()["connections"][0].clone();
    assert_eq!(shown["authorized_user"], bob);
    let subject = &shown["tls_peer_certs"][0]["subject"];
    assert_eq!(*subject, format!("{bob},0.9.2342.19200300.100.1.25=o\\,rg"));
}

fn a_subject_in_the_older_order_names_the_same_user(shards: u32) {
    let certificates = Certificates::create();
    let domain = DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]);
    let name = [
        (domain, "org"),
        (DnType::LocalityName, "Los Angeles"),
        (DnType::OrganizationName, "NATS"),
        (DnType::CommonName, "localhost"),
    ];
    certificates.issue("bob", &client_called(&name));
    for domain in ["", ",DC=org"] {
        let older = format!("CN=localhost,L=Los Angeles,O=NATS{domain}");
        let users = format!("authorization {{ users: [ {{user: \"{older}\"}} ] }}");
        let block = certificates.block("verify_and_map: true");
        let server = start(shards, &format!("{block}\n{users}"));
        assert!(gets_in(&server, &certificates, Some("bob")), "{older}");
    }
}

fn the_log_names_the_used_name(launch: Launch) {
    let certificates = Certificates::create();
    certificates.issue_client("alice", "alice@acme.de");
    let bob = client_called(&[
        (DnType::OrganizationName, "acme"),
        (DnType::CommonName, "bob"),
    ]);
    certificates.issue("bob", &bob);
    let mut eve = bob.clone();
    eve.subject_alt_names = vec![SanType::DnsName("eve.org".try_into().expect("a name"))];
    eve.distinguished_name.push(DnType::CommonName, "eve");
    certificates.issue("eve", &eve);
    let server = launch
        .flags(["-D"])
        .config_line(&certificates.block("verify_and_map: true"))
        .config_line(
            "authorization { users: [ {user: \"alice@acme.de\"}, {user: \"O=acme,CN=bob\"} ] }",
        )
        .start()
        .expect("the server starts");
    let connect = |shown: &str, said: &str, answer: &str| {
        let mut client = server.connect();
        client.patience(TEST_TIMEOUT);
        client.line().expect("the server greets");
        let config = certificates.client_of(&[&TLS12], Some(shown));
        client
            .secure(&config, "localhost")
            .expect("the handshake succeeds");
        let words = format!("CONNECT {{\"verbose\":false{said}}}\r\nPING\r\n");
        client.send(words.as_bytes()).expect("the server reads");
        client.expect_line(answer);
    };
    let rejected = "-ERR 'Authorization Violation'";
    connect("alice", "", "PONG");
    connect("bob", "", "PONG");
    connect("eve", "", rejected);
    connect("alice", r#","user":"x","pass":"y""#, rejected);
    for line in [
        r#" - Using email found in cert for auth ["alice@acme.de"]"#,
        r#" - "$G/user:alice@acme.de" - Client connection closed: Client Closed"#,
        r#" - Using DistinguishedNameMatch for auth ["O=acme,CN=bob"]"#,
        r#" - "$G/user:O=acme,CN=bob" - Client connection closed: Client Closed"#,
        r#" - DistinguishedNameMatch could not be used for auth ["CN=eve,O=acme"]"#,
        r#" - User in cert ["CN=eve,O=acme"], not found"#,
        r#" - authentication error"#,
        r#"[WRN] User "x" found in connect proto, but user required from cert"#,
        r#" - authentication error - User "alice@acme.de""#,
    ] {
        let is_told = || server.log().lines().any(|told| told.ends_with(line));
        assert!(
            wait_until(TEST_TIMEOUT, is_told),
            "{line}: {}",
            server.log()
        );
    }
}

fn a_server_may_have_several_names(shards: u32) {
    let certificates = Certificates::create();
    certificates.issue_server("other", "other.example");
    let [first, first_key, second, second_key] =
        ["server.pem", "server.key", "other.pem", "other.key"].map(|file| certificates.path(file));
    let block = format!(
        "tls {{ certs: [{{cert_file: \"{first}\", key_file: \"{first_key}\"}}, \
         {{cert_file: \"{second}\", key_file: \"{second_key}\"}}] }}"
    );
    let server = start(shards, &block);
    for name in ["localhost", "other.example"] {
        let mut client = server.connect();
        client.line().expect("the server greets");
        let secured = client.secure(&certificates.client(), name);
        secured.unwrap_or_else(|error| panic!("{name}: {error}"));
    }
}

fn wrong_files_are_named(shards: u32) {
    let certificates = Certificates::create();
    certificates.issue_server("other", "other.example");
    let rejection = |certificate: &str, key: &str, authority: &str| {
        let [certificate, key, authority] =
            [certificate, key, authority].map(|file| certificates.path(file));
        let launch = Launch::trunkline(shards).flags([
            "-a",
            "127.0.0.1",
            "-p",
            "-1",
            "--tlsverify",
            "--tlscert",
            &certificate,
            "--tlskey",
            &key,
            "--tlscacert",
            &authority,
        ]);
        let output = launch
            .command()
            .stdout(Stdio::null())
            .output()
            .expect("the program runs");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(!text.contains("BEGIN"), "no secret is shown: {text}");
        text
    };
    let text = rejection("gone.pem", "server.key", "ca.pem");
    let gone = certificates.path("gone.pem");
    assert!(
        text.contains(&format!("open {gone}: no such file or directory")),
        "{text}"
    );
    let text = rejection("server.pem", "other.key", "ca.pem");
    assert!(text.contains("does not match the public key in"), "{text}");
    let text = rejection("server.pem", "server.pem", "ca.pem");
    assert!(
        text.contains("server.pem has no private key in it (PEM)"),
        "{text}"
    );
    let text = rejection("server.pem", "server.key", "server.key");
    assert!(
        text.contains("server.key has no certificate in it (PEM)"),
        "{text}"
    );
}
