//! Tracks the acks that workers send to the old side (the servers that are being migrated from).
//! *Hot path* of a migration.
//!
//! Consumer info reports how many messages are pending, but not which ones. The acks fill that gap.
//!
//! Invariant: forgetting an ack is safe, because its message is merely redelivered. Keeping an ack
//! from an earlier consumer of the same name is not.

use crate::client::ConsumerInfo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trunkline_configuration::config::duration::parse_duration;
use trunkline_jetstream::consumer::parse_ack;

/// The observed acks of all migrated streams.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    streams: BTreeMap<String, StreamAcks>,
    /// Number of map entries at the last count, plus those added since.
    entry_count: usize,
    /// Set once consumers are paused. Retains the acks that must be forwarded verbatim to the new
    /// side.
    pub(crate) retains_payloads: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StreamAcks(BTreeMap<String, ConsumerAcks>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConsumerAcks {
    /// A sparse bitmap of acked or terminated sequences, keyed by `sequence / 64`.
    done: BTreeMap<u64, u64>,
    delays: BTreeMap<u64, Delay>,
    /// Wall-clock time of the first ack.
    since: u64,
    /// The consumer sequence at the last observation.
    deliveries: u64,
    /// Wall-clock time of the last observation, initially [`ConsumerAcks::since`].
    seen_at: u64,
    /// The payload of the last termination, nak or progress ack of each sequence.
    #[serde(skip)]
    answers: BTreeMap<u64, Vec<u8>>,
    /// Number of messages that this run has seen acked or terminated.
    #[serde(skip)]
    finished: u64,
}

/// A nak with a delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Delay {
    /// In nanoseconds since the Unix epoch.
    pub(super) until: u64,
    pub(super) deliveries: u64,
}

/// Limits the tracked entries to about 40 MiB. Further acks are dropped.
const ENTRIES_MAX: usize = 1 << 20;
/// Retained ack payloads, such as a termination reason, are truncated to this length.
const PAYLOAD_BYTES_MAX: usize = 512;

impl Acks {
    /// Starts recording the acks of `stream`.
    pub(crate) fn track(&mut self, stream: &str) {
        self.streams.entry(stream.to_owned()).or_default();
    }

    /// Drops the acks of a stream whose sequences may now refer to different messages.
    pub(crate) fn forget(&mut self, stream: &str) {
        let fresh = StreamAcks::default();
        if let Some(previous) = self.streams.insert(stream.to_owned(), fresh) {
            self.entry_count = self.entry_count.saturating_sub(previous.entries());
        }
    }

    pub(crate) fn get(&self, stream: &str) -> Option<&StreamAcks> {
        self.streams.get(stream)
    }

    /// Records a message published to `$JS.ACK.>`. `now` returns the wall-clock time. The result
    /// exists only to allow `?`, and has no meaning.
    pub(crate) fn record(
        &mut self,
        subject: &[u8],
        payload: &[u8],
        now: impl Fn() -> u64,
    ) -> Option<()> {
        if self.entry_count >= ENTRIES_MAX {
            return None;
        }

        let (address, numbers) = parse_ack(subject)?;
        let stream = self.streams.get_mut(str::from_utf8(address.stream).ok()?)?;
        let name = str::from_utf8(address.consumer).ok()?;
        let sequence = numbers.stream_sequence;
        if !stream.0.contains_key(name) {
            let consumer_acks = stream.0.entry(name.to_owned()).or_default();
            consumer_acks.since = now();
            consumer_acks.seen_at = consumer_acks.since;
            // A consumer's fixed overhead counts as 8 entries.
            self.entry_count += 8;
        }
        let consumer_acks = stream.0.get_mut(name)?;

        let starts_with = |word: &&[u8]| payload.starts_with(word);
        if self.retains_payloads && !consumer_acks.is_done(sequence) {
            if [&b"+TERM"[..], b"-NAK", b"+WPI"].iter().any(starts_with) {
                let ack_payload = payload[..payload.len().min(PAYLOAD_BYTES_MAX)].to_vec();
                let replaced = consumer_acks.answers.insert(sequence, ack_payload);
                self.entry_count += usize::from(replaced.is_none());
            } else {
                consumer_acks.answers.remove(&sequence);
            }
        }

        if payload.is_empty()
            || [&b"+ACK"[..], b"+OK", b"+NXT", b"+TERM"]
                .iter()
                .any(starts_with)
        {
            consumer_acks.finished += u64::from(!consumer_acks.is_done(sequence));
            let word = consumer_acks.done.entry(sequence / 64).or_default();
            self.entry_count += usize::from(*word == 0);
            *word |= 1 << (sequence % 64);
            consumer_acks.delays.remove(&sequence);
        } else {
            // Any ack after a delayed nak shows that the message was redelivered, so that delay is
            // over.
            consumer_acks.delays.remove(&sequence);
            let until = now().saturating_add(parse_delay(payload.strip_prefix(b"-NAK")?)?);
            let deliveries = numbers.deliveries;
            let delay = Delay { until, deliveries };
            consumer_acks.delays.insert(sequence, delay);
            self.entry_count += 1;
        }
        Some(())
    }

