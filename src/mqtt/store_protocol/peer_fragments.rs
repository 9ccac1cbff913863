//! Reassembles the fragmented messages of other session stores. *Control path.*

use super::records::Part;
use std::collections::VecDeque;
use trunkline_log::MESSAGE_BYTES_MAX;

/// Maximum number of senders with a partially received message.
const PARTIAL_MESSAGES_MAX: usize = 64;

/// Partially received messages, least recently updated first. Their total size is at most
/// [`MESSAGE_BYTES_MAX`].
#[derive(Debug, Default)]
pub(crate) struct Reassembly(VecDeque<PartialMessage>);

#[derive(Debug)]
struct PartialMessage {
    /// The id of the sending store.
    from: u64,
    bytes: Vec<u8>,
}

impl Reassembly {
    /// Adds a fragment, and returns the message if it is now complete. If a message is dropped, its
    /// sender retries.
    pub(crate) fn add(&mut self, part: &Part<'_>) -> Option<Vec<u8>> {
        let index = self.0.iter().position(|partial| partial.from == part.from);
        let partial = index.and_then(|index| self.0.remove(index));
        let mut message = match part.offset {
            0 => Vec::new(),
            _ => partial?.bytes,
        };
        if message.len() as u64 != part.offset {
            return None;
        }

        let free_bytes = MESSAGE_BYTES_MAX.checked_sub(message.len() + part.bytes.len())?;
        message.extend_from_slice(part.bytes);
        if part.is_last {
            return Some(message);
        }

        // Evict the least recently updated messages until this one fits.
        while self.0.len() >= PARTIAL_MESSAGES_MAX || self.bytes() > free_bytes {
            self.0.pop_front();
        }
        self.0.push_back(PartialMessage {
            from: part.from,
            bytes: message,
        });
        None
    }

    fn bytes(&self) -> usize {
        self.0.iter().map(|partial| partial.bytes.len()).sum()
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
        let last = PARTIAL_MESSAGES_MAX as u64;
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
