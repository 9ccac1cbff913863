//! Each way there and back keeps every message and consumer.

use super::content::{self, Picture, assert_same, fill, go_on, picture, streams};
use super::{LATEST, Site, client, files, nats, stop, trunkline};
use crate::jetstream::copies::backups::{back_up, restore};
use crate::jetstream::copies::{add, await_info, data, store};
use crate::support::{Launch, Server};
use serde_json::json;
use std::convert::identity;
use std::time::Duration;
use trunkline::jetstream::backup::{Next, Reader};
use trunkline::wire::s2::S2;

const CHACHA: &str = "key: secret";
const AES: &str = "key: secret, cipher: aes";

/// For each version, the keys of a store that is migrated, and of one whose server is killed.
macro_rules! from_versions {
    ($($name:ident: $minor:expr, $keys:expr, $keys_of_killed:expr;)+) => {$(
        mod $name {
            use super::*;
            #[test]
            fn a_store_is_migrated_there_and_back() {
                migrate_there_and_back($minor, $keys);
            }
            #[test]
            fn the_store_of_a_killed_server_is_imported_and_exported() {
                import_and_export_after_kills($minor, $keys_of_killed);
            }
            #[test]
            fn archives_are_restored_there_and_back() {
                restore_there_and_back($minor);
            }
        }
    )+};
}

from_versions! {
    from_2_10: 10, "", CHACHA;
    from_2_11: 11, CHACHA, "";
    from_2_12: 12, "", AES;
    from_2_14: 14, AES, "";
    from_2_15: LATEST, CHACHA, "";
}

/// Starts a server that must have what is expected, and work on. Returns what it has then.
#[track_caller]
fn visit(site: &Site, launch: Launch, expected: &Picture, round: u64, signal: &str) -> Picture {
    let server = site.start(launch);
    assert_same(&picture(&server), expected);
    go_on(&server, round);
    let later = picture(&server);
    stop(server, signal);
    later
}

