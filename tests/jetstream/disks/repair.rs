//! `trunkline store repair`.

use super::tools::{
    KEY, await_health, files, health, publish_many, segments, store_check, store_command,
};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A stream with so many messages of 1 kB in segments of 1 MiB, of which a consumer has done two.
fn stopped(count: usize, lines: &str) -> StoringServer {
    let mut server = StoringServer::start_with(
        Launch::trunkline(1),
        &format!("max_file_store: 16MB\n{lines}"),
    );
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"],"max_msgs":9000"#);
    client.add_stream("GOOD", r#""subjects":["good"]"#);
    client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    for _ in 0..count / 100 {
        publish_many(&mut server.client(), "s.a", 100, 1000);
    }
    client.must("STREAM.MSG.DELETE.S", r#"{"seq":50,"no_erase":true}"#);
    for _ in 0..2 {
        client.pull("S", "C", "");
        let delivery = client.next();
        client.ack(&delivery, "+ACK");
    }
    server.stop("INT");
    server
}

fn overwrite(file: &Path, offset: u64, bytes: usize) {
    let file = File::options().write(true).open(file).expect("a file");
    file.write_all_at(&vec![0x5a; bytes], offset)
        .expect("a write");
}

fn repair(server: &StoringServer) -> String {
    let (code, report) = store_command("repair", server.store());
    assert!(
        code == Some(0) && report.contains("repaired: 1, not repaired: 0"),
        "{report}"
    );
    assert!(
        store_command("repair", server.store())
            .1
            .contains("repaired: 0,"),
        "{report}"
    );
    report
}

#[test]
fn expensive_segments_without_heads_give_their_messages_back() {
    // In an encrypted file, the head of the segment is the second block of 64 bytes.
    for (lines, head) in [("", 0), (KEY, 64)] {
        for is_started_before in [false, true] {
            let mut server = stopped(3500, lines);
            for segment in &segments(server.store(), "S")[1..3] {
                overwrite(segment, head, 64);
            }
            let (code, before) = store_check(server.store());
            assert!(
                code == Some(1) && before.contains("damaged and lost"),
                "{before}"
            );
            if is_started_before {
                server.start_again();
                assert!(server.client().state("S")["messages"].as_u64() < Some(3499));
                server.stop("INT");
            }
            let report = repair(&server);
            assert!(!report.contains("LOST"), "{report}");
            server.start_again();
            let mut client = server.client();
            assert_eq!(client.state("S")["messages"], 3499, "{report}");
            assert_eq!(client.consumer("S", "C")["ack_floor"]["stream_seq"], 2);
            assert_eq!(client.store("s.a", b"next")["seq"], 3501);
        }
    }
}

#[test]
fn a_damaged_configuration_comes_from_the_checkpoint() {
    let mut server = stopped(100, "");
    let first = segments(server.store(), "S").remove(0);
    overwrite(&first, 100, 50);
    overwrite(&first, 20_000, 1);
    let damaged = fs::read(&first).expect("a file");
    let report = repair(&server);
    assert_eq!(report.matches("LOST").count(), 1, "{report}");
    assert!(
        files(server.store())
            .iter()
            .any(|path| fs::read(path).is_ok_and(|it| it == damaged)),
        "the old files stay"
    );
    assert_eq!(store_check(server.store()).0, Some(0));
    server.start_again();
    await_health(server.server());
    let info = server.client().must("STREAM.INFO.S", "");
    assert_eq!(
        [&info["config"]["max_msgs"], &info["state"]["messages"]],
        [9000, 98]
    );
}

#[test]
fn a_stream_without_any_configuration_keeps_its_messages() {
    let mut server = stopped(100, "");
    let first = segments(server.store(), "S").remove(0);
    overwrite(&first, 0, 200);
    fs::remove_file(first.with_file_name("checkpoint")).expect("a clean stop");
    let report = repair(&server);
    assert!(report.contains("LOST: its configuration"), "{report}");
    server.start_again();
    let mut client = server.client();
    assert_eq!(client.state("S")["messages"], 99);
    assert!(
        health(server.server())
            .to_string()
            .contains("update the stream")
    );
    client.must("STREAM.UPDATE.S", r#"{"name":"S","subjects":["s.*"]}"#);
    assert_eq!(client.store("s.a", b"next")["seq"], 101);
    await_health(server.server());
}

#[test]
fn a_consumer_that_only_the_checkpoint_knows_is_reported() {
    let mut server = stopped(1500, "");
    server.start_again();
    server
        .client()
        .add_consumer("S", "LATE", r#""ack_policy":"explicit""#);
    server.stop("INT");
    let last = segments(server.store(), "S").pop().expect("a segment");
    fs::remove_file(last).expect("a file");
    let report = repair(&server);
    assert!(report.contains(r#"LOST: consumer "LATE""#), "{report}");
    assert_eq!(store_check(server.store()).0, Some(1));

    server.start_again();
    let mut client = server.client();
    client.add_consumer("S", "LATE", r#""ack_policy":"explicit""#);
    client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    client.must("STREAM.UPDATE.S", r#"{"name":"S","subjects":["s.*"]}"#);
    server.stop("INT");
    let (code, report) = store_check(server.store());
    assert_eq!(code, Some(0), "{report}");
}
