//! The generator against servers that are already running: restricted users, contexts, comparisons,
//! and runs that are split over two processes.

use crate::broker::{api, record_of, spawn, start, start_with_jetstream};
use crate::command::{bench, finished, ran};
use bench_harness::{Comparison, Record};
use serde_json::json;
use std::fs;
use std::time::SystemTime;

const SHORT: &str = "--duration 200ms --warm-up 0";

#[test]
fn a_restricted_user_can_use_streams_in_an_account_that_requires_max_bytes() {
    const CONFIG: &str = r#"accounts { A {
        jetstream { max_file: 1GB, max_bytes_required: true }
        users: [{ user: ann, password: p, permissions { subscribe: ["_INBOX_ann.>"] } }]
    } }"#;
    let folder = tempfile::tempdir().unwrap();
    for name in ["trunkline", "nats-server"] {
        let server = start_with_jetstream(name, folder.path(), CONFIG);
        for work in ["publish", "live", "put", "get", "consume --stored 500"] {
            let (record, ran) = record_of(spawn(&format!(
                "run -s nats://ann:p@{} --inbox-prefix _INBOX_ann --jetstream {work} {SHORT}",
                server.address
            )));
            assert_eq!(ran.code, Some(0), "{name}: {work}: {}", ran.err);
            assert!(record.delivered.messages > 0, "{name}: {work}");
        }
    }
}

#[test]
fn a_context_gives_the_url_the_login_and_the_domain() {
    const CONFIG: &str = r#"jetstream { domain: hub }
        authorization { users: [{ user: ann, password: p, permissions {
            subscribe: ["_INBOX_ann.>"]
        } }] }"#;
    let folder = tempfile::tempdir().unwrap();
    let server = start_with_jetstream("nats-server", folder.path(), CONFIG);
    let contexts = folder.path().join("nats/context");
    fs::create_dir_all(&contexts).unwrap();
    let context = json!({
        "description": "", "url": format!("nats://{}", server.address), "user": "ann",
        "password": "p", "creds": "", "jetstream_domain": "hub", "inbox_prefix": "_INBOX_ann",
    });
    fs::write(contexts.join("shop.json"), format!("\u{feff}{context}\r\n")).unwrap();
    let run = |more: &str| {
        let line = format!("run stream-publish-1 --context shop {SHORT} {more}");
        let mut command = bench(&line.split_whitespace().collect::<Vec<_>>());
        command
            .env("XDG_CONFIG_HOME", folder.path())
            .output()
            .unwrap()
    };
    assert_eq!(run("").status.code(), Some(0), "{:?}", run(""));
    let elsewhere = run("--js-domain leaf");
    assert_eq!(elsewhere.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&elsewhere.stderr).contains("$JS.leaf.API"));

    // With the context's password, this login would succeed.
    let other_login = run(&format!("-s nats://tester:word@{}", server.address));
    assert_eq!(other_login.status.code(), Some(2), "{other_login:?}");
}

#[test]
fn running_servers_are_compared_and_keep_no_stream() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let new = start_with_jetstream("trunkline", folders[0].path(), "");
    let old = start_with_jetstream("nats-server", folders[1].path(), "");
    let ran = finished(spawn(&format!(
        "compare --running new={} --running old=nats://{} --scenarios stream-publish-8 \
         --at saturation --pairs 2 {SHORT}",
        new.address, old.address
    )));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let comparison: Comparison = serde_json::from_value(ran.json()).unwrap();
    assert_eq!(comparison.servers, ["new", "old"]);
    assert!(
        comparison.cases[0].ratios["old"]
            .server_ns_per_message
            .is_some()
    );
    let records = &comparison.cases[0].rounds[0].records;
    assert!(records[1].server.version.starts_with("nats-server"));
    for server in [new, old] {
        assert_eq!(api(server.address, "STREAM.NAMES")["total"], 0);
    }
}

