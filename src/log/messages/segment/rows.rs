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
use trunkline_base::codec::{Decode, Encode};

/// Packed rows, sorted by subject.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rows {
    /// The base sequence. A row stores its first message as the distance from this.
    base: Sequence,
    len: usize,
    bytes: Box<[u8]>,
    /// The points at which a search can start decoding, besides the first row.
    restart_points: Box<[RestartPoint]>,
}

#[derive(Debug, PartialEq, Eq)]
struct RestartPoint {
    /// The subject of the preceding row.
    previous: SubjectId,
    /// The row's offset in `Rows::bytes`.
    offset: u32,
}

const RESTART_INTERVAL: usize = 32;

impl Rows {
    pub(super) fn new(base: Sequence, subjects: &[(SubjectId, SubjectState)]) -> Rows {
        let mut bytes = Vec::new();
        let mut restart_points = Vec::new();
        let mut previous = SubjectId(0);
        for (index, (id, state)) in subjects.iter().enumerate() {
            if index > 0 && index % RESTART_INTERVAL == 0 {
                let offset = length(bytes.len());
                restart_points.push(RestartPoint { previous, offset });
            }

            let has_multiple = state.count > 1;
            let delta = u64::from(id.0 - previous.0);
            bytes.put_varint(delta << 1 | u64::from(has_multiple));
            bytes.put_varint(state.first - base);
            if has_multiple {
                bytes.put_varint(state.count);
                bytes.put_varint(state.last - state.first);
            }
            previous = *id;
        }

        Rows {
            base,
            len: subjects.len(),
            bytes: bytes.as_slice().into(),
            restart_points: restart_points.into(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&*self.restart_points)
    }

    /// The encoded rows, as [`read`] expects them.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SubjectId, SubjectState)> {
        read(&self.bytes, self.base, SubjectId(0))
    }

    pub(crate) fn get(&self, id: SubjectId) -> Option<SubjectState> {
        let points = &self.restart_points;
        let index = points.partition_point(|point| point.previous < id);
        let (previous, offset) = match points[..index].last() {
            Some(point) => (point.previous, point.offset as usize),
            None => (SubjectId(0), 0),
        };

        let mut rows = read(&self.bytes[offset..], self.base, previous);
        let (found, state) = rows.find(|(other, _)| *other >= id)?;
        (found == id).then_some(state)
    }
}

/// Decodes the rows in `bytes`, which follow the row of the subject `previous`. Stops at the first
/// invalid row.
pub(super) fn read(
    mut bytes: &[u8],
    base: Sequence,
    mut previous: SubjectId,
) -> impl Iterator<Item = (SubjectId, SubjectState)> {
    std::iter::from_fn(move || {
        let tagged_delta = bytes.take_varint()?;
        let delta = u32::try_from(tagged_delta >> 1).ok()?;
        previous = SubjectId(previous.0.checked_add(delta)?);

        let first = base.checked_add(bytes.take_varint()?)?;
        let (count, span) = match tagged_delta & 1 {
            0 => (1, 0),
            _ => (bytes.take_varint()?, bytes.take_varint()?),
        };
        let last = first.checked_add(span)?;
        Some((previous, SubjectState { count, first, last }))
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
