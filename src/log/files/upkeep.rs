//! Lets the owner of a log steer the work that keeps its files small and sound. *Control path.*

use super::Files;
use crate::Sequence;
use crate::messages::Messages;
use std::ops::RangeInclusive;

/// The upkeep of a log's files. It does nothing for a log in memory.
#[derive(Debug)]
pub struct Upkeep<'a> {
    pub(crate) files: Option<&'a mut Files>,
    pub(crate) messages: &'a mut Messages,
    pub(crate) segment_bytes_max: usize,
}

impl Upkeep<'_> {
    /// Says how much room the disk has for new messages.
    pub fn set_disk_room(&mut self, room: u64) {
        if let Some(files) = &mut self.files {
            files.compactor.set_disk_room(room, self.messages.bytes());
        }
    }

    /// Says whether closed segments are compressed. Those that are stay so.
    pub fn set_packing(&mut self, is_on: bool) {
        if let Some(files) = &mut self.files {
            files.packer.is_on = is_on;
        }
    }

    /// A state of which the value keeps space on the disk from being freed, until its owner puts it
    /// anew.
    pub fn outdated_state(&mut self) -> Option<Box<[u8]>> {
        let files = self.files.as_mut()?;
        let segments = &mut self.messages.segments;
        let states = &mut files.states;
        let compactor = &mut files.compactor;
        let in_empty_file =
            states.in_empty_file(segments, &files.emptied, files.checkpoints.values.bytes());
        in_empty_file
            .or_else(|| states.in_outdated_copy(segments, compactor, self.segment_bytes_max))
    }

    /// The first and the last message that reads have found to be damaged since the last call.
    pub fn take_new_damage(&mut self) -> Option<RangeInclusive<Sequence>> {
        self.files.as_mut()?.reads.take_untold()
    }

    /// The server stops: the end of the log is marked as soon as no batch is in flight.
    pub fn mark_end(&mut self) {
        if let Some(files) = &mut self.files {
            files.end_mark.is_wanted = true;
        }
    }

    /// The server stops: tries again at once to remove what a failure has left behind. The next
    /// start could not tell it from damage.
    pub fn retry_removals(&mut self) {
        if let Some(files) = &mut self.files {
            files.is_resting = false;
        }
    }
}
