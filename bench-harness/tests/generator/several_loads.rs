//! Scenarios that model a system: several loads at once, slow subscribers and named subjects.

use crate::broker::{await_measurement, record_of, spawn, start, start_with_jetstream};
use crate::command::{ran, rejection, result};
use bench_harness::record::Fate;
use bench_harness::{Comparison, Record};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

const SHORT: &str = "--duration 200ms --warm-up 50ms";

const SHOP: &str = r#"
[scenario.shop]
loads = ["prices", "stock", "orders"]

[scenario.prices]
subject = ["shop.prices.eu", "shop.prices.us"]
subscribers = 2
rate = "1k"
slow-rate = 100

[scenario.stock]
subject = "shop.stock"
request = true
rate = 100

[scenario.orders]
subject = ["shop.orders.new", "shop.refunds"]
jetstream = "live"
window = 100
rate = 200
"#;

/// Returns the path of a file in the folder.
fn path(folder: &TempDir, name: &str) -> String {
    folder.path().join(name).display().to_string()
}

fn write_shop(folder: &TempDir) -> String {
    let file = path(folder, "shop.toml");
    fs::write(&file, SHOP).unwrap();
    file
}

/// Returns the Markdown page, the HTML page and the CSV table of a result.
fn reports(folder: &TempDir, result: &impl serde::Serialize) -> [String; 3] {
    let json = path(folder, "result.json");
    fs::write(&json, serde_json::to_string(result).unwrap()).unwrap();

    ["--markdown", "--html", "--csv"].map(|format| {
        let page = path(folder, "page");
        let ran = ran(&["report", &json, format, &page]);
        assert_eq!(ran.code, Some(0), "{ran:?}");
        fs::read_to_string(&page).unwrap()
    })
}

#[test]
fn each_load_has_its_result_and_only_the_whole_has_a_cost() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_shop(&folder);
    let (record, text): (Record, _) =
        result(&format!("run shop --file {file} --start trunkline {SHORT}"));

    let loads = record.loads.iter();
    let deliveries: Vec<_> = loads
        .map(|load| (&*load.scenario.name, load.delivered.messages))
        .collect();
    let expected = [
        ("shop/prices", 400),
        ("shop/stock", 20),
        ("shop/orders", 40),
    ];
    assert_eq!(deliveries, expected);
    for load in &record.loads {
        assert!(load.verdict.is_clean() && load.latency.is_some(), "{text}");
        assert_eq!(load.server_cost, None);
    }

    // Messages in and out, and round trips.
    let messages = (200.0 + 400.0) + 20.0 + (40.0 + 40.0);
    let cost = record.server_cost.as_ref().unwrap();
    let total_ns = (cost.user_ns + cost.system_ns) as f64;
    assert!((cost.ns_per_message - total_ns / messages).abs() < 1.0);
    assert_eq!(record.latency, None);

    let (of_loads, of_whole) = text.split_once("\nall loads together\n").unwrap();
    assert_eq!(of_loads.matches("\n  verified ").count(), 3, "{text}");
    assert!(!of_loads.contains("\n  server "), "{text}");
    assert!(of_whole.starts_with("  server "), "{text}");

    let [markdown, html, csv] = reports(&folder, &record);
    for page in [&markdown, &html] {
        for expected in ["shop/stock", "all loads together", "stayed connected"] {
            let page = page.replace('\u{a0}', " ");
            assert!(page.contains(expected), "no {expected} in {page}");
        }
    }
    assert_eq!(csv.lines().count(), 5, "{csv}");
}

#[test]
fn a_comparison_has_ratios_for_each_load_and_for_the_whole() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_shop(&folder);
    let (comparison, text): (Comparison, _) = result(&format!(
        "compare --file {file} --scenarios shop --against nats-server --pairs 1 {SHORT}"
    ));

    let [case] = &comparison.cases[..] else {
        panic!("one case: {text}");
    };
    let whole = &case.ratios["nats-server"];
    assert!(whole.server_ns_per_message.is_some() && whole.p50.is_none());
    assert_eq!(case.load_ratios.len(), 3);
    for ratios in &case.load_ratios {
        let load = &ratios["nats-server"];
        assert!(load.server_ns_per_message.is_none() && load.p50.is_some());
    }

    let [markdown, html, _] = reports(&folder, &comparison);
    for page in [&text, &markdown, &html] {
        for expected in ["shop/orders", "nats-server: slow subscriber: read"] {
            assert!(page.contains(expected), "no {expected} in {page}");
        }
    }
}

