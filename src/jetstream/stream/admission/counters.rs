//! Message counters: each message adds to the previous value of its subject. *Hot path.*
//!
//! The value is the payload of the subject's last message. If that has to be read from a file, all
//! publishes to the stream are queued in order until the read completes.

use super::batches::Batch;
use super::{AdmissionContext, NotAccepted};
use crate::errors::{self, ApiError};
use crate::json::{self, UnknownFields};
use crate::stream::Publication;
use crate::stream::headers::{HeaderName, PublishHeaders, header_value};
use crate::stream::scan::NeedsRead;
use serde::Deserialize;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use trunkline_base::budget::cost;
use trunkline_log::{Log, Lookup, Sequence};
use trunkline_protocols::protocol::headers;

/// The counter values loaded for the current message or batch. They are keyed by the sequence of
/// the message that holds them, and are copied here because the cache may evict one while the next
/// is being read.
#[derive(Debug, Default)]
pub(in crate::stream) struct Counters {
    /// `None` means that the counter is corrupt.
    values: BTreeMap<Sequence, Option<BigInt>>,
    /// The [`SOURCES_HEADER`] header of each loaded message that has one.
    sources: BTreeMap<Sequence, Vec<u8>>,
    /// The total size of the loaded payloads and source headers.
    bytes: usize,
}

/// The header of a counter that aggregates the counters of other streams. It holds the last value
/// of each of those counters, by stream and subject.
pub(super) const SOURCES_HEADER: &str = "Nats-Counter-Sources";

/// The payload of a counter.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Counter {
    val: String,
}

/// An arbitrary-precision integer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BigInt {
    is_negative: bool,
    /// Decimal digits, least significant first, without leading zeros. Empty for zero.
    digits: Vec<u8>,
}

/// Maximum size of the counter values that one atomic batch loads, and of the values that it
/// produces. A batch cannot be interrupted, and this many bytes take about 10 ms.
pub(super) const MAX_BATCH_COUNTER_BYTES: usize = 2 << 20;

impl BigInt {
    pub(super) fn parse(text: &[u8]) -> Option<BigInt> {
        let (is_negative, digits) = match text {
            [b'-', digits @ ..] => (true, digits),
            [b'+', digits @ ..] | digits => (false, digits),
        };
        if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let digits = digits.iter().rev().map(|digit| digit - b'0').collect();
        Some(BigInt::new(is_negative, digits))
    }

    fn new(is_negative: bool, mut digits: Vec<u8>) -> BigInt {
        while digits.last() == Some(&0) {
            digits.pop();
        }
        BigInt {
            is_negative: is_negative && !digits.is_empty(),
            digits,
        }
    }

    fn add(&self, other: &BigInt) -> BigInt {
        if self.is_negative == other.is_negative {
            return BigInt::new(self.is_negative, sum(&self.digits, &other.digits));
        }
        match compare(&self.digits, &other.digits) {
            Ordering::Less => {
                BigInt::new(other.is_negative, difference(&other.digits, &self.digits))
            }
            _ => BigInt::new(self.is_negative, difference(&self.digits, &other.digits)),
        }
    }

    pub(super) fn to_decimal(&self) -> String {
        let mut text = String::from(if self.is_negative { "-" } else { "" });
        let digits = self.digits.iter().rev();
        text.extend(digits.map(|digit| char::from(b'0' + digit)));
        if self.digits.is_empty() {
            text.push('0');
        }
        text
    }
}

fn parse_value(payload: &[u8]) -> Option<BigInt> {
    let counter = json::read::<Counter>(payload, UnknownFields::Ignore).ok()?;
    BigInt::parse(counter.val.as_bytes())
}

/// Parses the [`SOURCES_HEADER`] header. As in Go, `null` at any level is an empty value.
fn parse_sources(text: &[u8]) -> Option<BTreeMap<String, BTreeMap<String, String>>> {
    type Nullable<T> = Option<BTreeMap<String, T>>;
    if text.is_empty() {
        return Some(BTreeMap::new());
    }
    let streams: Nullable<Nullable<Option<String>>> = serde_json::from_slice(text).ok()?;
    let streams = streams.into_iter().flatten().map(|(stream, subjects)| {
        let subjects = subjects.into_iter().flatten();
        let values = subjects.map(|(subject, value)| (subject, value.unwrap_or_default()));
        (stream, values.collect())
    });
    Some(streams.collect())
}

fn compare(left: &[u8], right: &[u8]) -> Ordering {
    let by_length = left.len().cmp(&right.len());
    by_length.then_with(|| left.iter().rev().cmp(right.iter().rev()))
}

fn sum(left: &[u8], right: &[u8]) -> Vec<u8> {
    let mut carry = 0;
    let digit = |digits: &[u8], index| digits.get(index).copied().unwrap_or(0);
    let digits = (0..=left.len().max(right.len())).map(|index| {
        let sum = digit(left, index) + digit(right, index) + carry;
        carry = sum / 10;
        sum % 10
    });
    digits.collect()
}

/// Computes `left - right`, which must not be negative.
fn difference(left: &[u8], right: &[u8]) -> Vec<u8> {
    let mut borrow = 0;
    let digits = left.iter().enumerate().map(|(index, digit)| {
        let subtrahend = right.get(index).copied().unwrap_or(0) + borrow;
        borrow = u8::from(*digit < subtrahend);
        digit + 10 * borrow - subtrahend
    });
    digits.collect()
}

impl Counters {
    /// Drops the loaded values once the current message is done.
    #[inline]
    pub(in crate::stream) fn clear(&mut self) {
        if !self.values.is_empty() {
            *self = Counters::default();
        }
    }

