//! `trunkline-bench scenarios` and `servers`.

use crate::command::ran;
use std::fs;

#[test]
fn scenarios_are_listed_with_a_description() {
    let ran = ran(&["scenarios"]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let (scenarios, groups) = ran.out.split_once("\n\n").unwrap();
    assert_eq!(scenarios.lines().count(), 70);
    assert!(
        scenarios.contains("\nno-interest-16          Small messages"),
        "{scenarios}"
    );
    assert!(
        groups.contains("\neveryday                one-to-one-128-at-100k, "),
        "{groups}"
    );
}

#[test]
fn a_scenario_is_shown_in_full() {
    let ran = ran(&["scenarios", "queue-4"]);
    assert_eq!(ran.json()["sharing"]["groups"], 1);
}

#[test]
fn the_servers_are_listed_with_their_programs() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("servers.toml");
    fs::write(
        &file,
        "[ours]\nabout = 'Our own.'\nprotocol = 'mqtt'\ncommand = ['sh', '{port}']\n",
    )
    .unwrap();
    let file = file.display().to_string();
    let ran = ran(&["servers", "--servers", &file, "--flags", "ours=-x 1"]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    for expected in [
        "trunkline: This repository's broker.",
        "ours: Our own.",
        "/sh\n",
        "sh {port} -x 1",
        "lacks       queue groups, requests",
    ] {
        assert!(ran.out.contains(expected), "no {expected} in {}", ran.out);
    }
}
