//! Keeps the objects of a restore beside its store until that is whole. So they are fetched side by
//! side and once, also if the restore is broken off and run again.
//!
//! Invariant: it gives up all its files before the store could lack their room.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use trunkline_archive::deployment::Cache;
use trunkline_disk::offline::copying::failure;
use trunkline_disk::offline::staging::create_directories;

const FOLDER: &str = "jetstream.downloads";
/// Far more than the objects that are on their way give when they are unpacked.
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

    /// The folder, if it has anything for the next run. An empty one is removed.
    pub(super) fn kept(&self) -> Option<&Path> {
        let is_kept = fs::remove_dir(&self.path).is_err() && self.path.exists();
        is_kept.then_some(&self.path)
    }

    pub(super) fn remove(&self) {
        self.has_given_up.store(true, Ordering::Relaxed);
        // A folder that cannot be removed costs room, and does no other harm.
        let _ = fs::remove_dir_all(&self.path);
    }

    fn has_room(&self) -> bool {
        if self.has_given_up.load(Ordering::Relaxed) {
            return false;
        }
        let free =
            rustix::fs::statvfs(&self.path).map(|it| it.f_bavail.saturating_mul(it.f_frsize));
        let has_room = free.is_ok_and(|it| it >= FREE_BYTES_MIN);
        if !has_room {
            self.remove();
        }
        has_room
    }

    /// The names of objects have only digits, letters, dashes and slashes.
    fn file(&self, name: &str) -> PathBuf {
        self.path.join(name.replace('/', "+"))
    }
}

impl Cache for Downloads {
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        let object = fs::read(self.file(name)).ok();
        // The store grows with each object that is read, too.
        self.has_room();
        object
    }

    fn put(&self, name: &str, object: &[u8]) {
        if self.has_room() && fs::write(self.file(name), object).is_err() {
            self.remove();
        }
    }

    fn wants(&self, name: &str) -> bool {
        self.has_room() && !self.file(name).exists()
    }
}
