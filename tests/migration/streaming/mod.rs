//! The file store of nats-streaming-server comes to Trunkline.
//!
//! `tests/store/streaming.tar.gz` has a store of version 0.25.6, and what that server delivers from
//! it. With `$NATS_STREAMING_SERVER`, the tests use new ones. `WRITE_STORE=DIR` saves them there.

mod scene;

use super::{files, stop, text_of, trunkline};
use crate::support::jetstream::ApiClient;
use crate::support::streaming::{PATIENCE, READY};
use crate::support::{Folder, Launch, Server};
use scene::{KEY, LIMITS};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const ARCHIVE: &str = "streaming.tar.gz";
const DELIVERIES: &str = "deliveries.txt";
const ORDERS: &str = "STAN_orders~eu";

/// The sample, and a configuration file for it.
struct Site {
    old: PathBuf,
    config: PathBuf,
    folder: Folder,
}

fn tar(mode: &str, archive: &Path, directory: &Path, names: &[&str]) {
    let mut tar = Command::new("tar");
    tar.arg(mode).arg(archive).arg("-C").arg(directory);
    assert!(tar.args(names).status().expect("tar runs").success());
}

/// Writes a sample with the real server.
fn write_sample(launch: Launch, to: &Path) {
    let mut server = scene::filled(launch);
    let archive = to.with_file_name(ARCHIVE);
    tar("-czf", &archive, server.store(), &["."]);
    tar("-xzf", &archive, to, &[]);
    server.start_again();
    fs::write(to.join(DELIVERIES), scene::deliveries(server.address())).expect("it is written");
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        tar("-czf", &Path::new(&folder).join(ARCHIVE), to, &["."]);
    }
}

impl Site {
    fn new() -> Site {
        let folder = Folder::create().expect("a folder");
        let site = Site {
            old: folder.path().join("old"),
            config: folder.path().join("stan.conf"),
            folder,
        };
        fs::create_dir(&site.old).expect("it can be made");
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
        match Launch::nats_streaming_server() {
            Some(launch) => write_sample(launch, &site.old),
            None => tar("-xzf", &samples.join(ARCHIVE), &site.old, &[]),
        }
        site.configure(&format!("{LIMITS}\n{KEY}"), "");
        site
    }

    fn configure(&self, lines: &str, outside: &str) {
        let block = format!(
            "streaming {{\nstore: file\ndir: {:?}\n{lines}\n}}",
            self.old
        );
        let text = format!("listen: \"127.0.0.1:-1\"\n{outside}\n{block}");
        fs::write(&self.config, text).expect("the folder exists");
    }

    /// Gives JetStream a `store_dir` of its own.
    fn separate(&self) -> PathBuf {
        let new = self.folder.path().join("new");
        let block = format!("jetstream {{ store_dir: {new:?} }}");
        self.configure(&format!("{LIMITS}\n{KEY}"), &block);
        new
    }

    /// `trunkline WORDS -c FILE` must end with this code. Returns all that it says.
    #[track_caller]
    fn run(&self, words: &[&str], code: i32) -> String {
        let mut command = Command::new(trunkline().command().get_program());
        let output = command.args(words).arg("-c").arg(&self.config).output();
        let output = output.expect("the command starts");
        let text = text_of(&output);
        assert_eq!(output.status.code(), Some(code), "{words:?}: {text}");
        text
    }

    fn try_start(&self) -> Result<Server, String> {
        let launch = trunkline().flags(["-c", &self.config.to_string_lossy()]);
        launch.start()
    }

    fn start(&self) -> Server {
        self.try_start().unwrap_or_else(|error| panic!("{error}"))
    }

