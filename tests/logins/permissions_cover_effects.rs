//! Permissions also hold for what a message causes: replies, rollups, deliveries and reads.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::Cluster;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, Message, Server};
use serde_json::{Value, json};

const USERS: &str = r#"authorization { users: [
    { user: admin, password: p }
    { user: pinger, password: p, permissions: { publish: ping } }
    { user: writer, password: p, permissions: { publish: { deny: "$KV.b.secret" } } }
    { user: reader, password: p, permissions: { subscribe: { deny: "s.secret" } } }
] }"#;

fn start() -> StoringServer {
    StoringServer::start(Launch::trunkline(2).config_line(USERS))
}

fn client_of(server: &Server, user: &str) -> ApiClient {
    ApiClient::join(server, &format!(r#","user":"{user}","pass":"p""#))
}

/// Sends a request that gets an `-ERR`, and returns the response that follows it.
fn rejected_request(client: &mut ApiClient, subject: &str, headers: &[&str]) -> Message {
    client.raw.subscribe("_INBOX.rejected");
    client.send(subject, "_INBOX.rejected", headers, b"");
    let error = format!("-ERR 'Permissions Violation for Publish to {subject:?}'");
    client.raw.expect_line(&error);
    client.next()
}

#[track_caller]
fn assert_forbidden(response: &Value, reason: &str) {
    assert_eq!(response["error"]["code"], 403, "{response}");
    let description = response["error"]["description"].as_str();
    assert!(description.expect("a text").contains(reason), "{response}");
}

#[test]
fn a_reply_subject_cannot_make_a_service_act_for_its_caller() {
    let server = start();
    let mut service = server.client_of("admin");
    service.listen("ping");
    service.raw.sync().expect("the server responds");

    let mut pinger = server.client_of("pinger");
    for reply in [
        "$JS.API.STREAM.DELETE.S",
        "$JS.hub.API.STREAM.DELETE.S",
        "$JS.FC.S.c.1",
        "$JS.EVENT.ADVISORY.STREAM.DELETED.S",
        "$JS.SNAPSHOT.RESTORE.S.x",
        "$SYS.REQ.SERVER.PING",
        "$TRUNKLINE.SILENCE",
        "$KV.b.key",
        "$O.files.M.x",
    ] {
        pinger.send("ping", reply, &[], b"");
        let error = format!("-ERR 'Permissions Violation for Publish with Reply of {reply:?}'");
        pinger.raw.expect_line(&error);
    }

    pinger.send("ping", "own.inbox", &[], b"");
    assert_eq!(service.next().reply, "own.inbox");
}

#[test]
fn a_rollup_does_not_remove_a_denied_key() {
    let server = start();
    let mut admin = server.client_of("admin");
    admin.add_stream("KV_b", r#""subjects":["$KV.b.>"],"allow_rollup_hdrs":true"#);
    admin.store("$KV.b.secret", b"kept");
    admin.store("$KV.b.open", b"purged");

    let login = r#","user":"writer","pass":"p","pedantic":false"#;
    let mut writer = ApiClient::join(server.server(), login);
    let purge = ["KV-Operation: PURGE", "Nats-Rollup: sub"];
    for subject in ["$KV.b.*", "$KV.b.>"] {
        let response = rejected_request(&mut writer, subject, &purge);
        assert_forbidden(&response.json(), "rollup");
    }
    assert_eq!(writer.request("$KV.b.open", &purge, b"").json()["seq"], 3);

    assert_eq!(admin.state("KV_b")["first_seq"], 1);
    assert_eq!(admin.state("KV_b")["messages"], 2);
}

#[test]
fn a_consumer_does_not_deliver_into_a_denied_key_or_the_api() {
    let server = start();
    let mut admin = server.client_of("admin");
    admin.add_stream("S", r#""subjects":["s.>"]"#);

    let mut writer = server.client_of("writer");
    let response = writer.try_consumer("S", "c", r#""deliver_subject":"$KV.b.secret""#);
    assert_forbidden(&response, "deliver_subject");
    writer.add_consumer("S", "c", r#""deliver_subject":"to.workers""#);

    for subject in ["$JS.API.STREAM.DELETE.S", "$JS.hub.API.INFO", "$JS.EVENT.X"] {
        let response = admin.try_consumer("S", "d", &format!(r#""deliver_subject":"{subject}""#));
        assert_eq!(response["error"]["err_code"], 10112, "{response}");
        let backup = json!({"deliver_subject": subject}).to_string();
        let response = admin.api("STREAM.SNAPSHOT.S", &backup);
        assert_eq!(response["error"]["err_code"], 10015, "{response}");
    }
}

fn assert_denied_subject_is_unreadable(mut admin: ApiClient, mut reader: ApiClient, replicas: u8) {
    admin.add_stream(
        "S",
        &format!(r#""subjects":["s.>"],"num_replicas":{replicas}"#),
    );
    admin.add_stream("COPY", r#""mirror":{"name":"S"}"#);
    admin.store("s.secret", b"secret");
    admin.store("s.open", b"open");
    admin.add_consumer("S", "all", r#""ack_policy":"explicit""#);

    for stream in ["S", "COPY"] {
        let response = reader.try_consumer(stream, "c", r#""ack_policy":"explicit""#);
        assert_forbidden(&response, "subscribe.deny");
    }
    for (request, body) in [
        ("STREAM.MSG.GET.S", r#"{"seq":1}"#),
        ("STREAM.MSG.GET.S", r#"{"last_by_subj":"s.*"}"#),
        ("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"to"}"#),
    ] {
        assert_forbidden(&reader.api(request, body), "subscribe.deny");
    }
    let pulled = rejected_request(&mut reader, "$JS.API.CONSUMER.MSG.NEXT.S.all", &[]);
    assert_eq!(pulled.status(), Some(400), "{}", pulled.headers());
    assert_eq!(admin.consumer("S", "all")["num_pending"], 2);

    reader.must("STREAM.MSG.GET.S", r#"{"last_by_subj":"s.open"}"#);
    reader.add_consumer("S", "c", r#""filter_subject":"s.open""#);
    let messages = reader.fetch("S", "c", 1, TEST_TIMEOUT);
    assert_eq!(messages[0].payload(), b"open");
}

#[test]
fn a_denied_subject_is_not_read_from_a_stream() {
    let server = start();
    assert_denied_subject_is_unreadable(server.client_of("admin"), server.client_of("reader"), 1);
}

#[test]
fn a_denied_subject_is_not_read_from_a_stream_in_a_cluster() {
    let cluster = Cluster::start_with(Launch::trunkline(2), 3, |_, member| {
        USERS.clone_into(&mut member.accounts);
    });
    let admin = client_of(cluster[0].server(), "admin");
    let reader = client_of(cluster[1].server(), "reader");
    assert_denied_subject_is_unreadable(admin, reader, 3);
}

#[test]
fn a_subscriber_is_notified_of_a_withheld_delivery() {
    let server = start();
    let mut admin = server.client_of("admin");
    admin.add_stream("S", r#""subjects":["s.>"]"#);
    admin.add_consumer("S", "c", r#""deliver_subject":"to""#);
    let mut reader = server.client_of("reader");
    reader.raw.subscribe("to");

    admin.store("s.secret", b"secret");
    let error = r#"-ERR 'Permissions Violation for Subscription to "s.secret"'"#;
    reader.raw.expect_line(error);
    admin.store("s.open", b"open");
    assert_eq!(reader.next().subject, "s.open");
}
