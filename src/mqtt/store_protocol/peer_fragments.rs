//! Puts together the long messages of other session stores, which travel in parts. *Control path.*

use super::records::Part;
use std::collections::VecDeque;
use trunkline_log::MESSAGE_BYTES_MAX;

/// So many session stores can be in the middle of a peer message.
const UNFINISHED_MAX: usize = 64;

/// The beginnings of peer messages that are longer than a part, by their senders. The one that has
/// waited longest for its next part is the first. Together they have at most [`MESSAGE_BYTES_MAX`].
#[derive(Debug, Default)]
pub(crate) struct Reassembly(VecDeque<(u64, Vec<u8>)>);

impl Reassembly {
    /// Returns the peer message that a part completes. The sender of a peer message that is dropped
    /// tries again.
    pub(crate) fn add(&mut self, part: &Part<'_>) -> Option<Vec<u8>> {
        let place = self.0.iter().position(|(from, _)| *from == part.from);
        let begun = place.and_then(|place| self.0.remove(place));
        let mut message = match begun {
            _ if part.offset == 0 => Vec::new(),
            Some((_, message)) if message.len() as u64 == part.offset => message,
            _ => return None,
        };
        let room = MESSAGE_BYTES_MAX.checked_sub(message.len() + part.bytes.len())?;
        message.extend_from_slice(part.bytes);
        if part.is_last {
            return Some(message);
        }
        while self.0.len() >= UNFINISHED_MAX || self.bytes() > room {
            self.0.pop_front();
        }
        self.0.push_back((part.from, message));
        None
    }

    fn bytes(&self) -> usize {
        self.0.iter().map(|(_, message)| message.len()).sum()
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
        let mut reassembly = Reassembly::default();
        let last = UNFINISHED_MAX as u64;
        for from in 0..=last {
            assert_eq!(reassembly.add(&part(from, 0, false)), None);
        }
        assert_eq!(reassembly.add(&part(0, 2, true)), None);
        assert_eq!(reassembly.add(&part(1, 4, true)), None, "a part is lost");
        for from in 2..=last {
            assert_eq!(reassembly.add(&part(from, 2, true)), Some(b"abab".to_vec()));
        }
        assert_eq!(reassembly.bytes(), 0);
    }
}
