//! `trunkline doctor --store DIR`: measures the disk behind a directory, and reports its file
//! system's durability guarantees. *Runs in its own process.*
#![allow(
    clippy::disallowed_methods,
    reason = "it measures time, and no shard runs in this process"
)]

use rustix::fs::FallocateFlags;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use trunkline_base::cold::SortCold;
use trunkline_disk::stats::STALL_THRESHOLD;
use trunkline_disk::wal::WalFile;
use trunkline_runtime::probe::{Diagnosis, Finding};

/// Maximum number of fsyncs to measure. `FSYNC_TIME_LIMIT` limits their total time.
const MAX_FSYNCS: u64 = 1000;
const WAL_WRITES: u64 = 256;
const FSYNC_TIME_LIMIT: Duration = Duration::from_secs(3);

/// The data written before each measured fsync. It is the size of a small commit batch (the changes
/// that a stream syncs at once).
const BLOCK: [u8; 4096] = [b'x'; 4096];

/// Maximum bytes and time for the bandwidth measurement.
const BANDWIDTH_BYTES_MAX: u64 = 256 << 20;
const BANDWIDTH_TIME_LIMIT: Duration = Duration::from_secs(3);
const CHUNK_BYTES: usize = 1 << 20;

/// Measures the disk behind `directory`. A stall is only a warning, because such a disk can still
/// hold a store.
pub(super) fn check(directory: &str, diagnosis: &mut Diagnosis) {
    let directory = Path::new(directory);
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let path = match directory.canonicalize() {
        Ok(path) => path,
        Err(error) => {
            return diagnosis.findings.push(Finding {
                name: "store",
                detail: format!("{}: {error}", directory.display()),
                remedy: Some("create the directory, or name another one".to_owned()),
            });
        }
    };

    let mount = Mount::find(&mounts, &path).unwrap_or_default();
    let Mount {
        fs_type, source, ..
    } = &mount;
    let location = Finding {
        name: "store",
        detail: format!("{} is on {fs_type} ({source})", directory.display()),
        remedy: None,
    };

    let findings = &mut diagnosis.findings;
    let warnings = &mut diagnosis.warnings;
    findings.extend([location, mount.durability(&path)]);

    let measured = ScratchFile::new(directory)
        .and_then(|scratch| Ok((scratch.measure_fsyncs()?, scratch.measure_bandwidth()?)));
    match measured {
        Ok((mut fsync_times, bandwidth)) => {
            fsync_times.sort_cold();
            let percentile_ms = |percent: usize| {
                let index = (fsync_times.len() * percent / 100).min(fsync_times.len() - 1);
                fsync_times[index].as_secs_f64() * 1000.0
            };
            let median = percentile_ms(50);
            let p99 = percentile_ms(99);
            let count = fsync_times.len();
            let flush = Finding {
                name: "flush",
                detail: format!("median {median:.3} ms, p99 {p99:.3} ms, of {count}"),
                remedy: stall_advice(&fsync_times),
            };
            match flush.remedy {
                Some(_) => warnings.push(flush),
                None => findings.push(flush),
            }

            findings.push(Finding {
                name: "bandwidth",
                detail: format!("{bandwidth:.0} MB/s written and flushed"),
                remedy: None,
            });
            findings.extend(measure_wal(directory).ok());
        }
        Err(error) => findings.push(Finding {
            name: "flush",
            detail: format!("could not be measured: {error}"),
            remedy: Some("the server must be able to write to the directory".to_owned()),
        }),
    }
}

/// Returns advice for the user if any of the fsyncs stalled.
fn stall_advice(fsync_times: &[Duration]) -> Option<String> {
    let longest = fsync_times.iter().max()?;
    if *longest < STALL_THRESHOLD {
        return None;
    }
    Some(format!(
        "the disk stalled for {:.1} s, and publishers would wait just as long: check for other \
         writers and for an IOPS limit, or use another disk",
        longest.as_secs_f64()
    ))
}

