//! JetStream on the pages, compared with nats-server's.

use crate::operations::monitor::metrics::samples;
use crate::operations::monitor::parity::compare;
use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::{eventually, require};
use crate::support::http::{get, get_with};
use crate::support::{Folder, Launch, RawClient, Server, wait_until};
use flate2::read::GzDecoder;
use serde_json::Value;

/// A server with a stream of three messages, a memory stream, and a consumer.
struct Scene {
    server: Server,
    _store: Folder,
}

impl Scene {
    fn set(launch: Launch) -> Scene {
        let store = Folder::create().expect("a folder");
        let settings = format!(
            "jetstream {{ store_dir: {:?}, max_mem: 1GB, max_file: 2GB, domain: hub, sync: always, \
             limits {{ max_ack_pending: 5000, duplicate_window: '5m' }} }}",
            store.path()
        );
        let launch = launch.flags(["-m", "-1"]).config_line(&settings);
        let server = launch.start().unwrap_or_else(|error| panic!("{error}"));
        let mut client = server.join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
        client.send(b"SUB reply 1\r\n").expect("the server reads");
        for (subject, body) in [
            (
                "$JS.API.STREAM.CREATE.FILES",
                r#"{"name":"FILES","subjects":["f.>"],"max_bytes":100000}"#,
            ),
            // By way of the domain.
            (
                "$JS.hub.API.STREAM.CREATE.MEMORY",
                r#"{"name":"MEMORY","subjects":["m.>"],"storage":"memory"}"#,
            ),
            ("f.1", "one"),
            ("f.1", "two"),
            ("m.1", "three"),
            (
                "$JS.API.CONSUMER.CREATE.FILES.all",
                r#"{"stream_name":"FILES","config":{"name":"all","durable_name":"all","ack_policy":"explicit"}}"#,
            ),
            ("$JS.API.STREAM.INFO.NOTHING", ""),
        ] {
            request(&mut client, subject, body);
        }
        Scene {
            server,
            _store: store,
        }
    }

    fn page(&self, page: &str) -> (u16, Value) {
        let reply = get(self.server.monitor(), page).expect("the server replies");
        let mut json = reply.json();
        remove_differences(&mut json);
        (reply.status, json)
    }
}

/// Sends a request. Returns the answer.
fn request(client: &mut RawClient, subject: &str, body: &str) -> String {
    let message = format!("PUB {subject} reply {}\r\n{body}\r\n", body.len());
    client.send(message.as_bytes()).expect("the server reads");
    let answer = client.message().expect("an answer");
    String::from_utf8_lossy(&answer.body).into_owned()
}

/// Fields whose values are others in each server, and those that Trunkline does not have.
const DIFFERENT: &[&str] = &[
    "store_dir",
    "created",
    "first_ts",
    "last_ts",
    "ts",
    "leader",
    // Trunkline has not all features of nats-server's level of the API.
    "level",
    // nats-server compresses files.
    "compress_ok",
];

fn remove_differences(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            fields.retain(|name, _| !DIFFERENT.contains(&name.as_str()));
            fields.values_mut().for_each(remove_differences);
            // nats-server lists streams in random order.
            if let Some(Value::Array(streams)) = fields.get_mut("stream_detail") {
                streams
                    .sort_by_key(|stream| stream["name"].as_str().unwrap_or_default().to_owned());
            }
        }
        Value::Array(values) => values.iter_mut().for_each(remove_differences),
        _ => {}
    }
}

const PAGES: &[&str] = &[
    "/jsz",
    "/jsz?accounts=1",
    "/jsz?accounts=1&offset=1",
    "/jsz?acc=$G",
    "/jsz?acc=nope",
    "/jsz?streams=1",
    "/jsz?consumers=1",
    "/jsz?consumers=1&config=1",
    "/jsz?consumers=1&raft=1&leader-only=1&stream-leader-only=1",
    "/healthz",
    "/healthz?js-enabled-only=1",
    "/healthz?js-server-only=1",
    "/healthz?account=$G",
    "/healthz?account=nope",
    "/healthz?account=$G&stream=nope",
    "/healthz?account=$G&stream=FILES",
    "/healthz?account=$G&stream=FILES&consumer=nope",
    "/healthz?account=$G&stream=FILES&consumer=nope&details=1",
    "/healthz?account=$G&stream=FILES&consumer=all",
];