    fn edit(&self, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.old.join(file)).expect("the sample has it");
        change(&mut bytes);
        fs::write(self.old.join(file), bytes).expect("it is written");
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

/// Checks the sample as a client of JetStream sees it.
fn assert_streams(server: &Server) {
    let mut client = ApiClient::join(server, "");
    for (stream, messages, last, consumers) in [
        (ORDERS, 20, 20, 4),
        ("STAN_few", 5, 20, 1),
        ("STAN_aged", 0, 4, 0),
        ("STAN_empty", 0, 0, 1),
        ("STAN_secret", 3, 3, 0),
    ] {
        let state = client.state(stream);
        let found = ["messages", "last_seq", "consumer_count"].map(|key| state[key].clone());
        assert_eq!(found, [messages, last, consumers], "{stream}");
    }
    for (stream, consumer, expected) in [
        (ORDERS, "d~a~live", &[1, 3, 4][..]),
        (ORDERS, "d~a~closed", &[1, 3, 4]),
        (ORDERS, "q~members~g", &[1, 3, 4, 5]),
        (ORDERS, "q~left~g", &[1, 3, 4, 5]),
        ("STAN_few", "d~a~closed", &[16]),
    ] {
        for number in expected {
            let messages = client.fetch(stream, consumer, 1, PATIENCE);
            let message = messages.first().expect("a message");
            let text = String::from_utf8_lossy(message.payload());
            assert!(text.ends_with(&format!(" {number}")), "{consumer}: {text}");
            client.ack(message, "+ACK");
        }
    }
}

#[test]
fn expensive_a_start_waits_for_migrate_which_leaves_the_old_files_alone() {
    for is_separate in [false, true] {
        let site = Site::new();
        let before = files(&site.old);
        let parent = if is_separate {
            site.separate()
        } else {
            site.old.clone()
        };
        let advice = ["nats-streaming-server", "`trunkline migrate`"];
        assert_has(&site.try_start().expect_err("it is refused"), &advice);
        assert_has(&site.run(&["-t"], 0), &advice);
        let report = site.run(&["migrate", "--dry-run"], 0);
        assert_has(&report, &["Streams: 5. Streams that cannot move: 0"]);
        assert!(!parent.join("jetstream").exists());

        assert_has(&site.run(&["migrate"], 0), &["do not move: 7"]);
        assert_has(&site.run(&["migrate"], 0), &["already"]);
        let server = site.start();
        assert_streams(&server);
        stop(server, "INT");
        let mut after = files(&site.old);
        after.retain(|path, _| !path.starts_with("jetstream"));
        assert!(after == before, "the old files have changed");
    }
}

#[test]
fn durables_resume_as_on_the_old_server() {
    let site = Site::new();
    site.run(&["migrate"], 0);
    let server = site.start();
    assert!(server.logs_within(READY, PATIENCE), "{}", server.log());
    let expected = fs::read_to_string(site.old.join(DELIVERIES)).expect("the sample has it");
    let found = scene::deliveries(server.address());
    for (found, expected) in found.lines().zip(expected.lines()) {
        assert_eq!(found, expected);
    }
    assert_eq!(found.len(), expected.len());
}

#[test]
fn a_store_with_other_streams_does_not_hide_the_old_channels() {
    let site = Site::new();
    let new = site.separate();
    let launch = trunkline().flags(["-js", "-sd", &new.to_string_lossy()]);
    let server = launch.start().expect("it starts");
    ApiClient::join(&server, "").add_stream("OTHER", r#""subjects":["other"]"#);
    stop(server, "INT");

    let before = files(&new);
    let advice = ["`trunkline store import FROM TO`", "is not empty"];
    assert_has(&site.try_start().expect_err("it is refused"), &advice);
    assert_has(&site.run(&["migrate"], 2), &advice);
    assert!(files(&new) == before, "the store has changed");
}

#[test]
fn an_unfinished_write_is_dropped_with_a_note() {
    let site = Site::new();
    let new = site.separate();
    for file in ["orders.eu/msgs.3.dat", "orders.eu/subs.dat"] {
        site.edit(file, |bytes| bytes.extend_from_within(4..20));
    }
    let paths = [&site.old, &new].map(|path| path.to_str().expect("it is text"));
    let report = site.run(&["store", "import", paths[0], paths[1]], 0);
    assert_eq!(
        report.matches("16 bytes of an incomplete write").count(),
        2,
        "{report}"
    );
    assert_streams(&site.start());
}

#[test]
fn damage_must_be_accepted_and_takes_only_its_message() {
    let site = Site::new();
    site.edit("orders.eu/msgs.2.dat", |bytes| bytes[20] ^= 1);
    let damage = "msgs.2.dat, message 9: the checksum of a record is wrong";
    assert_has(&site.run(&["migrate"], 1), &[damage, "--accept-loss"]);
    assert!(!site.old.join("jetstream").exists());
    let report = site.run(&["migrate", "--accept-loss"], 0);
    assert_has(&report, &[damage, "sequences 1 to 20, messages: 19"]);
}

#[test]
fn a_wrong_key_or_limit_is_rejected() {
    let site = Site::new();
    for (lines, cause) in [
        (LIMITS.to_owned(), "name the old server's encryption_key"),
        (format!("{KEY}2"), "the key does not decrypt it"),
        (format!("limits {{ max_msgs: 6 }}\n{KEY}"), "higher limits"),
    ] {
        site.configure(&lines, "");
        assert_has(&site.run(&["migrate"], 1), &[cause]);
        assert!(!site.old.join("jetstream").exists());
    }
}
