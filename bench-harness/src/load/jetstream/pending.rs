//! Tracks one connection's JetStream publishes that are waiting for a response. *Hot path.*
//!
//! An ack does not echo the payload, so a message's timestamps are kept here until the ack arrives.
//! The number at the end of the reply subject identifies the message. Redis responds in order
//! instead.
//!
//! A message that times out leaves the window, but its response is still accepted. So a slow server
//! shows up in the latencies, and only a message that never gets a response counts as unanswered.

use super::audit::ack_hash;
use super::pub_ack::{PubAck, is_from_stream};
use crate::load::counters::Counters;
use crate::record::Verdict;
use crate::scenario::subjects::SubjectNames;
use crate::scenario::{JetStream, Scenario, Work};
use crate::sequence_set::SequenceSet;
use crate::stamp::Stamp;
use crate::wire::resp_streams::id_as_number;
use crate::wire::{Message, decimal};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::mem;

#[derive(Debug)]
pub(in crate::load) struct PendingPublishes {
    publisher: u16,
    publishers: u32,
    work: Work,
    streams: u32,
    classes: u32,
    window: u64,
    /// The reply subject: a fixed prefix and a number.
    reply: Vec<u8>,
    prefix_len: usize,
    /// The number of the oldest message in `entries`.
    first_number: u64,
    /// The in-flight messages, by number. An entry is `None` once answered.
    entries: VecDeque<Option<InFlightPublish>>,
    in_flight: u64,
    /// Messages that have timed out, by their numbers.
    expired: BTreeMap<u64, InFlightPublish>,
    is_verified: bool,
    is_replicated: bool,
    acks: AckSummary,
}

/// A message that is waiting for its response.
#[derive(Debug, Clone, Copy)]
pub(in crate::load) struct InFlightPublish {
    pub(in crate::load) subject: u32,
    /// The position among this publisher's messages to this subject's class (a group of subjects
    /// whose messages are numbered consecutively).
    pub(in crate::load) sequence: u32,
    pub(in crate::load) payload_bytes: u32,
    pub(in crate::load) intended_ns: u64,
    pub(in crate::load) written_ns: u64,
}

/// A summary of the server's responses to one publisher.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::load) struct AckSummary {
    pub(in crate::load) verdict: Verdict,
    /// A checksum for the audit: the wrapping sum of the [`ack_hash`]s of all acknowledged
    /// messages.
    pub(in crate::load) bonds: u64,
    /// The last acknowledged put of each key of this publisher.
    pub(in crate::load) last: Vec<Option<Put>>,
    /// By subject class, the messages that were rejected or never answered. They may still be
    /// stored, because a cluster can fail after accepting a message.
    pub(in crate::load) unconfirmed: BTreeMap<u32, SequenceSet>,
    /// By class of subjects, the messages that were acknowledged after their timeout. They must be
    /// stored, but later messages may have overtaken them.
    pub(in crate::load) overdue: BTreeMap<u32, SequenceSet>,
    /// The reason given for the first rejected message.
    pub(in crate::load) refusal: Option<String>,
}

/// An acknowledged put.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::load) struct Put {
    /// The publisher's own sequence.
    pub(in crate::load) sequence: u32,
    /// The sequence in the bucket.
    pub(in crate::load) revision: u64,
}

impl PendingPublishes {
    pub(in crate::load) fn new(
        publisher: u16,
        scenario: &Scenario,
        jetstream: &JetStream,
        inbox: String,
    ) -> PendingPublishes {
        let keys = match jetstream.work {
            Work::Put => scenario.subjects.count.div_ceil(scenario.publishers),
            _ => 0,
        };
        PendingPublishes {
            publisher,
            publishers: scenario.publishers,
            work: jetstream.work,
            streams: jetstream.streams,
            classes: jetstream.classes(),
            window: u64::from(jetstream.window),
            prefix_len: inbox.len(),
            reply: inbox.into_bytes(),
            first_number: 0,
            entries: VecDeque::new(),
            in_flight: 0,
            expired: BTreeMap::new(),
            is_verified: scenario.verify,
            is_replicated: jetstream.replicas > 1,
            acks: AckSummary {
                last: vec![None; keys as usize],
                ..AckSummary::default()
            },
        }
    }

    /// Returns the number of free slots in the window.
    pub(in crate::load) fn free_slots(&self) -> u64 {
        self.window.saturating_sub(self.in_flight)
    }

    /// Returns the reply subject for the next message. The caller must then call
    /// [`push`](Self::push).
    #[inline]
    pub(in crate::load) fn next_reply(&mut self) -> &[u8] {
        self.reply.truncate(self.prefix_len);
        let number = self.first_number + self.entries.len() as u64;
        decimal::write(&mut self.reply, number);
        &self.reply
    }

