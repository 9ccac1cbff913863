//! A bad sector at the start of a segment costs only what was in it, with any layers.

use super::tools::{KEY, PATIENCE, files, publish_many, segments};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

const COUNT: usize = 3000;
const BYTES: usize = 1000;

/// A stream of several segments.
fn filled(lines: &str, compression: &str) -> StoringServer {
    let fields = format!(r#""subjects":["s"],"compression":"{compression}""#);
    let server = StoringServer::start_with(Launch::trunkline(2), lines);
    let mut client = server.client();
    client.add_stream("S", &fields);
    for _ in 0..COUNT / 250 {
        publish_many(&mut client, "s", 250, BYTES);
    }
    server
}

/// Starts the server after the first sector of `segment` is lost. Returns the lost messages.
fn lose_sector(server: &mut StoringServer, segment: &Path) -> u64 {
    let file = File::options().write(true).open(segment).expect("a file");
    file.write_all_at(&[0; 512], 0).expect("a file");
    server.start_again();
    let messages = server.client().state("S")["messages"].as_u64();
    COUNT as u64 - messages.expect("a number")
}

#[test]
fn expensive_an_encrypted_segment_keeps_its_messages() {
    let lines = format!("max_file_store: 16MB\n{KEY}");
    for (signal, has_spares) in [("KILL", true), ("INT", false)] {
        let mut server = filled(&lines, "none");
        server.stop(signal);
        if !has_spares {
            // As in the store of an earlier version.
            let all = files(server.store()).into_iter();
            for spare in all.filter(|path| path.extension().is_some_and(|end| end == "id")) {
                fs::remove_file(spare).expect("a file");
            }
            server.start_again();
            server.stop(signal);
        }
        let second = segments(server.store(), "S").remove(1);
        assert_eq!(lose_sector(&mut server, &second), 1, "{signal}");
        let header = fs::read(second).expect("a file");
        assert!(header.starts_with(b"TRKLENC"), "it has its header again");
    }
}

#[test]
fn a_compressed_segment_loses_only_its_first_frames() {
    for key in ["", KEY] {
        let mut server = filled(&format!("max_file_store: 16MB\n{key}"), "s2");
        let second = segments(server.store(), "S").remove(1);
        let is_packed = || fs::metadata(&second).is_ok_and(|file| file.len() < 300_000);
        assert!(wait_until(PATIENCE, is_packed));
        server.stop("INT");
        let lost = lose_sector(&mut server, &second);
        assert!(lost <= (32 << 10) / BYTES as u64 + 1, "{lost} {key}");
    }
}
