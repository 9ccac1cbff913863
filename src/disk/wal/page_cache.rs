//! Detects whether the page cache still holds what an earlier process wrote without an fsync. *At
//! startup.*

use crate::work::file_identity;
use rustix::fs::{major, minor};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_wal::DIRECTORY;

/// Returns an id for the store's page cache, or 0 if unknown. It changes with each boot, when the
/// WALs' volume is reattached or remounted, and in a copy of the store. It survives restarting a
/// process or container.
pub fn page_cache_id(store: &Path) -> u64 {
    let boot_id = fs::read("/proc/sys/kernel/random/boot_id");
    let (Ok(mut id_bytes), Ok(store_metadata)) = (boot_id, store.metadata()) else {
        return 0;
    };

    // An operator may have put the WALs on another volume.
    let device = store
        .join(DIRECTORY)
        .metadata()
        .map_or_else(|_| store_metadata.dev(), |metadata| metadata.dev());
    id_bytes.extend(file_identity(&store_metadata).to_le_bytes());
    id_bytes.extend(device.to_le_bytes());

    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    if let Ok(block_device_dir) = fs::canonicalize(link) {
        // `diskseq` changes when the disk is reattached. A partition has no such file, so use that
        // of its disk.
        let read = |name| fs::read(block_device_dir.join(name));
        let disk_sequence = read("diskseq").or_else(|_| read("../diskseq"));
        id_bytes.extend(disk_sequence.unwrap_or_default());

        // These file systems get a new sysfs node with each mount. A container's own mounts do not
        // create a new node.
        for sysfs_dir in ["/sys/fs/ext4", "/sys/fs/xfs"] {
            let node = Path::new(sysfs_dir).join(block_device_dir.file_name().unwrap_or_default());
            let inode = node.metadata().map_or(0, |metadata| metadata.ino());
            id_bytes.extend(inode.to_le_bytes());
        }
    } else {
        id_bytes.extend(btrfs_node(store).unwrap_or(0).to_le_bytes());
    }

    // 0 is reserved for "unknown".
    fnv_1a_64(&id_bytes).max(1)
}

/// Finds the inode of a btrfs file system's sysfs node. btrfs hides its devices, and names the node
/// after the file system's UUID. `statfs` returns only a digest of that UUID, so the same digest is
/// computed for each node's name.
fn btrfs_node(store: &Path) -> Option<u64> {
    let fsid = rustix::fs::statvfs(store).ok()?.f_fsid;
    let is_store_fs = |node: &fs::DirEntry| {
        let digits = node.file_name().to_string_lossy().replace('-', "");
        let digest =
            u128::from_str_radix(&digits, 16).map(|uuid| (uuid >> 96 ^ uuid >> 32) & 0xffff_ffff);
        digest == Ok(u128::from(fsid & 0xffff_ffff))
    };
    let node = fs::read_dir("/sys/fs/btrfs")
        .ok()?
        .flatten()
        .find(is_store_fs)?;
    Some(node.metadata().ok()?.ino())
}
