//! Puts together the long messages of other session stores, which travel in parts. *Control path.*

use super::records::Part;
use std::collections::VecDeque;
use trunkline_log::MESSAGE_BYTES_MAX;

/// So many session stores can be in the middle of a word.
const UNFINISHED_MAX: usize = 64;

/// The beginnings of words that are longer than a part, by their senders. The one that has waited
/// longest for its next part is the first. Together they have at most [`MESSAGE_BYTES_MAX`].
#[derive(Debug, Default)]
pub(crate) struct Unfinished(VecDeque<(u64, Vec<u8>)>);

impl Unfinished {
    /// Returns the word that a part completes. The sender of a word that is dropped tries again.
    pub(crate) fn add(&mut self, part: &Part<'_>) -> Option<Vec<u8>> {
        let place = self.0.iter().position(|(from, _)| *from == part.from);
        let begun = place.and_then(|place| self.0.remove(place));
        let mut word = match begun {
            _ if part.offset == 0 => Vec::new(),
            Some((_, word)) if word.len() as u64 == part.offset => word,
            _ => return None,
        };
        let room = MESSAGE_BYTES_MAX.checked_sub(word.len() + part.bytes.len())?;
        word.extend_from_slice(part.bytes);
        if part.is_last {
            return Some(word);
        }
        while self.0.len() >= UNFINISHED_MAX || self.bytes() > room {
            self.0.pop_front();
        }
        self.0.push_back((part.from, word));
        None
    }

    fn bytes(&self) -> usize {
        self.0.iter().map(|(_, word)| word.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(from: u64, offset: u64, is_last: bool) -> Part<'static> {
        Part {
            from,
            offset,
            is_last,
            bytes: b"ab",
        }
    }

    #[test]
    fn the_words_of_several_stores_may_be_mixed_up_to_a_limit() {
        let (mut unfinished, last) = (Unfinished::default(), UNFINISHED_MAX as u64);
        for from in 0..=last {
            assert_eq!(unfinished.add(&part(from, 0, false)), None);
        }
        assert_eq!(unfinished.add(&part(0, 2, true)), None);
        assert_eq!(unfinished.add(&part(1, 4, true)), None, "a part is lost");
        for from in 2..=last {
            assert_eq!(unfinished.add(&part(from, 2, true)), Some(b"abab".to_vec()));
        }
        assert_eq!(unfinished.bytes(), 0);
    }
}
