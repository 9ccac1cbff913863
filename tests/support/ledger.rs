//! The record of a publisher in a test that kills servers: which messages it has sent, and which
//! sequences a stream has given them.
//!
//! A message is known by its number, which determines its payload. It is open until it is
//! acknowledged, and no sequence is acknowledged twice.

use std::collections::{BTreeMap, BTreeSet};

/// Payloads by their sequences.
pub(crate) type Messages = BTreeMap<u64, String>;

#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) stream: String,
    payload_of: fn(u64) -> String,
    sent: u64,
    open: BTreeSet<u64>,
    /// The number of each acknowledged message, by its sequence.
    acknowledged: BTreeMap<u64, u64>,
}

impl Ledger {
    /// Each payload is one short word, so that it can be a `Nats-Msg-Id` too.
    pub(crate) fn new(stream: &str) -> Self {
        Self::with_payloads(stream, |number| format!("message-{number:08}"))
    }

    pub(crate) fn with_payloads(stream: &str, payload_of: fn(u64) -> String) -> Self {
        Self {
            stream: stream.to_owned(),
            payload_of,
            sent: 0,
            open: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
        }
    }

    /// Opens a new message, and returns its number.
    pub(crate) fn add(&mut self) -> u64 {
        self.sent += 1;
        self.open.insert(self.sent);
        self.sent
    }

    pub(crate) fn payload(&self, number: u64) -> String {
        (self.payload_of)(number)
    }

    /// The numbers of the messages without an acknowledgement.
    pub(crate) fn open(&self) -> &BTreeSet<u64> {
        &self.open
    }

    #[track_caller]
    pub(crate) fn acknowledge(&mut self, number: u64, sequence: u64) {
        assert_ne!(sequence, 0, "message {number} got no sequence");
        assert!(self.open.remove(&number), "message {number} is not open");
        let earlier = self.acknowledged.insert(sequence, number);
        assert_eq!(
            earlier, None,
            "message {number} got sequence {sequence} too"
        );
    }

    /// The number of acknowledged messages.
    pub(crate) fn len(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    /// The sequences and payloads that the stream must have after this sequence, in their order.
    pub(crate) fn acknowledged_after(&self, sequence: u64) -> impl Iterator<Item = (u64, String)> {
        let later = self.acknowledged.range(sequence + 1..);
        later.map(|(sequence, number)| (*sequence, self.payload(*number)))
    }
}
