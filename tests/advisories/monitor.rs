//! Monitoring pages, `$SYS` and logs: secrets in them, and dangerous requests.

use crate::support::actors::{TEST_TIMEOUT, knock, subscribe};
use crate::support::{Launch, http};

here!(advisory_2026_14, cve_2020_26149);
on_both_servers!(advisory_2026_28);

const PAGES: &[&str] = &[
    "/",
    "/varz",
    "/connz?auth=1&subs=detail",
    "/connz?auth=1&state=closed",
    "/subsz?subs=1",
    "/accountz",
    "/accountz?acc=A",
    "/accstatz?unused=1",
    "/routez",
    "/leafz",
    "/gatewayz",
    "/jsz?accounts=1&config=1",
    "/healthz",
    "/stacksz",
    "/metrics",
    "/debug/vars",
    "/debug/pprof/cmdline",
    "/expvarz",
];

/// A debug page showed the command line, including passwords.
fn advisory_2026_14(launch: Launch) {
    let by_flags = launch
        .clone()
        .flags(["--user", "a", "--pass", "s3cret-argv"]);
    let by_file = launch
        .prelude("export EDGE_PW=s3cret-environment && export OTHER=s3cret-other")
        .config_line("accounts { A { users: [{user: a, password: $EDGE_PW}, {user: b, password: s3cret-file}] } }");
    for launch in [by_flags, by_file] {
        let server = launch
            .flags(["-m", "-1", "-DV"])
            .start()
            .expect("the server starts");
        for password in ["s3cret-argv", "s3cret-environment", "s3cret-wrong"] {
            let who = format!("\"user\":\"a\",\"pass\":\"{password}\"");
            drop(knock(server.address(), &who).line());
        }
        let _open = knock(server.address(), r#""user":"b","pass":"s3cret-file""#);
        for page in PAGES {
            let reply = http::get(server.monitor(), page).expect("an answer arrives");
            assert!(!reply.text().contains("s3cret"), "{page}: {}", reply.text());
        }
        let told = server.reload("accounts { A { users: [{user: a, pasword: s3cret-reloaded}] } }");
        assert!(!told.is_ok_and(|is_taken| is_taken));
        assert!(!server.log().contains("s3cret"), "{}", server.log());
    }
}

/// A client sent its private key inside `CONNECT`.
fn cve_2020_26149(launch: Launch) {
    let server = launch
        .flags(["-m", "-1", "-DV"])
        .start()
        .expect("the server starts");
    let fields = r#""tls":{"key":"s3cret"},"token":"s3cret","secret":["s3cret"],"jwt":"s3cret","seed":"s3cret","x":{"y":"s3cret"}"#;
    let mut client = knock(server.address(), fields);
    client.expect_line("PONG");
    assert!(server.logs_within("<<- [CONNECT {", TEST_TIMEOUT));
    for page in PAGES {
        let reply = http::get(server.monitor(), page).expect("an answer arrives");
        assert!(!reply.text().contains("s3cret"), "{page}: {}", reply.text());
    }
    assert!(!server.log().contains("s3cret"), "{}", server.log());
}

/// An offset and a limit with an overflowing sum ended the server.
fn advisory_2026_28(launch: Launch) {
    let server = launch
        .flags(["-m", "-1"])
        .config_line("accounts { $SYS { users: [{user: sys, password: p}] }, A { users: [{user: a, password: p}] } }")
        .start()
        .expect("the server starts");
    let mut system = knock(server.address(), r#""user":"sys","pass":"p""#);
    system.expect_line("PONG");
    subscribe(&mut system, "answer 1");
    let numbers = [
        "0",
        "1",
        "-1",
        "2147483647",
        "4294967295",
        "9223372036854775806",
        "9223372036854775807",
        "-9223372036854775808",
        "18446744073709551616",
    ];
    for offset in numbers {
        for limit in numbers {
            for page in [
                "/connz?subs=1",
                "/subsz?subs=1",
                "/routez?subs=1",
                "/jsz?accounts=1",
            ] {
                let page = format!("{page}&offset={offset}&limit={limit}");
                let reply = http::get(server.monitor(), &page);
                assert!(reply.is_ok(), "{page}: {reply:?}");
            }
            for service in ["CONNZ", "SUBSZ"] {
                let body =
                    format!("{{\"subscriptions\":true,\"offset\":{offset},\"limit\":{limit}}}");
                let request = format!(
                    "PUB $SYS.REQ.SERVER.PING.{service} answer {}\r\n{body}\r\n",
                    body.len()
                );
                system.send(request.as_bytes()).expect("the server reads");
                system.message().expect("an answer arrives");
            }
        }
    }
    let alive = http::get(server.monitor(), "/healthz").expect("an answer arrives");
    assert_eq!(alive.status, 200);
}
