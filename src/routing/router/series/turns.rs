//! The ways of a few subjects that get deliveries in turn, as the workers of one consumer do.
//! *Hot path* of the messages of streams.

use super::{SUBJECT_BYTES_MAX, Series, Way};
use crate::interest::Memo;
use crate::router::Router;
use trunkline_base::bytes::same;

/// Each new subject is compared with so many earlier ones at most.
const TURNS_MAX: usize = 8;

/// An earlier subject of a series, in the first `len` bytes, and its way.
#[derive(Debug)]
pub(super) struct Turn {
    subject: [u8; SUBJECT_BYTES_MAX],
    len: usize,
    way: Way,
}

impl Series {
    /// The way of a subject that the series has had before its last one. If it is new, the last one
    /// joins those earlier subjects, because the new one is about to replace it.
    pub(super) fn way_in_turn(
        &mut self,
        router: &mut Router,
        subject: &[u8],
        memo: &mut Memo,
    ) -> Option<Way> {
        let mut turns = self.turns.iter_mut();
        if let Some(turn) = turns.find(|turn| same(subject, &turn.subject[..turn.len])) {
            if turn.way == Way::Unknown {
                turn.way = router.way_of(self.scope, subject, memo);
            }
            return Some(turn.way);
        }
        if self.turns.len() == TURNS_MAX {
            self.turns.clear();
        }
        self.turns.push(Turn {
            subject: self.subject,
            len: self.len,
            way: self.way,
        });
        None
    }
}
