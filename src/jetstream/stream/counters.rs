//! Message counters: each message adds to the last value of its subject. *Hot path.*
//!
//! The value is the payload of the subject's last message. If that has to be read from a file, the
//! messages for the stream wait, in order.

use super::headers::{Name, PublishHeaders};
use super::job::Rest;
use super::publish::Quota;
use super::{Publication, Stream};
use crate::errors::{self, ApiError};
use crate::json::{self, UnknownFields};
use crate::store::{Lookup, Sequence};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use trunkline_configuration::base::budget::{Meter, price};
use trunkline_configuration::subject::Subject;

/// Messages that wait for the last value of a subject.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    pub(super) letters: VecDeque<Letter>,
    bytes: usize,
    /// The values that were read for the present message, or for its batch. They are kept here,
    /// because the cache may free one while the next is read. `None`: the counter is broken.
    values: BTreeMap<Sequence, Option<Number>>,
    /// The bytes of the payloads of these.
    values_bytes: usize,
}

#[derive(Debug)]
pub(super) struct Letter {
    subject: Box<[u8]>,
    reply: Box<[u8]>,
    headers: Box<[u8]>,
    payload: Box<[u8]>,
}

/// The payload of a counter.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Counter {
    val: String,
}

/// A whole number of any length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Number {
    is_negative: bool,
    /// Decimal, the last digit first, without zeros at the end. Zero has none.
    digits: Vec<u8>,
}

/// Bytes that wait at most.
const BYTES_MAX: usize = 64 << 20;

/// What a message costs beside its content.
const LETTER_BYTES: usize = 100;

/// Waiting messages that one slice publishes.
const PUBLISHED_AT_ONCE: usize = 64;

/// The counters of one atomic batch may have so many bytes, before it and in it. A batch cannot be
/// interrupted, and this takes some 10 ms.
pub(super) const BATCH_BYTES_MAX: usize = 2 << 20;

impl Waiting {
    /// The present message is done.
    #[inline]
    pub(super) fn forget_values(&mut self) {
        if !self.values.is_empty() {
            self.values.clear();
            self.values_bytes = 0;
        }
    }
}

/// What is stored for the value of a counter.
pub(super) fn payload(value: &str, meter: &Meter) -> Vec<u8> {
    meter.count(value.len() * price::JSON_BYTE);
    format!("{{\"val\":\"{value}\"}}").into_bytes()
}

impl Number {
    pub(super) fn read(text: &[u8]) -> Option<Number> {
        let (is_negative, digits) = match text {
            [b'-', digits @ ..] => (true, digits),
            [b'+', digits @ ..] | digits => (false, digits),
        };
        if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let digits = digits.iter().rev().map(|digit| digit - b'0').collect();
        Some(Number::new(is_negative, digits))
    }

    fn new(is_negative: bool, mut digits: Vec<u8>) -> Number {
        while digits.last() == Some(&0) {
            digits.pop();
        }
        Number {
            is_negative: is_negative && !digits.is_empty(),
            digits,
        }
    }

    fn add(&self, other: &Number) -> Number {
        if self.is_negative == other.is_negative {
            return Number::new(self.is_negative, sum(&self.digits, &other.digits));
        }
        match compare(&self.digits, &other.digits) {
            Ordering::Less => {
                Number::new(other.is_negative, difference(&other.digits, &self.digits))
            }
            _ => Number::new(self.is_negative, difference(&self.digits, &other.digits)),
        }
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::from(if self.is_negative { "-" } else { "" });
        let digits = self.digits.iter().rev();
        text.extend(digits.map(|digit| char::from(b'0' + digit)));
        if self.digits.is_empty() {
            text.push('0');
        }
        text
    }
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

/// `left` is not smaller.
fn difference(left: &[u8], right: &[u8]) -> Vec<u8> {
    let mut borrowed = 0;
    let digits = left.iter().enumerate().map(|(index, digit)| {
        let taken = right.get(index).copied().unwrap_or(0) + borrowed;
        borrowed = u8::from(*digit < taken);
        digit + 10 * borrowed - taken
    });
    digits.collect()
}

impl Stream {
    /// Lets a message wait until a value is read, or behind others that do.
    pub(super) fn wait_for_value(&mut self, message: &Publication<'_>) {
        if self.waiting.bytes > BYTES_MAX {
            return self.refuse_busy(message);
        }
        let letter = Letter {
            subject: message.subject.as_bytes().into(),
            reply: message.reply.into(),
            headers: message.headers.into(),
            payload: message.payload.into(),
        };
        self.waiting.bytes += letter.bytes();
        self.waiting.letters.push_back(letter);
    }