    #[inline]
    pub(in crate::load) fn push(&mut self, publish: InFlightPublish) {
        self.entries.push_back(Some(publish));
        self.in_flight += 1;
    }

    pub(in crate::load) fn handle_reply(
        &mut self,
        message: &Message<'_>,
        names: &SubjectNames,
        now_ns: u64,
        counters: &mut Counters,
    ) {
        let Some(publish) = self.take_by_subject(message.subject) else {
            return;
        };
        if message.is_no_responders {
            return self.reject(&publish, || "no responders".to_owned(), now_ns, counters);
        }
        if self.work != Work::Get {
            let ack = PubAck::parse(message.payload);
            let stream = &names.stream_of(publish.subject).stream;
            if matches!(ack, PubAck::Stored { .. }) && !is_from_stream(message.payload, stream) {
                self.acks.verdict.unexpected += 1;
            }
            return self.handle_ack(ack, &publish, now_ns, counters);
        }
        match parse_status(message.header) {
            None => {
                self.count_success(&publish, message.payload.len(), now_ns, counters);
                if self.is_verified {
                    self.check_value(message.payload, publish.subject);
                }
            }
            // Every key was put before the run, so a 404 is a loss.
            Some(status) if status.starts_with(b"404") => {
                counters.record_rejection(now_ns);
                self.acks.verdict.lost += 1;
            }
            Some(status) => {
                let reason = || String::from_utf8_lossy(status).into_owned();
                self.reject(&publish, reason, now_ns, counters);
            }
        }
    }

    /// Times out the messages that were written before the given time. Returns how many timed out.
    pub(in crate::load) fn expire(&mut self, written_before_ns: u64) -> u64 {
        let in_flight_before = self.in_flight;
        while let Some(oldest) = self.entries.front()
            && oldest.is_none_or(|publish| publish.written_ns < written_before_ns)
        {
            if let Some(publish) = self.entries.pop_front().flatten() {
                self.expired.insert(self.first_number, publish);
                self.in_flight -= 1;
            }
            self.first_number += 1;
        }
        in_flight_before - self.in_flight
    }

    /// Handles an entry id from Redis, which belongs to the oldest unanswered message.
    pub(in crate::load) fn handle_redis_id(
        &mut self,
        id: &[u8],
        now_ns: u64,
        counters: &mut Counters,
    ) {
        let oldest = self
            .expired
            .keys()
            .next()
            .copied()
            .unwrap_or(self.first_number);
        let Some(publish) = self.take(oldest) else {
            self.acks.verdict.unexpected += 1;
            return;
        };
        let ack = match id_as_number(id) {
            Some(sequence) => PubAck::Stored {
                sequence,
                is_duplicate: false,
            },
            None => PubAck::Rejected(String::from_utf8_lossy(id).into_owned()),
        };
        self.handle_ack(ack, &publish, now_ns, counters);
    }

    /// Checks that `key` has the value that was put before the run.
    fn check_value(&mut self, payload: &[u8], key: u32) {
        let verdict = &mut self.acks.verdict;
        match Stamp::read(payload) {
            // The server found no value.
            Err(_) if payload.is_empty() => verdict.lost += 1,
            Err(_) => verdict.damaged += 1,
            Ok(stamp) => {
                let found = (u32::from(stamp.publisher), stamp.sequence);
                // Prefilled values carry the publisher id after the last real one, and the key's
                // index within its bucket.
                let is_expected = found == (self.publishers, key / self.streams);
                verdict.unexpected += u64::from(!is_expected);
            }
        }
    }

    #[inline]
    fn handle_ack(
        &mut self,
        ack: PubAck,
        publish: &InFlightPublish,
        now_ns: u64,
        counters: &mut Counters,
    ) {
        let stream_seq = match ack {
            PubAck::Stored {
                sequence,
                is_duplicate,
            } => {
                // No two of our messages have the same id, so a duplicate flag is an error.
                self.acks.verdict.unexpected += u64::from(is_duplicate);
                sequence
            }
            PubAck::Rejected(reason) => return self.reject(publish, || reason, now_ns, counters),
        };
        self.count_success(publish, publish.payload_bytes as usize, now_ns, counters);
        let stream = publish.subject % self.streams;
        let ack_hash = ack_hash(stream, stream_seq, self.publisher, publish.sequence);
        self.acks.bonds = self.acks.bonds.wrapping_add(ack_hash);
        if self.work == Work::Put {
            let sequence = publish.sequence;
            let last = &mut self.acks.last[(publish.subject / self.publishers) as usize];
            if last.is_none_or(|last| last.sequence < sequence) {
                *last = Some(Put {
                    sequence,
                    revision: stream_seq,
                });
            }
        }
    }