    /// Takes the acks retained for a consumer since the last call.
    pub(crate) fn take_payloads(&mut self, stream: &str, consumer: &str) -> BTreeMap<u64, Vec<u8>> {
        let consumer_acks = self.streams.get_mut(stream);
        let consumer_acks = consumer_acks.and_then(|stream| stream.0.get_mut(consumer));
        let payloads = consumer_acks.map(|acks| std::mem::take(&mut acks.answers));
        let payloads = payloads.unwrap_or_default();
        self.entry_count = self.entry_count.saturating_sub(payloads.len());
        payloads
    }

    /// Drops the acks below the ack floors, and those of consumers that were deleted or reset.
    pub(crate) fn prune(&mut self, stream: &str, consumers: &[ConsumerInfo], now: u64) {
        let Some(stream) = self.streams.get_mut(stream) else {
            return;
        };
        self.entry_count = self.entry_count.saturating_sub(stream.entries());
        stream.0.retain(|name, consumer_acks| {
            let Ok(index) = consumers.binary_search_by(|consumer| consumer.name.cmp(name)) else {
                return false;
            };
            let consumer = &consumers[index];
            let previous_deliveries = consumer_acks.deliveries;
            let floor = consumer.ack_floor.stream_seq;
            consumer_acks.done = consumer_acks.done.split_off(&(floor / 64));
            consumer_acks.delays = consumer_acks.delays.split_off(&floor);
            consumer_acks.deliveries = consumer.delivered.consumer_seq;

            // Compare ages rather than timestamps, because the two clocks may differ.
            let age = consumer.ts.nanos().saturating_sub(consumer.created.nanos());
            let age = u64::try_from(age)
                .unwrap_or(0)
                .saturating_add(RESPONSE_LATENCY_NANOS);
            let unobserved = now.saturating_sub(std::mem::replace(&mut consumer_acks.seen_at, now));
            let is_same_consumer = consumer_acks.deliveries == previous_deliveries
                || consumer_acks.deliveries > previous_deliveries
                    && unobserved <= UNOBSERVED_NANOS_MAX;
            is_same_consumer && now.saturating_sub(consumer_acks.since) <= age
        });
        self.entry_count += stream.entries();
    }

    /// Merges the acks that another run has seen. If the runs saw different consumers of the same
    /// name, the next [`Acks::prune`] drops the acks of both.
    pub(crate) fn merge(&mut self, stream: &str, other: StreamAcks) {
        let stream_acks = self.streams.entry(stream.to_owned()).or_default();
        self.entry_count = self.entry_count.saturating_sub(stream_acks.entries());
        for (name, mut older) in other.0 {
            let Some(consumer_acks) = stream_acks.0.get_mut(&name) else {
                stream_acks.0.insert(name, older);
                continue;
            };
            for (index, word) in older.done {
                *consumer_acks.done.entry(index).or_default() |= word;
            }
            older.delays.append(&mut consumer_acks.delays);
            consumer_acks.delays = older.delays;
            consumer_acks.since = consumer_acks.since.min(older.since);
            consumer_acks.seen_at = consumer_acks.seen_at.min(older.seen_at);
            consumer_acks.deliveries = consumer_acks.deliveries.max(older.deliveries);
        }
        self.entry_count += stream_acks.entries();
    }
}

/// How long a consumer that is delivering may go unobserved before its saved acks are dropped. A
/// reset is undetectable once the consumer's delivery count has caught up again.
const UNOBSERVED_NANOS_MAX: u64 = 600 * 1_000_000_000;
/// Upper bound on the time between a server's response and its use here.
const RESPONSE_LATENCY_NANOS: u64 = 100_000_000;

impl StreamAcks {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of messages that this run has seen acked or terminated, summed over all consumers.
    pub(crate) fn finished_count(&self) -> u64 {
        self.0.values().map(|acks| acks.finished).sum()
    }

    pub(crate) fn get(&self, consumer: &str) -> Option<&ConsumerAcks> {
        self.0.get(consumer)
    }

    /// Returns a copy whose JSON fits in `bytes_max`, dropping the largest consumers first.
    pub(crate) fn truncated_to(&self, bytes_max: usize) -> StreamAcks {
        let mut trimmed = self.clone();
        while serde_json::to_vec(&trimmed).is_ok_and(|json| json.len() > bytes_max)
            && let Some((name, _)) = trimmed.0.iter().max_by_key(|(_, acks)| acks.entries())
        {
            trimmed.0.remove(&name.clone());
        }
        trimmed
    }

