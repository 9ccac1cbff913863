//! Logins: who is accepted, and as which user.

use crate::support::Launch;
use crate::support::actors::{join_as, knock, subscribe};

on_both_servers!(cve_2022_24450, advisory_2023_01, advisory_2026_24);

const REJECTED: &str = "-ERR 'Authorization Violation'";

/// An experimental field of `CONNECT` moved a client into any account.
fn cve_2022_24450(launch: Launch) {
    let server = launch
        .config_line("accounts { A { users: [{user: a, password: p}] }, B { users: [{user: b, password: p}] } }")
        .start()
        .expect("the server starts");
    let credentials = r#""user":"a","pass":"p""#;
    for fields in [
        r#""account":"B""#,
        r#""account":"$SYS""#,
        r#""account":"B","new_account":true"#,
        r#""new_account":true"#,
    ] {
        let mut client = knock(server.address(), &format!("{credentials},{fields}"));
        client.expect_line(REJECTED);
        client.end().expect("the server closes the connection");
    }
    // Unknown fields have no effect.
    let fields = r#""acc":"B","account_name":"B","remote_account":"B","issuer_account":"B""#;
    let mut a = knock(server.address(), &format!("{credentials},{fields}"));
    a.expect_line("PONG");
    let mut own = join_as(server.address(), "a", "p");
    let mut other = join_as(server.address(), "b", "p");
    subscribe(&mut own, "x 1");
    subscribe(&mut other, "x 1");
    a.send(b"PUB x 1\r\n1\r\n").expect("the server reads");
    a.sync().expect("the server answers");
    assert_eq!(own.message().expect("a message arrives").body, b"1");
    other.sync().expect("the server answers");
}

/// With an `accounts` block that contained only the system account, clients without credentials
/// were accepted.
fn advisory_2023_01(launch: Launch) {
    let server = launch
        .config_line("accounts { $SYS { users: [{user: sys, password: p}] } }")
        .config_line("authorization { users: [{user: a, password: p}] }")
        .start()
        .expect("the server starts");
    for credentials in [r#""name":"x""#, r#""user":"","pass":"""#, r#""user":"a""#] {
        let mut client = knock(server.address(), credentials);
        client.expect_line(REJECTED);
    }
    join_as(server.address(), "a", "p");
}

/// A client that began with another operation than `CONNECT` became the user for clients without
/// credentials, without any check.
fn advisory_2026_24(launch: Launch) {
    let proxy = nkeys::KeyPair::new_user().public_key();
    for (user, more) in [
        ("allowed_connection_types: [WEBSOCKET]", String::new()),
        (
            "proxy_required: true",
            format!("proxies {{ trusted: [ {{key: {proxy}}} ] }}"),
        ),
    ] {
        let server = launch
            .clone()
            .config_line(&format!(
                "authorization {{ users: [ {{user: guest, password: p, {user}}} ] }}"
            ))
            .config_line("no_auth_user: guest")
            .config_line(&more)
            .start()
            .expect("the server starts");
        for first in ["SUB a 1\r\nPING\r\n", "PUB a 0\r\n\r\nPING\r\n"] {
            let mut client = server.connect();
            client.line().expect("the server greets");
            client.send(first.as_bytes()).expect("the server reads");
            while let Ok(line) = client.line() {
                let line = String::from_utf8_lossy(&line).into_owned();
                assert!(!line.starts_with("PONG"), "{user} {first}");
            }
            assert!(client.has_ended(), "{user} {first}");
        }
    }
}
