//! Lets a log's owner control the maintenance that keeps its files small and intact. *Control
//! path.*

use super::Files;
use crate::Sequence;
use crate::messages::Messages;
use std::ops::RangeInclusive;

/// The maintenance interface of a log's files. A no-op for a memory log.
#[derive(Debug)]
pub struct Maintenance<'a> {
    pub(crate) files: Option<&'a mut Files>,
    pub(crate) messages: &'a mut Messages,
    pub(crate) segment_bytes_max: usize,
}

impl Maintenance<'_> {
    /// Sets the disk space available for new messages.
    pub fn set_free_space(&mut self, free_bytes: u64) {
        if let Some(files) = &mut self.files {
            let bytes = self.messages.bytes();
            files.compactor.set_free_space(free_bytes, bytes);
        }
    }

    /// Enables or disables compressing closed segments. Those already compressed stay compressed.
    pub fn set_compression(&mut self, is_enabled: bool) {
        if let Some(files) = &mut self.files {
            files.compressor.is_enabled = is_enabled;
        }
    }

    /// Returns the name of a state (a named value in the log) whose record keeps an old file from
    /// being removed or compacted. The caller should rewrite that state.
    pub fn outdated_state(&mut self) -> Option<Box<[u8]>> {
        let files = self.files.as_mut()?;
        let segments = &mut self.messages.segments;
        let states = &mut files.states;
        let compactor = &mut files.compactor;
        let values_bytes = files.checkpoints.state_values.bytes();
        states
            .find_in_empty_file(segments, &files.empty_files, values_bytes)
            .or_else(|| states.find_in_outdated_file(segments, compactor, self.segment_bytes_max))
    }

    /// Returns the range of messages that reads have found damaged since the last call.
    pub fn take_new_damage(&mut self) -> Option<RangeInclusive<Sequence>> {
        self.files.as_mut()?.reads.take_unreported()
    }

    /// At shutdown, requests the end mark (the record of a clean stop), which is written once no
    /// batch is in flight.
    pub fn request_end_mark(&mut self) {
        if let Some(files) = &mut self.files {
            files.end_mark.is_stopping = true;
        }
    }

    /// At shutdown, immediately retries removing the data that failed operations left behind. The
    /// next start could not distinguish that data from damage.
    pub fn retry_removals(&mut self) {
        if let Some(files) = &mut self.files {
            files.is_backing_off = false;
        }
    }
}
