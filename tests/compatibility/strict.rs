//! Programs that fail on extra fields work with the default settings, and the status of our
//! features is available with and without `strict_compatibility`.

use crate::links::nodes::{Brand::Trunkline, Node};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, RawClient};
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

const START: &str = "2020-01-05T09:00:00+01:00";

fn greeting(node: &Node) -> Value {
    let mut raw = RawClient::connect(node.server().address()).expect("a connection");
    serde_json::from_slice(&raw.line().expect("INFO")[5..]).expect("JSON")
}

#[test]
fn the_status_has_one_place_in_both_modes() {
    let config = "jetstream { @store, durability: written }\n";
    let mut node = Node::start(Trunkline(2), "one", config);
    let mut client = node.client();
    client.add_stream(
        "S",
        r#""subjects":["s.*"],"metadata":{"trunkline.keeplast":"true"}"#,
    );
    client.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","metadata":{"trunkline.order_by":"s.*"}"#,
    );
    (0..3).for_each(|_| drop(client.store("s.a", b"")));
    client.fetch("S", "C", 3, Duration::from_millis(200));
    for is_strict in [false, true, false] {
        node.reload(&format!("{config}strict_compatibility: {is_strict}"));
        let stream = client.must("STREAM.INFO.S", r#"{"trunkline":true}"#);
        assert_eq!(stream["trunkline"]["durability"], "written");
        assert!(
            stream["trunkline"]["warning"]
                .to_string()
                .contains("keep_last")
        );
        let consumer = client.must("CONSUMER.INFO.S.C", r#"{"trunkline":true}"#);
        assert_eq!(consumer["trunkline"]["num_deferred"], 2);
        assert_eq!(consumer["trunkline"]["order_by"]["blocked_keys"], 1);
        for info in [client.must("STREAM.INFO.S", ""), client.consumer("S", "C")] {
            assert!(info["trunkline"].is_null());
            assert!(!info.to_string().contains("_nats.trunkline."), "{info}");
        }
        assert_eq!(client.consumer("S", "C")["order_by"].is_null(), is_strict);
        let greeting = greeting(&node);
        assert!(greeting["trunkline"].is_null(), "{greeting}");
        assert_eq!(
            greeting["git_commit"],
            concat!("trunkline-", env!("CARGO_PKG_VERSION"))
        );
        assert_eq!(node.page("/varz")["trunkline"].is_null(), is_strict);
        assert!(node.page("/varz?trunkline=1")["trunkline"].is_string());
    }
}

#[test]
fn no_configuration_shows_the_record_of_a_dropped_setting() {
    let node = Node::start(Trunkline(2), "one", "jetstream { @store }");
    let mut client = node.client();
    client.add_stream("S", r#""metadata":{"trunkline.keep_last":"true"}"#);
    client.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","metadata":{"trunkline.dead_letter_subject":"dead"}"#,
    );

    let responses = [
        client.must("STREAM.UPDATE.S", r#"{"name":"S"}"#),
        client.add_consumer("S", "C", r#""ack_policy":"explicit""#),
        client.must("STREAM.INFO.S", ""),
        client.must("STREAM.LIST", ""),
        client.must("CONSUMER.INFO.S.C", ""),
        client.must("CONSUMER.LIST.S", ""),
        client.must("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"chunks"}"#),
        node.page("/jsz?streams=1&consumers=1&config=1"),
    ];
    for response in responses {
        let text = response.to_string();
        assert!(text.contains("_nats.req.level"), "{text}");
        assert!(!text.contains("_nats.trunkline."), "{text}");
    }

    let page = node
        .page("/jsz?streams=1&consumers=1&troubles=1")
        .to_string();
    for key in ["keep_last", "dead_letter_subject"] {
        assert!(
            page.contains(&format!("has lost trunkline.{key}")),
            "{page}"
        );
    }
}

/// Terraform's provider compares the texts of times, and all metadata but these three keys.
#[track_caller]
fn assert_empty_plan(client: &mut ApiClient) {
    let mut stream = client.must("STREAM.INFO.M", "")["config"].take();
    let mut consumer = client.consumer("S", "C")["config"].take();
    assert_eq!(stream["mirror"]["opt_start_time"], START);
    assert_eq!(consumer["opt_start_time"], START);
    assert_eq!(consumer["metadata"]["_nats.req.level"], "0");
    for config in [&mut stream, &mut consumer] {
        let metadata = config["metadata"].as_object_mut().expect("metadata");
        metadata
            .retain(|key, _| !["_nats.level", "_nats.ver", "_nats.req.level"].contains(&&**key));
    }
    assert_eq!(
        stream["metadata"],
        json!({"trunkline.durability": "written"})
    );
    assert_eq!(consumer["metadata"], json!({"trunkline.order_by": "s.*"}));
}

#[test]
fn a_second_plan_is_empty_after_a_migration_and_a_restart() {
    let old = StoringServer::start(Launch::nats_server().expect("nats-server is installed"));
    let mut client = old.client();
    client.add_stream("S", r#""subjects":["s.*"]"#);
    let mirror = format!(r#""mirror":{{"name":"S","opt_start_time":"{START}"}}"#);
    client.add_stream(
        "M",
        &format!(r#"{mirror},"metadata":{{"trunkline.durability":"written"}}"#),
    );
    let start = format!(r#""deliver_policy":"by_start_time","opt_start_time":"{START}""#);
    client.add_consumer(
        "S",
        "C",
        &format!(r#"{start},"ack_policy":"explicit","metadata":{{"trunkline.order_by":"s.*"}}"#),
    );
    assert_empty_plan(&mut client);

    let launch = Launch::trunkline(2);
    let mut new = StoringServer::start(launch.clone());
    let mut migrate = Command::new(launch.command().get_program());
    migrate.args([
        "migrate",
        "--cut-over",
        "--watch",
        "0s",
        "--from",
        &old.server().url(),
    ]);
    let output = migrate
        .args(["--to", &new.server().url()])
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{output:?}");
    assert_empty_plan(&mut new.client());
    new.restart("KILL");
    assert_empty_plan(&mut new.client());
}

/// The PHP client throws at a key of `INFO` that it does not know.
#[test]
#[ignore = "needs NATS_PHP"]
fn the_php_client_connects_and_uses_a_bucket() {
    const PROGRAM: &str = r#"
        spl_autoload_register(fn ($class) =>
            require getenv('NATS_PHP') . '/src/' . strtr(substr($class, 11), '\\', '/') . '.php');
        $options = new Basis\Nats\Configuration(host: '127.0.0.1', port: $argv[1], timeout: 30);
        $bucket = (new Basis\Nats\Client($options))->getApi()->getBucket('b');
        $bucket->put('key', 'value');
        echo $bucket->get('key');"#;
    let server = StoringServer::start(Launch::trunkline(2));
    let port = server.server().address().port().to_string();
    let output = Command::new("php").args(["-r", PROGRAM, &port]).output();
    let output = output.expect("PHP is installed");
    assert_eq!(output.stdout, b"value", "{output:?}");
}
