//! Third-party programs that some tests need, such as `nats-server` and `strace`.

use std::path::PathBuf;
use std::{env, fs};

/// Returns `name` after checking that the program is on the `PATH`.
///
/// # Panics
/// If the program is missing. Under `scripts/test --no-install`, the runner then reports the test
/// as skipped instead of failed.
pub(crate) fn require(name: &str) -> &str {
    assert!(
        find(name).is_some(),
        "{name} is missing: `scripts/test` installs it"
    );
    name
}

/// Searches the `PATH`. A missing program is recorded for `scripts/ci/timed-test`.
pub(super) fn find(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path)
        .map(|folder| folder.join(name))
        .find(|file| file.is_file());
    if found.is_none()
        && let Some(record) = env::var_os("TEST_MISSING_PROGRAM")
    {
        fs::write(record, name).expect("the runner's file is writable");
    }
    found
}
