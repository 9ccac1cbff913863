//! Computes each subject's count, first message and last message within one segment. *Control
//! path.*

use crate::messages::segment::Entry;
use crate::{Sequence, SubjectId, SubjectState};

/// Subjects with ids below this are counted in a table. The messages of the other subjects are
/// collected, and counted after sorting.
const TABLE_SUBJECTS: u32 = 16_384;

/// Tallies `messages`, which must be in ascending order. The result is sorted by subject.
pub(super) fn tally<'a>(
    messages: impl Iterator<Item = (Sequence, &'a Entry)>,
) -> Vec<(SubjectId, SubjectState)> {
    let mut table: Vec<Option<SubjectState>> = Vec::new();
    let mut overflow = Vec::new();
    for (sequence, entry) in messages {
        let id = entry.subject();
        if id.0 >= TABLE_SUBJECTS {
            overflow.push((id, sequence));
            continue;
        }

        let index = id.0 as usize;
        if index >= table.len() {
            table.resize(index + 1, None);
        }
        match &mut table[index] {
            Some(state) => state.push(sequence),
            slot => *slot = Some(SubjectState::single(sequence)),
        }
    }

    let in_table = (0..).map(SubjectId).zip(table);
    let mut states: Vec<_> = in_table
        .filter_map(|(id, state)| Some((id, state?)))
        .collect();

    overflow.sort_unstable();
    for (id, sequence) in overflow {
        match states.last_mut() {
            Some((last_id, state)) if *last_id == id => state.push(sequence),
            _ => states.push((id, SubjectState::single(sequence))),
        }
    }
    states
}
