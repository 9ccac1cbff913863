//! Detects whether the page cache still holds what an earlier process wrote without an fsync. *At
//! startup.*

use crate::work::identity;
use rustix::fs::{major, minor};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_wal::DIRECTORY;

/// Returns an id for the store's page cache, or 0 if unknown. It changes with each boot, when the
/// WALs' volume is reattached or remounted, and in a copy of the store. It survives restarting a
/// process or container.
pub fn page_cache_of(store: &Path) -> u64 {
    let (Ok(mut facts), Ok(own)) = (
        fs::read("/proc/sys/kernel/random/boot_id"),
        store.metadata(),
    ) else {
        return 0;
    };
    // An operator may have put the WALs on another volume.
    let device = store
        .join(DIRECTORY)
        .metadata()
        .map_or_else(|_| own.dev(), |it| it.dev());
    facts.extend(identity(&own).to_le_bytes());
    facts.extend(device.to_le_bytes());
    if let Ok(block) = fs::canonicalize(format!(
        "/sys/dev/block/{}:{}",
        major(device),
        minor(device)
    )) {
        // `diskseq` changes when the disk is reattached. A partition has no such file, so use that
        // of its disk.
        let read = |name| fs::read(block.join(name));
        facts.extend(
            read("diskseq")
                .or_else(|_| read("../diskseq"))
                .unwrap_or_default(),
        );
        // These file systems get a new sysfs node with each mount. A container's own mounts do not
        // create a new node.
        for kind in ["/sys/fs/ext4", "/sys/fs/xfs"] {
            let node = Path::new(kind).join(block.file_name().unwrap_or_default());
            facts.extend(node.metadata().map_or(0, |it| it.ino()).to_le_bytes());
        }
    } else {
        facts.extend(btrfs_node(store).unwrap_or(0).to_le_bytes());
    }
    // 0 is reserved for "unknown".
    fnv_1a_64(&facts).max(1)
}

/// Finds the inode of a btrfs file system's sysfs node. btrfs hides its devices, and names the node
/// after the file system's UUID. `statfs` returns only a digest of that UUID, so the same digest is
/// computed for each node's name.
fn btrfs_node(store: &Path) -> Option<u64> {
    let id = rustix::fs::statvfs(store).ok()?.f_fsid;
    let is_own = |node: &fs::DirEntry| {
        let digits = node.file_name().to_string_lossy().replace('-', "");
        let digest =
            u128::from_str_radix(&digits, 16).map(|uuid| (uuid >> 96 ^ uuid >> 32) & 0xffff_ffff);
        digest == Ok(u128::from(id & 0xffff_ffff))
    };
    let node = fs::read_dir("/sys/fs/btrfs").ok()?.flatten().find(is_own)?;
    Some(node.metadata().ok()?.ino())
}
