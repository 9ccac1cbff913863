//! The samples `tests/store/archive-*.tar.gz` must open in every release. Each has a plain and an
//! encrypted archive, with the stores that have written them. `WRITE_STORE=DIR` writes a new one.

use super::mock::Mock;
use super::{Archive, KEY, await_point, message};
use crate::support::jetstream::StoringServer;
use crate::support::{Folder, RawClient};
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

const FILE: &str = "archive-3.tar.gz";
const KINDS: [(&str, &str); 2] = [("plain", ""), ("encrypted", KEY)];

fn with_mqtt(mock: &Mock, key: &str) -> Archive {
    let mut archive = Archive::at(mock.address, key);
    archive.launch = archive
        .launch
        .config_line("server_name: one\nmqtt { listen: \"127.0.0.1:-1\" }");
    archive
}

/// Connects an MQTT client with a persistent session, and checks whether it has had one.
fn device(server: &StoringServer, id: u8, has_session: bool) -> RawClient {
    let mut raw = RawClient::connect(server.server().listener("mqtt")).expect("a connection");
    exchange(
        &mut raw,
        &[b"\x10\x0d\0\x04MQTT\x04\0\0\0\0\x01", &[id][..]].concat(),
        &[0x20, 2, u8::from(has_session), 0],
    );
    raw
}

fn exchange(raw: &mut RawClient, sent: &[u8], answer: &[u8]) {
    raw.send(sent).expect("a connection");
    assert_eq!(raw.exactly(answer.len()).expect("an answer"), answer);
}

fn write(to: &Path) {
    let mut tar = tar::Builder::new(GzEncoder::new(
        File::create(to).expect("a file"),
        flate2::Compression::best(),
    ));
    tar.sparse(false);
    for (kind, key) in KINDS {
        let mock = Mock::start();
        let mut server = with_mqtt(&mock, key).server();
        exchange(
            &mut device(&server, b'a', false),
            b"\x82\x06\0\x01\0\x01t\x01",
            b"\x90\x03\0\x01\x01",
        );
        exchange(
            &mut device(&server, b'b', false),
            b"\x32\x09\0\x01t\0\x01ping",
            b"\x40\x02\0\x01",
        );
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"]"#);
        client.add_consumer("S", "c", r#""ack_policy":"explicit""#);
        for payload in [&vec![0; 1 << 20][..], b"two", b"three"] {
            client.store("s", payload);
            await_point(&mut client, "S");
        }
        // The store has an erasure that the archive has not heard of.
        mock.state().rejection = Some((403, "AccessDenied"));
        client.must("STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
        server.stop("TERM");
        fs::create_dir(server.store().join("bucket")).expect("a folder");
        for (name, bytes) in &mock.state().objects {
            fs::write(
                server.store().join("bucket").join(name.replace('/', "+")),
                bytes,
            )
            .expect("a file");
        }
        tar.append_dir_all(kind, server.store()).expect("a sample");
    }
}

/// Version 1 has no checkpoints.
fn check(sample: &Path, has_checkpoints: bool) {
    let folder = Folder::create().expect("a folder");
    tar::Archive::new(GzDecoder::new(File::open(sample).expect("a sample")))
        .unpack(folder.path())
        .expect("a sample");
    for (kind, key) in KINDS {
        let mock = Mock::start();
        let own = folder.path().join(kind);
        let archive = with_mqtt(&mock, key);
        let mut server = archive.server();
        server.stop("TERM");
        let files = fs::read_dir(own.join("bucket"))
            .expect("a folder")
            .flatten();
        mock.state().objects = files
            .map(|it| {
                (
                    it.file_name().to_string_lossy().replace('+', "/"),
                    fs::read(it.path()).expect("a file"),
                )
            })
            .collect();
        let code = i32::from(!has_checkpoints);
        archive.expect("archive verify", code, "Missing or damaged: 0");
        let (restored, report) = archive.restored("", code);
        assert_eq!(report.contains("completeness is unknown"), !has_checkpoints);
        assert_eq!(restored.client().consumer("S", "c")["num_pending"], 3);
        assert_eq!(message(&mut restored.client(), "S", 3)["data"], "dGhyZWU=");
        assert!(
            device(&restored, b'a', true)
                .exactly(11)
                .expect("a message")
                .ends_with(b"ping")
        );

        fs::rename(server.store().join("jetstream"), own.join("unused")).expect("a store");
        fs::rename(own.join("jetstream"), server.store().join("jetstream")).expect("a store");
        archive.expect(&format!("store check {}", server.store().display()), 0, "");
        server.start_again();
        await_point(&mut server.client(), "S");
        let time = &report
            .split(r#""S" of account "$G": as of "#)
            .nth(1)
            .expect("a point")[..24];
        archive.expect(
            &format!("archive export --at {time} S out"),
            code,
            "messages: 2",
        );
        archive.await_answer("archive verify", 0, "Every stream is complete");
    }
}

#[test]
fn the_sample_archives_open() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
    check(&samples.join("archive-1.tar.gz"), false);
    check(&samples.join("archive-2.tar.gz"), true);
    check(&samples.join(FILE), true);
}

#[test]
fn an_archive_of_this_version_has_what_the_sample_has() {
    let folder = Folder::create().unwrap();
    let to = std::env::var_os("WRITE_STORE")
        .map_or_else(|| folder.path().to_owned(), PathBuf::from)
        .join(FILE);
    write(&to);
    check(&to, true);
}