    fn entries(&self) -> usize {
        self.0.values().map(ConsumerAcks::entries).sum()
    }
}

impl ConsumerAcks {
    pub(crate) fn is_done(&self, sequence: u64) -> bool {
        (self.done.get(&(sequence / 64))).is_some_and(|word| word & 1 << (sequence % 64) != 0)
    }

    pub(super) fn delay(&self, sequence: u64) -> Option<Delay> {
        self.delays.get(&sequence).copied()
    }

    fn entries(&self) -> usize {
        8 + self.done.len() + self.delays.len() + self.answers.len()
    }
}

/// Parses the delay that follows `-NAK`, in nanoseconds.
fn parse_delay(options: &[u8]) -> Option<u64> {
    let text = str::from_utf8(options).ok()?.trim();
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(options) => options["delay"].as_u64(),
        Err(_) => u64::try_from(parse_duration(text)?.as_nanos()).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_api::json::Time;

    const SECOND: u64 = 1_000_000_000;

    fn seen(acks: &[(u64, &str)]) -> Acks {
        let mut consumer_acks = Acks::default();
        consumer_acks.track("S");
        for (sequence, payload) in acks {
            let subject = format!("$JS.ACK.S.c.2.{sequence}.1.1.0");
            consumer_acks.record(subject.as_bytes(), payload.as_bytes(), || 100 * SECOND);
        }
        consumer_acks
    }

    fn done(acks: &Acks) -> Vec<u64> {
        let consumer_acks = acks.get("S").unwrap().get("c");
        (0..300)
            .filter(|it| consumer_acks.is_some_and(|consumer_acks| consumer_acks.is_done(*it)))
            .collect()
    }

    fn consumer(age: u64, deliveries: u64, floor: u64) -> [ConsumerInfo; 1] {
        let mut consumer_acks = ConsumerInfo {
            created: Time::since_epoch(0),
            ts: Time::since_epoch(age * SECOND),
            name: "c".to_owned(),
            ..ConsumerInfo::default()
        };
        consumer_acks.delivered.consumer_seq = deliveries;
        consumer_acks.ack_floor.stream_seq = floor;
        [consumer_acks]
    }

    #[test]
    fn only_acks_and_terminations_finish_a_message() {
        let stream_acks = [
            (1, ""),
            (2, "+ACK"),
            (3, "+TERM why"),
            (4, "+WPI"),
            (5, "-NAK"),
            (6, "-NAK 2s"),
        ];
        let acks = seen(&[&stream_acks[..], &[(7, r#"-NAK {"delay":5}"#)]].concat());
        assert_eq!(done(&acks), [1, 2, 3]);
        let consumer_acks = acks.get("S").unwrap().get("c").unwrap();
        let ends = [5, 6, 7].map(|it| consumer_acks.delay(it).map(|delay| delay.until));
        assert_eq!(ends, [None, Some(102 * SECOND), Some(100 * SECOND + 5)]);
    }

    #[test]
    fn the_acks_of_an_earlier_consumer_are_forgotten() {
        let mut acks = seen(&[(1, ""), (200, "")]);
        acks.prune("S", &consumer(20, 9, 130), 110 * SECOND);
        assert_eq!(done(&acks), [200]);
        acks.prune("S", &consumer(20, 8, 0), 110 * SECOND);
        assert_eq!((done(&acks), acks.entry_count), (vec![], 0), "it was reset");
        let mut acks = seen(&[(200, "")]);
        acks.prune("S", &consumer(5, 9, 0), 110 * SECOND);
        assert_eq!(done(&acks), [0; 0], "it is younger than the ack");
    }

    #[test]
    fn saved_acks_are_forgotten_if_their_consumer_went_on_unobserved() {
        let mut acks = seen(&[(200, "")]);
        acks.prune("S", &consumer(20, 9, 0), 110 * SECOND);
        acks.prune("S", &consumer(9000, 9, 0), 5000 * SECOND);
        assert_eq!(done(&acks), [200]);
        acks.prune("S", &consumer(20_000, 10, 0), 9000 * SECOND);
        assert_eq!(done(&acks), [0; 0]);
    }

    #[test]
    fn the_acks_of_two_runs_add_up() {
        let earlier = seen(&[(1, ""), (70, "")])
            .get("S")
            .unwrap()
            .truncated_to(1000);
        let mut acks = seen(&[(2, "")]);
        acks.merge("S", earlier);
        assert_eq!(done(&acks), [1, 2, 70]);
        assert!(acks.get("S").unwrap().truncated_to(10).is_empty());
    }
}
