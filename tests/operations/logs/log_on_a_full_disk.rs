//! On a full disk, the log loses whole lines, never parts of them. When there is room again, it
//! goes on and reports how many lines are missing. Clients are not affected.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::{Folder, Launch, Server, http, wait_until};
use serde_json::Value;
use std::fs::{self, OpenOptions};
use std::path::Path;

on_1_2_and_4_shards!(
    the_log_contains_whole_lines,
    a_disk_that_is_full_at_the_start
);

/// The maximum size of the server's files in bytes.
const ROOM: u64 = 8 * 512;

fn the_log_contains_whole_lines(shards: u32) {
    let folder = Folder::create().expect("the folder is created");
    let log = folder.path().join("broker.log");
    let server = Launch::trunkline(shards)
        // The kernel cuts a write at the limit, because the shell ignores the signal for it.
        .flags(["-m", "-1"])
        .prelude("ulimit -f 8 && trap '' XFSZ")
        .config_line(&format!("log_file: {log:?}\nlog_format: json\ndebug: true"))
        .start()
        .expect("the server starts");
    talk(&server, 100);
    let is_full = || size(&log) > ROOM - 512;
    assert!(wait_until(TEST_TIMEOUT, &is_full), "{} bytes", size(&log));
    talk(&server, 100);
    let why = "cannot be written, its lines are dropped: file too large";
    assert!(server.logs_within(why, TEST_TIMEOUT), "{}", server.log());
    let said = server.log();
    assert_eq!(said.matches(why).count(), 1, "it is told once: {said}");
    let dropped = || {
        let page = http::get(server.monitor(), "/metrics")
            .expect("the server replies")
            .text();
        let lost = page
            .lines()
            .find(|line| line.starts_with("trunkline_log_lines_dropped_total"));
        lost.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
    };
    let is_counted = || dropped().is_some_and(|lost| lost > 0.0);
    assert!(wait_until(TEST_TIMEOUT, is_counted), "the loss is counted");
    let before = whole_lines(&log);
    assert!(before.len() > 5, "{before:?}");

    // Make room like `logrotate` with `copytruncate`, and again if queued lines have filled it.
    let told = || {
        talk(&server, 1);
        let text = fs::read_to_string(&log).expect("the log");
        if text.contains(" lines dropped (file too large)") && text.lines().count() > 1 {
            return true;
        }
        if is_full() {
            // To take back a part of a line needs two calls, between which nobody may cut the file.
            let is_quiet = || {
                let before = dropped();
                std::thread::sleep(std::time::Duration::from_millis(100));
                dropped() == before
            };
            assert!(wait_until(TEST_TIMEOUT, is_quiet), "the log comes to rest");
            let file = OpenOptions::new().write(true).truncate(true).open(&log);
            file.expect("emptied");
        }
        false
    };
    assert!(wait_until(TEST_TIMEOUT, told), "the loss is told");
    let after = whole_lines(&log);
    assert!(after.len() > 1, "{after:?}");
}

/// Causes lines in the log.
fn talk(server: &Server, times: usize) {
    for _ in 0..times {
        join(server.address()).sync().expect("the server answers");
    }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// The lines of the log. Each must be a complete object.
fn whole_lines(log: &Path) -> Vec<Value> {
    let mut text = String::new();
    // The last line may still be being written.
    let has_ended = wait_until(TEST_TIMEOUT, || {
        text = fs::read_to_string(log).expect("the log");
        text.ends_with('\n')
    });
    assert!(has_ended, "a torn line: {text}");
    text.lines()
        .map(|line| serde_json::from_str(line).expect(line))
        .collect()
}

/// The disk is full before the first line. Standard error reports it, and the server works.
fn a_disk_that_is_full_at_the_start(shards: u32) {
    let server = Launch::trunkline(shards)
        .flags(["-l", "/dev/full"])
        .start()
        .expect("the server starts");
    assert!(
        server.logs_within("the log /dev/full cannot be written", TEST_TIMEOUT),
        "{}",
        server.log()
    );
    assert!(server.log().contains("no space left on device"));
    talk(&server, 10);
    assert_eq!(server.log().lines().count(), 1, "it is told once");
}
