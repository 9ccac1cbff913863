//! Accounts that import the JetStream of another account.

use crate::links::mesh::{poll, say};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, Message};
use std::time::Duration;

const ACCOUNTS: &str = r#"accounts {
    STORE {
        jetstream: enabled
        users: [{ user: store, password: p }]
        exports: [{ service: "$JS.API.>", response_type: stream }, { service: "$JS.ACK.>" }]
    }
    BOTH {
        jetstream: enabled
        users: [{ user: both, password: p }]
        imports: [
            { service: { account: STORE, subject: "$JS.ACK.>" } }
            { service: { account: STORE, subject: "$JS.API.CONSUMER.MSG.NEXT.>" } }
        ]
    }
    PART {
        users: [{ user: part, password: p }]
        imports: [{ service: { account: STORE, subject: "$JS.API.INFO" } }]
    }
    NEAR {
        users: [{ user: near, password: p }]
        imports: [
            { service: { account: STORE, subject: "$JS.API.CONSUMER.MSG.NEXT.S.C" }, to: next }
        ]
        exports: [{ service: next, response_type: stream }]
    }
    FAR {
        users: [{ user: far, password: p }]
        imports: [{ service: { account: NEAR, subject: next } }]
    }
}"#;
const WAITING_PULL: &[u8] = br#"{"batch":1,"expires":60000000000}"#;

/// A client of an account in which the stream has the consumer `C`.
fn with_consumer(server: &StoringServer, user: &str, stream: &str) -> ApiClient {
    let mut client = server.client_of(user);
    client.add_stream(stream, r#""subjects":["jobs"]"#);
    client.add_consumer(stream, "C", r#""ack_policy":"explicit""#);
    client
}

fn expect_no_more(client: &mut ApiClient) {
    assert_eq!(client.next_within(Duration::from_millis(300)), None);
}

/// Pulls a message and acknowledges it. Each request gets one answer.
fn pull_and_confirm(client: &mut ApiClient, stream: &str) {
    client.pull(stream, "C", "1");
    let message = client.next();
    assert_eq!((message.status(), message.payload()), (None, &b"job"[..]));
    client.ack(&message, "+ACK");
    expect_no_more(client);
}

fn an_imported_consumer_answers_alone(launch: Launch) {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    with_consumer(&server, "store", "S").store("jobs", b"job");
    pull_and_confirm(&mut server.client_of("both"), "S");
}

fn a_traced_message_can_be_acknowledged_through_an_import(launch: Launch) {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    let mut store = with_consumer(&server, "store", "S");
    let ack = store.request("jobs", &["Nats-Trace-Dest: events"], b"job");
    assert_eq!(ack.json()["seq"], 1);

    pull_and_confirm(&mut server.client_of("both"), "S");
    assert_eq!(store.consumer("S", "C")["ack_floor"]["stream_seq"], 1);
}

fn an_own_consumer_answers_alone_beside_an_import(launch: Launch) {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    let mut client = with_consumer(&server, "both", "OWN");
    client.store("jobs", b"job");
    pull_and_confirm(&mut client, "OWN");
}

fn a_consumer_that_is_nowhere_has_no_responder(launch: Launch) {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    for (user, subject) in [
        ("store", "$JS.API.CONSUMER.MSG.NEXT.S.C"),
        ("both", "$JS.API.CONSUMER.MSG.NEXT.S.C"),
        ("both", "$JS.ACK.S.C.1.1.1.1.0"),
        ("far", "next"),
    ] {
        let mut client = server.client_of(user);
        let answer = client.request(subject, &[], b"1");
        assert_eq!(answer.status(), Some(503), "{user}");
        assert!(answer.headers().contains(subject), "{}", answer.headers());
        expect_no_more(&mut client);
    }
}

fn a_part_of_the_api_that_is_not_imported_has_no_responder(launch: Launch) {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    let mut client = server.client_of("part");
    client.must("INFO", "");
    let answer = client.request("$JS.API.STREAM.NAMES", &[], b"");
    assert_eq!(answer.status(), Some(503));
    let without_import = server.client_of("far").api("STREAM.NAMES", "");
    assert_eq!(without_import["error"]["err_code"], 10039);
}

fn deliveries_of(message: &Message) -> &str {
    message.reply.rsplit('.').nth(4).expect("an ack's subject")
}

/// Lets `leave` end the subscription of a pull that waits. The next message stays for another pull.
fn pull_is_left(server: &StoringServer, user: &str, leave: impl FnOnce(ApiClient, ApiClient)) {
    let mut store = server.client_of("store");
    let mut subscriber = server.client_of(user);
    let mut puller = server.client_of(user);
    subscriber.raw.subscribe("inbox.*");
    puller.send("next", "inbox.1", &[], WAITING_PULL);
    assert!(poll(|| store.consumer("S", "C")["num_waiting"] == 1));
    leave(subscriber, puller);
    assert!(poll(|| store.consumer("S", "C")["num_waiting"] == 0));
    store.store("jobs", b"job");
    store.pull("S", "C", "1");
    let message = store.next();
    assert_eq!(deliveries_of(&message), "1");
    store.ack(&message, "+ACK");
}

fn a_pull_through_an_import_ends_with_its_subscription(launch: Launch) {
    let is_trunkline = launch.is_trunkline();
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    let mut store = with_consumer(&server, "store", "S");
    let mut client = server.client_of("near");
    client.raw.subscribe("inbox");
    client.send("next", "inbox", &[], WAITING_PULL);
    assert!(poll(|| store.consumer("S", "C")["num_waiting"] == 1));
    say(&mut client.raw, "UNSUB inbox\r\n");
    client.raw.sync().expect("the server answers");
    store.store("jobs", b"job");
    let info = store.consumer("S", "C");
    assert_eq!([&info["num_waiting"], &info["num_pending"]], [0, 1]);
    client.raw.subscribe("again");
    client.send("next", "again", &[], WAITING_PULL);
    let message = client.next();
    assert_eq!((&*message.subject, deliveries_of(&message)), ("jobs", "1"));
    store.ack(&message, "+ACK");

    // The subscription is another client's, and a wildcard.
    pull_is_left(&server, "near", |subscriber, _| drop(subscriber));
    if is_trunkline {
        pull_is_left(&server, "far", |subscriber, _| drop(subscriber));
    }
}

fn a_pull_through_two_imports_gets_its_messages(launch: Launch) {
    let first = if launch.is_trunkline() { "" } else { "1" };
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    let mut store = with_consumer(&server, "store", "S");
    let mut client = server.client_of("far");
    client.raw.subscribe("inbox");
    client.send("next", "inbox", &[], br#"{"batch":2}"#);
    assert!(poll(|| store.consumer("S", "C")["num_waiting"] == 1));
    for body in [first.as_bytes(), b"2"] {
        store.store("jobs", body);
        assert_eq!(client.next().payload(), body);
    }
}

on_both_servers!(
    an_imported_consumer_answers_alone,
    a_traced_message_can_be_acknowledged_through_an_import,
    an_own_consumer_answers_alone_beside_an_import,
    a_consumer_that_is_nowhere_has_no_responder,
    a_part_of_the_api_that_is_not_imported_has_no_responder,
    a_pull_through_an_import_ends_with_its_subscription,
    a_pull_through_two_imports_gets_its_messages,
);
