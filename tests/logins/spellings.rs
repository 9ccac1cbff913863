//! Rules hold for the rarer spellings of subjects, addresses and names.

use super::realm::{Realm, WITHIN, admitted, is_admitted, knock, may_publish};
use crate::support::tokens::{free, token};
use crate::support::{Certificates, Launch};
use nkeys::KeyPair;
use rcgen::{CertificateParams, SanType};
use serde_json::json;

on_both_servers!(
    the_old_prefix_of_gateway_replies_is_reserved,
    a_range_of_ipv4_addresses_may_be_written_as_ipv6,
    the_scheme_of_a_uri_in_a_certificate_has_no_case,
);

fn the_old_prefix_of_gateway_replies_is_reserved(launch: Launch) {
    let server = launch.start().expect("the server starts");
    let mut client = admitted(knock(&server, json!({}), None));
    assert!(!may_publish(&mut client, "$GR.a.b"));
    assert!(!may_publish(&mut client, "a $GR.a.b"));
    assert!(may_publish(&mut client, "$GRID.a $GRID.b"));
}

fn a_range_of_ipv4_addresses_may_be_written_as_ipv6(launch: Launch) {
    let realm = Realm::new();
    let account = realm.account(json!({}));
    let user = KeyPair::new_user();
    let server = realm.start(launch);
    for (range, expected) in [
        ("::ffff:127.0.0.0/104", true),
        ("::ffff:10.0.0.0/104", false),
        ("::/0", false),
    ] {
        let mut rights = free();
        rights["src"] = json!([range]);
        let jwt = token(&account, &user, "user", rights, json!({}));
        let client = knock(&server, json!({ "jwt": jwt }), Some(&user));
        assert_eq!(is_admitted(client), expected, "{range}");
    }
}

fn the_scheme_of_a_uri_in_a_certificate_has_no_case(launch: Launch) {
    let certificates = Certificates::create();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI("SPIFFE://x/Y".try_into().expect("a URI"))];
    certificates.issue("ann", &params);
    let authority = certificates.path("ca.pem");
    let tls = format!("verify_and_map: true, timeout: 20, ca_file: {authority:?}");
    let users = r#"authorization { timeout: 20, users: [{user: "spiffe://x/Y"}] }"#;
    let launch = launch
        .config_line(&certificates.block(&tls))
        .config_line(users);
    let server = launch.start().expect("the server starts");
    let mut client = server.connect();
    client.patience(WITHIN).line().expect("the server greets");
    let config = certificates.client_of(rustls::DEFAULT_VERSIONS, Some("ann"));
    client.secure(&config, "localhost").expect("a handshake");
    let lines = b"CONNECT {\"verbose\":false}\r\nPING\r\n";
    client.send(lines).expect("the server reads");
    assert!(is_admitted(client));
}
