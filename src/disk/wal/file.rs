//! A WAL file. It is prewritten, so a later write changes no metadata and is durable after a single
//! disk request. *On threads that may block.*
//!
//! Writes use `O_DIRECT` and `O_DSYNC` on ext4 and XFS. On other file systems, and where direct I/O
//! is rejected, they go through the page cache and are fsynced. On btrfs, copy-on-write is disabled
//! for the files. An early log is different: it is written to the page cache without an fsync.

use super::directory::TEMP_SUFFIX;
use crate::removal::remove_file;
use rustix::fs::{
    AtFlags, CWD, FallocateFlags, IFlags, SeekFrom, StatxFlags, fallocate, ioctl_setflags, seek,
    statx,
};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use trunkline_os::progress;
use trunkline_wal::{BLANK_FILE_HEAD, BLOCK, EARLY_LOG_NORMAL_HALF_BYTES};

/// Size of each write of zeros. It is limited because WAL batches may queue in the disk behind such
/// a write.
const ZEROS_BYTES: usize = 256 << 10;

/// The magic numbers of ext4 and XFS, which are known to flush a direct `O_DSYNC` write only once.
/// btrfs flushes twice. File systems that forward writes to a server or a program may drop the
/// flag.
const DIRECT_FILE_SYSTEMS: [u32; 2] = [0xef53, 0x5846_5342];
const BTRFS: u32 = 0x9123_683e;
/// The magic numbers of btrfs, ZFS, overlayfs and tmpfs. Like ext4 and XFS, they never renumber an
/// inode.
const OTHER_LOCAL_FILE_SYSTEMS: [u32; 4] = [BTRFS, 0x2fc1_2fc1, 0x794c_7630, 0x0102_1994];

/// An open WAL file.
#[derive(Debug)]
pub struct WalFile {
    file: File,
    /// Whether the file is open with `O_DIRECT` and `O_DSYNC`. Otherwise a write needs an fsync.
    is_direct: bool,
    path: PathBuf,
    /// The inode number, used to detect that the file was removed or replaced. `None` if that check
    /// is skipped.
    inode: Option<u64>,
}

impl WalFile {
    /// Durably creates a blank file. On failure, no file is left.
    pub fn create(path: &Path, bytes: u64) -> io::Result<WalFile> {
        WalFile::create_with(path, bytes, true)
    }

    /// Like `create`, but if `is_prewritten` is false and the file supports direct writes, the
    /// space is only allocated instead of being filled with zeros.
    pub(super) fn create_with(path: &Path, bytes: u64, is_prewritten: bool) -> io::Result<WalFile> {
        let directory = File::open(path.parent().expect("a WAL file has a parent directory"))?;
        let fs_type = u32::try_from(rustix::fs::fstatfs(&directory)?.f_type);
        let may_be_direct = fs_type.is_ok_and(|fs_type| DIRECT_FILE_SYSTEMS.contains(&fs_type));
        let is_local = may_be_direct
            || fs_type.is_ok_and(|fs_type| OTHER_LOCAL_FILE_SYSTEMS.contains(&fs_type));

        let temp_path = path.with_extension(TEMP_SUFFIX);
        let try_create = |is_direct| -> io::Result<WalFile> {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o600);
            let flags = if is_direct { libc::O_DIRECT } else { 0 };
            let temp_file = options.custom_flags(flags).open(&temp_path)?;
            if is_direct && !honours_o_direct(&temp_path) {
                return Err(ErrorKind::InvalidInput.into());
            }
            if fs_type == Ok(BTRFS) {
                // Disable copy-on-write, or each write would get new blocks and change metadata. A
                // failure here only costs speed.
                let _ = ioctl_setflags(&temp_file, IFlags::NOCOW);
            }

            // Probe with one block, because some file systems require direct writes larger than the
            // smallest batch.
            write_blank(&temp_file, BLOCK as u64)?;
            if is_prewritten
                || !is_direct
                || fallocate(&temp_file, FallocateFlags::empty(), 0, bytes).is_err()
            {
                write_blank(&temp_file, bytes)?;
            }

            temp_file.sync_all()?;
            fs::rename(&temp_path, path)?;
            directory.sync_all()?;

            let flags = if is_direct { flags | libc::O_DSYNC } else { 0 };
            let mut options = OpenOptions::new();
            let file = options.write(true).custom_flags(flags).open(path)?;
            Ok(WalFile {
                file,
                is_direct,
                path: path.to_owned(),
                inode: if is_local { inode_at(path) } else { None },
            })
        };