/// Measures single-block writes, done the way the write-ahead log does them.
fn measure_wal(directory: &Path) -> io::Result<Finding> {
    let path = directory.join(format!("trunkline-doctor-wal-{}", std::process::id()));
    let file = WalFile::create(&path, WAL_WRITES * BLOCK.len() as u64)?;
    fs::remove_file(path)?;
    // Direct I/O needs an aligned buffer, so cut an aligned block out of two.
    let buffer = BLOCK.repeat(2);
    let address = buffer.as_ptr().addr();
    let block = &buffer[address.next_multiple_of(BLOCK.len()) - address..][..BLOCK.len()];
    let start = Instant::now();
    let mut write_times = Vec::new();
    for number in 0..WAL_WRITES {
        let write_start = Instant::now();
        file.write(block, number * BLOCK.len() as u64)?;
        write_times.push(write_start.elapsed());
        if start.elapsed() > FSYNC_TIME_LIMIT {
            break;
        }
    }
    write_times.sort_cold();
    let median = write_times[write_times.len() / 2].as_secs_f64() * 1000.0;
    let method = file
        .direct_fd()
        .map_or("written and flushed", |_| "written directly");
    Ok(Finding {
        name: "wal",
        detail: format!("median {median:.3} ms for a block of the write-ahead log, {method}"),
        remedy: None,
    })
}

/// A temporary file for the measurement, removed on drop.
struct ScratchFile {
    path: PathBuf,
    file: File,
}