fn migrate_there_and_back(minor: u32, keys: &str) {
    let site = Site::new(keys);
    let mut server = site.start(nats(minor));
    fill(&server, minor);
    if minor < 12 {
        // Until then it shows other times of creation than the files of its consumers have.
        stop(server, "INT");
        server = site.start(nats(minor));
    }
    let report = site.run(&["migrate", "--dry-run"], 0);
    assert!(report.contains(r#""GAPS" of account "B""#), "{report}");
    assert!(site.others().is_empty());
    let expected = picture(&server);
    stop(server, "INT");

    let source = files(&site.root());
    let is_packed = |file: &Vec<u8>| file.starts_with(b"cmp");
    assert_eq!(source.values().any(is_packed), keys.is_empty());
    let rejection = site
        .try_start(trunkline())
        .expect_err("it is not our store");
    assert!(rejection.contains("trunkline migrate"), "{rejection}");
    site.run(&["migrate"], 0);
    let kept: Vec<_> = site.others().iter().map(|path| files(path)).collect();
    assert!(kept == [source], "the old store has changed");
    assert_hides_text(&site, keys);
    let expected = visit(&site, trunkline(), &expected, 1, "INT");

    site.run(&["migrate", "--back"], 0);
    assert_hides_text(&site, keys);
    visit(&site, nats(minor), &expected, 2, "KILL");
}

/// nats-server has not checked the value, and would ignore it.
#[test]
fn any_value_for_consistent_reads_is_imported_and_the_way_back_warns() {
    let site = Site::new("");
    let server = site.start(nats(LATEST));
    for (name, value) in [("ON", "true"), ("ODD", "maybe")] {
        let fields = json!({"metadata": {"trunkline.consistent_reads": value}});
        add(&mut client(&server, "a"), name, fields);
    }
    stop(server, "INT");
    assert!(!site.run(&["migrate"], 0).contains("consistent_reads"));

    let server = site.start(trunkline());
    for (name, is_on) in [("ON", true), ("ODD", false)] {
        let request = format!("STREAM.INFO.{name}");
        let info = client(&server, "a").must(&request, r#"{"trunkline":true}"#);
        assert_eq!(info["trunkline"]["consistent_reads"], is_on);
    }
    stop(server, "INT");
    let report = site.run(&["migrate", "--back"], 0);
    let warnings = report.matches("nats-server ignores trunkline.consistent_reads");
    assert_eq!(warnings.count(), 1, "{report}");
}

/// Checks that a payload can be read in the files only if there is no key.
fn assert_hides_text(site: &Site, keys: &str) {
    let has_text = |file: &Vec<u8>| {
        file.windows(8)
            .any(|bytes| bytes == b"\x01\x02\x03\x04\x05\x06\x07\x08")
    };
    assert_eq!(files(&site.root()).values().any(has_text), keys.is_empty());
}

/// `store import` or `store export`, which must leave its source as it is.
fn convert(verb: &str, from: &Site, keys: &str) -> Site {
    let to = Site::new(keys);
    let source = files(&from.store);
    from.run(&["store", verb, from.path(), to.path()], 0);
    assert!(
        files(&from.store) == source,
        "{verb} has changed its source"
    );
    to
}

fn import_and_export_after_kills(minor: u32, keys: &str) {
    let old = Site::new(keys);
    let server = old.start(nats(minor));
    fill(&server, minor);
    stop(server, "INT");
    // The indexes of the clean stop fall behind.
    let server = old.start(nats(minor));
    content::write_more(&server);
    let expected = picture(&server);
    stop(server, "KILL");

    let new = convert("import", &old, keys);
    let expected = visit(&new, trunkline(), &expected, 1, "KILL");
    visit(
        &convert("export", &new, keys),
        nats(LATEST),
        &expected,
        2,
        "KILL",
    );
}

/// Takes all streams to another server by their archives.
fn move_by_archives(from: &Server, to: &Server, changed: fn(Vec<u8>) -> Vec<u8>) {
    // A restored stream is new, so a source would copy it again. These two stay behind.
    let stays = |name: &str| name.contains("SOURCING") || name.contains("MIRROR");
    for user in ["a", "b"] {
        let from = &mut client(from, user);
        let to = &mut client(to, user);
        for stream in streams(from).iter().filter(|name| !stays(name)) {
            let (request, archive) = back_up(from, stream);
            let answer = restore(to, &request, &changed(archive));
            assert!(answer["error"].is_null(), "{stream}: {answer}");
        }
    }
    let [mut expected, mut found] = [from, to].map(picture);
    for picture in [&mut expected, &mut found] {
        picture.retain(|name, _| !stays(name) && !name.ends_with("created"));
        // nats-server 2.15 restores that 0 as 1, also from its own archives.
        picture.remove("b/EMPTY/state/first_seq");
    }
    assert_same(&found, &expected);
}

fn restore_there_and_back(minor: u32) {
    let sites = [(); 3].map(|()| Site::new(""));
    let server = sites[0].start(nats(minor));
    fill(&server, minor);
    // Older versions archive the files of consumers, which they save late, but always at a stop.
    stop(server, "INT");
    let ours = sites[1].start(trunkline());
    move_by_archives(&sites[0].start(nats(minor)), &ours, identity);
    // nats-server forgets the ids in a restore, also from its own archives.
    let again = client(&ours, "a").request("gaps.0", &["Nats-Msg-Id: 6"], b"");
    assert_eq!(again.json()["duplicate"], true);
    move_by_archives(&ours, &sites[2].start(nats(LATEST)), identity);
}

/// Moves the index of a tar archive before the blocks, where early versions of 2.10 have it.
fn with_index_first(archive: Vec<u8>) -> Vec<u8> {
    let mut reader = Reader::default();
    let mut files = Vec::new();
    reader.feed(&archive);
    loop {
        match reader.next(u64::from(u32::MAX)).expect("it is whole") {
            Next::File(name, bytes) => files.push((name, bytes)),
            Next::Decompressed(_) => {}
            Next::End => break,
            other => panic!("no part of a tar archive: {other:?}"),
        }
    }
    files.sort_by_key(|(name, _)| (name.contains('/'), name != "msgs/index.db"));
    let mut tar = tar::Builder::new(Vec::new());
    for (name, bytes) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, name, &bytes[..])
            .expect("memory takes it");
    }
    let plain = tar.into_inner().expect("memory takes it");
    let mut packed = Vec::new();
    S2::new(true).encode(std::iter::once(&plain[..]), &mut packed);
    packed
}

#[test]
fn the_index_of_an_archive_may_come_before_its_blocks() {
    let sites = [(); 2].map(|()| Site::new(""));
    let server = sites[0].start(nats(10));
    fill(&server, 10);
    stop(server, "INT");
    let theirs = sites[0].start(nats(10));
    let ours = sites[1].start(trunkline());
    move_by_archives(&theirs, &ours, with_index_first);
}

/// Timers that one server has begun end on the other.
fn timers_end_after(first: Launch, words: &[&str], second: Launch) {
    let site = Site::new("");
    let server = site.start(first);
    let a = &mut client(&server, "a");
    content::add_timed(a, LATEST);
    store(a, "timed.a", &[], "stays");
    store(a, "timed.a", &["Nats-TTL: 2s"], "goes");
    let due = jiff::Timestamp::now() + Duration::from_secs(2);
    content::schedule(a, &due.to_string());
    stop(server, "INT");
    site.run(words, 0);
    let server = site.start(second);
    let a = &mut client(&server, "a");
    await_info(a, "TIMED", |info| {
        info["state"]["last_seq"].as_u64() > Some(3) && info["state"]["messages"] == 2
    });
    assert_eq!(data(a, "TIMED"), ["stays", "due"]);
}

#[test]
fn lifetimes_and_schedules_end_on_the_other_server() {
    std::thread::scope(|scope| {
        for minor in [12, 14, LATEST] {
            scope.spawn(move || timers_end_after(nats(minor), &["migrate"], trunkline()));
        }
        timers_end_after(trunkline(), &["migrate", "--back"], nats(LATEST));
    });
}
