//! Records what each publisher sent and the server acknowledged, and checks the stream against that
//! record. A message's *number* is assigned by its publisher, and its *sequence* by the stream.

use crate::load::jetstream::Stored;
use crate::record::Verdict;
use crate::stamp::Stamp;

/// The messages of one publisher since the last comparison.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The number of the first message in `sequences`.
    first: u64,
    /// The acknowledged stream sequence of each message, or 0 if it has no ack yet.
    sequences: Vec<u64>,
    /// The number of the first message without an acknowledgement.
    open: u64,
    /// The highest acknowledged sequence.
    pub(crate) highest: u64,
}

impl Ledger {
    /// The number of the first message without an acknowledgement.
    pub(crate) fn open(&self) -> u64 {
        self.open
    }

    /// The number of the next new message.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.sequences.len() as u64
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
        let place = self.place(number);
        let Some(known) = place.and_then(|place| self.sequences.get_mut(place)) else {
            return Some(format!("message {number} was acknowledged, but never sent"));
        };
        if *known != 0 && *known != sequence {
            return Some(format!(
                "message {number} was acknowledged with sequence {known}, and then with {sequence}"
            ));
        }
        *known = sequence;
        self.highest = self.highest.max(sequence);
        while self.is_acknowledged(self.open) {
            self.open += 1;
        }
        None
    }

    /// Drops all messages, once they have been compared.
    fn forget(&mut self) {
        self.first = self.end();
        self.open = self.first;
        self.sequences.clear();
    }

    fn sequence(&self, number: u64) -> Option<u64> {
        self.sequences.get(self.place(number)?).copied()
    }

    fn place(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first)?).ok()
    }
}

/// Compares a whole stream with the ledgers of all publishers.
pub(crate) struct Comparison<'a, 'b> {
    ledgers: &'a mut [&'b mut Ledger],
    /// Per publisher, which messages were found in the stream.
    found: Vec<Vec<bool>>,
    /// Per publisher, one past the highest index found so far.
    above: Vec<usize>,
    /// Reordering tolerance: a message may be stored after one with a higher number, if the two
    /// numbers differ by less than this.
    overtaking: usize,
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
            above: vec![0; ledgers.len()],
            overtaking: 1,
            ledgers,
            verdict: Verdict::default(),
            examples: Vec::new(),
        }
    }

    /// Tolerates reordering within the publisher's `window`. A cluster may drop a message and store
    /// the next one, so order is only guaranteed between messages that were not in flight together.
    pub(crate) fn with_reorder_window(self, window: usize) -> Comparison<'a, 'b> {
        Comparison {
            overtaking: window,
            ..self
        }
    }

    /// Checks one stored message. Messages must be passed in stream order.
    pub(crate) fn note(&mut self, stored: &Stored<'_>) {
        let sequence = stored.sequence;
        let Ok(stamp) = Stamp::read(stored.payload) else {
            self.verdict.damaged += 1;
            return self.show(format!("sequence {sequence} has a damaged message"));
        };
        let publisher = usize::from(stamp.publisher);
        let place = self.ledgers.get(publisher).and_then(|ledger| {
            // The stamp (the header in the payload) holds the low 32 bits of the message number.
            #[expect(clippy::cast_possible_truncation, reason = "wraps as the stamp does")]
            let place = stamp.sequence.wrapping_sub(ledger.first as u32) as usize;
            (place < ledger.sequences.len()).then_some(place)
        });
        let Some(place) = place else {
            self.verdict.unexpected += 1;
            return self.show(format!(
                "sequence {sequence} has a message that was not sent"
            ));
        };
        let number = self.ledgers[publisher].first + place as u64;
        let message = || format!("message {number} of publisher {publisher}");
        if std::mem::replace(&mut self.found[publisher][place], true) {
            self.verdict.duplicated += 1;
            return self.show(format!(
                "{} was stored a second time as sequence {sequence}",
                message()
            ));
        }
        if place.saturating_add(self.overtaking) < self.above[publisher] {
            self.verdict.disordered += 1;
            self.show(format!(
                "{} is out of order, at sequence {sequence}",
                message()
            ));
        }
        self.above[publisher] = self.above[publisher].max(place + 1);
        let acknowledged = self.ledgers[publisher].sequences[place];
        if acknowledged != 0 && acknowledged != sequence {
            self.verdict.unexpected += 1;
            self.show(format!(
                "{} was acknowledged as sequence {acknowledged}, but is {sequence}",
                message()
            ));
        }
    }

    /// Returns the verdict with some example errors, and clears the ledgers.
    pub(crate) fn finish(mut self) -> (Verdict, Vec<String>) {
        let mut lost = Vec::new();
        for (publisher, (ledger, found)) in self.ledgers.iter().zip(&self.found).enumerate() {
            for (place, sequence) in ledger.sequences.iter().enumerate() {
                if *sequence != 0 && !found[place] {
                    let number = ledger.first + place as u64;
                    lost.push((publisher, number, *sequence));
                }
            }
        }
        self.verdict.lost = lost.len() as u64;
        for (publisher, number, sequence) in lost.into_iter().take(EXAMPLES_MAX) {
            self.show(format!(
                "message {number} of publisher {publisher} is missing. It was acknowledged as sequence {sequence}"
            ));
        }
        for ledger in self.ledgers.iter_mut() {
            ledger.forget();
        }
        (self.verdict, self.examples)
    }

    fn show(&mut self, example: String) {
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
        for (place, number) in stored {
            let mut payload = vec![b'x'; 20];
            let stamp = Stamp {
                publisher: 0,
                sequence: *number,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);
            comparison.note(&Stored {
                sequence: *place,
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
        assert_eq!((ledger.open(), ledger.end()), (3, 4));
        // A message that was sent but not acknowledged may be lost.
        assert_eq!(verdict(&mut ledger, &[]), Verdict::default());
    }

    #[test]
    fn every_kind_of_fault_is_found() {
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