impl ScratchFile {
    fn new(directory: &Path) -> io::Result<ScratchFile> {
        let path = directory.join(format!("trunkline-doctor-{}", std::process::id()));
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).open(&path)?;
        Ok(ScratchFile { path, file })
    }

    /// Writes and fsyncs small blocks sequentially, as streams do. Returns the duration of each.
    fn measure_fsyncs(&self) -> io::Result<Vec<Duration>> {
        // Preallocate as streams do, since otherwise each fsync would also write metadata. Not all
        // file systems support preallocation, so an error is ignored.
        let length = MAX_FSYNCS * BLOCK.len() as u64;
        let _ = rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, length);
        self.file.sync_all()?;
        let start = Instant::now();
        let mut fsync_times = Vec::new();
        for number in 0..MAX_FSYNCS {
            let write_start = Instant::now();
            self.file
                .write_all_at(&BLOCK, number * BLOCK.len() as u64)?;
            self.file.sync_data()?;
            fsync_times.push(write_start.elapsed());
            if start.elapsed() > FSYNC_TIME_LIMIT {
                break;
            }
        }
        Ok(fsync_times)
    }

    /// Writes and fsyncs a large file. Returns the bandwidth in MB/s.
    fn measure_bandwidth(&self) -> io::Result<f64> {
        let chunk = vec![b'x'; CHUNK_BYTES];
        let start = Instant::now();
        let mut written = 0;
        while written < BANDWIDTH_BYTES_MAX && start.elapsed() < BANDWIDTH_TIME_LIMIT {
            self.file.write_all_at(&chunk, written)?;
            written += CHUNK_BYTES as u64;
        }
        self.file.sync_data()?;
        let megabytes = f64::from(u32::try_from(written / 1_000_000).unwrap_or(u32::MAX));
        Ok(megabytes / start.elapsed().as_secs_f64())
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// A mounted file system.
#[derive(Debug, Default, PartialEq, Eq)]
struct Mount {
    /// The file system type, such as `ext4`.
    fs_type: String,
    /// The mount source, such as `/dev/sda1`.
    source: String,
    /// The superblock options.
    options: String,
}

impl Mount {
    /// Finds the file system that contains `path`, given the text of `/proc/self/mountinfo`.
    fn find(mounts: &str, path: &Path) -> Option<Mount> {
        let mut best: Option<(usize, Mount)> = None;
        for line in mounts.lines() {
            let Some((mount_fields, file_system)) = line.split_once(" - ") else {
                continue;
            };
            // The fifth field is the mount point, in which a space is escaped as `\040`.
            let mount_point = mount_fields.split(' ').nth(4)?.replace("\\040", " ");
            let mut fields = file_system.split(' ');
            let mut next_field = || fields.next().unwrap_or_default().to_owned();
            let mount = Mount {
                fs_type: next_field(),
                source: next_field(),
                options: next_field(),
            };
            // A later mount on the same mount point hides the earlier one.
            let is_better_match = best
                .as_ref()
                .is_none_or(|(length, _)| mount_point.len() >= *length);
            if path.starts_with(&mount_point) && is_better_match {
                best = Some((mount_point.len(), mount));
            }
        }
        best.map(|(_, mount)| mount)
    }

    /// Describes what an fsync guarantees on this file system.
    fn durability(&self, path: &Path) -> Finding {
        let has_option = |name: &str| self.options.split(',').any(|option| option == name);
        let has_barriers = !has_option("nobarrier") && !has_option("barrier=0");
        let is_volatile = has_option("volatile") || has_option("fsync=volatile");

        let (detail, remedy) = match self.fs_type.as_str() {
            "tmpfs" | "ramfs" => (
                "the file system is in memory",
                Some("streams are lost when the machine restarts: use a directory on a disk"),
            ),
            _ if !has_barriers => (
                "the file system is mounted without barriers",
                Some("a power failure can lose acknowledged messages: mount it with barriers"),
            ),
            "overlay" if is_volatile => (
                "the overlay is volatile, and ignores flushes",
                Some("a power failure can lose acknowledged messages: put the store on a volume"),
            ),
            "fakeowner" => (
                "the directory is shared with the host of Docker Desktop",
                Some("a flush may not reach the host's disk: put the store on a named volume"),
            ),
            "overlay" => ("a flush waits for the file system below the overlay", None),
            "nfs" | "nfs4" | "cifs" | "9p" | "virtiofs" | "ceph" => (
                "a flush waits for the file server, and is only as durable as that server",
                None,
            ),
            kind if kind.starts_with("fuse") => (
                "a flush is only as durable as the program that implements this file system",
                None,
            ),
            _ => match write_cache(path).as_deref() {
                Some("write back") => ("a flush waits until the disk has emptied its cache", None),
                Some("write through") => (
                    "the disk reports that it needs no flush. A virtual disk may report this \
                     incorrectly",
                    None,
                ),
                _ => ("a flush waits for the disk", None),
            },
        };

        Finding {
            name: "power cut",
            detail: detail.to_owned(),
            remedy: remedy.map(str::to_owned),
        }
    }
}

/// Returns the write cache mode of the disk behind `path`, from sysfs.
fn write_cache(path: &Path) -> Option<String> {
    let device = fs::metadata(path).ok()?.dev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let device = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    // A partition uses its parent disk's queue.
    let mut queues = ["queue/write_cache", "../queue/write_cache"].into_iter();
    let text = queues.find_map(|queue| fs::read_to_string(device.join(queue)).ok())?;
    Some(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,discard
30 22 0:27 / /tmp rw - tmpfs tmpfs rw,size=10k
31 22 8:1 / /srv/my\\040disk rw - xfs /dev/sda1 rw,nobarrier
32 22 0:40 / /shared rw - fakeowner /run/host_mark/Users rw,fakeowner
33 22 0:41 / /built rw - overlay overlay rw,lowerdir=/a,upperdir=/b,workdir=/c,volatile
34 22 0:42 / /layers rw - overlay overlay rw,lowerdir=/a,upperdir=/volatile,workdir=/c
";

    #[test]
    fn one_stall_among_many_fsyncs_is_a_warning() {
        let mut fsync_times = vec![Duration::from_millis(200); 1000];
        assert_eq!(stall_advice(&fsync_times), None);
        fsync_times[7] = Duration::from_millis(3036);
        assert!(stall_advice(&fsync_times).is_some_and(|text| text.contains("stalled for 3.0 s")));
    }

    #[test]
    fn the_nearest_mount_counts() {
        let kind = |path: &str| {
            Mount::find(MOUNTS, Path::new(path))
                .expect("a mount")
                .fs_type
        };
        assert_eq!(kind("/var/lib"), "ext4");
        assert_eq!(kind("/tmp/x"), "tmpfs");
        assert_eq!(kind("/tmpfile"), "ext4");
        assert_eq!(kind("/srv/my disk/x"), "xfs");
    }

    #[test]
    fn file_systems_that_lose_data_are_findings() {
        let is_safe = |path: &str| {
            let path = Path::new(path);
            let mount = Mount::find(MOUNTS, path).expect("a mount");
            mount.durability(path).remedy.is_none()
        };
        assert!(is_safe("/var") && is_safe("/layers"));
        assert!(!is_safe("/shared") && !is_safe("/built"));
        assert!(!is_safe("/tmp/x") && !is_safe("/srv/my disk"));
    }
}
