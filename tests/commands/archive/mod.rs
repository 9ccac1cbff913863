//! The continuous archive with real processes: against a mock, and against real S3 servers.

mod bucket_faults;
mod disasters;
mod gaps;
mod losses;
mod mock;
mod points;
mod real_stores;
mod sample;
mod transfers;

use crate::support::cluster::{eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Folder, Launch};
use mock::SECRET;
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

const KEY: &str = "key: secret-of-the-archive";

/// A block `archive`, and the servers and commands that have it.
struct Archive {
    block: String,
    launch: Launch,
    folder: Folder,
}

impl Archive {
    fn at(endpoint: SocketAddr, lines: &str) -> Archive {
        Archive {
            block: format!(
                "archive {{ url: \"s3://backups/nats\", endpoint: \"http://{endpoint}\", interval: \"1s\"\n{lines} }}"
            ),
            launch: Launch::trunkline(2).prelude(&format!(
                "export AWS_ACCESS_KEY_ID=environment AWS_SECRET_ACCESS_KEY={SECRET}"
            )),
            folder: Folder::create().expect("a folder"),
        }
    }

    fn server(&self) -> StoringServer {
        StoringServer::start_with(self.launch.clone(), &self.block)
    }

    /// Runs the program in its folder. Returns the exit code and all output.
    fn try_run(&self, words: &str) -> (i32, String) {
        let file = self.folder.path().join("nats.conf");
        fs::write(&file, format!("jetstream {{ {} }}", self.block)).expect("a file");
        let mut command = self.launch.command();
        let output = command
            .args(words.split_whitespace())
            .arg("-c")
            .arg(file)
            .current_dir(self.folder.path())
            .output();
        let output = output.expect("the program runs");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!text.contains("secret-of"), "{text}");
        (output.status.code().unwrap_or(-1), text)
    }

    #[track_caller]
    fn expect(&self, words: &str, code: i32, part: &str) -> String {
        let (own, text) = self.try_run(words);
        assert!(own == code && text.contains(part), "{words}: {own}: {text}");
        text
    }

    /// Waits until a command ends with this code and has this text. Returns all its output.
    fn await_answer(&self, words: &str, code: i32, part: &str) -> String {
        eventually(part, || {
            let (own, text) = self.try_run(words);
            require(own == code && text.contains(part), text)
        })
    }

    fn restore(&self, flags: &str, to: &Path, code: i32) -> String {
        self.expect(
            &format!("archive restore {flags} {}", to.display()),
            code,
            "The store is in",
        )
    }

    /// A server without an archive on a restored store, and the report of the restore.
    fn restored(&self, flags: &str, code: i32) -> (StoringServer, String) {
        let mut server = StoringServer::start(self.launch.clone());
        server.stop("INT");
        fs::remove_dir_all(server.store().join("jetstream")).expect("a store");
        let report = self.restore(flags, server.store(), code);
        server.start_again();
        (server, report)
    }
}

fn info_with_status(client: &mut ApiClient, stream: &str) -> Value {
    client.must(&format!("STREAM.INFO.{stream}"), r#"{"trunkline":true}"#)
}

/// The last sequence of a stream that is in the archive, as its status shows.
fn archived_in(info: &Value) -> Option<u64> {
    info["trunkline"]["archived"]["seq"].as_u64()
}

/// Waits until the archive has the last message of a stream. Returns the time of that point.
fn await_point(client: &mut ApiClient, stream: &str) -> String {
    let info = eventually("a point", || {
        let info = info_with_status(client, stream);
        require(
            archived_in(&info) == info["state"]["last_seq"].as_u64(),
            info,
        )
    });
    info["trunkline"]["archived"]["time"]
        .as_str()
        .expect("a time")
        .to_owned()
}

fn message(client: &mut ApiClient, stream: &str, sequence: u64) -> Value {
    client.api(
        &format!("STREAM.MSG.GET.{stream}"),
        &format!(r#"{{"seq":{sequence}}}"#),
    )["message"]
        .take()
}

/// The state of a stream, and all its messages.
fn content(client: &mut ApiClient, stream: &str) -> (Value, Vec<Value>) {
    let state = client.state(stream);
    let all = 1..=state["last_seq"].as_u64().expect("a sequence");
    (
        state,
        all.map(|sequence| message(client, stream, sequence))
            .collect(),
    )
}

/// Waits until the list has a time in the last column of its only stream.
fn await_end(archive: &Archive) {
    eventually("an end marker", || {
        let (_, list) = archive.try_run("archive list");
        let row = list.lines().find(|it| it.starts_with("$G/"));
        require(row.is_some_and(|it| it.ends_with('Z')), list)
    });
}

/// Waits until the checkpoints say that every stream is whole up to the present moment.
fn await_checkpoint(archive: &Archive) {
    let now = jiff::Timestamp::now();
    eventually("a checkpoint", || {
        let (_, list) = archive.try_run("archive list");
        let until = list.split("Every stream is complete up to ").nth(1);
        let until = until.and_then(|it| it.get(..24)?.parse::<jiff::Timestamp>().ok());
        require(until > Some(now), list)
    });
}