    /// Loads a counter's value for [`Counters::next_value`].
    pub(in crate::stream) fn load(
        &mut self,
        log: &mut Log,
        subject: &[u8],
    ) -> Result<(), NeedsRead> {
        let Some((_, state)) = log.subject(subject) else {
            return Ok(());
        };
        if self.values.contains_key(&state.last) {
            return Ok(());
        }

        let mut value = None;
        let mut bytes = 0;
        match log.get(state.last) {
            Lookup::Reading => return Err(NeedsRead),
            Lookup::Ready(stored) => {
                value = parse_value(stored.payload());
                bytes = stored.payload().len();
                if let Some(sources) = header_value(stored.headers(), SOURCES_HEADER) {
                    bytes += sources.len();
                    self.sources.insert(state.last, sources.to_vec());
                }
            }
            Lookup::Damaged | Lookup::NotFound => {}
        }

        log.meter.count(bytes * cost::JSON_BYTE);
        self.values.insert(state.last, value);
        self.bytes += bytes;
        Ok(())
    }

    /// Returns the [`SOURCES_HEADER`] header of a loaded counter, or an empty slice if it has none.
    pub(super) fn sources(&self, log: &Log, subject: &[u8]) -> &[u8] {
        log.subject(subject)
            .and_then(|(_, state)| self.sources.get(&state.last))
            .map_or(&[], Vec::as_slice)
    }

    /// Rewrites the headers of a sourced message, so that its increment is the change in the
    /// source's counter since its last sourced message. Increments whose messages the source has
    /// removed in the meantime are thus counted too.
    pub(in crate::stream) fn rewrite_sourced_headers(
        &mut self,
        log: &mut Log,
        message: &Publication<'_>,
        stream: &str,
        subject: &[u8],
        header_block: &mut Vec<u8>,
    ) -> Result<(), NotAccepted> {
        if !PublishHeaders::parse(header_block).has(HeaderName::Increment) {
            return Err(errors::MESSAGE_INCR_MISSING.into());
        }

        self.load(log, message.subject.as_bytes())?;
        let stored_sources = self.sources(log, message.subject.as_bytes());
        let mut by_stream = parse_sources(stored_sources).ok_or(errors::MESSAGE_COUNTER_BROKEN)?;
        let value = parse_value(message.payload).ok_or(errors::MESSAGE_COUNTER_BROKEN)?;

        // Replace the source's recorded value, and compute the difference to it.
        let subject = String::from_utf8_lossy(subject).into_owned();
        let previous = by_stream
            .entry(stream.to_owned())
            .or_default()
            .insert(subject, value.to_decimal());
        let delta = match previous.and_then(|text| BigInt::parse(text.as_bytes())) {
            Some(previous) => value.add(&BigInt::new(!previous.is_negative, previous.digits)),
            None => value,
        };

        let sources = json::write(&by_stream);
        log.meter
            .count((sources.len() + message.payload.len()) * cost::JSON_BYTE);
        let block = headers::with(header_block, "Nats-Incr", delta.to_decimal().as_bytes());
        *header_block = headers::with(&block, SOURCES_HEADER, &sources);
        Ok(())
    }

    /// Loads the counters of all subjects in a batch. The reads run concurrently.
    pub(in crate::stream) fn load_all(
        &mut self,
        log: &mut Log,
        batch: &Batch,
    ) -> Result<(), NotAccepted> {
        let mut result = Ok(());
        for message in batch.messages() {
            log.meter.count(cost::LOOKUP);
            let loaded = self.load(log, message.subject.as_bytes());
            result = result.and(loaded);
            if self.bytes > MAX_BATCH_COUNTER_BYTES {
                return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM.into());
            }
        }
        Ok(result?)
    }

    /// Returns a counter's new value, or `None` if the stream has no counters. `in_batch` is the
    /// value after the batch's earlier messages, if any of them has this subject.
    #[inline]
    pub(super) fn next_value(
        &self,
        context: &AdmissionContext<'_>,
        subject: &[u8],
        publish_headers: &PublishHeaders<'_>,
        in_batch: Option<&BigInt>,
    ) -> Result<Option<BigInt>, ApiError> {
        if !context.config.allow_msg_counter {
            return Ok(None);
        }

        let increment = publish_headers
            .get(HeaderName::Increment)
            .and_then(BigInt::parse)
            .ok_or(errors::MESSAGE_INCR_MISSING)?;
        let value = match (in_batch, context.log.subject(subject)) {
            (Some(value), _) => value,
            (None, None) => return Ok(Some(increment)),
            (None, Some((_, state))) => {
                let loaded = self.values.get(&state.last);
                debug_assert!(loaded.is_some(), "a value is loaded before it is used");
                let value = loaded.and_then(Option::as_ref);
                value.ok_or(errors::MESSAGE_COUNTER_BROKEN)?
            }
        };
        Ok(Some(value.add(&increment)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_any_length_are_added() {
        for (left, right, sum) in [
            ("0", "0", "0"),
            ("5", "+7", "12"),
            ("-5", "7", "2"),
            ("5", "-7", "-2"),
            ("-5", "-7", "-12"),
            ("-7", "7", "0"),
            ("1000", "-1", "999"),
            ("-1000", "1", "-999"),
            ("007", "0", "7"),
            (
                "99999999999999999999999999999999",
                "1",
                "100000000000000000000000000000000",
            ),
        ] {
            let number = |text: &str| BigInt::parse(text.as_bytes()).expect(text);
            assert_eq!(number(left).add(&number(right)).to_decimal(), sum);
            assert_eq!(number(right).add(&number(left)).to_decimal(), sum);
        }
        for text in ["", "-", "+-1", "1.5", "1e3", " 1"] {
            assert_eq!(BigInt::parse(text.as_bytes()), None, "{text:?}");
        }
    }
}
