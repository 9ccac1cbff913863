//! USR1 makes the broker open its log file again: logrotate may have moved the old one away.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::{Folder, Launch, wait_until};
use std::fs;

on_1_2_and_4_shards!(a_moved_log_is_reopened);

fn a_moved_log_is_reopened(shards: u32) {
    let folder = Folder::create().expect("the folder is created");
    let log = folder.path().join("broker.log");
    let moved = folder.path().join("broker.log.1");
    let name = log.to_str().expect("a plain path");
    let server = Launch::trunkline(shards)
        .flags(["-D", "-l", name])
        .start()
        .expect("the server starts");
    let mut client = join(server.address());
    let is_ready = || fs::read_to_string(&log).is_ok_and(|text| text.contains("Server is ready"));
    assert!(
        wait_until(TEST_TIMEOUT, is_ready),
        "what has happened is written"
    );
    fs::rename(&log, &moved).expect("moved");
    server.signal("USR1").expect("the server runs");
    let reopened =
        || fs::read_to_string(&log).is_ok_and(|text| text.contains("File log re-opened"));
    assert!(wait_until(TEST_TIMEOUT, reopened), "a new log file");

    client.sync().expect("the server answers");
    let late = join(server.address());
    let port = late.local_address().expect("an address").to_string();
    let written = || fs::read_to_string(&log).is_ok_and(|text| text.contains(&port));
    assert!(
        wait_until(TEST_TIMEOUT, written),
        "what happens later is in the new file"
    );
    let old = fs::read_to_string(&moved).expect("the old file is there");
    assert!(
        old.contains("Server is ready") && !old.contains(&port),
        "{old}"
    );
}
