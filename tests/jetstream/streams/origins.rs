//! Streams know who has published a message, and the message stays as it was published.

use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};

on_1_2_and_4_shards!(
    a_report_names_the_client_and_leaves_its_request_alone,
    what_a_stream_says_is_no_request_in_another_account,
);

fn a_report_names_the_client_and_leaves_its_request_alone(shards: u32) {
    let server = StoringServer::start(Launch::trunkline(shards));
    let mut auditor = server.client();
    let mut listener = server.client();
    auditor.raw.subscribe("$JS.EVENT.ADVISORY.API");
    listener.raw.subscribe("$JS.API.INFO");
    for name in ["a", "b", "c", "d"] {
        let mut client = ApiClient::join(server.server(), &format!(r#","name":"{name}""#));
        client.must("INFO", "");
        assert_eq!(auditor.next().json()["client"]["name"], name);
        assert_eq!(listener.next().body, b"");
    }
}

/// A client chooses where a stream republishes, and the import makes a request of that subject.
fn what_a_stream_says_is_no_request_in_another_account(shards: u32) {
    const ACCOUNTS: &str = r#"accounts {
        A {
            jetstream: enabled
            users: [{ user: a, password: p }]
            exports: [{ stream: "out.>" }]
        }
        B {
            jetstream: enabled
            users: [{ user: b, password: p }]
            imports: [{ stream: { account: A, subject: "out.>" }, to: "$JS.API.>" }]
        }
    }"#;
    let server = StoringServer::start(Launch::trunkline(shards).config_line(ACCOUNTS));
    let mut sender = server.client_of("a");
    let mut owner = server.client_of("b");
    owner.add_stream("KEPT", r#""subjects":["k"]"#);
    owner.raw.subscribe("$JS.API.STREAM.DELETE.KEPT");
    let republish = r#""republish":{"src":"s","dest":"out.STREAM.DELETE.KEPT"}"#;
    sender.add_stream("S", &format!(r#""subjects":["s"],{republish}"#));
    sender.store("s", b"");
    assert_eq!(owner.next().subject, "$JS.API.STREAM.DELETE.KEPT");
    owner.must("STREAM.INFO.KEPT", "");
}