    #[inline]
    fn count_success(
        &self,
        publish: &InFlightPublish,
        payload_bytes: usize,
        now_ns: u64,
        counters: &mut Counters,
    ) {
        counters.counts.acknowledged += 1;
        // If there are subscribers, they count the deliveries and their latencies instead.
        if self.work.is_request_reply() {
            counters.record_delivery(payload_bytes, now_ns);
            counters.record_latency(
                now_ns.saturating_sub(publish.intended_ns),
                now_ns.saturating_sub(publish.written_ns),
            );
        }
    }

    #[cold]
    fn reject(
        &mut self,
        publish: &InFlightPublish,
        reason: impl FnOnce() -> String,
        now_ns: u64,
        counters: &mut Counters,
    ) {
        counters.record_rejection(now_ns);
        self.acks.verdict.unanswered += 1;
        self.acks.refusal.get_or_insert_with(reason);
        self.mark_unconfirmed(publish);
    }

    fn mark_unconfirmed(&mut self, publish: &InFlightPublish) {
        let class = publish.subject % self.classes;
        if let Some(overdue) = self.acks.overdue.get_mut(&class) {
            overdue.remove(publish.sequence);
        }
        let unconfirmed = self.acks.unconfirmed.entry(class).or_default();
        unconfirmed.insert(publish.sequence);
    }

    /// Removes and returns the message that a response with this subject belongs to. A second
    /// response counts as a duplicate.
    #[inline]
    fn take_by_subject(&mut self, subject: &[u8]) -> Option<InFlightPublish> {
        let digits = subject.get(self.prefix_len..).unwrap_or_default();
        let Some(number) = decimal::parse(digits) else {
            self.acks.verdict.unexpected += 1;
            return None;
        };
        let publish = self.take(number);
        if publish.is_none() && self.is_replicated {
            // Both the old and the new leader may respond. The audit detects messages that were
            // stored twice.
            self.acks.verdict.uncertain += 1;
        } else if publish.is_none() {
            self.acks.verdict.duplicated += 1;
        }
        publish
    }

    /// Removes the unanswered message with this number.
    #[inline]
    fn take(&mut self, number: u64) -> Option<InFlightPublish> {
        let Some(offset) = number.checked_sub(self.first_number) else {
            let publish = self.expired.remove(&number)?;
            let overdue = self.acks.overdue.entry(publish.subject % self.classes);
            overdue.or_default().insert(publish.sequence);
            return Some(publish);
        };
        let publish = self
            .entries
            .get_mut(usize::try_from(offset).ok()?)?
            .take()?;
        self.in_flight -= 1;
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.first_number += 1;
        }
        Some(publish)
    }

    /// Returns the final summary. `is_complete` means that the server had time to respond to every
    /// message.
    pub(in crate::load) fn finish(mut self, is_complete: bool) -> AckSummary {
        self.expire(u64::MAX);
        for publish in mem::take(&mut self.expired).values() {
            self.acks.verdict.unanswered += u64::from(is_complete);
            self.mark_unconfirmed(publish);
        }
        self.acks
    }
}

