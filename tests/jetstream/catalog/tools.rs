//! What the tests of this folder share.

use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Server, http, wait_until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Creates a stream for `subject`, with so many messages.
pub(super) fn fill(client: &mut ApiClient, stream: &str, subject: &str, count: u64) {
    client.add_stream(
        stream,
        &format!(r#""subjects":["{subject}"],"allow_direct":true"#),
    );
    for sequence in 1..=count {
        assert_eq!(client.store(subject, b"message")["seq"], sequence);
    }
}

pub(super) fn error_code(answer: &Value) -> u64 {
    let code = answer["error"]["err_code"].as_u64();
    code.unwrap_or_else(|| panic!("no error: {answer}"))
}

/// The paths in a directory, sorted. None if there is no such directory.
pub(super) fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut paths: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    paths
}

/// The directory with the streams of an account.
pub(super) fn streams_of(server: &StoringServer, account: &str) -> PathBuf {
    server
        .store()
        .join("jetstream")
        .join(account)
        .join("streams")
}

/// The directory of the only stream of `$G`.
pub(super) fn only_stream(server: &StoringServer) -> PathBuf {
    let mut all = entries(&streams_of(server, "$G"));
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

pub(super) fn status(server: &Server, page: &str) -> u16 {
    http::get(server.monitor(), page).expect("a page").status
}

pub(super) fn becomes_healthy(server: &Server) {
    let is_healthy = wait_until(PATIENCE, || status(server, "/healthz") == 200);
    assert!(is_healthy, "{}", server.log());
}

/// The value of the sample of a metric that has `label` among its labels.
pub(super) fn metric(server: &Server, name: &str, label: &str) -> f64 {
    let page = http::get(server.monitor(), "/metrics")
        .expect("a page")
        .text();
    let start = format!("{name}{{");
    let mut samples = page.lines().filter(|line| line.starts_with(&start));
    let sample = samples.find(|line| line.contains(label));
    let value = sample.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} with {label}"))
}
