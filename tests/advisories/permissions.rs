//! Permissions to publish and subscribe.

use crate::support::Launch;
use crate::support::actors::{join_as, knock, subscribe};

on_both_servers!(
    cve_2022_29946_and_2026_17,
    advisory_2026_18,
    advisory_2026_15
);

/// A deny inside or across an allowed wildcard did not hold for members of queue groups.
fn cve_2022_29946_and_2026_17(launch: Launch) {
    let server = launch
        .config_line("authorization { users: [")
        .config_line("{user: w, password: p}")
        .config_line("{user: r, password: p, permissions: {subscribe: {allow: \"a.>\", deny: \"a.secret.>\"}}}")
        .config_line("] }")
        .start()
        .expect("the server starts");
    let mut reader = join_as(server.address(), "r", "p");
    for subscription in ["a.> 1", "a.> q 2", "a.*.x 3", "a.*.x q 4", "a.*.> r 5"] {
        subscribe(&mut reader, subscription);
    }
    let mut writer = join_as(server.address(), "w", "p");
    for _ in 0..20 {
        writer
            .send(b"PUB a.secret.x 1\r\ns\r\n")
            .expect("the server reads");
    }
    writer
        .send(b"PUB a.open.x 1\r\no\r\n")
        .expect("the server reads");
    writer.sync().expect("the server answers");
    let mut sids: Vec<String> = (0..4)
        .map(|_| {
            let message = reader.message().expect("a message arrives");
            assert_eq!((&*message.subject, &*message.body), ("a.open.x", &b"o"[..]));
            message.sid
        })
        .collect();
    sids.sort();
    // One of the two members of the group.
    assert_eq!(
        (&*sids[0], &*sids[2]),
        ("1", if sids[1] == "2" { "3" } else { "4" })
    );
    assert_eq!(sids[3], "5");
    reader.sync().expect("the server answers");
}

/// A rule for a queue group cancelled a plain deny.
fn advisory_2026_18(launch: Launch) {
    let server = launch
        .config_line("authorization { users: [ {user: r, password: p, permissions: {subscribe: {allow: [\"secret q\", \"open\"], deny: \"secret\"}}} ] }")
        .start()
        .expect("the server starts");
    for subscription in ["secret 1", "secret other 1", "secret q 1"] {
        let mut reader = join_as(server.address(), "r", "p");
        let line = format!("SUB {subscription}\r\nPING\r\n");
        reader.send(line.as_bytes()).expect("the server reads");
        let answer =
            String::from_utf8(reader.line().expect("an answer arrives")).expect("valid UTF-8");
        let violation = "-ERR 'Permissions Violation for Subscription to \"secret\"";
        assert!(answer.starts_with(violation), "{subscription}: {answer}");
    }
}

/// The destination of a trace was not checked against the permissions of the publisher.
fn advisory_2026_15(launch: Launch) {
    let server = launch
        .config_line("authorization { users: [ {user: w, password: p, permissions: {publish: \"open.>\"}}, {user: r, password: p} ] }")
        .start()
        .expect("the server starts");
    let mut reader = join_as(server.address(), "r", "p");
    subscribe(&mut reader, "> 1");
    let mut writer = knock(server.address(), r#""user":"w","pass":"p","headers":true"#);
    writer.expect_line("PONG");
    let headers = "NATS/1.0\r\nNats-Trace-Dest: secret.trace\r\n\r\n";
    let publish = format!("HPUB open.a {0} {0}\r\n{headers}\r\n", headers.len());
    writer.send(publish.as_bytes()).expect("the server reads");
    writer
        .send(b"PUB open.end 0\r\n\r\n")
        .expect("the server reads");
    loop {
        let message = reader.message().expect("a message arrives");
        assert_ne!(message.subject, "secret.trace");
        if message.subject == "open.end" {
            break;
        }
    }
    reader.sync().expect("the server answers");
}
