//! Records what each publisher sent and the server acknowledged, and checks the stream against that
//! record. A message's *number* is assigned by its publisher, and its *sequence* by the stream.

use crate::load::jetstream::StoredMessage;
use crate::record::Verdict;
use crate::stamp::Stamp;

/// The messages of one publisher since the last comparison.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The number of the first message in `sequences`.
    first_number: u64,
    /// The acknowledged stream sequence of each message, or 0 if it has no ack yet.
    sequences: Vec<u64>,
    /// The number of the first message without an acknowledgement.
    first_unacked: u64,
    /// The highest acknowledged sequence.
    pub(crate) highest_acked: u64,
}

impl Ledger {
    /// The number of the first message without an acknowledgement.
    pub(crate) fn first_unacked(&self) -> u64 {
        self.first_unacked
    }

    /// The number of the next new message.
    pub(crate) fn next_number(&self) -> u64 {
        self.first_number + self.sequences.len() as u64
    }

    /// Records a new message, which has no ack yet.
    pub(crate) fn add(&mut self) {
        self.sequences.push(0);
    }

    pub(crate) fn is_acknowledged(&self, number: u64) -> bool {
        self.sequence(number).is_some_and(|sequence| sequence > 0)
    }

    /// Records an ack. Returns a description of the problem if the ack is invalid.
    pub(crate) fn acknowledge(&mut self, number: u64, sequence: u64) -> Option<String> {
        let index = self.index_of(number);
        let Some(recorded) = index.and_then(|index| self.sequences.get_mut(index)) else {
            return Some(format!("message {number} was acknowledged, but never sent"));
        };
        if *recorded != 0 && *recorded != sequence {
            return Some(format!(
                "message {number} was acknowledged with sequence {recorded}, and then with {sequence}"
            ));
        }
        *recorded = sequence;
        self.highest_acked = self.highest_acked.max(sequence);
        while self.is_acknowledged(self.first_unacked) {
            self.first_unacked += 1;
        }
        None
    }

    /// Drops all messages, once they have been compared.
    fn clear(&mut self) {
        self.first_number = self.next_number();
        self.first_unacked = self.first_number;
        self.sequences.clear();
    }

    fn sequence(&self, number: u64) -> Option<u64> {
        self.sequences.get(self.index_of(number)?).copied()
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first_number)?).ok()
    }
}

/// Compares a whole stream with the ledgers of all publishers.
pub(crate) struct Comparison<'a, 'b> {
    ledgers: &'a mut [&'b mut Ledger],
    /// Per publisher, which messages were found in the stream.
    found: Vec<Vec<bool>>,
    /// Per publisher, one past the highest index found so far.
    next_index: Vec<usize>,
    /// Reordering tolerance: a message may be stored after one with a higher number, if the two
    /// numbers differ by less than this.
    reorder_window: usize,
    verdict: Verdict,
    examples: Vec<String>,
}

impl<'a, 'b> Comparison<'a, 'b> {
    pub(crate) fn new(ledgers: &'a mut [&'b mut Ledger]) -> Comparison<'a, 'b> {
        let found = ledgers
            .iter()
            .map(|ledger| vec![false; ledger.sequences.len()]);
        Comparison {
            found: found.collect(),
            next_index: vec![0; ledgers.len()],
            reorder_window: 1,
            ledgers,
            verdict: Verdict::default(),
            examples: Vec::new(),
        }
    }

    /// Tolerates reordering within the publisher's `window`. A cluster may drop a message and store
    /// the next one, so order is only guaranteed between messages that were not in flight together.
    pub(crate) fn with_reorder_window(self, window: usize) -> Comparison<'a, 'b> {
        Comparison {
            reorder_window: window,
            ..self
        }
    }

    /// Checks one stored message. Messages must be passed in stream order.
    pub(crate) fn check(&mut self, stored: &StoredMessage<'_>) {
        let sequence = stored.sequence;
        let Ok(stamp) = Stamp::read(stored.payload) else {
            self.verdict.damaged += 1;
            return self.add_example(format!("sequence {sequence} has a damaged message"));
        };
        let publisher = usize::from(stamp.publisher);
        let index = self.ledgers.get(publisher).and_then(|ledger| {
            // The stamp (the header in the payload) holds the low 32 bits of the message number.
            #[expect(clippy::cast_possible_truncation, reason = "wraps as the stamp does")]
            let index = stamp.sequence.wrapping_sub(ledger.first_number as u32) as usize;
            (index < ledger.sequences.len()).then_some(index)
        });
        let Some(index) = index else {
            self.verdict.unexpected += 1;
            return self.add_example(format!(
                "sequence {sequence} has a message that was not sent"
            ));
        };
        let number = self.ledgers[publisher].first_number + index as u64;
        let message = || format!("message {number} of publisher {publisher}");
        if std::mem::replace(&mut self.found[publisher][index], true) {
            self.verdict.duplicated += 1;
            return self.add_example(format!(
                "{} was stored a second time as sequence {sequence}",
                message()
            ));
        }
        if index.saturating_add(self.reorder_window) < self.next_index[publisher] {
            self.verdict.disordered += 1;
            self.add_example(format!(
                "{} is out of order, at sequence {sequence}",
                message()
            ));
        }
        self.next_index[publisher] = self.next_index[publisher].max(index + 1);
        let acked_seq = self.ledgers[publisher].sequences[index];
        if acked_seq != 0 && acked_seq != sequence {
            self.verdict.unexpected += 1;
            self.add_example(format!(
                "{} was acknowledged as sequence {acked_seq}, but is {sequence}",
                message()
            ));
        }
    }

    /// Returns the verdict with some example errors, and clears the ledgers.
    pub(crate) fn finish(mut self) -> (Verdict, Vec<String>) {
        let mut lost = Vec::new();
        for (publisher, (ledger, found)) in self.ledgers.iter().zip(&self.found).enumerate() {
            for (index, sequence) in ledger.sequences.iter().enumerate() {
                if *sequence != 0 && !found[index] {
                    let number = ledger.first_number + index as u64;
                    lost.push((publisher, number, *sequence));
                }
            }
        }
        self.verdict.lost = lost.len() as u64;
        for (publisher, number, sequence) in lost.into_iter().take(EXAMPLES_MAX) {
            self.add_example(format!(
                "message {number} of publisher {publisher} is missing. It was acknowledged as sequence {sequence}"
            ));
        }
        for ledger in self.ledgers.iter_mut() {
            ledger.clear();
        }
        (self.verdict, self.examples)
    }

    fn add_example(&mut self, example: String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example);
        }
    }
}