/// The status code and its description, if the headers start with one.
fn parse_status(header: &[u8]) -> Option<&[u8]> {
    let status = header.strip_prefix(b"NATS/1.0 ")?;
    status.split(|byte| *byte == b'\r').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asks(count: u32) -> PendingPublishes {
        asks_for(count, Work::Publish)
    }

    fn asks_for(count: u32, work: Work) -> PendingPublishes {
        let jetstream = JetStream {
            work,
            ..JetStream::default()
        };
        let inbox = "_INBOX.a.3.".to_owned();
        let mut asks = PendingPublishes::new(3, &Scenario::default(), &jetstream, inbox);
        for sequence in 0..count {
            assert_eq!(
                asks.next_reply(),
                format!("_INBOX.a.3.{sequence}").as_bytes()
            );
            asks.push(InFlightPublish {
                subject: 0,
                sequence,
                payload_bytes: 128,
                intended_ns: 0,
                written_ns: 0,
            });
        }
        asks
    }

    fn ack(asks: &mut PendingPublishes, subject: &str, payload: &str) -> Counters {
        let message = Message {
            subscription: Some(1),
            subject: subject.as_bytes(),
            reply: None,
            header: &[],
            payload: payload.as_bytes(),
            is_no_responders: payload.is_empty(),
        };
        let mut counters = Counters::new(true);
        let scenario = Scenario {
            jetstream: Some(JetStream::default()),
            ..Scenario::default()
        };
        asks.handle_reply(
            &message,
            &SubjectNames::new(&scenario, "a"),
            5,
            &mut counters,
        );
        counters
    }

    const STORED: &str = r#"{"stream":"BENCH_a_0","seq":1}"#;

    fn verdict(asks: PendingPublishes) -> Verdict {
        asks.finish(true).verdict
    }

    #[test]
    fn each_message_has_one_answer_in_any_order() {
        let mut asks = asks(3);
        for number in [1, 0, 2] {
            ack(&mut asks, &format!("_INBOX.a.3.{number}"), STORED);
        }
        assert!(asks.entries.is_empty());
        assert_eq!(verdict(asks), Verdict::default());
    }

    #[test]
    fn missing_and_repeated_answers_are_counted() {
        let mut asks = asks(4);
        ack(&mut asks, "_INBOX.a.3.0", STORED);
        ack(&mut asks, "_INBOX.a.3.0", STORED);
        ack(&mut asks, "_INBOX.a.3.1", "");
        let rejected = r#"{"error":{"description":"full"},"seq":0}"#;
        ack(&mut asks, "_INBOX.a.3.2", rejected);
        let acks = asks.finish(true);
        let expected = Verdict {
            duplicated: 1,
            unanswered: 3,
            ..Verdict::default()
        };
        assert_eq!(acks.verdict, expected);
        assert_eq!(acks.refusal.as_deref(), Some("no responders"));
    }

    #[test]
    fn an_error_reply_is_neither_stored_nor_timed() {
        let mut asks = asks(1);
        let rejected = r#"{"error":{"description":"full"},"stream":"S","seq":7}"#;
        let mut counters = ack(&mut asks, "_INBOX.a.3.0", rejected);
        let rejected = crate::timeline::Counts {
            rejected: 1,
            ..Default::default()
        };
        assert_eq!(counters.counts, rejected);
        assert!(counters.take_slice().latency.is_none());
        assert!(asks.finish(true).unconfirmed[&0].contains(0));
    }

    #[test]
    fn a_timeout_frees_the_window_and_a_late_ack_still_counts() {
        let mut asks = asks(2);
        assert_eq!((asks.expire(0), asks.free_slots()), (0, 0));
        assert_eq!((asks.expire(1), asks.free_slots()), (2, 1));
        let counts = ack(&mut asks, "_INBOX.a.3.1", STORED).counts;
        assert_eq!(counts.acknowledged, 1);
        let acks = asks.finish(true);
        assert_eq!(acks.verdict.unanswered, 1);
        assert_eq!(Vec::from_iter(acks.unconfirmed[&0].iter()), [0]);
        assert_eq!(Vec::from_iter(acks.overdue[&0].iter()), [1]);
    }

    #[test]
    fn a_value_must_be_that_of_its_key() {
        let value = |publisher, sequence| {
            let mut payload = vec![b'x'; 16];
            let stamp = Stamp {
                publisher,
                sequence,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);
            payload
        };
        let found = |payload: &[u8]| {
            let mut asks = asks_for(1, Work::Get);
            asks.check_value(payload, 0);
            asks.acks.verdict
        };
        assert_eq!(found(&value(1, 0)), Verdict::default());
        assert_eq!(found(&value(1, 1)).unexpected, 1);
        assert_eq!(found(b"").lost, 1);
        assert_eq!(found(b"something else").damaged, 1);
    }

    #[test]
    fn an_ack_counts_the_stored_payload_and_a_get_its_value() {
        let counted = |work, payload| {
            ack(&mut asks_for(1, work), "_INBOX.a.3.0", payload)
                .counts
                .delivered_bytes
        };
        assert_eq!(counted(Work::Publish, STORED), 128);
        assert_eq!(counted(Work::Put, STORED), 128);
        assert_eq!(counted(Work::Get, "value"), 5);
    }

    #[test]
    fn the_window_limits_open_messages() {
        let mut asks = asks(1);
        assert_eq!(asks.free_slots(), 0);
        ack(&mut asks, "_INBOX.a.3.0", STORED);
        assert_eq!(asks.free_slots(), 1);
    }

    #[test]
    fn an_ack_must_name_the_stream_of_its_message() {
        for (payload, unexpected) in [
            (STORED, 0),
            (r#"{"seq": 1, "stream": "BENCH_a_0"}"#, 0),
            (r#"{"stream":"BENCH_a_1","seq":1}"#, 1),
            (r#"{"stream":"BENCH_a_01","seq":1}"#, 1),
            (r#"{"seq":1}"#, 1),
        ] {
            let mut asks = asks(1);
            ack(&mut asks, "_INBOX.a.3.0", payload);
            assert_eq!(verdict(asks).unexpected, unexpected, "{payload}");
        }
    }
}
