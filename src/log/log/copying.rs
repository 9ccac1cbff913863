//! Reads a log as a series of changes, for a Raft snapshot to a replica that is too far behind.
//! *Control path.*

use super::Log;
use super::tapping::encode_state;
use crate::format::changes::Change;
use crate::replication::APPLIED_STATE;
use crate::{Lookup, Sequence};
use trunkline_base::budget::cost;

/// Why [`Log::copy_messages`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyStatus {
    Done,
    More,
    /// The next message is being loaded.
    Reading,
    /// The next message is damaged.
    Damaged,
}

/// Number of messages that one search for gaps scans.
const SCANNED_PER_SLICE: usize = 8192;

impl Log {
    /// Appends the messages in `from..end` to `out`, until it holds `max_bytes`. Advances `from`.
    pub fn copy_messages(
        &mut self,
        from: &mut Sequence,
        end: Sequence,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> CopyStatus {
        while out.len() < max_bytes {
            let Some(sequence) = self.first_in(*from, end - 1) else {
                *from = end.max(*from);
                return CopyStatus::Done;
            };

            *from = sequence;
            if self.files().is_damaged(sequence) {
                return CopyStatus::Damaged;
            }
            match self.get(sequence) {
                Lookup::Ready(stored) => match Change::from_stored(&stored) {
                    Some(change) => change.write(out),
                    None => return CopyStatus::Damaged,
                },
                Lookup::Reading => return CopyStatus::Reading,
                Lookup::Damaged => return CopyStatus::Damaged,
                Lookup::NotFound => {}
            }

            self.messages.meter.count(cost::LOOKUP);
            *from += 1;
        }
        CopyStatus::More
    }

    /// Appends a removal for each range of sequences in `from..end` that has no messages. Does a
    /// bounded amount of work and advances `from`, so call it until `from` reaches `end`.
    pub fn copy_gaps(&self, from: &mut Sequence, end: Sequence, out: &mut Vec<u8>) {
        for _ in 0..SCANNED_PER_SLICE {
            if *from >= end {
                return;
            }

            let next = self.first_in(*from, end - 1).unwrap_or(end);
            if next > *from {
                Change::Remove(*from, next - 1).write(out);
            }
            *from = next + 1;

            // A segment without gaps can be skipped as a whole.
            let segments = &self.messages.segments;
            if next < end
                && let Some(index) = segments.index_of(next)
            {
                let segment = &segments[index];
                let segment_end = segments
                    .get(index + 1)
                    .map_or(self.messages.next, |next| next.base);
                if segment.alive() as u64 == segment_end - segment.base {
                    *from = segment_end;
                }
            }
        }
        self.meter.count(cost::SLICE);
    }

    /// Appends the log's next sequence, and all replicated states (named values).
    pub fn copy_states(&self, out: &mut Vec<u8>) {
        Change::SkipTo(self.messages.next, self.messages.last_time).write(out);
        for (name, state) in self.states() {
            if **name != *APPLIED_STATE {
                encode_state(name, Some(state), out);
            }
        }
        self.meter.count(out.len() / cost::COPIED_BYTES_PER_STEP);
    }
}
