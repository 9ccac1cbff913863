//! The streams of one account on several shards: users see one account.

use super::tools::*;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, http, wait_until};
use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

/// More streams than shards, not in the order of their names.
const NAMES: [&str; 6] = ["F", "A", "E", "B", "D", "C"];

fn page(server: &StoringServer, path: &str) -> Value {
    let text = http::get(server.server().monitor(), path).expect("a page");
    serde_json::from_str(&text.text()).expect("JSON")
}

/// One field of each element of a list.
fn column<'a>(list: &'a Value, pointer: &str) -> Vec<&'a Value> {
    let all = list.as_array().unwrap_or_else(|| panic!("{list}")).iter();
    all.map(|one| one.pointer(pointer).expect("the field"))
        .collect()
}

#[test]
fn lists_and_pages_show_the_streams_of_all_shards() {
    let mut server = StoringServer::start(Launch::trunkline(4));
    let mut client = server.client();
    for (name, count) in NAMES.into_iter().zip(1..) {
        fill(&mut client, name, &format!("to.{name}"), count);
        client.add_consumer(name, "c", r#""ack_policy":"explicit""#);
    }
    let names = ["A", "B", "C", "D", "E", "F"];
    let counts = [2, 4, 6, 5, 3, 1];
    for restart in [None, Some("INT"), Some("KILL")] {
        if let Some(signal) = restart {
            server.restart(signal);
        }
        let mut client = server.client();
        let list = client.must("STREAM.LIST", "")["streams"].take();
        assert_eq!(column(&list, "/config/name"), names);
        assert_eq!(column(&list, "/state/messages"), counts);
        let rest = client.must("STREAM.LIST", r#"{"offset":4}"#)["streams"].take();
        assert_eq!(column(&rest, "/config/name"), names[4..]);
        let bytes = column(&list, "/state/bytes").into_iter();
        let bytes: u64 = bytes.filter_map(Value::as_u64).sum();
        let account = client.must("INFO", "");
        assert_eq!(account["storage"], bytes);
        assert_eq!([&account["streams"], &account["consumers"]], [6, 6]);

        becomes_healthy(server.server());
        let jsz = page(&server, "/jsz?consumers=true");
        let sums = ["accounts", "messages", "storage"].map(|field| &jsz[field]);
        assert_eq!(sums, [1, 21, bytes]);
        let streams = &jsz["account_details"][0]["stream_detail"];
        assert_eq!(column(streams, "/name"), names);
        assert_eq!(column(streams, "/consumer_detail/0/num_pending"), counts);
        for name in names {
            let path = format!("/healthz?account=$G&stream={name}&consumer=c");
            assert_eq!(status(server.server(), &path), 200, "{name}");
        }
    }
}

#[test]
fn streams_on_all_shards_fill_the_limit_of_their_account_exactly() {
    const LIMIT: u64 = 100_000;
    let accounts = format!(
        "accounts {{ A {{ jetstream {{ max_memory: {LIMIT} }}, users: [{{ user: a, password: p }}] }} }}"
    );
    let server = StoringServer::start(Launch::trunkline(4).config_line(&accounts));
    let mut client = server.client_of("a");
    for name in NAMES {
        client.add_stream(name, r#""storage":"memory""#);
    }
    let fill_up = |client: &mut ApiClient, name: &str| {
        let mut answers = std::iter::repeat_with(|| client.store(name, &[0; 100]));
        let rejection = answers.find(|answer| !answer["error"].is_null());
        assert_eq!(error_code(&rejection.expect("the limit")), 10002);
    };
    thread::scope(|scope| {
        for name in NAMES {
            let mut client = server.client_of("a");
            scope.spawn(move || fill_up(&mut client, name));
        }
    });
    // Two last messages may have raced for the rest.
    fill_up(&mut client, "A");
    let used = client.must("INFO", "")["memory"].as_u64().expect("bytes");
    assert!((LIMIT - 200..=LIMIT).contains(&used), "{used}");
    // What one shard frees is there for the others.
    for name in ["F", "E", "D", "C", "B"] {
        client.must(&format!("STREAM.DELETE.{name}"), "");
    }
    fill_up(&mut client, "A");
    let used = client.state("A")["bytes"].as_u64().expect("bytes");
    assert!((LIMIT - 200..=LIMIT).contains(&used), "{used}");
}

#[test]
fn requests_for_streams_on_all_shards_are_counted_and_reported() {
    let server = StoringServer::start(Launch::trunkline(4));
    let mut client = server.client();
    let mut listener = server.client();
    listener.listen("$JS.EVENT.ADVISORY.>");
    // Its subscription is there when this is answered.
    assert_eq!(listener.request("none", &[], b"").status(), Some(503));
    for name in NAMES {
        client.add_stream(name, r#""storage":"file""#);
        let missing = client.api(&format!("CONSUMER.INFO.{name}.none"), "");
        assert_eq!(error_code(&missing), 10014);
    }
    let mut heard: Vec<String> = (0..3 * NAMES.len())
        .map(|_| {
            let event = listener.next();
            let request = event.json()["subject"].as_str().map(str::to_owned);
            request.unwrap_or(event.subject)
        })
        .collect();
    let expected = NAMES.map(|name| {
        [
            format!("$JS.API.STREAM.CREATE.{name}"),
            format!("$JS.API.CONSUMER.INFO.{name}.none"),
            format!("$JS.EVENT.ADVISORY.STREAM.CREATED.{name}"),
        ]
    });
    let mut expected = expected.concat();
    heard.sort();
    expected.sort();
    assert_eq!(heard, expected);
    let counts = client.must("INFO", "")["api"].take();
    assert_eq!([&counts["total"], &counts["errors"]], [12, 6]);
}

#[test]
fn a_request_finds_what_its_client_has_published_before() {
    let server = StoringServer::start(Launch::trunkline(4));
    let mut client = server.client();
    for name in NAMES {
        client.add_stream(name, r#""storage":"memory""#);
    }
    for round in 1..=20 {
        for name in NAMES {
            for _ in 0..50 {
                client.send(name, "", &[], b"message");
            }
            assert_eq!(client.state(name)["last_seq"], 50 * round, "{name}");
        }
    }
}

/// How many streams each of the shards has.
fn streams_by_shard<const SHARDS: usize>(server: &StoringServer) -> [String; SHARDS] {
    std::array::from_fn(|shard| {
        let label = format!("shard=\"{shard}\"");
        metric(server.server(), "trunkline_shard_streams", &label).to_string()
    })
}

#[test]
fn streams_with_light_load_gather_and_busy_ones_part() {
    let mut server = StoringServer::start(Launch::trunkline(2).flags(["--placement", "pack"]));
    let mut client = server.client();
    let names = ["A", "B"];
    for name in names {
        client.add_stream(name, r#""max_msgs":1000"#);
    }
    assert_eq!(streams_by_shard(&server), ["1", "1"]);
    let mut stored = [0; 2];
    let has_gathered = wait_until(PATIENCE, || {
        for (name, stored) in names.into_iter().zip(&mut stored) {
            *stored += 1;
            assert_eq!(client.store(name, b"light")["seq"], *stored);
        }
        thread::sleep(Duration::from_millis(50));
        streams_by_shard(&server) == ["2", "0"]
    });
    assert!(has_gathered, "{}", server.server().log());

    let is_over = AtomicBool::new(false);
    let has_parted = thread::scope(|scope| {
        for (name, stored) in names.into_iter().zip(&mut stored) {
            let mut client = server.client();
            let is_over = &is_over;
            let burst = format!("PUB {name} 4\r\nbusy\r\n").repeat(20_000);
            scope.spawn(move || {
                while !is_over.load(Relaxed) {
                    client.raw.send(burst.as_bytes()).expect("the server reads");
                    *stored += 20_001;
                    assert_eq!(client.store(name, b"busy")["seq"], *stored);
                }
            });
        }
        let has_parted = wait_until(PATIENCE, || streams_by_shard(&server) == ["1", "1"]);
        is_over.store(true, Relaxed);
        has_parted
    });
    assert!(has_parted, "{}", server.server().log());
    server.restart("KILL");
    for (name, stored) in names.into_iter().zip(stored) {
        assert_eq!(server.client().state(name)["last_seq"], stored);
    }
}
