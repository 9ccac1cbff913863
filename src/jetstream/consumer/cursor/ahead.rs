//! The messages ahead of a cursor, as far as they can be read at once. *Hot path.*

use super::{Cursor, Lasts};
use trunkline_log::{Log, Sequence, Stored};

/// Gives the messages that [`Cursor::peek`] would name one after the other. It ends early where
/// that needs a read or a longer search, and behind the last messages of subjects.
#[derive(Debug)]
pub(in crate::consumer) struct Ahead<'a> {
    stored: trunkline_log::Cursor<'a>,
    /// The last messages of subjects, with the place of the next one.
    lasts: Option<(&'a Lasts, usize)>,
}

impl Cursor {
    #[inline]
    pub(in crate::consumer) fn ahead<'a>(&'a self, log: &'a Log) -> Ahead<'a> {
        let lasts = self.lasts.as_deref().map(|lasts| (lasts, lasts.at));
        let stored = match lasts.is_some() || self.filter.is_all() {
            true => log.read_from(self.next),
            false => log.read_matching(self.next, &self.filter),
        };
        Ahead { stored, lasts }
    }

    /// Goes on behind the first `count` messages ahead, of which `last` is the last one.
    #[inline]
    pub(in crate::consumer) fn pass_run(&mut self, count: u64, last: Sequence) {
        self.next = last + 1;
        match &mut self.lasts {
            Some(lasts) => {
                let left = lasts.left;
                lasts.remove_up_to(last);
                debug_assert_eq!(left - lasts.left, count, "the run has left none out");
                self.leave_lasts_if_over();
            }
            None => self.left = self.left.saturating_sub(count),
        }
    }
}

impl Ahead<'_> {
    /// No further message matches before this sequence. `None` among the last ones of subjects.
    pub(in crate::consumer) fn searched_to(&self) -> Option<Sequence> {
        self.lasts.is_none().then(|| self.stored.next_sequence())
    }
}

impl<'a> Iterator for Ahead<'a> {
    type Item = Stored<'a>;

    #[inline]
    fn next(&mut self) -> Option<Stored<'a>> {
        let mut wanted = None;
        if let Some((lasts, at)) = &mut self.lasts {
            while *lasts.are_gone.get(*at)? {
                *at += 1;
            }
            let sequence = lasts.sequences[*at];
            *at += 1;
            if self.stored.next_sequence() != sequence {
                self.stored.seek(sequence);
            }
            wanted = Some(sequence);
        }
        let message = self.stored.next()?;
        (wanted.is_none_or(|wanted| wanted == message.sequence)).then_some(message)
    }
}