        let created = match try_create(may_be_direct) {
            Err(error) if may_be_direct && error.kind() == ErrorKind::InvalidInput => {
                try_create(false)
            }
            created => created,
        };
        created.inspect_err(|_| {
            let _ = remove_file(&temp_path);
            let _ = remove_file(path);
        })
    }

    /// Creates an early log: a WAL file that is written through the page cache, without an fsync.
    /// On failure, no file is left.
    pub(super) fn create_cached(path: &Path, bytes: u64) -> io::Result<WalFile> {
        let fill = |file: &File| {
            match fallocate(file, FallocateFlags::empty(), 0, bytes) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.set_len(bytes)?,
                allocated => allocated?,
            }
            // The file has two halves. Populate the page cache in advance only for the start of
            // each half, which is always in use.
            let half = bytes / 2;
            let normal_half_bytes = half.min(EARLY_LOG_NORMAL_HALF_BYTES as u64);
            zero_by_blocks(file, 0..normal_half_bytes)?;
            zero_by_blocks(file, half..half + normal_half_bytes)
        };

        let file = replace(path, fill).inspect_err(|_| drop(remove_file(path)))?;
        Ok(WalFile {
            file,
            is_direct: false,
            path: path.to_owned(),
            inode: None,
        })
    }

    /// Writes to the page cache, without an fsync.
    pub(super) fn write_cached(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    /// The file's descriptor, if a single write to it is durable.
    pub fn direct_fd(&self) -> Option<BorrowedFd<'_>> {
        self.is_direct.then(|| self.file.as_fd())
    }

    /// Durably writes aligned blocks. Fails if the file was removed or replaced, since startup
    /// would not find the blocks.
    pub fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Some(inode) = self.inode
            && inode_at(&self.path) != Some(inode)
        {
            return Err(io::Error::other(
                "it has been removed or replaced: restart the server",
            ));
        }

        self.file.write_all_at(bytes, offset)?;
        self.sync_unless_direct()
    }

    /// Durably blanks the first `bytes` of the file.
    pub(super) fn zero(&self, bytes: u64) -> io::Result<()> {
        write_blank(&self.file, bytes)?;
        self.sync_unless_direct()
    }

    /// Durably zeroes the parts of an early log that have ever been written.
    pub(super) fn zero_used(&self) -> io::Result<()> {
        let mut end = 0;
        loop {
            let start = match seek(&self.file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return self.sync_unless_direct(),
                start => start?,
            };
            end = seek(&self.file, SeekFrom::Hole(start))?;
            zero_by_blocks(&self.file, start..end)?;
        }
    }

    fn sync_unless_direct(&self) -> io::Result<()> {
        if self.is_direct {
            Ok(())
        } else {
            self.file.sync_data()
        }
    }
}

/// Whether writes to this WAL file bypass the page cache.
pub(crate) fn has_direct_writes(path: &Path) -> bool {
    let fs_type = rustix::fs::statfs(path).map(|stats| u32::try_from(stats.f_type));
    matches!(fs_type, Ok(Ok(fs_type)) if DIRECT_FILE_SYSTEMS.contains(&fs_type))
        && honours_o_direct(path)
}

/// Whether `O_DIRECT` really bypasses the page cache for this file. ext4 with `data=journal`
/// accepts the flag, but still uses the page cache. Linux reports this since 6.1. On older kernels
/// this returns `true`, so the file system type alone decides.
fn honours_o_direct(path: &Path) -> bool {
    statx(CWD, path, AtFlags::empty(), StatxFlags::DIOALIGN).is_ok_and(|stats| {
        stats.stx_mask & StatxFlags::DIOALIGN.bits() == 0 || stats.stx_dio_offset_align > 0
    })
}

