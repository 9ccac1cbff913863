//! Transfers the duplicate window's message IDs in the Raft snapshot for a memory replica. The
//! snapshot's messages alone lack the IDs of removed messages. *Control path.*
//!
//! The IDs are sent in parts. Each part is a message with the sequence [`NO_SEQUENCE`]. No log
//! stores such a message, so a server that does not know these parts skips them.
//!
//! | subject | payload |
//! |---|---|
//! | `keys` | the keys of the ID hashes |
//! | `run` | one run (a group of IDs with neighbouring sequences) |
//! | `end` | the sequence before which the IDs are complete |
//!
//! Hashes made with different keys cannot be mixed, so the receiving replica replaces its own IDs
//! when the last part arrives. A file stream sends no IDs, because it has states with those of its
//! removed messages.

use super::Follower;
use crate::stream::admission::MessageIds;
use trunkline_base::budget::cost;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::subject::Subject;
use trunkline_log::{Change, Log, NewMessage, Sequence, Storage};

pub(super) const NO_SEQUENCE: Sequence = 0;

const KEYS: &[u8] = b"keys";
const RUN: &[u8] = b"run";
const END: &[u8] = b"end";

/// Writes the next part to `out`, and advances `cursor`. Returns whether more parts are ready. See
/// [`trunkline_consensus::replica::StateMachine::extend_snapshot`].
pub(in crate::stream) fn write_snapshot_ids(
    ids: &MessageIds,
    log: &Log,
    cursor: &mut Sequence,
    end: Option<Sequence>,
    out: &mut Vec<u8>,
) -> bool {
    let mut part = Vec::new();
    if *cursor == NO_SEQUENCE {
        if log.storage() == Storage::File || ids.last_run_start().is_none() {
            return false;
        }
        part.put_varints(&ids.saved_keys());
        write_part(KEYS, &part, out);
        *cursor = 1;
        part.clear();
    }

    // The last run may still grow.
    let bound = end.or_else(|| ids.last_run_start()).unwrap_or_default();
    if let Some(next) = ids.save_run(*cursor, bound, &mut part) {
        log.meter.count(part.len() / cost::COPIED_BYTES_PER_STEP);
        write_part(RUN, &part, out);
        *cursor = next;
        return true;
    }

    if let Some(end) = end {
        part.put_varint(end);
        write_part(END, &part, out);
    }
    false
}

impl Follower<'_> {
    /// Applies one part. Returns `None` if it is unusable.
    pub(super) fn apply_snapshot_ids(&mut self, part: &NewMessage<'_>) -> Option<()> {
        let ids = self.admission.snapshot_ids.take();
        let mut payload = part.payload;
        match part.subject.as_bytes() {
            KEYS => {
                let ids = MessageIds::with_saved_keys(payload.take_varints()?)?;
                self.admission.snapshot_ids = Some(Box::new(ids));
            }
            RUN => {
                let mut ids = ids?;
                self.core.log.meter.count(payload.len() / 16 * cost::LOOKUP);
                // Merges the run into the IDs received so far.
                let window = self.core.config.duplicate_window;
                ids.restore_run(payload, window, self.core.time.wall)?;
                self.admission.snapshot_ids = Some(ids);
            }
            END if self.core.log.next_sequence() <= payload.take_varint()? => {
                self.admission.ids = *ids?
            }
            _ => return None,
        }
        Some(())
    }
}

fn write_part(kind: &[u8], payload: &[u8], out: &mut Vec<u8>) {
    let part = NewMessage {
        subject: Subject::new(kind).expect("a part's kind is a valid subject"),
        headers: &[],
        payload,
        time: 0,
    };
    Change::Append(NO_SEQUENCE, part).write(out);
}
