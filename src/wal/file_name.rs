//! The names of the WAL's files.

use std::fmt;

/// The store directory that holds the files of all WALs. No account can have this name.
pub const DIRECTORY: &str = "%wal";

/// Maximum number of files per WAL.
pub(crate) const SLOTS: u8 = 64;
/// Two additional slots identify the WAL's early log (an unsynced copy of its newest records) and
/// the marks file, which lists the streams that use the early log.
const EARLY_LOG_SLOT: u8 = SLOTS;
const MARKS_SLOT: u8 = SLOTS + 1;
/// Maximum size of the marks file.
pub(crate) const MARKS_KIB: u32 = 256;

/// The name of a WAL file, formatted as `RUN-ID-SLOT-KIB`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileName {
    /// The server run that created the file, counted from 1.
    pub run: u64,
    /// The WAL's id, from its settings.
    pub wal_id: u64,
    pub slot: u8,
    /// The file's length in KiB.
    pub kib: u32,
}

impl FileName {
    /// The inverse of `to_string`.
    pub fn parse(text: &str) -> Option<FileName> {
        let mut parts = text.split('-');
        let name = FileName {
            run: parts.next()?.parse().ok()?,
            wal_id: u64::from_str_radix(parts.next()?, 16).ok()?,
            slot: parts.next()?.parse().ok()?,
            kib: parts.next()?.parse().ok()?,
        };
        (name.slot <= MARKS_SLOT && name.to_string() == text).then_some(name)
    }

    pub(crate) fn early_log(run: u64, wal_id: u64, kib: u32) -> FileName {
        FileName {
            run,
            wal_id,
            slot: EARLY_LOG_SLOT,
            kib,
        }
    }

    pub(crate) fn marks_file(self) -> FileName {
        FileName {
            slot: MARKS_SLOT,
            kib: MARKS_KIB,
            ..self
        }
    }

    /// Whether writes to this file go through the page cache, at any offset and without an fsync.
    pub fn is_early_log(self) -> bool {
        self.slot == EARLY_LOG_SLOT
    }

    pub fn is_marks(self) -> bool {
        self.slot == MARKS_SLOT
    }

    pub(crate) fn half_bytes(self) -> usize {
        // Half of 1,024 bytes per KiB.
        self.kib as usize * 512
    }

    pub fn bytes(self) -> u64 {
        u64::from(self.kib) << 10
    }

    /// Returns this name with a length of 0, which marks the file as holding nothing that is
    /// needed. See [`crate::Replay::unneeded_files`].
    pub fn vacated(self) -> FileName {
        FileName { kib: 0, ..self }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            run,
            wal_id,
            slot,
            kib,
        } = self;
        write!(f, "{run}-{wal_id:016x}-{slot}-{kib}")
    }
}