/// Creates or replaces a file atomically and durably.
pub(super) fn replace(path: &Path, fill: impl Fn(&File) -> io::Result<()>) -> io::Result<File> {
    let temp_path = path.with_extension(TEMP_SUFFIX);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let file = options.open(&temp_path)?;

    // On btrfs, disable copy-on-write, so that a later write needs no new blocks.
    let directory = File::open(path.parent().expect("a WAL file has a parent directory"))?;
    if u32::try_from(rustix::fs::fstatfs(&directory)?.f_type) == Ok(BTRFS) {
        let _ = ioctl_setflags(&file, IFlags::NOCOW);
    }

    let result = fill(&file).and_then(|()| file.sync_all());
    result
        .and_then(|()| fs::rename(&temp_path, path))
        .inspect_err(|_| drop(remove_file(&temp_path)))?;
    directory.sync_all().map(|()| file)
}

/// Returns the inode number. Timestamps are not requested, because the next write would then have
/// to update the inode.
fn inode_at(path: &Path) -> Option<u64> {
    let result = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
    result.ok().map(|stats| stats.stx_ino)
}

/// Zeroes a range block by block. Larger writes would create large folios, which make each small
/// change more expensive.
fn zero_by_blocks(file: &File, range: Range<u64>) -> io::Result<()> {
    let mut blocks = range.step_by(BLOCK);
    blocks.try_for_each(|offset| file.write_all_at(&[0; BLOCK], offset))
}

/// Writes `BLANK_FILE_HEAD` and then zeros, `bytes` in total. The buffer is block-aligned, as
/// `O_DIRECT` requires.
fn write_blank(file: &File, bytes: u64) -> io::Result<()> {
    let mut buffer = vec![0; ZEROS_BYTES + BLOCK];
    let address = buffer.as_ptr().addr();
    let chunk = &mut buffer[address.next_multiple_of(BLOCK) - address..][..ZEROS_BYTES];
    chunk[..BLANK_FILE_HEAD.len()].copy_from_slice(&BLANK_FILE_HEAD);

    for offset in (0..bytes).step_by(ZEROS_BYTES) {
        let length =
            usize::try_from(bytes - offset).map_or(ZEROS_BYTES, |rest| rest.min(ZEROS_BYTES));
        file.write_all_at(&chunk[..length], offset)?;
        chunk[..BLANK_FILE_HEAD.len()].fill(0);
        progress::advance();
    }
    Ok(())
}

#[cfg(test)]
mod journal_tests {
    use super::*;
    use std::process::Command;

    /// Re-executes itself in a private mount namespace, in which the image is mounted.
    #[test]
    #[ignore = "needs root"]
    fn ext4_with_journalled_data_has_no_direct_writes() {
        const MOUNT_POINT: &str = "JOURNALLED_EXT4";
        if let Some(directory) = std::env::var_os(MOUNT_POINT) {
            let path = Path::new(&directory).join("wal");
            let file = WalFile::create(&path, 1 << 20).expect("a file");
            assert!(file.direct_fd().is_none());
            assert!(!has_direct_writes(&path));
            return;
        }
        let directory = std::env::temp_dir().join(format!("journalled-{}", std::process::id()));
        fs::create_dir(&directory).expect("a directory");
        let script = r#"cd "$JOURNALLED_EXT4" && truncate -s 32M image && mkfs.ext4 -q image &&
            mount -o loop,data=journal image . && exec "$0" --ignored ext4_with_journalled_data"#;
        let status = Command::new("unshare")
            .args(["--mount", "sh", "-c", script])
            .arg(std::env::current_exe().expect("this program"))
            .env(MOUNT_POINT, &directory)
            .status();
        fs::remove_dir_all(&directory).expect("the directory");
        assert!(status.expect("unshare runs").success());
    }
}