#[test]
fn pages_with_streams_are_those_of_nats_server() {
    let theirs = Scene::set(Launch::nats_server().expect("nats-server is installed"));
    for shards in [1, 4] {
        let ours = Scene::set(Launch::trunkline(shards));
        let mut faults = Vec::new();
        for page in PAGES {
            let (status, left) = ours.page(page);
            let (expected, right) = theirs.page(page);
            assert_eq!(status, expected, "{page}");
            compare(page, &left, &right, &mut faults);
        }
        let [left, right] = [&ours, &theirs].map(|scene| scene.page("/varz").1);
        compare(
            "/varz jetstream",
            &left["jetstream"],
            &right["jetstream"],
            &mut faults,
        );
        let [left, right] = [&ours, &theirs].map(|scene| scene.page("/accountz?acc=$G").1);
        let detail = |page: &Value| page["account_detail"].clone();
        for field in ["jetstream_enabled", "mappings"] {
            let left = &detail(&left)[field];
            let right = &detail(&right)[field];
            compare(field, left, right, &mut faults);
        }
        assert!(faults.is_empty(), "{shards} shards:\n{}", faults.join("\n"));
    }
}

#[test]
fn streams_and_consumers_have_metrics() {
    let scene = Scene::set(Launch::trunkline(2));
    let samples = samples(&scene.server);
    for (name, label, expected) in [
        ("jetstream_server_total_streams", "domain=\"hub\"", 2.0),
        ("jetstream_server_jetstream_disabled", "", 0.0),
        (
            "jetstream_stream_total_messages",
            "stream_name=\"FILES\"",
            2.0,
        ),
        ("jetstream_stream_last_seq", "stream_name=\"MEMORY\"", 1.0),
        (
            "jetstream_consumer_num_pending",
            "consumer_name=\"all\"",
            2.0,
        ),
    ] {
        let sample = samples
            .iter()
            .find(|(sample, _)| sample.starts_with(name) && sample.contains(label));
        assert_eq!(sample.map(|(_, value)| *value), Some(expected), "{name}");
    }
}

