//! What the tests of disks share: the files of a store, and many messages.

use crate::support::jetstream::ApiClient;
use crate::support::{Folder, Launch, Server, http, wait_until};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long anything may take on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// The line of the `jetstream` block for an encrypted store.
pub(super) const KEY: &str = "key: 'open sesame'";

/// All files below a folder, in the order of their paths.
pub(super) fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.path() {
            path if path.is_dir() => found.extend(files(&path)),
            path => found.push(path),
        }
    }
    found.sort();
    found
}

/// The segments of a stream, oldest first.
pub(super) fn segments(store: &Path, stream: &str) -> Vec<PathBuf> {
    let mut found = files(store);
    found.retain(|path| {
        let path = path.to_string_lossy();
        path.contains(&format!("/streams/{stream}.")) && path.ends_with(".seg")
    });
    found
}

/// The space that the segments of a stream take on the disk.
pub(super) fn bytes_on_disk(store: &Path, stream: &str) -> u64 {
    let found = segments(store, stream);
    let found = found.iter().filter_map(|path| fs::metadata(path).ok());
    found.map(|file| file.len().max(file.blocks() * 512)).sum()
}

/// Waits until the segments of a stream take no more than this.
pub(super) fn await_shrinking(store: &Path, stream: &str, bytes_max: u64) {
    let has_shrunk = wait_until(PATIENCE, || bytes_on_disk(store, stream) <= bytes_max);
    let bytes = bytes_on_disk(store, stream);
    let found = segments(store, stream);
    assert!(has_shrunk, "{bytes} bytes, not {bytes_max}: {found:?}");
}

/// The answer of `/healthz`.
pub(super) fn health(server: &Server) -> Value {
    let page = http::get(server.monitor(), "/healthz");
    page.expect("the monitor answers").json()
}

pub(super) fn await_health(server: &Server) {
    let is_healthy = wait_until(PATIENCE, || health(server)["status"] == "ok");
    assert!(is_healthy, "{}\n{}", health(server), server.log());
}

/// The exit code and the output of `store check`.
pub(super) fn store_check(store: &Path) -> (Option<i32>, String) {
    store_command("check", store)
}

/// The same for any such command. An encrypted store has the [`KEY`].
pub(super) fn store_command(name: &str, store: &Path) -> (Option<i32>, String) {
    let folder = Folder::create().expect("a folder");
    let config = folder.path().join("key.conf");
    fs::write(&config, format!("jetstream {{ {KEY} }}")).expect("a file");
    let program = Launch::trunkline(1).command().get_program().to_owned();
    let mut command = std::process::Command::new(program);
    let output = command
        .args(["store", name])
        .arg(store)
        .arg("-c")
        .arg(config)
        .output();
    let output = output.expect("the program runs");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.code(), text)
}

/// Publishes so many messages without waiting in between. Returns the answer to each.
pub(super) fn publish_many(
    client: &mut ApiClient,
    subject: &str,
    count: usize,
    bytes: usize,
) -> Vec<Value> {
    client.listen("many");
    let one = format!("PUB {subject} many {bytes}\r\n{}\r\n", "x".repeat(bytes));
    let sent = client.raw.send(one.repeat(count).as_bytes());
    sent.expect("the server reads");
    (0..count).map(|_| client.next().json()).collect()
}

/// The stream sequence in the reply subject of a delivery.
pub(super) fn sequence_in(reply: &str) -> u64 {
    let token = reply.rsplit('.').nth(3).expect("an ack subject");
    token.parse().expect("a sequence")
}
