//! `trunkline doctor`: prints whether this machine can run the broker, and what to do if not.

mod bucket;
mod disk;

use super::output::{show, show_line};
use std::process::ExitCode;
use trunkline_configuration::config::{Identity, Io, Pin};
use trunkline_runtime::probe;

/// Checks the machine, the disk of the directory `store`, and the bucket of the file `config`.
pub fn run(
    identity: &Identity,
    shards: Option<u8>,
    memory_limit: Option<u64>,
    pin: Pin,
    io: Io,
    store: Option<&str>,
    config: Option<&str>,
) -> ExitCode {
    let mut diagnosis = probe::examine(shards, memory_limit, pin, io);
    let findings = &mut diagnosis.findings;
    findings.extend(store.into_iter().flat_map(disk::examine));
    findings.extend(config.and_then(|file| bucket::examine(identity, file)));
    show(&diagnosis);
    let findings = diagnosis.findings;
    if findings.iter().any(|finding| finding.remedy.is_some()) {
        return ExitCode::FAILURE;
    }
    show_line("This machine can run the broker.");
    ExitCode::SUCCESS
}