#[test]
fn a_reload_changes_the_limits_of_an_account() {
    for launch in [
        Launch::trunkline(2),
        Launch::nats_server().expect("nats-server is installed"),
    ] {
        let store = Folder::create().expect("a folder");
        let config = |streams: u32| {
            format!(
                "jetstream {{ store_dir: {:?} }}
                 accounts {{ A {{ users: [{{user: a, password: a}}], jetstream {{ max_streams: {streams} }} }} }}",
                store.path()
            )
        };
        let server = launch.config_line(&config(1)).start();
        let server = server.unwrap_or_else(|error| panic!("{error}"));
        let mut client = server.join(r#"{"verbose":false,"user":"a","pass":"a"}"#);
        client.send(b"SUB reply 1\r\n").expect("the server reads");
        let mut shows = |limit: &str| request(&mut client, "$JS.API.INFO", "").contains(limit);
        assert!(shows("\"max_streams\":1,"));
        assert_eq!(server.reload(&config(2)), Ok(true), "{}", server.log());
        assert!(wait_until(TEST_TIMEOUT, || shows("\"max_streams\":2,")));
    }
}

#[test]
fn the_cache_keeps_its_limit_and_shows_it() {
    let store = Folder::create().expect("a folder");
    let (server, config) = start_with_limit(&store, "max_cache", "4MB");
    let mut client = server.join(r#"{"verbose":false,"headers":true}"#);
    client.send(b"SUB reply 1\r\n").expect("the server reads");
    let metric = |name| store_metric(&server, name);
    // Each stream alone would fit.
    let payload = "x".repeat(100_000);
    for name in ["A", "B", "C", "D"] {
        let body = format!(r#"{{"name":"{name}","allow_direct":true}}"#);
        request(&mut client, &format!("$JS.API.STREAM.CREATE.{name}"), &body);
        for _ in 0..30 {
            assert!(!request(&mut client, name, &payload).contains("error"));
        }
    }
    let max = f64::from(4 << 20);
    assert_eq!(metric("cache_max_bytes"), max);
    assert!((max / 2.0..=max).contains(&metric("cache_bytes")));
    assert!(metric("write_seconds_count") >= 120.0 && metric("write_seconds_sum") > 0.0);
    assert!(metric("write_bytes_sum") > 12e6);

    let mut get_message = |stream: &str, sequence: u32| {
        let subject = format!("$JS.API.DIRECT.GET.{stream}");
        let answer = request(&mut client, &subject, &format!(r#"{{"seq":{sequence}}}"#));
        assert!(answer.ends_with(&payload));
        (metric("cache_hits_total"), metric("reads_total"))
    };
    assert_eq!(get_message("D", 30), (1.0, 0.0), "the newest is in memory");
    assert_eq!(get_message("A", 1), (1.0, 1.0), "the oldest is read");
    assert_eq!(get_message("A", 1), (2.0, 1.0));

    let page = get(server.monitor(), "/dashboard/streams").expect("the server replies");
    let shown = &page.json()["store"];
    assert_eq!(shown["cache_bytes"].as_f64(), Some(metric("cache_bytes")));
    assert_eq!(
        shown["writes"].as_f64(),
        Some(metric("write_seconds_count"))
    );
    assert_eq!(shown["failures"], 0);

    assert_eq!(server.reload(&config("1MB")), Ok(true), "{}", server.log());
    let is_lower = || metric("cache_bytes").max(metric("cache_max_bytes")) <= f64::from(1 << 20);
    assert!(wait_until(TEST_TIMEOUT, is_lower));
}

#[test]
fn the_indexes_keep_their_limit_and_show_it() {
    let store = Folder::create().expect("a folder");
    let (server, config) = start_with_limit(&store, "max_index", "64KB");
    let mut client = server.join(r#"{"verbose":false,"headers":true}"#);
    client.send(b"SUB reply 1\r\n").expect("the server reads");
    let metric = |name| store_metric(&server, name);
    let stream = r#"{"name":"S","subjects":["s.>"]}"#;
    request(&mut client, "$JS.API.STREAM.CREATE.S", stream);
    let mut is_rejected = |number| {
        let subject = format!("s.{number}{}", ".x".repeat(20));
        request(&mut client, &subject, "").contains("insufficient resources")
    };
    assert!((0..100).any(&mut is_rejected));
    let max = f64::from(64 << 10);
    assert_eq!(metric("index_max_bytes"), max);
    assert!((max * 0.875..=max).contains(&metric("index_bytes")));

    assert_eq!(server.reload(&config("1MB")), Ok(true), "{}", server.log());
    assert!(!is_rejected(100));
}

#[test]
fn streams_themselves_keep_their_limit_and_show_it() {
    let store = Folder::create().expect("a folder");
    let (server, config) = start_with_limit(&store, "max_asset_memory", "256KB");
    let mut client = server.join(r#"{"verbose":false}"#);
    let mut is_rejected = |number| {
        let stream = format!(r#"{{"name":"S{number}","storage":"memory"}}"#);
        client.ask(&format!("$JS.API.STREAM.CREATE.S{number}"), &stream)["error"].is_object()
    };
    assert!((0..100).any(&mut is_rejected));
    let max = store_metric(&server, "asset_max_bytes");
    assert_eq!(max, f64::from(256 << 10));
    assert!((max * 0.8..=max * 0.875).contains(&store_metric(&server, "asset_bytes")));
    let is_told = |name: &String| name.contains(r#"kind="budget_full""#);
    assert!(samples(&server).keys().any(is_told));

    assert_eq!(server.reload(&config("1MB")), Ok(true), "{}", server.log());
    assert!(!is_rejected(100));
}

/// A server with one size in its `jetstream` block, and its configuration for other sizes.
fn start_with_limit(store: &Folder, key: &str, size: &str) -> (Server, impl Fn(&str) -> String) {
    let config = move |size: &str| {
        let path = store.path();
        format!("jetstream {{ store_dir: {path:?}, {key}: {size} }}")
    };
    let launch = Launch::trunkline(2).flags(["-m", "-1"]);
    let server = launch.config_line(&config(size)).start();
    (server.unwrap_or_else(|error| panic!("{error}")), config)
}

fn store_metric(server: &Server, name: &str) -> f64 {
    let name = format!("trunkline_store_{name}{{");
    let mut samples = samples(server).into_iter();
    let sample = samples.find(|(sample, _)| sample.starts_with(&name));
    sample.expect("the metric is there").1
}

#[test]
fn a_large_page_of_metrics_is_written_while_it_is_sent() {
    const CONSUMERS: usize = 1500;
    let store = Folder::create().expect("a folder");
    let (server, _) = start_with_limit(&store, "max_asset_memory", "64MB");
    let mut client = server.join(r#"{"verbose":false}"#);
    let stream = r#"{"name":"S","storage":"memory","max_consumers":2000}"#;
    client.ask("$JS.API.STREAM.CREATE.S", stream);
    for name in 0..CONSUMERS {
        let body = format!(r#"{{"stream_name":"S","config":{{"durable_name":"{name}"}}}}"#);
        client.ask(&format!("$JS.API.CONSUMER.CREATE.S.{name}"), &body);
    }
    let is_counted = |line: &&str| line.starts_with("jetstream_consumer_num_pending{");
    let all = samples(&server);
    assert_eq!(
        all.keys().map(String::as_str).filter(is_counted).count(),
        CONSUMERS
    );

    let headers = "Accept: text/plain\r\nAccept-Encoding: gzip\r\n";
    let page = get_with(server.monitor(), "/metrics", headers).expect("a page");
    assert_eq!(page.header("content-length"), None);
    let text = std::io::read_to_string(GzDecoder::new(&page.body[..])).expect("gzip");
    assert_eq!(text.lines().filter(is_counted).count(), CONSUMERS);
    assert!(text.contains("# TYPE trunkline_shard_turns_total counter") && !text.contains("# EOF"));
}

#[test]
fn an_account_that_a_reload_has_removed_is_not_counted() {
    let store = Folder::create().expect("a folder");
    let config = |name: &str| {
        let account = format!("{name} {{ jetstream: enabled, users: [{{user: u, password: p}}] }}");
        format!(
            "jetstream {{ store_dir: {:?} }}\naccounts {{ {account} }}",
            store.path()
        )
    };
    let launch = Launch::trunkline(2).flags(["-m", "-1"]);
    let server = launch.config_line(&config("A")).start().expect("it starts");
    for name in ["B", "C", "A"] {
        assert_eq!(server.reload(&config(name)), Ok(true), "{}", server.log());
        let page = get(server.monitor(), "/jsz?accounts=1")
            .expect("a page")
            .json();
        assert_eq!([&page["accounts"], &page["total"]], [1, 1], "{page}");
        assert_eq!(page["account_details"][0]["name"], name);
    }
}

#[test]
fn streams_whose_account_has_no_jetstream_raise_an_alert() {
    let store = Folder::create().expect("a folder");
    let without = format!("jetstream {{ store_dir: {:?} }}", store.path());
    let with = format!("{without}\naccounts {{ A {{ users: [{{user: u, password: p}}] }} }}");
    let start = |config: &str| {
        let launch = Launch::trunkline(2).flags(["-m", "-1"]);
        launch.config_line(config).start().expect("it starts")
    };
    let await_alert = |server: &Server, is_expected: bool| {
        eventually("the troubles are as expected", || {
            let page = get(server.monitor(), "/metrics").expect("a page").text();
            let found = page.lines().filter(|it| it.contains("stream_left_out"));
            let found = Vec::from_iter(found.map(|it| it.contains(r#"stream_name="S""#)));
            require(found == [true][..usize::from(is_expected)], page)
        });
    };

    let server = start(&without);
    let mut client = server.join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
    client.send(b"SUB reply 1\r\n").expect("the server reads");
    for name in ["U", "S", "T"] {
        let config = format!(r#"{{"name":"{name}"}}"#);
        request(
            &mut client,
            &format!("$JS.API.STREAM.CREATE.{name}"),
            &config,
        );
    }
    assert_eq!(server.reload(&with), Ok(true), "{}", server.log());
    await_alert(&server, true);

    drop(server);
    let server = start(&with);
    await_alert(&server, true);
    assert_eq!(server.reload(&without), Ok(true), "{}", server.log());
    await_alert(&server, false);
}
