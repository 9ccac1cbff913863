//! TLS: the identity in a certificate, and settings that must take effect.

use crate::support::actors::{QUIET, TEST_TIMEOUT, is_served};
use crate::support::{Certificates, Launch, Server};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose};
use rustls::version::{TLS12, TLS13};

on_both_servers!(advisory_2026_13, cve_2021_32026);

fn issue(certificates: &Certificates, file: &str, parts: &[(DnType, &str)]) {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for (kind, value) in parts {
        params.distinguished_name.push(kind.clone(), *value);
    }
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    certificates.issue(file, &params);
}

fn gets_in(server: &Server, certificates: &Certificates, shown: &str) -> bool {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT);
    client.line().expect("the server greets");
    let config = certificates.client_of(&[&TLS13], Some(shown));
    client.secure(&config, "localhost").is_ok()
        && client
            .send(format!("CONNECT {QUIET}\r\n").as_bytes())
            .is_ok()
        && is_served(&mut client).is_ok()
}

/// A partly matching distinguished name was accepted as another user.
fn advisory_2026_13(launch: Launch) {
    let certificates = Certificates::create();
    let name = |value| (DnType::CommonName, value);
    let unit = |value| (DnType::OrganizationalUnitName, value);
    issue(&certificates, "whole", &[unit("admins"), name("bob")]);
    issue(&certificates, "less", &[name("bob")]);
    issue(
        &certificates,
        "more",
        &[unit("admins"), unit("guests"), name("bob")],
    );
    issue(&certificates, "longer", &[unit("admins"), name("bobby")]);
    issue(&certificates, "inside", &[name("bob,OU=admins")]);
    let server = launch
        .config_line(&certificates.block("verify_and_map: true"))
        .config_line("authorization { users: [ {user: \"CN=bob,OU=admins\"} ] }")
        .start()
        .expect("the server starts");
    assert!(gets_in(&server, &certificates, "whole"));
    for shown in ["less", "more", "longer", "inside"] {
        assert!(!gets_in(&server, &certificates, shown), "{shown}");
    }
}

/// With flags for TLS, the cipher settings were lost and weak ciphers were chosen. Flags and file
/// must have the same effect.
fn cve_2021_32026(launch: Launch) {
    let certificates = Certificates::create();
    let [certificate, key] = ["server.pem", "server.key"].map(|file| certificates.path(file));
    let flags = ["--tls", "--tlscert", &certificate, "--tlskey", &key];
    let by_flags = launch.clone().flags(flags);
    let by_file = launch.config_line(&certificates.block(""));
    for version in [&TLS12, &TLS13] {
        let chosen = [&by_flags, &by_file].map(|launch| {
            let server = launch.clone().start().expect("the server starts");
            let mut client = server.connect();
            client.line().expect("the server greets");
            // This client prefers AES with 256 bits. The server's order decides.
            let config = certificates.client_of(&[version], None);
            let secured = client.secure(&config, "localhost");
            secured.expect("the handshake succeeds");
            let suite = client.tls().negotiated_cipher_suite();
            format!("{:?}", suite.expect("a suite").suite())
        });
        assert_eq!(chosen[0], chosen[1]);
        assert!(chosen[0].ends_with("AES_128_GCM_SHA256"), "{chosen:?}");
    }
}
