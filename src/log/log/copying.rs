//! Reads a log as a series of changes, for a Raft snapshot to a replica that is too far behind.
//! *Control path.*

use super::Log;
use super::tapping::write_state;
use crate::format::changes::Change;
use crate::replication::MARK_STATE;
use crate::{Lookup, Sequence};
use trunkline_base::budget::price;

/// Why [`Log::copy_messages`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    All,
    More,
    /// The next message is being loaded.
    Reading,
    /// The next message is damaged.
    Damaged,
}

/// Number of messages that one search for gaps scans.
const SCANNED_PER_SLICE: usize = 8192;

impl Log {
    /// Appends the messages in `from..end` to `out`, until it holds `bytes`. Advances `from`.
    pub fn copy_messages(
        &mut self,
        from: &mut Sequence,
        end: Sequence,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> Copied {
        while out.len() < bytes {
            let Some(sequence) = self.first_in(*from, end - 1) else {
                *from = end.max(*from);
                return Copied::All;
            };
            *from = sequence;
            if self.files().is_damaged(sequence) {
                return Copied::Damaged;
            }
            match self.get(sequence) {
                Lookup::Ready(stored) => match Change::of(&stored) {
                    Some(change) => change.write(out),
                    None => return Copied::Damaged,
                },

                Lookup::Reading => return Copied::Reading,
                Lookup::Damaged => return Copied::Damaged,
                Lookup::Gone => {}
            }
            self.messages.meter.count(price::LOOK_UP);
            *from += 1;
        }
        Copied::More
    }

    /// Appends a removal for each range of sequences in `from..end` that has no messages. Does a
    /// bounded amount of work and advances `from`, so call it until `from` reaches `end`.
    pub fn copy_holes(&self, from: &mut Sequence, end: Sequence, out: &mut Vec<u8>) {
        for _ in 0..SCANNED_PER_SLICE {
            if *from >= end {
                return;
            }
            let next = self.first_in(*from, end - 1).unwrap_or(end);
            if next > *from {
                Change::Remove(*from, next - 1).write(out);
            }
            *from = match self.messages.segments.index_of(next) {
                Some(index) if next < end => {
                    let after = self.messages.segments.get(index + 1);
                    let segment = &self.messages.segments[index];
                    let limit = after.map(|next| next.base);
                    let limit = limit.unwrap_or(self.messages.next);
                    // A segment without gaps can be skipped as a whole.
                    if segment.alive() as u64 == limit - segment.base {
                        limit
                    } else {
                        next + 1
                    }
                }
                _ => next + 1,
            };
        }
        self.messages.meter.count(price::SLICE);
    }

    /// Appends the log's next sequence, and all replicated states (named values).
    pub fn copy_states(&self, out: &mut Vec<u8>) {
        Change::SkipTo(self.messages.next, self.messages.last_time).write(out);
        for (name, state) in self
            .states()
            .iter()
            .filter(|(name, _)| &***name != MARK_STATE)
        {
            write_state(name, Some(state), out);
        }
        self.messages.meter.count(out.len() / price::COPIED);
    }
}
