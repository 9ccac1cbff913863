//! A stream whose files cannot be opened is neither absent nor empty, and a start removes nothing
//! that it does not understand.

use super::tools::*;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

const OFFLINE: u64 = 10194;
const SEGMENT: &str = "00000001.seg";

/// A stopped server with 20 messages in the stream `S`. With `has_checkpoint`, the next start does
/// not read them.
fn stopped(has_checkpoint: bool) -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(2));
    fill(&mut server.client(), "S", "s", 20);
    if has_checkpoint {
        server.restart("INT");
    }
    server.stop("INT");
    server
}

fn keeps_its_name(client: &mut ApiClient) {
    for (request, body) in [
        ("STREAM.INFO.S", ""),
        ("STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#),
        ("STREAM.UPDATE.S", r#"{"name":"S","subjects":["t"]}"#),
        ("STREAM.MSG.GET.S", r#"{"seq":1}"#),
        ("CONSUMER.INFO.S.c", ""),
    ] {
        assert_eq!(error_code(&client.api(request, body)), OFFLINE, "{request}");
    }
    for request in ["$JS.API.DIRECT.GET.S", "$JS.API.CONSUMER.MSG.NEXT.S.c"] {
        let answer = client.request(request, &[], br#"{"seq":1}"#);
        assert_eq!(answer.status(), Some(503), "{request}");
    }
    assert_eq!(client.must("STREAM.NAMES", "")["streams"], json!(["S"]));
    assert_eq!(client.must("STREAM.LIST", "")["missing"], json!(["S"]));
}

fn keeps_its_subjects(client: &mut ApiClient) {
    assert_eq!(error_code(&client.store("s", b"refused")), OFFLINE);
    let other = client.api("STREAM.CREATE.T", r#"{"name":"T","subjects":["s"]}"#);
    assert_eq!(error_code(&other), 10065);
}

fn is_reported(server: &StoringServer) {
    let server = server.server();
    assert_eq!(status(server, "/healthz"), 503);
    assert_eq!(status(server, "/healthz?account=$G&stream=S"), 503);
    assert_eq!(status(server, "/healthz?js-enabled-only=true"), 200);
    assert_eq!(metric(server, "gnatsd_healthz_status", ""), 1.0);
    assert_eq!(
        metric(server, "gnatsd_healthz_js_enabled_only_status", ""),
        0.0
    );
    assert_eq!(metric(server, "trunkline_store_offline_streams", ""), 1.0);
    assert!(server.logs_within(r#"Stream "S" of account "$G" is offline"#, PATIENCE));
}

/// No client asks for the stream until the server is healthy.
fn comes_back(server: &mut StoringServer) {
    becomes_healthy(server.server());
    assert_eq!(metric(server.server(), "gnatsd_healthz_status", ""), 0.0);
    assert_eq!(server.client().store("s", b"next")["seq"], 21);
    server.restart("KILL");
    assert_eq!(server.client().state("S")["messages"], 21);
}

/// Changes one bit in the configuration of `S`, in place. A second call changes it back.
fn flip_config(stream: &Path) {
    use std::os::unix::fs::FileExt;
    let bytes = fs::read(stream.join(SEGMENT)).expect("a segment");
    let key = br#""retention":""#;
    let at = bytes.windows(key.len()).position(|part| part == key);
    let at = at.expect("a configuration") + key.len();
    let file = fs::OpenOptions::new()
        .write(true)
        .open(stream.join(SEGMENT));
    let written = file.and_then(|file| file.write_all_at(&[bytes[at] ^ 1], at as u64));
    written.expect("the segment can be written");
}

#[test]
fn a_stream_that_wakes_without_descriptors_comes_back() {
    let mut server = stopped(true);
    server.start_again();
    let mut client = server.client();
    let pid = Pid::from_raw(server.server().pid().cast_signed());
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(pid, Resource::Nofile, none).expect("it is our child");
    keeps_its_name(&mut client);
    keeps_its_subjects(&mut client);
    prlimit(pid, Resource::Nofile, usual).expect("it is our child");
    comes_back(&mut server);
}

#[test]
fn a_stream_whose_file_is_away_for_a_while_comes_back() {
    for is_away_at_start in [false, true] {
        let mut server = stopped(true);
        let file = only_stream(&server).join(SEGMENT);
        let away = server.store().join("away");
        if !is_away_at_start {
            server.start_again();
        }
        fs::rename(&file, &away).expect("a segment");
        if is_away_at_start {
            server.start_again();
        }
        keeps_its_name(&mut server.client());
        keeps_its_subjects(&mut server.client());
        is_reported(&server);
        fs::rename(&away, &file).expect("a segment");
        comes_back(&mut server);
    }
}

#[test]
fn a_stream_whose_directory_cannot_be_listed_comes_back() {
    let mut server = stopped(false);
    let stream = only_stream(&server);
    let volume = server.store().join("volume");
    fs::rename(&stream, server.store().join("away")).expect("a stream");
    symlink(&volume, &stream).expect("a link");
    server.start_again();
    keeps_its_name(&mut server.client());
    is_reported(&server);
    fs::rename(server.store().join("away"), volume).expect("a stream");
    comes_back(&mut server);
}

#[test]
fn a_damaged_configuration_takes_the_stream_offline() {
    for has_checkpoint in [false, true] {
        let mut server = stopped(has_checkpoint);
        let stream = only_stream(&server);
        flip_config(&stream);
        for _ in 0..2 {
            server.start_again();
            keeps_its_name(&mut server.client());
            if has_checkpoint {
                keeps_its_subjects(&mut server.client());
            }
            is_reported(&server);
            server.stop("INT");
        }
        flip_config(&stream);
        server.start_again();
        comes_back(&mut server);
    }
}

/// The configuration is in the last write of such a stream.
#[test]
fn an_empty_stream_with_a_damaged_configuration_stays_over_starts() {
    let mut server = StoringServer::start(Launch::trunkline(1));
    fill(&mut server.client(), "S", "s", 0);
    server.stop("INT");
    flip_config(&only_stream(&server));
    for signal in ["INT", "KILL", "INT"] {
        server.start_again();
        keeps_its_name(&mut server.client());
        is_reported(&server);
        server.stop(signal);
    }
}

#[test]
fn an_offline_stream_can_be_deleted_and_others_go_on() {
    let mut server = stopped(false);
    let stream = only_stream(&server);
    flip_config(&stream);
    server.start_again();
    let mut client = server.client();
    fill(&mut client, "OTHER", "other", 3);
    assert_eq!(
        status(server.server(), "/healthz?account=$G&stream=OTHER"),
        200
    );
    assert_eq!(client.must("STREAM.DELETE.S", "")["success"], true);
    assert!(!stream.exists());
    assert_eq!(status(server.server(), "/healthz"), 200);
    fill(&mut client, "S", "s", 1);
    server.restart("KILL");
    assert_eq!(server.client().state("S")["messages"], 1);
}

#[test]
fn a_backup_beside_a_new_stream_is_set_aside() {
    let mut server = stopped(true);
    let old = only_stream(&server);
    let backup = server.store().join("backup");
    fs::rename(&old, &backup).expect("a stream");
    server.start_again();
    fill(&mut server.client(), "S", "s", 1);
    server.stop("INT");
    let new = only_stream(&server);
    fs::rename(&backup, &old).expect("a backup");
    let aside = format!("{}.set-aside", old.display());
    for _ in 0..2 {
        server.start_again();
        assert_eq!(server.client().state("S")["messages"], 1);
        assert!(server.stop("INT").contains(&aside));
    }
    // The operator decides for the backup.
    fs::remove_dir_all(new).expect("a stream");
    fs::rename(aside, old).expect("the backup is still there");
    server.start_again();
    assert_eq!(server.client().state("S")["messages"], 20);
}

#[test]
fn an_account_whose_directory_cannot_be_listed_has_no_empty_catalog() {
    let mut server = stopped(false);
    let account = server.store().join("jetstream/$G");
    let volume = server.store().join("volume");
    fs::rename(&account, server.store().join("away")).expect("an account");
    symlink(&volume, &account).expect("a link");
    server.start_again();
    for (request, body) in [
        ("STREAM.INFO.S", ""),
        ("STREAM.NAMES", ""),
        ("STREAM.CREATE.S", r#"{"name":"S"}"#),
    ] {
        assert_eq!(error_code(&server.client().api(request, body)), OFFLINE);
    }
    assert_eq!(status(server.server(), "/healthz"), 503);
    fs::rename(server.store().join("away"), volume).expect("an account");
    comes_back(&mut server);
}

#[test]
fn what_a_start_does_not_know_is_named_and_stays() {
    let mut server = stopped(false);
    let streams = streams_of(&server, "$G");
    let strangers = [
        streams.join("S.copy"),
        server.store().join("jetstream/notes"),
    ];
    let unfinished = streams.join("NEW.0000000000000001");
    for path in strangers.iter().chain([&unfinished]) {
        fs::create_dir(path).expect("a directory");
    }
    server.start_again();
    assert!(wait_until(PATIENCE, || !unfinished.exists()));
    becomes_healthy(server.server());
    let log = server.stop("INT");
    for path in strangers {
        assert!(
            path.exists() && log.contains(&*path.to_string_lossy()),
            "{log}"
        );
    }
}
