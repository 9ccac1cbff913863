//! The process's resource usage, as the kernel counts it. *Control path: it reads files.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "called on the monitor's thread, where a short wait harms nobody"
)]

use rustix::param::page_size;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::fmt::Write;
use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::time::Duration;
use trunkline_base::cold::SortCold;

/// The process's resident memory in bytes, or zero if it is unavailable.
pub fn resident_bytes() -> u64 {
    resident_pages().unwrap_or_default() * page_size() as u64
}

/// Reads `statm`, which has the same figure as `VmRSS` in `status`, and is much cheaper to produce.
fn resident_pages() -> Option<u64> {
    // Opening the file costs more than reading it. A failure is not kept, because it may pass.
    static STATM: OnceLock<fs::File> = OnceLock::new();
    if STATM.get().is_none() {
        let _ = STATM.set(fs::File::open("/proc/self/statm").ok()?);
    }

    let mut buffer = [0; 256];
    let len = STATM.get()?.read_at(&mut buffer, 0).ok()?;

    let text = str::from_utf8(&buffer[..len]).ok()?;
    text.split(' ').nth(1)?.parse().ok()
}

/// Reads a size field of `/proc/self/status`, in bytes.
pub fn status_bytes(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or_default() * 1024
}

/// CPU time used by all threads since the process started.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    let nanos = u64::try_from(time.tv_nsec).unwrap_or_default();
    Duration::from_secs(seconds) + Duration::from_nanos(nanos)
}

/// Number of open file descriptors, or zero if it is unavailable.
pub fn open_descriptors() -> usize {
    const FD_DIR: &str = "/proc/self/fd";
    // Since Linux 6.2, the directory's size is the number of descriptors, which avoids listing it.
    let size = fs::metadata(FD_DIR).map_or(0, |metadata| metadata.len());
    match usize::try_from(size) {
        Ok(count @ 1..) => count,
        _ => fs::read_dir(FD_DIR).map_or(0, Iterator::count),
    }
}

/// The limit on open file descriptors.
pub fn descriptors_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The name under which the program was invoked.
pub fn program() -> String {
    std::env::args_os()
        .next()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Describes each thread in a paragraph: its name, state and resource usage.
pub fn describe_threads() -> String {
    let mut text = String::new();
    let mut tasks: Vec<_> = fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    tasks.sort_cold_by_key(fs::DirEntry::file_name);

    for task in tasks {
        let read_task_file =
            |file: &str| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let tid = task.file_name();
        let _ = writeln!(
            text,
            "thread {} [{}]:",
            tid.to_string_lossy(),
            read_task_file("comm").trim_end()
        );

        for line in read_task_file("status").lines() {
            let is_selected = [
                "State:",
                "Cpus_allowed_list:",
                "voluntary_ctxt_switches:",
                "nonvoluntary_ctxt_switches:",
            ]
            .iter()
            .any(|field| line.starts_with(field));
            if is_selected {
                let _ = writeln!(text, "\t{}", line.replace('\t', " "));
            }
        }

        let times = read_task_file("schedstat");
        if let [run, waited, _] = times.split_whitespace().collect::<Vec<_>>()[..] {
            let _ = writeln!(text, "\trun_ns: {run}\n\twaited_for_core_ns: {waited}");
        }
        let _ = writeln!(text, "\twaits_in: {}\n", read_task_file("wchan"));
    }
    text
}
