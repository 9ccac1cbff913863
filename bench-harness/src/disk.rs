//! Measures the disk's fsync latency. If a server acknowledges only durable data, this is the lower
//! bound for a client that waits for each ack.
//!
//! Also counts the disk's cache flushes. The kernel does not count a process's fsyncs without
//! tracing, which slows the process down, but it does count the flushes that they cause.

use crate::record::Disk;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Appends small blocks to a file in `directory`, and times an `fdatasync` after each.
pub fn measure(directory: &Path) -> io::Result<Disk> {
    let path = directory.join("flush-time");
    let result = fsync_times(&path);
    fs::remove_file(&path)?;
    let mut times_ns = result?;
    times_ns.sort_unstable();
    Ok(Disk {
        flush_ns: times_ns[times_ns.len() / 2],
        flush_slowest_ns: times_ns[times_ns.len() - 1],
        flushes: None,
    })
}

/// Returns the number of cache flushes since boot of the device that holds `directory`. `None` if
/// it is not a block device, or has no cache to flush.
pub fn flush_count(directory: &Path) -> Option<u64> {
    let device = fs::metadata(directory).ok()?.dev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let mut path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));

    // The kernel counts flushes only for the whole disk.
    if path.join("partition").exists() {
        path.push("..");
    }
    parse_flush_count(&fs::read_to_string(path.join("stat")).ok()?)
}

/// Parses field 16 of a block device's `stat` file, which exists since Linux 5.5.
fn parse_flush_count(stat: &str) -> Option<u64> {
    let count = stat.split_whitespace().nth(15)?.parse().ok()?;
    (count > 0).then_some(count)
}

fn fsync_times(path: &Path) -> io::Result<Vec<u64>> {
    let mut file = File::create(path)?;
    let block = [b'x'; BLOCK_BYTES];
    let mut times_ns = Vec::new();
    let start = Instant::now();
    while times_ns.is_empty() || (times_ns.len() < MAX_SAMPLES && start.elapsed() < MAX_DURATION) {
        file.write_all(&block)?;
        let sync_start = Instant::now();
        file.sync_data()?;
        let elapsed_ns = sync_start.elapsed().as_nanos();
        times_ns.push(u64::try_from(elapsed_ns).unwrap_or(u64::MAX));
    }
    Ok(times_ns)
}

const BLOCK_BYTES: usize = 4096;
const MAX_SAMPLES: usize = 100;
const MAX_DURATION: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_fsync_takes_time_and_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let disk = measure(directory.path()).unwrap();
        assert!(0 < disk.flush_ns && disk.flush_ns <= disk.flush_slowest_ns);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_device_that_never_fsyncs_has_no_count() {
        let before = "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15";
        assert_eq!(parse_flush_count(&format!("{before} 16 17")), Some(16));
        assert_eq!(parse_flush_count(&format!("{before} 0 0")), None);
        assert_eq!(parse_flush_count(before), None);
    }
}
