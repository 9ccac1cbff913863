//! A migration that meets damage, a mistake or a kill leaves everything or nothing.

use super::content::{Picture, assert_same, picture};
use super::{LATEST, Site, client, files, nats, stop, text_of, trunkline};
use crate::jetstream::copies::{PATIENCE, add, data, numbers, store};
use crate::support::{Server, require, wait_until};
use serde_json::json;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};

const NAMED: &str = r#"Stream "S" of account "A""#;

/// nats-server with the numbers 0 to 4 in each of the streams `S` and `T`.
fn small_server(site: &Site) -> Server {
    let server = site.start(nats(LATEST));
    let a = &mut client(&server, "a");
    for stream in ["S", "T"] {
        add(a, stream, json!({}));
        numbers(0..5)
            .iter()
            .for_each(|it| store(a, stream, &[], it));
    }
    server
}

fn small_store(keys: &str, signal: &str) -> (Site, Picture) {
    let site = Site::new(keys);
    let server = small_server(&site);
    let expected = picture(&server);
    stop(server, signal);
    (site, expected)
}

/// Changes a file of `S`.
fn change(site: &Site, file: &str, how: fn(&mut Vec<u8>)) {
    let path = site.root().join("A/streams/S").join(file);
    let mut bytes = fs::read(&path).expect("nats-server has this file");
    how(&mut bytes);
    fs::write(path, bytes).expect("the file exists");
}

#[track_caller]
fn assert_rejected(site: &Site, cause: &str) {
    let before = files(&site.store);
    for words in [&["migrate", "--dry-run"][..], &["migrate"]] {
        let report = site.run(words, 1);
        let is_named = |line: &str| line.contains(NAMED) && line.contains(cause);
        assert!(report.lines().any(is_named), "{report}");
        assert!(files(&site.store) == before && site.others().is_empty());
    }
}

#[test]
fn a_cut_or_damaged_block_moves_only_if_the_loss_is_accepted() {
    let cut: fn(&mut Vec<u8>) = |block| block.truncate(block.len() - 5);
    // The payload of the last message, and its length.
    let flip: fn(&mut Vec<u8>) = |block| *block.iter_mut().nth_back(8).expect("bytes") ^= 1;
    let lie: fn(&mut Vec<u8>) = |block| *block.iter_mut().nth_back(28).expect("bytes") = 0x7f;
    for (signal, how) in [("INT", cut), ("INT", flip), ("INT", lie), ("KILL", flip)] {
        let (site, _) = small_store("", signal);
        change(&site, "msgs/1.blk", how);
        assert_rejected(&site, "--accept-loss");
        let report = site.run(&["migrate", "--accept-loss"], 0);
        assert!(report.contains("LOST"), "{report}");
        let server = site.start(trunkline());
        let a = &mut client(&server, "a");
        assert_eq!([data(a, "S"), data(a, "T")], [numbers(0..4), numbers(0..5)]);
    }
}

#[test]
fn the_messages_behind_a_damaged_one_move() {
    for (signal, which) in [
        ("INT", "1 of its messages (3)"),
        ("KILL", "after message 2"),
    ] {
        let (site, _) = small_store("", signal);
        change(&site, "msgs/1.blk", |block| {
            let middle = block.len() / 2;
            block[middle] ^= 1;
        });
        assert_rejected(&site, which);
        site.run(&["migrate", "--accept-loss"], 0);
        let server = site.start(trunkline());
        assert_eq!(data(&mut client(&server, "a"), "S"), ["0", "1", "3", "4"]);
    }
}

#[test]
fn a_write_that_a_crash_has_cut_is_no_damage() {
    let (site, expected) = small_store("", "KILL");
    change(&site, "msgs/1.blk", |block| block.extend_from_within(..20));
    let report = site.run(&["migrate"], 0);
    assert!(report.contains("an incomplete write"), "{report}");
    assert_same(&picture(&site.start(trunkline())), &expected);
}