#[test]
fn merging_two_roles_verifies_their_deliveries() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let servers = [0, 1].map(|index| start("trunkline", folders[index].path(), ""));
    let start_at = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 4;
    let run = |role: &str, server: usize| {
        spawn(&format!(
            "run -s {} --role {role} --start-at {start_at} --rate 1k --duration 1s --timeout 1s",
            servers[server].address
        ))
    };
    // The second server is not connected to the first, so its subscribers get nothing.
    let children = [
        run("publishers", 0),
        run("subscribers", 0),
        run("subscribers", 1),
    ];
    let mut files = Vec::new();
    for child in children {
        let (_, ran) = record_of(child);
        assert!(
            ran.err.to_lowercase().contains("verified    unknown"),
            "{}",
            ran.err
        );
        let file = folders[0].path().join(format!("{}.json", files.len()));
        fs::write(&file, ran.out).unwrap();
        files.push(file.display().to_string());
    }
    let merge = |other: usize| {
        let ran = ran(&["merge", &files[0], &files[other], "--json", "-"]);
        (
            serde_json::from_value::<Record>(ran.json()).unwrap(),
            ran.code,
        )
    };
    let (record, code) = merge(1);
    assert_eq!(code, Some(0), "{record:?}");
    assert_eq!(
        (record.published.messages, record.delivered.messages),
        (1000, 1000)
    );
    assert_eq!(record.latency.unwrap().corrected.count, 1000);

    let (record, code) = merge(2);
    assert_eq!(code, Some(2));
    assert!(record.aborted.unwrap().contains("no message arrived"));
}

#[test]
fn a_limit_on_batches_is_respected_by_the_audit_and_named_for_a_consumer() {
    const CONFIG: &str = "jetstream { limits { max_request_batch: 256 } }";
    let folder = tempfile::tempdir().unwrap();
    for name in ["trunkline", "nats-server"] {
        let server = start_with_jetstream(name, folder.path(), CONFIG);
        let run = |work: &str| {
            let line = format!("run -s {} --warm-up 0 --jetstream {work}", server.address);
            finished(spawn(&line))
        };

        for work in [
            "publish --messages 2000",
            "consume --stored 2000 --batch 256",
        ] {
            let ran = run(work);
            assert_eq!(ran.code, Some(0), "{name}: {work}: {}", ran.err);
        }

        let refused = run("consume --stored 2000 --batch 500");
        assert_eq!(refused.code, Some(2), "{name}: {}", refused.err);
        assert!(
            refused.err.contains("Exceeded MaxRequestBatch of 256"),
            "{}",
            refused.err
        );
        assert!(!refused.err.contains("lost"), "{}", refused.err);
    }
}

#[test]
fn a_bucket_fits_a_short_limit_on_duplicate_windows() {
    const CONFIG: &str = r#"jetstream { limits { duplicate_window: "10s" } }"#;
    let folder = tempfile::tempdir().unwrap();
    for name in ["trunkline", "nats-server"] {
        let server = start_with_jetstream(name, folder.path(), CONFIG);
        let line = format!("run -s {} --jetstream put {SHORT}", server.address);
        let ran = finished(spawn(&line));
        assert_eq!(ran.code, Some(0), "{name}: {}", ran.err);
    }
}

#[test]
fn merge_applies_the_latency_limit_of_a_half_and_rejects_different_ones() {
    let folder = tempfile::tempdir().unwrap();
    let server = start("trunkline", folder.path(), "");
    let start_at = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 4;
    let halves = [("publishers", "0.001us"), ("subscribers", "1h")].map(|(role, limit)| {
        spawn(&format!(
            "run -s {} --role {role} --start-at {start_at} --rate 100 --duration 1s --warm-up 0 \
             --timeout 1s --max-p99 {limit}",
            server.address
        ))
    });
    let mut files = Vec::new();
    for half in halves {
        let ran = finished(half);
        assert_eq!(ran.code, Some(0), "{}", ran.err);
        let file = folder.path().join(format!("{}.json", files.len()));
        fs::write(&file, ran.out).unwrap();
        files.push(file.display().to_string());
    }

    let merge = |more: &[&str]| ran(&[&["merge", &files[0], &files[1]], more].concat());
    assert!(merge(&[]).err.contains("different thresholds"));
    assert_eq!(merge(&["--max-p99", "1h"]).code, Some(0));
    assert_eq!(merge(&["--max-p99", "0.001us"]).code, Some(1));
}
