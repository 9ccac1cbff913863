//! Caches downloaded objects next to the new store until the restore is complete. Objects can thus
//! be fetched in parallel, and are fetched only once even if the restore is interrupted and rerun.
//!
//! Invariant: the cache deletes all its files before the store could run out of disk space.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use trunkline_archive::deployment::Cache;
use trunkline_disk::offline::copying::failure;
use trunkline_disk::offline::staging::create_directories;

const FOLDER: &str = "jetstream.downloads";
/// The cache is abandoned below this much free space. This margin is far more than the unpacked
/// size of the objects in flight.
const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Debug)]
pub(super) struct Downloads {
    path: PathBuf,
    has_given_up: AtomicBool,
}

impl Downloads {
    pub(super) fn open(to: &Path) -> Result<Downloads, String> {
        let path = to.join(FOLDER);
        create_directories(&path).map_err(failure(&path))?;
        if path.is_symlink() {
            return Err(format!("{} is a link: remove it", path.display()));
        }
        Ok(Downloads {
            path,
            has_given_up: AtomicBool::new(false),
        })
    }

    /// Returns the directory if it holds anything for the next run. An empty directory is removed.
    pub(super) fn kept(&self) -> Option<&Path> {
        // `remove_dir` fails on a directory that is not empty.
        let is_kept = fs::remove_dir(&self.path).is_err() && self.path.exists();
        is_kept.then_some(&self.path)
    }

    pub(super) fn remove(&self) {
        self.has_given_up.store(true, Ordering::Relaxed);
        // A leftover directory only wastes disk space.
        let _ = fs::remove_dir_all(&self.path);
    }

    /// Returns whether the cache is still usable. If free space is low, deletes and disables the
    /// cache.
    fn check_free_space(&self) -> bool {
        if self.has_given_up.load(Ordering::Relaxed) {
            return false;
        }
        let free =
            rustix::fs::statvfs(&self.path).map(|it| it.f_bavail.saturating_mul(it.f_frsize));
        let check_free_space = free.is_ok_and(|it| it >= FREE_BYTES_MIN);
        if !check_free_space {
            self.remove();
        }
        check_free_space
    }

    /// Returns the cache path of an object. Object names contain only digits, letters, dashes and
    /// slashes.
    fn file(&self, name: &str) -> PathBuf {
        self.path.join(name.replace('/', "+"))
    }
}

impl Cache for Downloads {
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        let object = fs::read(self.file(name)).ok();
        // Check the free space on reads too, because the restore writes each object that it reads
        // to the store, on the same disk.
        self.check_free_space();
        object
    }

    fn put(&self, name: &str, object: &[u8]) {
        if self.check_free_space() && fs::write(self.file(name), object).is_err() {
            self.remove();
        }
    }

    fn wants(&self, name: &str) -> bool {
        self.check_free_space() && !self.file(name).exists()
    }
}
