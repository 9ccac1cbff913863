//! Finds the subject and subscription that dominate an outbox. *Control path*: used when a client
//! is a slow consumer.
//!
//! The result is parsed back out of the outbox's bytes, so deliveries need no bookkeeping.
//!
//! - It first finds the subscription with the most bytes, and then the subject with the most bytes
//!   within that subscription. An inbox subscription may have a thousand messages, each with its
//!   own subject. In that case no subject is reported.
//! - It works on a sample: the first [`MESSAGES_MAX`] messages of [`BATCHES_MAX`] batches. An
//!   outbox may hold a gigabyte, which would take a shard too long to read.
//! - The batch in flight is not sampled, because the runtime owns it.

use super::{Outbox, Outboxes};
use crate::router::SendBatch;
use hashbrown::HashMap;
use std::cmp::Reverse;
use std::collections::hash_map::RandomState;
use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::dialect::Dialect;

/// Maximum number of batches sampled. They are spread evenly over all batches.
const BATCHES_MAX: usize = 64;
/// Maximum number of messages sampled per batch.
const MESSAGES_MAX: usize = 64;
/// A subject is reported if it has at least `1 / DOMINANT_SUBJECT_DIVISOR` of its subscription's
/// bytes.
const DOMINANT_SUBJECT_DIVISOR: usize = 10;

/// The messages that dominate a backlog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BacklogSource {
    /// The subject with the most bytes, as the client sees it. `None` if no subject stands out.
    pub subject: Option<Box<[u8]>>,
    /// The identifier of the subscription.
    pub sid: Box<[u8]>,
    /// The subject's share of the sample, in percent. Without a subject, it equals
    /// `subscription_percent`, the subscription's share.
    pub percent: u8,
    pub subscription_percent: u8,
}

impl Outboxes {
    /// Finds what dominates an outbox. Returns `None` if it holds no message.
    pub fn backlog_source(&self, slot: Slot) -> Option<BacklogSource> {
        let bytes_by_kind = self.slots.get(slot.index())?.sample();
        let total_bytes: usize = bytes_by_kind.values().sum();
        let mut by_subscription: HashMap<&[u8], usize, RandomState> = HashMap::default();
        for (kind, bytes) in &bytes_by_kind {
            *by_subscription.entry(&kind.sid).or_default() += bytes;
        }

        // Break ties by name, so that the result is deterministic.
        let (sid, subscription_bytes) = by_subscription
            .into_iter()
            .max_by_key(|(sid, bytes)| (*bytes, Reverse(*sid)))?;
        let (kind, bytes) = bytes_by_kind
            .iter()
            .filter(|(kind, _)| &*kind.sid == sid)
            .max_by_key(|(kind, bytes)| (**bytes, Reverse(*kind)))?;

        let percent = |part: usize| u8::try_from(part * 100 / total_bytes).unwrap_or(100);
        let mut source = BacklogSource {
            subject: None,
            sid: sid.into(),
            percent: percent(subscription_bytes),
            subscription_percent: percent(subscription_bytes),
        };
        if bytes * DOMINANT_SUBJECT_DIVISOR >= subscription_bytes {
            source.subject = Some(kind.subject.clone());
            source.percent = percent(*bytes);
        }
        Some(source)
    }
}

impl Outbox {
    /// The bytes of each kind of message in a sample of the waiting batches.
    fn sample(&self) -> HashMap<MessageKind, usize, RandomState> {
        let batches: Vec<&SendBatch> = self.full.iter().chain([&self.open]).collect();
        let step = batches.len().div_ceil(BATCHES_MAX);

        // Start with the newest batches, which hold what caused the overflow.
        let mut bytes_by_kind = HashMap::default();
        for batch in batches.iter().rev().step_by(step) {
            let mut reader = Reader::new(batch, self.dialect);
            for (kind, bytes) in std::iter::from_fn(|| reader.next_message()).take(MESSAGES_MAX) {
                *bytes_by_kind.entry(kind).or_default() += bytes;
            }
        }
        bytes_by_kind
    }
}

/// Messages with the same subject for the same subscription.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct MessageKind {
    subject: Box<[u8]>,
    sid: Box<[u8]>,
}

/// Reads the lines of a batch, and skips payloads.
struct Reader<'a> {
    dialect: Dialect,
    slices_reversed: Vec<&'a [u8]>,
    line: Vec<u8>,
}

