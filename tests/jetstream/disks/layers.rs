//! Encrypted stores and compressed streams.
//!
//! `tests/store/5.tar.gz` has a store with both. `WRITE_STORE=DIR` writes one with this version.

use super::tools::{KEY, await_shrinking, bytes_on_disk, files, segments, store_check};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Folder, Launch, wait_until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// With this limit, segments have 1 MiB.
const SMALL: &str = "max_file_store: 16MB";
const COUNT: u64 = 3500;

fn body(sequence: u64) -> String {
    format!("plain text {sequence}, ").repeat(60)
}

fn fill(client: &mut ApiClient, fields: &str) {
    client.add_stream(
        "S",
        &format!(r#""subjects":["hidden.*"],"allow_direct":true{fields}"#),
    );
    client.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","description":"plain text""#,
    );
    (1..COUNT).for_each(|sequence| client.send("hidden.a", "", &[], body(sequence).as_bytes()));
    assert_eq!(
        client.store("hidden.a", body(COUNT).as_bytes())["seq"],
        COUNT
    );
}

/// Reads all messages up to `last`, but those that are `gone`.
fn verify(client: &mut ApiClient, last: u64, gone: &[u64]) {
    assert_eq!(client.state("S")["messages"], last - gone.len() as u64);
    assert_eq!(
        client.consumer("S", "C")["num_pending"],
        last - gone.len() as u64
    );
    for sequence in (1..=last).filter(|it| !gone.contains(it)) {
        let got = client.request(
            "$JS.API.DIRECT.GET.S",
            &[],
            format!(r#"{{"seq":{sequence}}}"#).as_bytes(),
        );
        assert_eq!(
            got.payload(),
            body(sequence).as_bytes(),
            "{}",
            got.headers()
        );
    }
}

fn contents(store: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let read = |path: PathBuf| Some((path.clone(), fs::read(path).ok()?));
    files(store).into_iter().filter_map(read).collect()
}

fn has_text(store: &Path, text: &str) -> bool {
    let all = contents(store);
    all.iter()
        .any(|(_, bytes)| memchr::memmem::find(bytes, text.as_bytes()).is_some())
}

fn format(store: &Path) -> String {
    fs::read_to_string(store.join("jetstream/trunkline")).expect("a store")
}

#[test]
fn expensive_no_file_of_an_encrypted_store_has_a_message_or_a_subject() {
    for cipher in ["chacha", "aes"] {
        let mut server = StoringServer::start_with(
            Launch::trunkline(2),
            &format!("{SMALL}\n{KEY}\ncipher: {cipher}"),
        );
        fill(&mut server.client(), "");
        let mut last = COUNT;
        for signal in ["KILL", "INT", "KILL"] {
            let mut client = server.client();
            // So many small commit batches go through the WAL.
            for _ in 0..150 {
                last += 1;
                assert_eq!(client.store("hidden.b", body(last).as_bytes())["seq"], last);
            }
            let log = server.stop(signal);
            assert!(!log.contains("[ERR]"), "{log}");
            assert!(
                !has_text(server.store(), "plain text") && !has_text(server.store(), "hidden.")
            );
            let (code, report) = store_check(server.store());
            assert!(
                code == Some(0) && report.contains(&format!("messages: {last}")),
                "{report}"
            );
            server.start_again();
        }
        verify(&mut server.client(), last, &[]);
    }
}

#[test]
fn expensive_a_store_gets_a_key_and_then_another_and_opens_with_no_other() {
    let mut server = StoringServer::start_with(Launch::trunkline(2), SMALL);
    fill(&mut server.client(), r#","compression":"s2""#);
    server.stop("KILL");
    let store = server.store();
    let start = |lines: &str| {
        let block = format!("jetstream {{\nstore_dir: {store:?}\n{lines}\n}}");
        Launch::trunkline(2)
            .config_line(&block)
            .start()
            .map_err(|error| error.to_string())
    };
    let opens = |lines: &str| {
        let server = start(lines).unwrap_or_else(|error| panic!("{error}"));
        verify(&mut ApiClient::join(&server, ""), COUNT, &[]);
    };
    let rejects = |lines: &str, why: &str| {
        let before = contents(store);
        let error = start(lines).expect_err(lines);
        assert!(error.contains(why) && contents(store) == before, "{error}");
    };
    assert!(has_text(store, "plain text"));
    // A kill can interrupt a write of the history, which has the consumer's description.
    fs::write(store.join("jetstream/%history.new"), "plain text").expect("a file");
    opens("key: one");
    assert!(!has_text(store, "plain text"));
    rejects("", "no key is configured");
    rejects("key: two", "a different key");
    opens("key: two\nprev_key: one\ncipher: aes");
    rejects("key: one", "a different key");
    fs::write(store.join("jetstream/%key"), "damaged").expect("a file");
    opens("key: two");
    for name in ["%key", "%key.copy"] {
        fs::remove_file(store.join("jetstream").join(name)).expect("the start has written both");
    }
    rejects("key: two", "missing or damaged");
}

#[test]
fn expensive_closed_segments_of_a_compressed_stream_shrink_and_still_erase() {
    let mut server = StoringServer::start_with(Launch::trunkline(2), SMALL);
    let mut client = server.client();
    fill(&mut client, "");
    let plain = bytes_on_disk(server.store(), "S");
    let counted = client.state("S")["bytes"].take();
    assert!(!format(server.store()).contains("+layers\n"));
    client.must(
        "STREAM.UPDATE.S",
        r#"{"name":"S","subjects":["hidden.*"],"allow_direct":true,"compression":"s2"}"#,
    );
    await_shrinking(server.store(), "S", plain / 2);
    assert!(format(server.store()).contains("+layers\n"));
    assert_eq!(client.state("S")["bytes"], counted);

    let first = segments(server.store(), "S").remove(0);
    let before = fs::read(&first).expect("a file");
    client.must("STREAM.MSG.DELETE.S", r#"{"seq":77}"#);
    client.store("hidden.a", body(COUNT + 1).as_bytes());
    let is_packed_again =
        || fs::read(&first).is_ok_and(|now| now != before && now.starts_with(b"TRKLPAK"));
    assert!(wait_until(super::tools::PATIENCE, is_packed_again));
    for signal in ["KILL", "INT"] {
        server.stop(signal);
        assert_eq!(store_check(server.store()).0, Some(0));
        server.start_again();
        verify(&mut server.client(), COUNT + 1, &[77]);
    }
}

#[test]
fn a_store_of_format_5_is_read() {
    let mut server = StoringServer::start_with(Launch::trunkline(2), &format!("{SMALL}\n{KEY}"));
    let tar = |flag: &str, archive: &Path, store: &Path, names: &[&str]| {
        let status = Command::new("tar")
            .arg(flag)
            .arg(archive)
            .arg("-C")
            .arg(store)
            .args(names)
            .status();
        assert!(status.expect("tar runs").success());
    };
    server.stop("INT");
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store/5.tar.gz");
    let folder = Folder::create().expect("a folder");
    fs::rename(server.store().join("jetstream"), folder.path().join("new")).expect("a store");
    tar("-xzf", &sample, server.store(), &[]);
    assert_eq!(
        (
            format(server.store()).as_str(),
            store_check(server.store()).0
        ),
        ("trunkline store 5\n", Some(0))
    );
    server.start_again();
    let mut client = server.client();
    assert_eq!(
        client.store("hidden.a", body(COUNT + 2).as_bytes())["seq"],
        COUNT + 2
    );
    verify(&mut client, COUNT + 2, &Vec::from_iter(1..=3000));
}
