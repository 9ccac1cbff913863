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
use trunkline_jetstream::consumer::read_ack;

/// The observed acks of all migrated streams.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    streams: BTreeMap<String, StreamAcks>,
    /// Number of map entries at the last count, plus those added since.
    entries: usize,
    /// Set once consumers are paused. Retains the acks that must be forwarded verbatim to the new
    /// side.
    pub(crate) keeps_answers: bool,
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
const ANSWER_BYTES_MAX: usize = 512;

impl Acks {
    /// Starts recording the acks of `stream`.
    pub(crate) fn track(&mut self, stream: &str) {
        self.streams.entry(stream.to_owned()).or_default();
    }

    /// Drops the acks of a stream whose sequences may now refer to different messages.
    pub(crate) fn forget(&mut self, stream: &str) {
        let before = self
            .streams
            .insert(stream.to_owned(), StreamAcks::default());
        self.entries = (self.entries).saturating_sub(before.map_or(0, |it| it.entries()));
    }

    pub(crate) fn of(&self, stream: &str) -> Option<&StreamAcks> {
        self.streams.get(stream)
    }

    /// Records a message published to `$JS.ACK.>`. `now` returns the wall-clock time. The result
    /// exists only to allow `?`, and has no meaning.
    pub(crate) fn note(
        &mut self,
        subject: &[u8],
        payload: &[u8],
        now: impl Fn() -> u64,
    ) -> Option<()> {
        let (address, numbers) = read_ack(subject).filter(|_| self.entries < ENTRIES_MAX)?;
        let stream = self.streams.get_mut(str::from_utf8(address.stream).ok()?)?;
        let name = str::from_utf8(address.consumer).ok()?;
        let sequence = numbers.stream_sequence;
        if !stream.0.contains_key(name) {
            let own = stream.0.entry(name.to_owned()).or_default();
            own.since = now();
            own.seen_at = own.since;
            // A consumer's fixed overhead counts as 8 entries.
            self.entries += 8;
        }
        let own = stream.0.get_mut(name)?;
        let is_done = |word: &&[u8]| payload.starts_with(word);
        if self.keeps_answers && !own.is_done(sequence) {
            if [&b"+TERM"[..], b"-NAK", b"+WPI"].iter().any(is_done) {
                let answer = payload[..payload.len().min(ANSWER_BYTES_MAX)].to_vec();
                self.entries += usize::from(own.answers.insert(sequence, answer).is_none());
            } else {
                own.answers.remove(&sequence);
            }
        }
        if payload.is_empty()
            || [&b"+ACK"[..], b"+OK", b"+NXT", b"+TERM"]
                .iter()
                .any(is_done)
        {
            own.finished += u64::from(!own.is_done(sequence));
            let word = own.done.entry(sequence / 64).or_default();
            self.entries += usize::from(*word == 0);
            *word |= 1 << (sequence % 64);
            own.delays.remove(&sequence);
        } else {
            // Any ack after a delayed nak shows that the message was redelivered, so that delay is
            // over.
            own.delays.remove(&sequence);
            let until = now().saturating_add(delay_of(payload.strip_prefix(b"-NAK")?)?);
            let deliveries = numbers.deliveries;
            self.entries += usize::from(
                own.delays
                    .insert(sequence, Delay { until, deliveries })
                    .is_none(),
            );
        }
        Some(())
    }

    /// Takes the acks retained for a consumer since the last call.
    pub(crate) fn take_answers(&mut self, stream: &str, consumer: &str) -> BTreeMap<u64, Vec<u8>> {
        let own = self.streams.get_mut(stream);
        let own = own.and_then(|it| it.0.get_mut(consumer));
        let answers = own.map(|it| std::mem::take(&mut it.answers));
        let answers = answers.unwrap_or_default();
        self.entries = self.entries.saturating_sub(answers.len());
        answers
    }

    /// Drops the acks below the ack floors, and those of consumers that were deleted or reset.
    pub(crate) fn prune(&mut self, stream: &str, consumers: &[ConsumerInfo], now: u64) {
        let Some(stream) = self.streams.get_mut(stream) else {
            return;
        };
        self.entries = self.entries.saturating_sub(stream.entries());
        stream.0.retain(|name, own| {
            let Ok(place) = consumers.binary_search_by(|it| it.name.cmp(name)) else {
                return false;
            };
            let consumer = &consumers[place];
            let before = own.deliveries;
            let floor = consumer.ack_floor.stream_seq;
            own.done = own.done.split_off(&(floor / 64));
            own.delays = own.delays.split_off(&floor);
            own.deliveries = consumer.delivered.consumer_seq;
            // Compare ages rather than timestamps, because the two clocks may differ.
            let age = consumer.ts.nanos().saturating_sub(consumer.created.nanos());
            let age = u64::try_from(age).unwrap_or(0).saturating_add(ANSWER_NANOS);
            let unobserved = now.saturating_sub(std::mem::replace(&mut own.seen_at, now));
            let is_same = own.deliveries == before
                || own.deliveries > before && unobserved <= UNOBSERVED_NANOS_MAX;
            is_same && now.saturating_sub(own.since) <= age
        });
        self.entries += stream.entries();
    }

