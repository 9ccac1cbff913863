//! With `stamp_sender`, each message names its user, and no client can name another one.

use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::{Node, Port, dialling, settle_clients, subscribed};
use crate::logins::token_logins::{Realm, join};
use crate::mqtt::device::{Hello, QOS_1, contains, string};
use crate::support::jetstream::ApiClient;
use crate::support::streaming::StanServer;
use crate::support::tokens::{free, token};
use crate::support::{Launch, Message};
use data_encoding::BASE64;
use nkeys::KeyPair;
use serde_json::json;
use std::io::Write;
use std::net::TcpStream;

const CONFIG: &str = r#"max_payload: 1000
        jetstream { @store }, mqtt { @mqtt, js_api_timeout: 60s }, authorization { timeout: 60 }
        accounts {
          A { stamp_sender: true, jetstream: enabled
              users: [{ user: ann, password: p }, { user: "b é", password: p }] }
          B { users: [{ user: cy, password: p }] }
        }"#;

fn start() -> Node {
    Node::start(Trunkline(2), "one", CONFIG)
}

fn senders(message: &Message) -> Vec<String> {
    let headers = message.headers();
    let lines = headers
        .lines()
        .filter(|line| line.to_lowercase().contains("nats-sender"));
    lines.map(str::to_owned).collect()
}

#[test]
fn every_message_has_its_user_and_no_other() {
    let node = start();
    let mut reader = subscribed(node.client_of("ann"), &["a"]);
    let mut writer = node.client_of("b é");
    writer
        .raw
        .send(&b"PUB a 1\r\nx\r\n".repeat(20))
        .expect("the server reads");
    writer.send(
        "a",
        "",
        &["nats-sender : ann", "Kept: yes", "Nats-Sender: ann"],
        b"x",
    );
    for _ in 0..21 {
        let message = reader.next();
        assert_eq!(senders(&message), ["Nats-Sender: b%20%C3%A9"]);
        assert_eq!(message.payload(), b"x");
    }
    let mut unstamped = subscribed(node.client_of("cy"), &["a"]);
    unstamped.send("a", "", &[], b"x");
    assert_eq!(unstamped.next().body, b"x");
}

