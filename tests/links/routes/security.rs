//! Logins, TLS and permissions between servers.

use crate::links::mesh::{Config, Mesh, PAIRS, QUIET, TRIOS, poll, received};
use crate::support::Certificates;
use crate::support::tokens::{free, token, unlimited};
use nkeys::KeyPair;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use serde_json::json;

const LOGIN: &str = "authorization { user: route, password: secret }";

/// A `tls` block with a certificate for both ends of a link.
fn tls(certificates: &Certificates, file: &str) -> String {
    let names = ["localhost", "127.0.0.1"].map(str::to_owned);
    let mut params = CertificateParams::new(names).expect("valid names");
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    certificates.issue(file, &params);
    let [cert, key] = ["pem", "key"].map(|end| certificates.path(&format!("{file}.{end}")));
    let authority = certificates.path("ca.pem");
    format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {authority:?}, timeout: 10 }}")
}

#[test]
fn a_login_holds_for_servers_that_are_learnt_by_gossip() {
    for kinds in TRIOS {
        let config = Config {
            login: "route:secret@",
            ..Config::cluster(LOGIN)
        };
        Mesh::new(&kinds, config).settle(QUIET);
    }
}

#[test]
fn a_wrong_or_missing_login_gets_no_link() {
    for (kinds, compression) in PAIRS
        .iter()
        .flat_map(|kinds| [(kinds, "off"), (kinds, "on")])
    {
        for login in ["route:wrong@", "other:secret@", ""] {
            let lines = format!("{LOGIN}, compression: {compression}");
            let mesh = Mesh::start(kinds, |_| Config {
                login,
                ..Config::cluster(&lines)
            });
            let is_rejected = |log: String| {
                log.contains("Authorization Violation") || log.contains("authentication error")
            };
            assert!(poll(|| is_rejected(mesh.servers[0].log())));
            mesh.await_links(0);
            assert!(mesh.servers.iter().all(|one| !one.log().contains("secret")));
        }
    }
}

#[test]
fn the_password_of_the_route_port_may_be_a_hash() {
    let hash = bcrypt::hash_with_result("secret", 4).expect("a valid cost");
    let hash = hash.format_for_version(bcrypt::Version::TwoA);
    let lines = format!("authorization {{ user: route, password: \"{hash}\" }}");
    for kinds in PAIRS {
        let config = Config {
            login: "route:secret@",
            ..Config::cluster(&lines)
        };
        Mesh::new(&kinds, config).settle(QUIET);
    }
}

#[test]
fn expensive_links_are_encrypted_and_compressed() {
    let certificates = Certificates::create();
    let tls = tls(&certificates, "route");
    for (kinds, compression) in TRIOS
        .iter()
        .flat_map(|kinds| [(kinds, "off"), (kinds, "on")])
    {
        let mesh = Mesh::new(
            kinds,
            Config::cluster(&format!("{tls}\ncompression: {compression}")),
        );
        let mut subscribers = [0, 1, 2].map(|index| mesh.subscriber(index, QUIET, &["large"]));
        mesh.settle(QUIET);
        let body: Vec<u8> = (0..300_000_u32)
            .map(|place| place.wrapping_mul(place).to_le_bytes()[1])
            .collect();
        for server in &mesh.servers {
            server.join(QUIET).publish_and_sync("large", &body);
            for subscriber in &mut subscribers {
                assert!(subscriber.message().expect("the message").body == body);
            }
        }
    }
}

#[test]
fn expensive_a_certificate_of_another_authority_gets_no_link() {
    let own = Certificates::create();
    let other = Certificates::create();
    let trusted = tls(&own, "route");
    // It trusts the cluster's authority, so only its own certificate is at fault.
    let stranger = tls(&other, "route").replace(&other.path("ca.pem"), &own.path("ca.pem"));
    for kinds in PAIRS {
        for blocks in [[&trusted, &stranger], [&stranger, &trusted]] {
            let mesh = Mesh::start(&kinds, |index| Config::cluster(blocks[index]));
            assert!(poll(|| mesh
                .servers
                .iter()
                .any(|one| one.log().contains("TLS route handshake error"))));
            mesh.await_links(0);
        }
    }
}

#[test]
fn permissions_limit_what_a_server_imports_and_exports_and_are_reloaded() {
    let strict = r#"permissions {
        import { allow: ["in.>", "settle.>", "$SYS.>"], deny: "in.secret" }
        export { allow: ["out.>", "settle.>", "$SYS.>"], deny: "out.secret" } }"#;
    let loose = r#"permissions { export { deny: "out.secret" } }"#;
    let subjects = ["in.open", "in.secret", "out.open", "out.secret"];
    for kinds in PAIRS {
        let mesh = Mesh::start(&kinds, |index| Config::cluster([strict, ""][index]));
        mesh.await_links(4);
        let mut inside = mesh.subscriber(0, QUIET, &subjects);
        let mut outside = mesh.subscriber(1, QUIET, &["in.*", "out.*"]);
        let mut passing = || {
            mesh.settle(QUIET);
            for (server, body) in mesh.servers.iter().zip([b"out", b"in "]) {
                let mut publisher = server.join(QUIET);
                subjects
                    .iter()
                    .for_each(|subject| publisher.publish(subject, body));
                publisher.sync().expect("the server answers");
            }
            mesh.settle(QUIET);
            let imported = received(&mut inside)
                .into_iter()
                .filter(|one| one.body == b"in ");
            let exported = received(&mut outside)
                .into_iter()
                .filter(|one| one.body == b"out");
            imported
                .chain(exported)
                .map(|one| one.subject)
                .collect::<Vec<_>>()
        };
        assert_eq!(passing(), ["in.open", "out.open"]);
        assert_eq!(
            mesh.servers[0].reload(&Config::cluster(loose).text("s0", &[])),
            Ok(true)
        );
        assert!(
            poll(|| passing() == [&subjects, &subjects[..3]].concat()),
            "{:?}",
            passing()
        );
        assert_eq!(
            mesh.servers[0].reload(&Config::cluster(strict).text("s0", &[])),
            Ok(true)
        );
        assert!(
            poll(|| passing() == ["in.open", "out.open"]),
            "{:?}",
            passing()
        );
    }
}

/// Trunkline loads an account with its first client, when the other server has long announced it.
#[test]
fn accounts_of_an_operator_span_the_cluster() {
    let operator = KeyPair::new_operator();
    let system = KeyPair::new_account();
    let account = KeyPair::new_account();
    let preload = |key: &KeyPair| {
        let claims = json!({"limits": unlimited()});
        format!(
            "{}: {}",
            key.public_key(),
            token(&operator, key, "account", claims, json!({}))
        )
    };
    let more = format!(
        "operator: {}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload: {{\n{}\n{}\n}}",
        token(&operator, &operator, "operator", json!({}), json!({})),
        system.public_key(),
        preload(&system),
        preload(&account)
    );
    let mut claims = free();
    claims["bearer_token"] = json!(true);
    let jwt = token(&account, &KeyPair::new_user(), "user", claims, json!({}));
    let login = json!({"verbose": false, "jwt": jwt}).to_string();
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::more(&more));
        let mut subscriber = mesh.subscriber(1, &login, &["early"]);
        mesh.settle(&login);
        for server in &mesh.servers {
            server.join(&login).publish_and_sync("early", b"x");
            assert_eq!(subscriber.message().expect("the message").body, b"x");
        }
    }
}
