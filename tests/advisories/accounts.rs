//! Accounts: messages between them.

use crate::support::Launch;
use crate::support::actors::{knock, subscribe};

on_both_servers!(cve_2020_28466_and_2022_42709, advisory_2026_08_and_09);
here!(advisory_2026_08_and_09_in_other_spellings);

/// A cycle of imports and exports used up the memory.
fn cve_2020_28466_and_2022_42709(launch: Launch) {
    for kind in ["service", "stream"] {
        let account = |name: &str, from: &str| {
            format!(
                "{name} {{ exports: [ {{{kind}: x}} ], imports: [ {{{kind}: {{account: {from}, subject: x}}}} ] }}"
            )
        };
        let circle = format!(
            "accounts {{ {}, {}, {} }}",
            account("A", "B"),
            account("B", "C"),
            account("C", "A")
        );
        let rejected = launch.clone().config_line(&circle).start().map(drop);
        let text = rejected.expect_err("a circle is refused");
        assert!(text.contains("cycle"), "{text}");
    }
}

/// A client's own `Nats-Request-Info` reached the responder in some spellings, as if the server had
/// written it.
fn advisory_2026_08_and_09(launch: Launch) {
    forge(
        launch,
        &[
            "Nats-Request-Info: forged\r\n",
            "Nats-Request-Info:forged\r\n",
            "Nats-Request-Info: forged\r\nNats-Request-Info: forged\r\n",
            "A: b\r\nNats-Request-Info: forged\r\nC: d\r\nNats-Request-Info: forged\r\n",
        ],
    );
}

/// nats-server 2.15.1 accepts these.
fn advisory_2026_08_and_09_in_other_spellings(launch: Launch) {
    forge(
        launch,
        &[
            "nats-request-info: forged\r\n",
            "NATS-REQUEST-INFO: forged\r\n",
            "Nats-Request-Info : forged\r\n",
            " Nats-Request-Info: forged\r\n",
        ],
    );
}

fn forge(launch: Launch, headers: &[&str]) {
    let server = launch
        .config_line("accounts {")
        .config_line("S { users: [{user: s, password: p}], exports: [ {service: svc} ] }")
        .config_line("C { users: [{user: c, password: p}], imports: [ {service: {account: S, subject: svc}, share: true} ] }")
        .config_line("}")
        .start()
        .expect("the server starts");
    let join = |user: &str| {
        let who = format!("\"user\":\"{user}\",\"pass\":\"p\",\"headers\":true");
        let mut client = knock(server.address(), &who);
        client.expect_line("PONG");
        client
    };
    let mut service = join("s");
    subscribe(&mut service, "svc 1");
    let mut client = join("c");
    for forged in headers {
        let headers = format!("NATS/1.0\r\n{forged}\r\n");
        let publish = format!("HPUB svc in {0} {0}\r\n{headers}\r\n", headers.len());
        client.send(publish.as_bytes()).expect("the server reads");
        let request = service.message().expect("a request");
        let text = String::from_utf8(request.body).expect("valid UTF-8");
        assert!(!text.contains("forged"), "{forged:?}: {text}");
        assert_eq!(
            text.to_lowercase().matches("nats-request-info").count(),
            1,
            "{forged:?}: {text}"
        );
    }
}