    /// Reads the value of a counter for [`Stream::counted`]. Returns `false` if that takes time.
    pub(super) fn load_value(&mut self, subject: &[u8]) -> bool {
        let last = self.log.subject(subject).map(|(_, state)| state.last);
        let Some(last) = last.filter(|last| !self.waiting.values.contains_key(last)) else {
            return true;
        };
        let (value, bytes) = match self.log.get(last) {
            Lookup::Reading => return false,
            Lookup::Ready(stored) => {
                let counter = json::read::<Counter>(stored.payload(), UnknownFields::Ignore).ok();
                let value = counter.and_then(|counter| Number::read(counter.val.as_bytes()));
                (value, stored.payload().len())
            }
            Lookup::Damaged | Lookup::Gone => (None, 0),
        };
        self.log.meter.count(bytes * price::JSON_BYTE);
        self.waiting.values.insert(last, value);
        self.waiting.values_bytes += bytes;
        true
    }

    /// The same for all subjects of a batch.
    pub(super) fn load_values<'a>(
        &mut self,
        subjects: impl Iterator<Item = &'a [u8]>,
    ) -> Result<bool, ApiError> {
        let mut are_all_there = true;
        for subject in subjects {
            self.log.meter.count(price::LOOK_UP);
            are_all_there &= self.load_value(subject);
            if self.waiting.values_bytes > BATCH_BYTES_MAX {
                return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
            }
        }
        Ok(are_all_there)
    }

    /// Publishes what has waited for a value.
    pub(super) fn publish_waiting(&mut self, room: &Quota) -> Rest {
        let bytes = self.log.bytes();
        for _ in 0..PUBLISHED_AT_ONCE {
            let Some(letter) = self.waiting.letters.pop_front() else {
                return Rest::Idle;
            };
            let Some(subject) = Subject::new(&letter.subject) else {
                continue;
            };
            let message = Publication {
                subject,
                reply: &letter.reply,
                headers: &letter.headers,
                payload: &letter.payload,
            };
            if !self.publish_now(&message, &room.after(bytes, self.log.bytes())) {
                self.waiting.letters.push_front(letter);
                return Rest::Reading;
            }
            self.waiting.bytes -= letter.bytes();
        }
        Rest::More
    }

    /// The new value of a counter. `None` if the stream has no counters. `in_batch` is the value
    /// after the earlier messages of a batch, if one of them has this subject.
    #[inline]
    pub(super) fn counted(
        &self,
        subject: &[u8],
        publish_headers: &PublishHeaders<'_>,
        in_batch: Option<&Number>,
    ) -> Result<Option<Number>, ApiError> {
        if !self.config.allow_msg_counter {
            return Ok(None);
        }
        let increment = publish_headers.get(Name::Increment).and_then(Number::read);
        let increment = increment.ok_or(errors::MESSAGE_INCR_MISSING)?;
        let value = match (in_batch, self.log.subject(subject)) {
            (Some(value), _) => value,
            (None, None) => return Ok(Some(increment)),
            (None, Some((_, state))) => {
                let loaded = self.waiting.values.get(&state.last);
                debug_assert!(loaded.is_some(), "a value is loaded before it is used");
                let value = loaded.and_then(Option::as_ref);
                value.ok_or(errors::MESSAGE_COUNTER_BROKEN)?
            }
        };
        Ok(Some(value.add(&increment)))
    }
}

impl Letter {
    fn bytes(&self) -> usize {
        let content = [&self.subject, &self.reply, &self.headers, &self.payload];
        LETTER_BYTES + content.iter().map(|part| part.len()).sum::<usize>()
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
            let number = |text: &str| Number::read(text.as_bytes()).expect(text);
            assert_eq!(number(left).add(&number(right)).text(), sum);
            assert_eq!(number(right).add(&number(left)).text(), sum);
        }
        for text in ["", "-", "+-1", "1.5", "1e3", " 1"] {
            assert_eq!(Number::read(text.as_bytes()), None, "{text:?}");
        }
    }
}