impl<'a> Reader<'a> {
    fn new(batch: &'a SendBatch, dialect: Dialect) -> Reader<'a> {
        let mut slices_reversed: Vec<&[u8]> = batch.slices(0).collect();
        slices_reversed.reverse();
        Reader {
            dialect,
            slices_reversed,
            line: Vec::new(),
        }
    }

    /// The next message and its size. Skips other protocol lines.
    fn next_message(&mut self) -> Option<(MessageKind, usize)> {
        while self.read_line() {
            let line = std::mem::take(&mut self.line);
            if let Some(delivery) = self.dialect.read_line(&line) {
                let body_len = delivery.size + b"\r\n".len();
                self.skip(body_len);
                let kind = MessageKind {
                    subject: delivery.subject.into(),
                    sid: delivery.sid.into(),
                };
                return Some((kind, line.len() + body_len));
            }
        }
        None
    }

    /// Reads a line with its line feed. Returns whether there was one.
    fn read_line(&mut self) -> bool {
        self.line.clear();
        while let Some(slice) = self.slices_reversed.last_mut() {
            let Some(newline) = memchr::memchr(b'\n', slice) else {
                self.line.extend_from_slice(slice);
                self.slices_reversed.pop();
                continue;
            };
            let (line, rest) = slice.split_at(newline + 1);
            self.line.extend_from_slice(line);
            *slice = rest;
            return true;
        }
        false
    }

    fn skip(&mut self, mut remaining: usize) {
        while let Some(slice) = self.slices_reversed.last_mut() {
            if remaining < slice.len() {
                *slice = &slice[remaining..];
                return;
            }
            remaining -= slice.len();
            self.slices_reversed.pop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::OutboxLimits;
    use super::*;
    use bytes::Bytes;

    const SLOT: Slot = Slot(0);

    fn outboxes() -> Outboxes {
        let mut outboxes = Outboxes::new(OutboxLimits {
            pending: 1 << 30,
            may_stall_publishers: false,
        });
        outboxes.open(SLOT);
        outboxes
    }

    fn deliver(outboxes: &mut Outboxes, head: &str, tail: &str, shared: bool) {
        let shared = shared.then(|| Bytes::from(tail.to_owned()));
        let _ = outboxes.deliver(SLOT, head.as_bytes(), tail.as_bytes(), shared.as_ref(), 0);
    }

    fn backlog_source(subject: &str, sid: &str, percent: u8) -> Option<BacklogSource> {
        filler_of(subject, sid, percent, percent)
    }

    fn filler_of(
        subject: &str,
        sid: &str,
        percent: u8,
        subscription_bytes: u8,
    ) -> Option<BacklogSource> {
        Some(BacklogSource {
            subject: Some(subject.as_bytes().into()),
            sid: sid.as_bytes().into(),
            percent,
            subscription_percent: subscription_bytes,
        })
    }

    #[test]
    fn the_subscription_counts_before_the_subject() {
        let mut outboxes = outboxes();
        for _ in 0..3 {
            deliver(&mut outboxes, "MSG one 1 ", "3\r\nabc\r\n", false);
        }
        // One subscription has more bytes, but fewer of each subject.
        for number in 0..9 {
            deliver(
                &mut outboxes,
                &format!("MSG i.{number} 2 "),
                "2\r\nab\r\n",
                false,
            );
        }
        deliver(&mut outboxes, "MSG i.4 2 ", "2\r\nab\r\n", false);
        // 3 messages of 18 bytes, and 10 of 17.
        assert_eq!(outboxes.backlog_source(SLOT), filler_of("i.4", "2", 15, 75));
    }

    #[test]
    fn no_subject_is_named_where_none_stands_out() {
        let mut outboxes = outboxes();
        deliver(&mut outboxes, "MSG one 1 ", "3\r\nabc\r\n", false);
        for number in 100..130 {
            let head = format!("MSG _INBOX.{number} 2 ");
            deliver(&mut outboxes, &head, "2\r\nab\r\n", false);
        }
        let nothing_stands_out = BacklogSource {
            subject: None,
            sid: (*b"2").into(),
            percent: 97,
            subscription_percent: 97,
        };
        assert_eq!(outboxes.backlog_source(SLOT), Some(nothing_stands_out));
    }

    #[test]
    fn a_subject_that_has_its_subscription_to_itself_is_named_however_little_it_is() {
        let mut outboxes = outboxes();
        for number in 100..140 {
            let head = format!("MSG prices.{number} {number} ");
            deliver(&mut outboxes, &head, "2\r\nab\r\n", false);
        }
        assert_eq!(
            outboxes.backlog_source(SLOT),
            backlog_source("prices.100", "100", 2)
        );
    }

    #[test]
    fn whoever_has_most_bytes_fills_it() {
        let mut outboxes = outboxes();
        assert_eq!(outboxes.backlog_source(SLOT), None, "nothing waits");
        outboxes.write(SLOT, |into| into.extend_from_slice(b"PING\r\n+OK\r\n"));
        assert_eq!(outboxes.backlog_source(SLOT), None, "no message waits");
        // Payloads that look like messages do not count as messages.
        deliver(
            &mut outboxes,
            "MSG a 1 ",
            "reply 12\r\nMSG b 2 99\r\n\r\n",
            false,
        );
        assert_eq!(outboxes.backlog_source(SLOT), backlog_source("a", "1", 100));
        for _ in 0..3 {
            deliver(&mut outboxes, "MSG b 2 ", "2\r\nhi\r\n", false);
        }
        // 32 bytes of `a`, 45 of `b`, 17 of `b` for another subscription.
        deliver(&mut outboxes, "HMSG b 9 ", "0 1\r\nx\r\n", true);
        assert_eq!(outboxes.backlog_source(SLOT), backlog_source("b", "2", 47));
        let large = format!("{}\r\n{}\r\n", 100_000, "x".repeat(100_000));
        deliver(&mut outboxes, "MSG c 3 ", &large, true);
        deliver(&mut outboxes, "MSG d 4 ", "0\r\n\r\n", false);
        assert_eq!(outboxes.backlog_source(SLOT), backlog_source("c", "3", 99));
    }

    #[test]
    fn of_many_batches_some_are_checked() {
        let mut outboxes = outboxes();
        let small = format!("1000\r\n{}\r\n", "x".repeat(1000));
        for number in 0..100_000 {
            let head = if number % 10 == 0 {
                "MSG few 1 "
            } else {
                "MSG most 2 "
            };
            deliver(&mut outboxes, head, &small, false);
        }
        let batches = outboxes.backlog(SLOT).0;
        assert!(batches > 10 * BATCHES_MAX);
        let backlog_source = outboxes.backlog_source(SLOT).expect("messages wait");
        assert_eq!(backlog_source.subject.as_deref(), Some(&b"most"[..]));
        assert_eq!(*backlog_source.sid, *b"2");
        assert!(
            (85..=95).contains(&backlog_source.percent),
            "{backlog_source:?}"
        );
    }
}
