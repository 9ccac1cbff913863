//! `trunkline doctor`: checks whether this machine can run the broker, and prints what to change if
//! not.

mod bucket;
mod disk;

use super::output::{show, show_line};
use crate::description::{Description, config, option, server_flag};
use clap::Arg;
use rustix::process::{Resource, getrlimit};
use std::process::ExitCode;
use trunkline_configuration::config::table::find_flag;
use trunkline_configuration::config::{Identity, Io, Pin};
use trunkline_runtime::probe::{self, Finding};

/// Minimum acceptable file descriptor limit. The store and the routes need a few hundred.
const DESCRIPTORS_MIN: u64 = 1024;

pub(crate) const DESCRIPTION: Description = Description {
    name: "doctor",
    summary: "Check whether this machine can run a server, and say what to change",
    details: "Checks the kernel, io_uring, memory and cores, and exits with 1 if something needs a\n\
              change. Accepts all server flags, so you can pass it the server's command line.",
    usages: &["[--store DIR] [-c FILE] [options]"],
    examples: &[
        ("Check the machine", "doctor"),
        (
            "Also benchmark the store's disk",
            "doctor --store /var/lib/trunkline",
        ),
    ],
    arguments,
    commands: &[],
};

/// Returns the flags that affect what the command checks.
fn arguments() -> Vec<Arg> {
    let mut flags = vec![
        option("store", "DIR", "Benchmark this directory's disk"),
        config("Test the archive bucket in this configuration"),
    ];
    for name in ["shards", "memory_limit", "io", "pin"] {
        flags.extend(find_flag(name).map(|row| server_flag(name, row)));
    }
    flags
}

/// Returns a finding if the file descriptor limit is too low. Only the hard limit matters, because
/// the server raises its soft limit to that.
fn check_fd_limit() -> Option<Finding> {
    let limit = getrlimit(Resource::Nofile).maximum;
    let limit = limit.filter(|limit| *limit < DESCRIPTORS_MIN)?;
    Some(Finding {
        name: "descriptors",
        detail: format!("the server may open {limit} files, and each connection takes one"),
        remedy: Some(format!(
            "raise `ulimit -Hn` or LimitNOFILE to {DESCRIPTORS_MIN} or more"
        )),
    })
}

/// Checks the machine, the disk behind the directory `store`, and the bucket named in the file
/// `config`.
pub fn run(
    identity: &Identity,
    shards: Option<u8>,
    memory_limit: Option<u64>,
    pin: Pin,
    io: Io,
    store: Option<&str>,
    config: Option<&str>,
) -> ExitCode {
    let mut diagnosis = probe::diagnose(shards, memory_limit, pin, io);
    diagnosis.findings.extend(check_fd_limit());
    if let Some(store) = store {
        disk::check(store, &mut diagnosis);
    }
    if let Some(file) = config {
        diagnosis.findings.extend(bucket::check(identity, file));
    }

    show(&diagnosis);
    let findings = diagnosis.findings;
    if findings.iter().any(|finding| finding.remedy.is_some()) {
        return ExitCode::FAILURE;
    }
    show_line("This machine can run the broker.");
    ExitCode::SUCCESS
}