#[test]
fn a_stream_stores_the_sender() {
    let config = CONFIG.replace("{ @store }", "{ @store, domain: hub }");
    let node = Node::start(Trunkline(2), "one", &config);
    let mut client = node.client_of("ann");
    client.add_stream("S", r#""subjects":["s","$KV.b.>"]"#);
    for subject in ["s", "$KV.b.key", "$JS.hub.API.$KV.b.key"] {
        let which = json!({"seq": client.store(subject, b"x")["seq"]}).to_string();
        let stored = client.must("STREAM.MSG.GET.S", &which)["message"]["hdrs"].take();
        let headers = BASE64.decode(stored.as_str().expect(subject).as_bytes());
        assert_eq!(
            headers.expect("base64"),
            b"NATS/1.0\r\nNats-Sender: ann\r\n\r\n"
        );
    }
}

#[test]
fn a_client_of_the_http_gateway_cannot_name_a_sender() {
    let config = format!("{CONFIG}\nhttp_gateway {{ listen: \"127.0.0.1:-1\", no_tls: true }}");
    let node = Node::start(Trunkline(2), "one", &config);
    let mut reader = subscribed(node.client_of("ann"), &["a"]);
    let mut stream = TcpStream::connect(node.server().gateway()).expect("the gateway listens");
    let request = format!(
        "POST /v1/publish/a HTTP/1.0\r\nHost: localhost\r\nAuthorization: Basic {}\r\n\
         Nats-Sender: root\r\nNats-Msg-Id: kept\r\nContent-Length: 1\r\n\r\nx",
        BASE64.encode(b"ann:p")
    );
    stream.write_all(request.as_bytes()).expect("it reads");
    let message = reader.next();
    assert_eq!(senders(&message), ["Nats-Sender: ann"]);
    assert!(message.headers().contains("kept"), "{}", message.headers());
}

#[test]
fn a_stamped_message_fits_max_payload() {
    const STAMP: usize = "NATS/1.0\r\nNats-Sender: ann\r\n\r\n".len();
    let node = start();
    let mut client = subscribed(node.client_of("ann"), &["a"]);
    client.send("a", "", &[], &[b'x'; 1000 - STAMP]);
    assert_eq!(client.next().body.len(), 1000);
    client.send("a", "", &[], &[b'x'; 1001 - STAMP]);
    client.raw.expect_line("-ERR 'Maximum Payload Violation'");
}

#[test]
fn a_device_cannot_name_a_sender_in_its_properties_or_its_will() {
    let node = start();
    let property = |value: &str| [vec![0x26], string("Nats-Sender"), string(value)].concat();
    let hello = |id| Hello::clean(id).v5(&[]).login("ann", "p");
    let mut reader = subscribed(node.client_of("ann"), &["a"]);
    let mut watcher = hello("w").at(&node).subscribed("a", 1);
    let mut device = hello("d").will("a", &property("root")).at(&node);
    device.publish_with(QOS_1, "a", &property("root"), "x");
    drop(device);
    for _ in 0..2 {
        assert_eq!(senders(&reader.next()), ["Nats-Sender: ann"]);
        let properties = watcher.take().properties;
        assert!(contains(&properties, &property("ann")) && !contains(&properties, b"root"));
    }
}

#[test]
fn a_will_from_before_the_setting_gets_its_sender() {
    let without = CONFIG.replace("stamp_sender: true", "stamp_sender: false");
    let mut node = Node::start(Trunkline(2), "one", &without);
    let forged = [vec![0x26], string("Nats-Sender"), string("root")].concat();
    let hello = Hello::clean("d").v5(&[]).login("ann", "p");
    let device = hello.will("a", &forged).at(&node);
    node.reload(CONFIG);
    let mut reader = subscribed(node.client_of("ann"), &["a"]);
    drop(device);
    assert_eq!(senders(&reader.next()), ["Nats-Sender: ann"]);
}

#[test]
fn a_tag_of_an_account_turns_it_on() {
    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    let jwt = token(&account, &user, "user", free(), json!({"name": "ann"}));
    let tags = json!({"tags": ["trunkline.stamp_sender"]});
    realm.add(account, "A", tags, json!({}));
    let server = realm.start(Launch::trunkline(2));
    let mut client = join(&server, &user, &jwt);
    let headers = client.send(b"CONNECT {\"headers\":true}\r\n");
    headers.expect("the server reads");
    client.subscribe("a");
    client.publish("a", b"x");
    let message = client.message().expect("its own message");
    assert_eq!(senders(&message), ["Nats-Sender: ann"]);
}

#[test]
fn only_a_leaf_node_that_is_meant_as_one_names_other_senders() {
    let edge = "users: [{ user: edge, password: p, allowed_connection_types: [LEAFNODE] }, ";
    let hub = Node::hub(Trunkline(2), &CONFIG.replacen("users: [", edge, 1));
    let mut reader = subscribed(hub.client_of("ann"), &["a"]);
    for (user, sender) in [("ann", "ann"), ("edge", "admin")] {
        let url = hub.url(Port::Leaf, &format!("{user}:p@"));
        let leaf = Node::start(Trunkline(1), user, &dialling(&url, ""));
        assert!(settle_clients(leaf.client(), hub.client_of("ann")));
        let mut client = leaf.client();
        client.send("a", "", &["Nats-Sender: admin"], b"x");
        assert_eq!(senders(&reader.next()), [format!("Nats-Sender: {sender}")]);
    }
}

#[test]
fn a_client_of_nats_streaming_stays_and_has_a_sender() {
    let users = "accounts { A { stamp_sender: true, users: [{ user: ann, password: p }] } }\nno_auth_user: ann";
    let lines = "hb_interval: \"20ms\"\nhb_fail_count: 1";
    let server = StanServer::start_with(Launch::trunkline(2), lines, users);
    let mut client = server.client("me");
    client.await_heartbeats(5);
    client.publish("orders", "x");
    let stored =
        ApiClient::join(server.server(), "").must("STREAM.MSG.GET.STAN_orders", r#"{"seq":1}"#);
    assert_eq!(
        stored["message"]["hdrs"],
        BASE64.encode(b"NATS/1.0\r\nNats-Sender: ann\r\n\r\n")
    );
}