const EXAMPLES_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    /// A ledger with three messages, acknowledged as 1, 2 and 3.
    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        for number in 0..3 {
            ledger.add();
            assert_eq!(ledger.acknowledge(number, number + 1), None);
        }
        ledger
    }

    /// The verdict if the stream has these messages, with their sequences.
    fn verdict(ledger: &mut Ledger, stored: &[(u64, u32)]) -> Verdict {
        verdict_with_window(ledger, stored, 1)
    }

    fn verdict_with_window(ledger: &mut Ledger, stored: &[(u64, u32)], window: usize) -> Verdict {
        let mut ledgers = [ledger];
        let mut comparison = Comparison::new(&mut ledgers).with_reorder_window(window);
        for (index, number) in stored {
            let mut payload = vec![b'x'; 20];
            let stamp = Stamp {
                publisher: 0,
                sequence: *number,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);
            comparison.check(&StoredMessage {
                sequence: *index,
                subject: b"",
                header: &[],
                payload: &payload,
            });
        }
        let (verdict, examples) = comparison.finish();
        assert_eq!(examples.is_empty(), verdict == Verdict::default());
        verdict
    }

    #[test]
    fn a_stream_with_all_messages_passes_and_the_ledger_goes_on() {
        let mut ledger = ledger();
        assert_eq!(
            verdict(&mut ledger, &[(1, 0), (2, 1), (3, 2)]),
            Verdict::default()
        );
        ledger.add();
        assert_eq!((ledger.first_unacked(), ledger.next_number()), (3, 4));
        // A message that was sent but not acknowledged may be lost.
        assert_eq!(verdict(&mut ledger, &[]), Verdict::default());
    }

    #[test]
    fn every_kind_of_error_is_found() {
        let found = |stored: &[(u64, u32)]| verdict(&mut ledger(), stored);
        assert_eq!(found(&[(1, 0), (3, 2)]).lost, 1);
        assert_eq!(found(&[(1, 0), (2, 1)]).lost, 1);
        let repeated = found(&[(1, 0), (2, 1), (3, 2), (4, 1)]);
        assert_eq!((repeated.duplicated, repeated.lost), (1, 0));
        assert_eq!(found(&[(1, 0), (3, 2), (2, 1)]).disordered, 1);
        assert_eq!(found(&[(1, 0), (2, 1), (4, 2)]).unexpected, 1);
        assert_eq!(found(&[(1, 0), (2, 1), (3, 2), (4, 7)]).unexpected, 1);
    }

    #[test]
    fn in_a_cluster_only_messages_of_one_window_overtake_each_other() {
        let disordered = |stored| verdict_with_window(&mut ledger(), stored, 2).disordered;
        assert_eq!(disordered(&[(2, 1), (1, 0), (3, 2)]), 0);
        assert_eq!(disordered(&[(2, 1), (3, 2), (1, 0)]), 1);
    }

    #[test]
    fn contradicting_acknowledgements_are_noticed() {
        let mut ledger = ledger();
        assert_eq!(ledger.acknowledge(1, 2), None);
        assert!(ledger.acknowledge(1, 9).is_some());
        assert!(ledger.acknowledge(3, 4).is_some());
    }
}
