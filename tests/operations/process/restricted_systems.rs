//! Refusals of the kernel that the broker can live with do not prevent its start: pinned cores,
//! priorities, `/proc`, writable files. The log reports each once, `/varz` does too, and `trunkline
//! doctor` agrees with the start. If something necessary is missing, both name it.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::filter::assert_root;
use crate::support::filter::{Answer, Filter};
use crate::support::{Folder, Launch, http};
use libc::{
    SYS_getpriority, SYS_io_uring_enter, SYS_io_uring_register, SYS_io_uring_setup, SYS_ioprio_set,
    SYS_mbind, SYS_membarrier, SYS_migrate_pages, SYS_mlock, SYS_mlock2, SYS_mlockall,
    SYS_move_pages, SYS_prctl, SYS_sched_getaffinity, SYS_sched_getattr, SYS_sched_setaffinity,
    SYS_sched_setattr, SYS_sched_setparam, SYS_sched_setscheduler, SYS_set_mempolicy,
    SYS_setpriority, SYS_setrlimit,
};
use std::process::{Output, Stdio};

on_1_2_and_4_shards!(
    pinning_is_refused,
    pinning_is_fatal,
    priorities_and_memory_policies_are_refused,
    resources_are_fatal,
    #[ignore = "needs root"]
    proc_is_missing,
    #[ignore = "needs root"]
    files_cannot_be_written,
    a_missing_io_uring_is_reported,
    a_container_has_io_uring_with_a_profile_only
);

/// systemd's group `@resources`. By default its filters kill a process for these calls.
const RESOURCES: [i64; 10] = [
    SYS_ioprio_set,
    SYS_mbind,
    SYS_migrate_pages,
    SYS_move_pages,
    SYS_sched_setaffinity,
    SYS_sched_setattr,
    SYS_sched_setparam,
    SYS_sched_setscheduler,
    SYS_set_mempolicy,
    SYS_setpriority,
];

fn pinning_is_refused(shards: u32) {
    for number in [libc::EPERM, libc::ENOSYS] {
        let rejected =
            Launch::trunkline(shards).reject(&[SYS_sched_setaffinity], Answer::Error(number));
        runs_unpinned(rejected);
    }
}

fn pinning_is_fatal(shards: u32) {
    runs_unpinned(Launch::trunkline(shards).reject(&[SYS_sched_setaffinity], Answer::Kill));
}

fn resources_are_fatal(shards: u32) {
    let mut calls = RESOURCES.to_vec();
    calls.push(SYS_setrlimit);
    runs_unpinned(Launch::trunkline(shards).reject(&calls, Answer::Kill));
}

fn priorities_and_memory_policies_are_refused(shards: u32) {
    let wishes = [
        SYS_mlock,
        SYS_mlock2,
        SYS_mlockall,
        SYS_membarrier,
        SYS_prctl,
        SYS_getpriority,
        SYS_sched_getattr,
        SYS_sched_getaffinity,
    ];
    let all = [&RESOURCES[..], &wishes[..]].concat();
    for number in [libc::EPERM, libc::ENOSYS] {
        for call in &wishes {
            runs(Launch::trunkline(shards).reject(&[*call], Answer::Error(number)));
        }
        runs_unpinned(Launch::trunkline(shards).reject(&all, Answer::Error(number)));
    }
}

fn proc_is_missing(shards: u32) {
    assert_root();
    runs(Launch::trunkline(shards).without(&[c"/proc"]));
    runs(Launch::trunkline(shards).without(&[c"/proc", c"/sys"]));
}

/// If a configured file cannot be written, the start fails with its path.
fn files_cannot_be_written(shards: u32) {
    assert_root();
    let launch = Launch::trunkline(shards).read_only();
    runs(launch.clone());
    let folder = Folder::create().expect("the folder is created");
    let file = folder.path().join("file");
    let file = file.to_str().expect("a plain path");
    for flag in ["-P", "-l"] {
        let start = output(
            &launch
                .clone()
                .flags(["-a", "127.0.0.1", "-p", "-1", flag, file]),
        );
        let said = String::from_utf8_lossy(&start.stderr).into_owned();
        assert_eq!(start.status.code(), Some(1), "{said}");
        let reason = format!("{file}: read-only file system");
        assert!(said.contains(&reason), "{said}");
    }
}

fn a_missing_io_uring_is_reported(shards: u32) {
    for number in [libc::EPERM, libc::ENOSYS] {
        let filter = Filter::rejecting(&[SYS_io_uring_setup], Answer::Error(number));
        io_uring_is_missed(&Launch::trunkline(shards).filtered(filter));
    }
}

/// Of all calls that the broker needs, Docker's default profile refuses only io_uring.
fn a_container_has_io_uring_with_a_profile_only(shards: u32) {
    io_uring_is_missed(&Launch::trunkline(shards).filtered(Filter::docker(&[])));
    let io_uring = [
        SYS_io_uring_setup,
        SYS_io_uring_enter,
        SYS_io_uring_register,
    ];
    runs(Launch::trunkline(shards).filtered(Filter::docker(&io_uring)));
}

/// Checks that the broker runs without io_uring. If that is demanded, the doctor and the start
/// report the refusal and possible reasons.
fn io_uring_is_missed(launch: &Launch) {
    runs(launch.clone().flags(["--io", "auto"]));
    let launch = launch.clone().flags(["--io", "io_uring"]);
    let doctor = output(&launch.clone().flags(["doctor"]));
    let said = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert_eq!(doctor.status.code(), Some(1), "{said}");
    assert!(said.contains("FAIL  io_uring"), "{said}");
    let start = output(&launch.clone().flags(["-a", "127.0.0.1", "-p", "-1"]));
    let said = String::from_utf8_lossy(&start.stderr).into_owned();
    assert_eq!(start.status.code(), Some(1), "{said}");
    assert!(
        said.contains("[FTL] io_uring cannot be used") && said.contains("seccomp"),
        "{said}"
    );
}

fn runs_unpinned(launch: Launch) {
    let said = runs(launch);
    let lines = said.lines().filter(|line| line.contains("not pinned"));
    assert_eq!(lines.count(), 1, "it is told once: {said}");
}

/// Checks that the doctor finds no problem and that the broker starts, works and stops. Returns its
/// log.
fn runs(launch: Launch) -> String {
    // Other programs on this machine must not influence the test.
    let launch = launch.flags(["--pin", "always"]);
    let doctor = output(&launch.clone().flags(["doctor"]));
    let said = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert_eq!(doctor.status.code(), Some(0), "{said}");
    let mut server = launch
        .flags(["-m", "-1"])
        .start()
        .expect("the server starts");
    let mut client = join(server.address());
    client
        .send(b"SUB a 1\r\nPUB a 2\r\nhi\r\n")
        .expect("the server reads");
    assert_eq!(client.message().expect("served").body, b"hi");
    let varz = http::get(server.monitor(), "/varz")
        .expect("the server replies")
        .json();
    let status = server
        .stop("TERM", TEST_TIMEOUT)
        .expect("the server ends in time");
    assert_eq!(status.code(), Some(0), "{}", server.log());
    let log = server.log();
    assert_eq!(
        varz["unpinned"].is_string(),
        log.contains("not pinned"),
        "the page and the log agree: {varz}, {log}"
    );
    assert_eq!(
        said.contains("not pinned"),
        log.contains("not pinned"),
        "the doctor and the log agree: {said}, {log}"
    );
    log
}

fn output(launch: &Launch) -> Output {
    let mut command = launch.command();
    command
        .stdin(Stdio::null())
        .output()
        .expect("the program runs")
}