#[test]
fn named_subjects_stay_within_permissions_and_a_failed_load_ends_the_others() {
    const CONFIG: &str = r#"authorization { users: [{ user: ann, password: p, permissions: {
        publish: { allow: ["shop.prices.eu", "shop.prices.us", "shop.stock", "_ann.>", "$JS.API.>"] }
        subscribe: { allow: ["shop.prices.eu", "shop.prices.us", "shop.stock", "_ann.>"] }
    } }] }"#;
    let folder = tempfile::tempdir().unwrap();
    let file = write_shop(&folder);
    let server = start_with_jetstream("trunkline", folder.path(), CONFIG);
    let run = format!(
        "run -s nats://ann:p@{} --file {file} --inbox-prefix _ann",
        server.address
    );

    let (record, _): (Record, _) = result(&format!("{run} --loads prices,stock {SHORT}"));
    assert_eq!(record.delivered.messages, 420);

    // The user may not publish orders. The test ends only if that stops the other load.
    let error = rejection(&format!(
        "{run} --loads stock,orders --warm-up 0 --duration 1h"
    ));
    assert!(error.contains("load orders: "), "{error}");
    assert!(error.contains("Permissions Violation"), "{error}");
}

#[test]
fn an_interrupt_ends_all_loads_and_keeps_their_results() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_shop(&folder);
    let server = start_with_jetstream("trunkline", folder.path(), "");
    let mut child = spawn(&format!(
        "run shop -s {} --file {file} --warm-up 0 --duration 1h --progress",
        server.address
    ));

    await_measurement(&mut child);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();

    let (record, ran) = record_of(child);
    assert_eq!(ran.code, Some(130), "{ran:?}");
    for load in &record.loads {
        assert!(load.interrupted && load.delivered.messages > 0, "{ran:?}");
    }
}

#[test]
fn the_records_of_two_processes_are_merged_load_by_load() {
    let folder = tempfile::tempdir().unwrap();
    let server = start("trunkline", folder.path(), "");
    let start_time = SystemTime::now() + Duration::from_secs(5);
    let start_s = start_time.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let line = format!(
        "run --loads ping-pong-1-at-200,ping-pong-1-at-3k -s {} --warm-up 0 --duration 100ms \
         --start-at {}",
        server.address,
        start_s.as_secs()
    );

    let children = [spawn(&line), spawn(&line)];
    let files = ["first.json", "second.json"].map(|name| path(&folder, name));
    for (child, file) in children.into_iter().zip(&files) {
        fs::write(file, record_of(child).1.out).unwrap();
    }

    let merged = ran(&["merge", &files[0], &files[1], "--json", "-"]);
    assert_eq!(merged.code, Some(0), "{merged:?}");
    assert_eq!(merged.json()["loads"][0]["delivered"]["messages"], 40);
    assert_eq!(merged.json()["delivered"]["messages"], 640);
}

#[test]
fn a_slow_subscriber_that_is_closed_does_not_fail_the_run() {
    for name in ["trunkline", "nats-server"] {
        let folder = tempfile::tempdir().unwrap();
        let config = "max_pending: 16MB\nwrite_deadline: \"1s\"";
        let server = start(name, folder.path(), config);
        let (record, text): (Record, _) = result(&format!(
            "run -s {} --size 64KiB --rate 500 --messages 1000 --warm-up 0 --slow-rate 1KiB",
            server.address
        ));

        assert!(record.verdict.is_clean(), "{name}: {text}");
        assert_eq!(record.delivered.messages, record.published.messages);
        let [slow] = &record.slow_subscribers[..] else {
            panic!("{name}: {text}");
        };
        assert_eq!(slow.fate, Fate::Closed, "{name}: {text}");
        assert!(slow.read.messages <= 2 && slow.missed > 0, "{name}: {text}");
        assert!(text.contains("was closed"), "{name}: {text}");
    }
}

#[test]
fn options_that_do_not_fit_are_rejected() {
    for (arguments, expected) in [
        ("run --loads ping-pong-1", "needs 2 to 64 scenarios"),
        ("run --loads ping-pong-1,fanout-8", "Did you mean"),
        ("run queue-4 --loads a,b", "cannot be used with"),
        ("run requests-beside-feed --rate 5", "takes only"),
        ("run requests-beside-feed --timeline -", "a single load"),
        ("sweep requests-beside-feed", "a single load"),
        ("run --slow-subscribers 2", "needs `slow-rate`"),
        ("run --slow-rate fast", "is not a rate"),
        ("run kv-put --slow-rate 5", "not for streams"),
        ("run --subject a --subject a", "twice"),
    ] {
        // With `--start`, an option that is accepted by mistake loads no server but our own.
        let error = rejection(&format!("{arguments} --start trunkline"));
        assert!(error.contains(expected), "{arguments}: {error}");
    }
}
