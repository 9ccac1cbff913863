//! Caches downloaded objects next to the new store until the restore is complete. Objects can thus
//! be fetched in parallel, and are fetched only once even if the restore is interrupted and rerun.
//!
//! Invariant: the cache deletes all its files before the store could run out of disk space.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use trunkline_archive::deployment::Cache;
use trunkline_disk::offline::copying::path_error;
use trunkline_disk::offline::staging::create_directories;

const DIRECTORY_NAME: &str = "jetstream.downloads";
/// The cache is abandoned below this much free space. This margin is far more than the unpacked
/// size of the objects in flight.
const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Debug)]
pub(super) struct DownloadCache {
    path: PathBuf,
    is_disabled: AtomicBool,
}

impl DownloadCache {
    pub(super) fn open(store_dir: &Path) -> Result<DownloadCache, String> {
        let path = store_dir.join(DIRECTORY_NAME);
        create_directories(&path).map_err(path_error(&path))?;
        if path.is_symlink() {
            return Err(format!("{} is a link: remove it", path.display()));
        }
        Ok(DownloadCache {
            path,
            is_disabled: AtomicBool::new(false),
        })
    }

    /// Returns the directory if it holds anything for the next run. An empty directory is removed.
    pub(super) fn retained_dir(&self) -> Option<&Path> {
        // `remove_dir` fails on a directory that is not empty.
        let is_retained = fs::remove_dir(&self.path).is_err() && self.path.exists();
        is_retained.then_some(&self.path)
    }

    pub(super) fn remove(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
        // A leftover directory only wastes disk space.
        let _ = fs::remove_dir_all(&self.path);
    }

    /// Returns whether the cache is still usable. If free space is low, deletes and disables the
    /// cache.
    fn check_free_space(&self) -> bool {
        if self.is_disabled.load(Ordering::Relaxed) {
            return false;
        }
        let free = rustix::fs::statvfs(&self.path)
            .map(|value| value.f_bavail.saturating_mul(value.f_frsize));
        let has_space = free.is_ok_and(|value| value >= FREE_BYTES_MIN);
        if !has_space {
            self.remove();
        }
        has_space
    }

    /// Returns the cache path of an object. Object names contain only digits, letters, dashes and
    /// slashes.
    fn path_for(&self, name: &str) -> PathBuf {
        self.path.join(name.replace('/', "+"))
    }
}

impl Cache for DownloadCache {
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        let object = fs::read(self.path_for(name)).ok();
        // Check the free space on reads too, because the restore writes each object that it reads
        // to the store, on the same disk.
        self.check_free_space();
        object
    }

    fn put(&self, name: &str, object: &[u8]) {
        if self.check_free_space() && fs::write(self.path_for(name), object).is_err() {
            self.remove();
        }
    }

    fn would_accept(&self, name: &str) -> bool {
        self.check_free_space() && !self.path_for(name).exists()
    }
}
