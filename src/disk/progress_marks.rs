//! Writes a stream's progress mark, by which startup detects a truncated or missing newest segment
//! (see `log/files/end.rs`). *On threads that may block.*
//!
//! The mark costs an open, a write to the page cache and a close per fsync of a segment. It has no
//! fsync of its own, and errors are ignored, because an older mark or none is valid too.

use rustix::fs::{Advice, fadvise};
use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use trunkline_log::FileNumber;

/// Writes `mark`, whose batches must be durable. `is_new_segment` means that the previous mark
/// named another segment.
pub(crate) fn write(stream_dir: &Path, mark: &[u8], is_new_segment: bool) {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let Ok(file) = options.open(stream_dir.join(FileNumber::END_MARK.name())) else {
        return;
    };
    let _ = file.write_all_at(mark, 0);

    // After a power cut, the mark bounds the lost sequences only if it names the newest segment.
    // This advice starts the writeback without waiting for it.
    if is_new_segment {
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
    }
}
