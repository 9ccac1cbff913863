//! Tests of a write-ahead log that an operator has removed, cut, replaced, unpacked from an archive
//! or moved to another disk.

use super::{PATIENCE, STREAMS, Stage, files, store_check, with_stage};
use crate::support::{http, wait_until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Lets `harm` hit the WAL while it alone has the last messages of `S0`.
fn the_loss_is_told(harm: impl FnOnce(&Stage<'_>) + Send) {
    with_stage(200, |stage| {
        for name in ["QUIET", "ORIGIN"] {
            stage.client.add_stream(name, r#""storage":"file""#);
            stage.client.store(name, b"x");
        }
        stage
            .client
            .add_stream("COPY", r#""mirror":{"name":"ORIGIN"}"#);
        stage.server.stop("INT");
        stage.start();
        stage.cut_power();
        harm(stage);
        let (code, report) = store_check(stage.server.store());
        let told = "stream \"S0\" of account \"$G\" may have lost messages";
        assert!(code == Some(1) && report.contains(told), "{report}");
        stage.start();
        assert!(stage.server.server().logs_within(told, PATIENCE));
        // A second crash forgets nothing of it.
        stage.server.stop("KILL");
        stage.start();
        let state = stage.client.state("S0");
        let lost = state["lost"]["msgs"].as_array().expect("a list");
        assert_eq!(lost[0], state["messages"].as_u64().expect("a count") + 1);
        let metrics = || http::get(stage.server.server().monitor(), "/metrics").expect("a page");
        assert!(wait_until(PATIENCE, || metrics()
            .text()
            .contains(r#"kind="messages_lost""#)));
        let next = stage.client.store("S0", b"new")["seq"].as_u64();
        assert!(next > Some(stage.last[0]), "{next:?}");
        assert_eq!(stage.client.store("QUIET", b"x")["seq"], 2);
        stage.client.store("ORIGIN", b"x");
        assert!(wait_until(
            PATIENCE,
            || stage.client.state("COPY")["messages"] == 2
        ));
        stage.server.restart("KILL");
        assert_eq!(stage.server.client().state("S0")["last_seq"].as_u64(), next);
    });
}

fn each_file(stage: &Stage<'_>, harm: impl Fn(&Path) -> std::io::Result<()>) {
    for path in files(&stage.wal()) {
        harm(&path).expect("a file");
    }
}

/// The file with the last message of `S0`, and its place there.
fn newest_file(stage: &Stage<'_>) -> (PathBuf, usize) {
    let mark = format!("<0:{}>", stage.last[0]);
    let find = |path: PathBuf| {
        let place = memchr::memmem::find(&fs::read(&path).ok()?, mark.as_bytes())?;
        Some((path, place))
    };
    files(&stage.wal())
        .into_iter()
        .find_map(find)
        .expect("the WAL has it")
}

#[test]
fn emptied_files_are_a_loss() {
    the_loss_is_told(|stage| each_file(stage, |path| fs::write(path, "")));
}

#[test]
fn zeroed_files_are_a_loss() {
    the_loss_is_told(|stage| {
        each_file(stage, |path| {
            fs::write(path, vec![0; fs::read(path)?.len()])
        })
    });
}

#[test]
fn a_removed_directory_is_a_loss() {
    the_loss_is_told(|stage| fs::remove_dir_all(stage.wal()).expect("a folder"));
}

#[test]
fn a_missing_newest_file_is_a_loss() {
    the_loss_is_told(|stage| fs::remove_file(newest_file(stage).0).expect("a file"));
}

#[test]
fn a_cut_newest_file_is_a_loss() {
    the_loss_is_told(|stage| {
        let (path, place) = newest_file(stage);
        fs::write(&path, &fs::read(&path).expect("a file")[..place]).expect("a file");
    });
}

#[test]
fn an_archive_that_is_unpacked_over_its_store_is_whole() {
    with_stage(200, |stage| {
        for unpack in ["-xf", "-xmf"] {
            stage.cut_power();
            for flags in ["-cf", unpack] {
                let mut tar = Command::new("tar");
                tar.args([flags, "store.tar", "jetstream"]);
                assert!(
                    tar.current_dir(stage.server.store())
                        .status()
                        .expect("tar")
                        .success()
                );
            }
            stage.start_and_check();
        }
    });
}

#[test]
fn nothing_is_acknowledged_into_files_that_have_been_replaced() {
    with_stage(200, |stage| {
        each_file(stage, |path| {
            let copy = stage.server.store().join("copy");
            // The server may rename a file that it is making.
            fs::copy(path, &copy).map_or(Ok(()), |_| fs::rename(&copy, path))
        });
        let is_told =
            |stage: &Stage<'_>| stage.server.server().log().contains("removed or replaced");
        assert!(wait_until(PATIENCE, || {
            stage.send_round();
            for _ in 0..STREAMS {
                while !is_told(stage) {
                    if let Some(ack) = stage.client.next_within(Duration::from_millis(50)) {
                        stage.count_ack(&ack.json());
                        break;
                    }
                }
            }
            is_told(stage)
        }));
        stage.server.stop("KILL");
        stage.disk.cut_power(|| false);
        stage.start_and_check();
    });
}

#[test]
fn a_link_in_the_place_of_the_directory_is_followed() {
    with_stage(200, |stage| {
        stage.cut_power();
        let elsewhere = stage.server.store().join("elsewhere");
        fs::rename(stage.wal(), &elsewhere).expect("a folder");
        std::os::unix::fs::symlink(&elsewhere, stage.wal()).expect("a link");
        stage.start_and_check();
        stage.cut_power();
        stage.start_and_check();
        let log = stage.server.stop("INT");
        assert!(stage.wal().is_symlink() && !log.contains("[ERR]"), "{log}");
        assert_eq!(files(&elsewhere).len(), 1, "only the marker is left");
    });
}
