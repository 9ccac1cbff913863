//! Measures the disk's fsync latency. If a server acknowledges only durable data, this is the lower
//! bound for a client that waits for each ack.

use crate::record::Disk;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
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
    })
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
    fn a_flush_takes_time_and_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let disk = measure(directory.path()).unwrap();
        assert!(0 < disk.flush_ns && disk.flush_ns <= disk.flush_slowest_ns);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