#[test]
fn a_stream_with_a_damaged_configuration_can_be_skipped() {
    let (site, mut expected) = small_store("", "INT");
    change(&site, "meta.inf", |file| file.truncate(40));
    assert_rejected(&site, "meta.inf");
    site.run(&["migrate", "--skip", "A/S"], 0);
    expected.retain(|name, _| name.starts_with("a/T/"));
    assert_same(&picture(&site.start(trunkline())), &expected);
}

#[test]
fn a_wrong_or_missing_key_changes_nothing() {
    let (site, expected) = small_store("key: right", "INT");
    for (keys, cause) in [("key: wrong", "the key is wrong"), ("", "it is encrypted")] {
        site.configure(keys);
        assert_rejected(&site, cause);
    }
    site.configure("key: new, prev_key: right");
    site.run(&["migrate"], 0);
    site.configure("key: wrong");
    let before = files(&site.store);
    site.run(&["migrate", "--back"], 2);
    assert!(files(&site.store) == before);
    site.configure("key: new");
    assert_same(&picture(&site.start(trunkline())), &expected);
}

#[test]
fn the_store_of_a_running_server_is_not_moved() {
    let site = Site::new("");
    let server = small_server(&site);
    let port = server.address().port().to_string();
    let report = site.run(&["migrate", "-p", &port], 2);
    assert!(report.contains("stop the server"), "{report}");
    assert!(site.others().is_empty());
    assert_eq!(client(&server, "a").store("S", b"5")["seq"], 6);
    stop(server, "INT");

    site.run(&["migrate"], 0);
    let server = site.start(trunkline());
    site.run(&["migrate", "--back"], 2);
    assert_eq!(site.others().len(), 1);
    assert_eq!(data(&mut client(&server, "a"), "S"), numbers(0..6));
}

#[test]
fn an_import_notices_that_its_source_changes() {
    let from = Site::new("");
    let server = small_server(&from);
    let a = &mut client(&server, "a");
    // On a busy machine, a whole import may fit between two messages.
    let is_rejected = wait_until(PATIENCE, || {
        let to = Site::new("");
        let mut import = from.command(&["store", "import", from.path(), to.path()]);
        let import = import.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut import = import.spawn().expect("the command starts");
        while import.try_wait().expect("a child").is_none() {
            store(a, "S", &[], "more");
        }
        let output = import.wait_with_output().expect("it has ended");
        assert_eq!(to.root().exists(), output.status.success());
        text_of(&output).contains("changed during the conversion")
            && output.status.code() == Some(2)
    });
    assert!(is_rejected);
}

/// Runs `migrate`, and kills it before its `nth` use of one of these system calls.
fn migrate_until(site: &Site, calls: &str, nth: u32) -> Output {
    let migrate = site.command(&["migrate"]);
    let mut strace = Command::new(require("strace"));
    strace.args(["-f", &format!("--trace={calls}")]);
    strace.arg(format!("--inject={calls}:signal=KILL:when={nth}"));
    strace.arg(migrate.get_program()).args(migrate.get_args());
    strace.output().expect("strace is installed")
}

#[test]
fn expensive_a_second_run_finishes_what_a_kill_has_interrupted() {
    let (model, expected) = small_store("", "INT");
    let source = files(&model.root());
    for calls in ["syncfs", "?rename,?renameat", "renameat2", "fsync"] {
        for nth in 1.. {
            let site = Site::new("");
            for (path, bytes) in &source {
                let path = site.root().join(path);
                fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
                fs::write(path, bytes).expect("a file");
            }
            let output = migrate_until(&site, calls, nth);
            if output.status.success() {
                assert!(nth > 1 || calls.starts_with('?'), "there is no {calls}");
                break;
            }
            assert_eq!(output.status.signal(), Some(9), "{output:?}");
            site.run(&["migrate"], 0);
            let others = site.others();
            let is_kept = others.len() == 1 && files(&others[0]) == source;
            assert!(is_kept, "{calls} {nth}: {others:?}");
            let end = others[0].extension().unwrap_or_default().to_string_lossy();
            assert!(end.starts_with("nats-server-"), "{others:?}");
            assert_same(&picture(&site.start(trunkline())), &expected);
        }
    }
}
