//! The per-subject rows of a segment's summary (which stays in memory when its index is evicted),
//! each with a count, a first message and a last message. *Both paths.*
//!
//! ```text
//! row: delta of the subject id * 2, plus 1 if it has several messages | first |
//!      if several: count, distance from the first to the last. All varints
//! ```
//!
//! A stream with many subjects has a row for almost every message, so rows are packed into 4 to 8
//! bytes.

use crate::Sequence;
use crate::format::record::length;
use crate::messages::subjects::{SubjectId, SubjectState};
use trunkline_base::codec::{Put, Take};

/// Packed rows, sorted by subject.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rows {
    /// The base sequence. A row stores its first message as the distance from this.
    base: Sequence,
    len: usize,
    bytes: Box<[u8]>,
    /// The points at which a search can start decoding, besides the first row. Each holds the
    /// subject of the preceding row, and the row's byte offset.
    marks: Box<[(SubjectId, u32)]>,
}

const ROWS_PER_MARK: usize = 32;

impl Rows {
    pub(super) fn new(base: Sequence, subjects: &[(SubjectId, SubjectState)]) -> Rows {
        let mut bytes = Vec::new();
        let mut marks = Vec::new();
        let mut before = SubjectId(0);
        for (index, (id, state)) in subjects.iter().enumerate() {
            if index > 0 && index % ROWS_PER_MARK == 0 {
                marks.push((before, length(bytes.len())));
            }
            let has_several = state.count > 1;
            let step = u64::from(id.0 - before.0);
            bytes.number(step << 1 | u64::from(has_several));
            bytes.number(state.first - base);
            if has_several {
                bytes.number(state.count);
                bytes.number(state.last - state.first);
            }
            before = *id;
        }
        Rows {
            base,
            len: subjects.len(),
            bytes: bytes.as_slice().into(),
            marks: marks.into(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes.len() + size_of_val(&*self.marks)
    }

    /// The encoded rows, as [`read`] expects them.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SubjectId, SubjectState)> {
        read(&self.bytes, self.base, SubjectId(0))
    }

    pub(crate) fn get(&self, id: SubjectId) -> Option<SubjectState> {
        let passed = self.marks.partition_point(|(before, _)| *before < id);
        let mark = self.marks[..passed].last().copied();
        let (before, place) = mark.unwrap_or((SubjectId(0), 0));
        let mut rows = read(&self.bytes[place as usize..], self.base, before);
        let (found, state) = rows.find(|(other, _)| *other >= id)?;
        (found == id).then_some(state)
    }
}

/// Decodes the rows in `bytes`, which follow the row of the subject `before`. Stops at the first
/// invalid row.
pub(super) fn read(
    mut bytes: &[u8],
    base: Sequence,
    mut before: SubjectId,
) -> impl Iterator<Item = (SubjectId, SubjectState)> {
    std::iter::from_fn(move || {
        let step = bytes.number()?;
        before = SubjectId(before.0.checked_add(u32::try_from(step >> 1).ok()?)?);
        let first = base.checked_add(bytes.number()?)?;
        let (count, span) = match step & 1 {
            0 => (1, 0),
            _ => (bytes.number()?, bytes.number()?),
        };
        let last = first.checked_add(span)?;
        Some((before, SubjectState { count, first, last }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(map in btree_map(0..400_u32, (1..4_u64, 0..70_000_u64), 0..200)) {
            let state = |(count, distance): (u64, u64)| {
                let first = 9 + distance;
                SubjectState { count, first, last: first + (count - 1) * 100 }
            };
            let all: Vec<_> = map.iter().map(|(id, one)| (SubjectId(*id), state(*one))).collect();
            let rows = Rows::new(9, &all);
            prop_assert_eq!(rows.iter().collect::<Vec<_>>(), all);
            for id in 0..=400 {
                prop_assert_eq!(rows.get(SubjectId(id)), map.get(&id).copied().map(state));
            }
        }
    }
}