    /// Merges the acks that another run has seen. If the runs saw different consumers of the same
    /// name, the next [`Acks::prune`] drops the acks of both.
    pub(crate) fn merge(&mut self, stream: &str, other: StreamAcks) {
        let all = self.streams.entry(stream.to_owned()).or_default();
        self.entries = self.entries.saturating_sub(all.entries());
        for (name, mut older) in other.0 {
            let Some(own) = all.0.get_mut(&name) else {
                all.0.insert(name, older);
                continue;
            };
            for (place, word) in older.done {
                *own.done.entry(place).or_default() |= word;
            }
            older.delays.append(&mut own.delays);
            own.delays = older.delays;
            own.since = own.since.min(older.since);
            own.seen_at = own.seen_at.min(older.seen_at);
            own.deliveries = own.deliveries.max(older.deliveries);
        }
        self.entries += all.entries();
    }
}

/// How long a consumer that is delivering may go unobserved before its saved acks are dropped. A
/// reset is undetectable once the consumer's delivery count has caught up again.
const UNOBSERVED_NANOS_MAX: u64 = 600 * 1_000_000_000;
/// Upper bound on the time between a server's response and its use here.
const ANSWER_NANOS: u64 = 100_000_000;

impl StreamAcks {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of messages that this run has seen acked or terminated, summed over all consumers.
    pub(crate) fn finished(&self) -> u64 {
        self.0.values().map(|it| it.finished).sum()
    }

    pub(crate) fn of(&self, consumer: &str) -> Option<&ConsumerAcks> {
        self.0.get(consumer)
    }

    /// Returns a copy whose JSON fits in `bytes_max`, dropping the largest consumers first.
    pub(crate) fn within(&self, bytes_max: usize) -> StreamAcks {
        let mut own = self.clone();
        while serde_json::to_vec(&own).is_ok_and(|json| json.len() > bytes_max)
            && let Some((name, _)) = own.0.iter().max_by_key(|(_, it)| it.entries())
        {
            own.0.remove(&name.clone());
        }
        own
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
fn delay_of(options: &[u8]) -> Option<u64> {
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
        let mut own = Acks::default();
        own.track("S");
        for (sequence, payload) in acks {
            let subject = format!("$JS.ACK.S.c.2.{sequence}.1.1.0");
            own.note(subject.as_bytes(), payload.as_bytes(), || 100 * SECOND);
        }
        own
    }

    fn done(acks: &Acks) -> Vec<u64> {
        let own = acks.of("S").unwrap().of("c");
        (0..300)
            .filter(|it| own.is_some_and(|own| own.is_done(*it)))
            .collect()
    }

    fn consumer(age: u64, deliveries: u64, floor: u64) -> [ConsumerInfo; 1] {
        let mut own = ConsumerInfo {
            created: Time::since_epoch(0),
            ts: Time::since_epoch(age * SECOND),
            name: "c".to_owned(),
            ..ConsumerInfo::default()
        };
        own.delivered.consumer_seq = deliveries;
        own.ack_floor.stream_seq = floor;
        [own]
    }

    #[test]
    fn only_acks_and_terminations_finish_a_message() {
        let all = [
            (1, ""),
            (2, "+ACK"),
            (3, "+TERM why"),
            (4, "+WPI"),
            (5, "-NAK"),
            (6, "-NAK 2s"),
        ];
        let acks = seen(&[&all[..], &[(7, r#"-NAK {"delay":5}"#)]].concat());
        assert_eq!(done(&acks), [1, 2, 3]);
        let own = acks.of("S").unwrap().of("c").unwrap();
        let ends = [5, 6, 7].map(|it| own.delay(it).map(|delay| delay.until));
        assert_eq!(ends, [None, Some(102 * SECOND), Some(100 * SECOND + 5)]);
    }

    #[test]
    fn the_acks_of_an_earlier_consumer_are_forgotten() {
        let mut acks = seen(&[(1, ""), (200, "")]);
        acks.prune("S", &consumer(20, 9, 130), 110 * SECOND);
        assert_eq!(done(&acks), [200]);
        acks.prune("S", &consumer(20, 8, 0), 110 * SECOND);
        assert_eq!((done(&acks), acks.entries), (vec![], 0), "it was reset");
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
        let earlier = seen(&[(1, ""), (70, "")]).of("S").unwrap().within(1000);
        let mut acks = seen(&[(2, "")]);
        acks.merge("S", earlier);
        assert_eq!(done(&acks), [1, 2, 70]);
        assert!(acks.of("S").unwrap().within(10).is_empty());
    }
}
