//! The reply subjects of deliveries: `$JS.ACK.…` for acks and `$JS.FC.…` for flow control. *Hot
//! path.*
//!
//! ```text
//! older:  $JS.ACK.stream.consumer.deliveries.stream_seq.consumer_seq.time.pending
//! newer:  $JS.ACK.domain.account_hash.stream.consumer.(the same five numbers)
//! ```
//!
//! Like nats-server, we write the older form by default. The newer form (`js_ack_fc_v2`) adds the
//! domain and the account, and may gain more tokens at its end. Both forms are always accepted.
//!
//! Flow control subjects get the same two tokens. The domain is `_` if there is none. Changing the
//! setting needs a restart.
//!
//! An ack in the older form can reach several consumers. Each compares the subject's timestamp with
//! its own message's, and ignores a foreign ack, whereas nats-server makes no such check. A mirror
//! has its origin's timestamps, so a mirror with its origin's name always uses the newer form.

mod template;

pub(super) use template::AckLength;
pub use template::AckTemplate;

use crate::config::StreamConfig;
use trunkline_base::bytes::write_decimal;
use trunkline_log::Sequence;
use trunkline_protocols::events::server_hash;

/// Whether the server writes the older or the newer (v2) form, and the tokens that precede the
/// stream name in the newer form.
#[derive(Clone, Debug, Default)]
pub struct AckFormat {
    writes_v2: bool,
    /// The domain and the account hash. Empty until the account is known.
    v2_prefix: Box<str>,
}

impl AckFormat {
    pub fn new(writes_v2: bool) -> AckFormat {
        AckFormat {
            writes_v2,
            ..AckFormat::default()
        }
    }

    /// Specializes the form for the streams of one account.
    #[must_use]
    pub fn for_account(&self, domain: &str, account: &str) -> AckFormat {
        let domain = if domain.is_empty() { "_" } else { domain };
        AckFormat {
            writes_v2: self.writes_v2,
            v2_prefix: format!("{domain}.{}", server_hash(account)).into(),
        }
    }

    /// Returns the tokens that identify a stream in the subjects that this server writes. A mirror
    /// shares its origin's sequences and timestamps. If it shares its name too, only the newer form
    /// keeps their acks apart.
    pub fn stream_tokens(&self, stream: &StreamConfig) -> Box<str> {
        if self.writes_v2 || stream.has_name_of_origin() {
            self.v2_tokens(&stream.name).into()
        } else {
            stream.name.as_str().into()
        }
    }

    /// Returns the tokens that identify a stream in the newer form.
    pub fn v2_tokens(&self, stream: &str) -> String {
        format!("{}.{stream}", self.v2_prefix)
    }
}

/// The delivery metadata encoded in an ack subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryMetadata {
    /// The message's delivery count, including this delivery.
    pub deliveries: u64,
    pub stream_sequence: Sequence,
    pub consumer_sequence: u64,
    /// When the message was stored, in nanoseconds since the epoch.
    pub time: u64,
    /// The number of messages that the consumer has yet to deliver.
    pub pending: u64,
}

/// The tokens of a reply subject that identify its consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerAddress<'a> {
    /// `None` in the older form, or if the server has no domain.
    pub domain: Option<&'a [u8]>,
    /// `None` in the older form.
    pub account_hash: Option<&'a [u8]>,
    pub stream: &'a [u8],
    pub consumer: &'a [u8],
}

const ACK: &[u8] = b"$JS.ACK.";
const FLOW_CONTROL: &[u8] = b"$JS.FC.";

/// The number of tokens after the consumer's name.
const NUMBER_TOKENS: usize = 5;

/// The number of digits in `u64::MAX`.
const DIGITS_MAX: usize = 20;

/// Lookup table with the two ASCII digits of each number below 100.
const DIGIT_PAIRS: [[u8; 2]; 100] = {
    let mut pairs = [[0; 2]; 100];
    let mut number = 0;
    while number < 100 {
        pairs[number as usize] = [b'0' + number / 10, b'0' + number % 10];
        number += 1;
    }
    pairs
};

impl DeliveryMetadata {
    /// Appends the ack subject to `subject`. `stream` comes from [`AckFormat::stream_tokens`].
    pub fn write(&self, stream: &str, consumer: &str, subject: &mut Vec<u8>) {
        subject.extend_from_slice(ACK);
        subject.extend_from_slice(stream.as_bytes());
        subject.push(b'.');
        subject.extend_from_slice(consumer.as_bytes());

        // Format backwards into a buffer, so that all numbers are appended with one copy.
        let mut numbers = [0; NUMBER_TOKENS * (1 + DIGITS_MAX)];
        let mut start = numbers.len();
        for number in self.as_array().into_iter().rev() {
            start = write_decimal_backwards(number, &mut numbers[..start]) - 1;
            numbers[start] = b'.';
        }
        subject.extend_from_slice(&numbers[start..]);
    }

    /// Returns the length of the ack subject.
    pub(super) fn subject_len(&self, stream: &str, consumer: &str) -> usize {
        let token_lens = self.as_array().map(|number| 1 + digit_count(number));
        ACK.len() + stream.len() + 1 + consumer.len() + token_lens.iter().sum::<usize>()
    }

    fn as_array(&self) -> [u64; NUMBER_TOKENS] {
        [
            self.deliveries,
            self.stream_sequence,
            self.consumer_sequence,
            self.time,
            self.pending,
        ]
    }
}

/// Parses an ack subject. Returns `None` if it has the wrong number of tokens.
///
/// Clients may send anything. A token that is not a number, or that overflows, becomes `u64::MAX`,
/// which matches no message.
pub fn parse_ack(subject: &[u8]) -> Option<(ConsumerAddress<'_>, DeliveryMetadata)> {
    let (address, numbers) = split_ack(subject)?;
    Some((address, parse_numbers(numbers)))
}

/// Splits an ack subject into the consumer's address and the tokens after its name.
pub(super) fn split_ack(subject: &[u8]) -> Option<(ConsumerAddress<'_>, &[u8])> {
    // `true`: the newer form of an ack subject may have extra tokens at its end.
    parse_address(subject.strip_prefix(ACK)?, NUMBER_TOKENS, true)
}

/// Parses the tokens after the consumer's name.
pub(super) fn parse_numbers(mut rest: &[u8]) -> DeliveryMetadata {
    let mut number = || take_decimal(&mut rest);
    DeliveryMetadata {
        deliveries: number(),
        stream_sequence: number(),
        consumer_sequence: number(),
        time: number(),
        pending: number(),
    }
}

/// Parses the subject of a flow control response into the consumer's address and the request's
/// number.
pub fn parse_flow_control(subject: &[u8]) -> Option<(ConsumerAddress<'_>, &[u8])> {
    parse_address(subject.strip_prefix(FLOW_CONTROL)?, 1, false)
}

/// Builds the reply subject of a flow control request, which the client answers once it has
/// processed all earlier messages.
pub(super) fn flow_control(stream: &str, consumer: &str, request_id: u32) -> Vec<u8> {
    let mut subject = FLOW_CONTROL.to_vec();
    subject.extend_from_slice(stream.as_bytes());
    subject.push(b'.');
    subject.extend_from_slice(consumer.as_bytes());
    subject.push(b'.');
    write_decimal(request_id.into(), &mut subject);
    subject
}

/// Splits off the consumer's address. Exactly `tail_tokens` tokens must follow, except that the
/// newer form may have more if `may_have_more` is set.
fn parse_address(
    subject: &[u8],
    tail_tokens: usize,
    may_have_more: bool,
) -> Option<(ConsumerAddress<'_>, &[u8])> {
    let dots = memchr::memchr_iter(b'.', subject).count();
    // The address has two tokens in the older form, and four in the newer one.
    let is_v2 = dots == 3 + tail_tokens || (may_have_more && dots > 3 + tail_tokens);
    if !is_v2 && dots != 1 + tail_tokens {
        return None;
    }

    let mut parts = subject.splitn(if is_v2 { 5 } else { 3 }, |byte| *byte == b'.');
    let (domain, account_hash) = if is_v2 {
        let domain = parts.next()?;
        ((domain != b"_").then_some(domain), Some(parts.next()?))
    } else {
        (None, None)
    };
    let address = ConsumerAddress {
        domain,
        account_hash,
        stream: parts.next()?,
        consumer: parts.next()?,
    };
    Some((address, parts.next()?))
}

/// Consumes the next token and its dot, and parses the token as a number.
#[inline]
pub(super) fn take_decimal(rest: &mut &[u8]) -> u64 {
    let mut number = 0_u64;
    let mut length = 0;
    while let Some(digit @ 0..=9) = rest.get(length).map(|byte| byte.wrapping_sub(b'0')) {
        number = number.wrapping_mul(10).wrapping_add(digit.into());
        length += 1;
    }

    // Take the slow path if the token is empty, may have overflowed, or contains a non-digit.
    if !(1..DIGITS_MAX).contains(&length) || rest.get(length).is_some_and(|next| *next != b'.') {
        length = memchr::memchr(b'.', rest).unwrap_or(rest.len());
        number = parse_decimal(&rest[..length]);
    }
    *rest = rest.get(length + 1..).unwrap_or_default();
    number
}

/// The slow path of `take_decimal`, which handles any token.
#[cold]
fn parse_decimal(token: &[u8]) -> u64 {
    // `parse` alone would also accept a leading `+`.
    if !token.iter().all(u8::is_ascii_digit) {
        return u64::MAX;
    }
    let text = std::str::from_utf8(token).unwrap_or_default();
    text.parse().unwrap_or(u64::MAX)
}

/// Formats a number at the end of `buffer`. Returns the offset of its first digit.
#[inline]
fn write_decimal_backwards(mut number: u64, buffer: &mut [u8]) -> usize {
    let mut start = buffer.len();
    loop {
        let pair = (number % 100) as usize;
        start -= 2;
        buffer[start..start + 2].copy_from_slice(&DIGIT_PAIRS[pair]);
        number /= 100;
        if number == 0 {
            // Skip the leading zero of the last pair.
            return start + usize::from(pair < 10);
        }
    }
}

fn digit_count(number: u64) -> usize {
    number.checked_ilog10().map_or(1, |log| log as usize + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sequence_in(subject: &str) -> Option<u64> {
        parse_ack(subject.as_bytes()).map(|(_, numbers)| numbers.stream_sequence)
    }

    /// The expected subject comes from nats-server 2.15.1.
    #[test]
    fn writes_what_nats_server_writes() {
        let numbers = DeliveryMetadata {
            deliveries: 2,
            stream_sequence: 3,
            consumer_sequence: 5,
            time: 1_797_990_197_630_062_714,
            pending: 0,
        };
        let mut subject = Vec::new();
        numbers.write("A", "n", &mut subject);
        let expected = "$JS.ACK.A.n.2.3.5.1797990197630062714.0";
        assert_eq!(String::from_utf8(subject).expect("text"), expected);
    }

    #[test]
    fn reads_both_forms() {
        let (address, _) = parse_ack(b"$JS.ACK.S.c.1.2.3.4.5").expect("the older form");
        assert_eq!((address.stream, address.consumer), (&b"S"[..], &b"c"[..]));
        for (subject, domain) in [
            ("$JS.ACK.hub.h4sh.S.c.1.2.3.4.5", Some(&b"hub"[..])),
            ("$JS.ACK._.h4sh.S.c.1.2.3.4.5.later.tokens", None),
        ] {
            let (address, numbers) = parse_ack(subject.as_bytes()).expect("the newer form");
            assert_eq!((address.stream, address.consumer), (&b"S"[..], &b"c"[..]));
            assert_eq!(
                (address.domain, address.account_hash),
                (domain, Some(&b"h4sh"[..]))
            );
            assert_eq!((numbers.stream_sequence, numbers.pending), (2, 5));
        }
    }

    #[test]
    fn rejects_other_numbers_of_tokens() {
        for subject in [
            "$JS.ACK.S.c.1.2.3.4",
            "$JS.ACK.S.c.1.2.3.4.5.6",
            "$JS.ACK.",
            "$JS.ACK",
            "$JS.FC.S.c.1.2.3.4.5",
        ] {
            assert_eq!(sequence_in(subject), None, "{subject}");
        }
    }

    #[test]
    fn what_is_no_number_is_no_message() {
        let highest = u64::MAX.to_string();
        let too_high = format!("{highest}0");
        for token in [
            "",
            "x",
            "-1",
            "1x",
            &highest,
            "18446744073709551616",
            &too_high,
        ] {
            let subject = format!("$JS.ACK.S.c.1.{token}.3.4.5");
            assert_eq!(sequence_in(&subject), Some(u64::MAX), "{token}");
        }
    }

    #[test]
    fn flow_control_subjects_come_back() {
        let subject = flow_control("S", "c", 70);
        let (address, request_id) = parse_flow_control(&subject).expect("our own subject");
        assert_eq!(
            (address.stream, address.consumer, request_id),
            (&b"S"[..], &b"c"[..], &b"70"[..])
        );
        let (address, request_id) =
            parse_flow_control(b"$JS.FC._.hash.S.c.x1").expect("newer form");
        assert_eq!((address.consumer, request_id), (&b"c"[..], &b"x1"[..]));
        assert_eq!(parse_flow_control(b"$JS.FC.S.c.1.2"), None);
    }

    proptest! {
        #[test]
        fn numbers_come_back(deliveries: u64, stream_sequence: u64, consumer_sequence: u64, time: u64, pending: u64) {
            let numbers = DeliveryMetadata { deliveries, stream_sequence, consumer_sequence, time, pending };
            let mut subject = Vec::new();
            numbers.write("STREAM", "consumer", &mut subject);
            prop_assert_eq!(subject.len(), numbers.subject_len("STREAM", "consumer"));
            let read = parse_ack(&subject).map(|(_, numbers)| numbers);
            prop_assert_eq!(read, Some(numbers));
        }

        #[test]
        fn numbers_of_any_length_are_decimal(number: u64, shift in 0..64) {
            let n = number >> shift;
            let numbers = DeliveryMetadata { deliveries: n, stream_sequence: n, consumer_sequence: 0, time: n, pending: n };
            let mut subject = Vec::new();
            numbers.write("S", "c", &mut subject);
            prop_assert_eq!(&subject, &format!("$JS.ACK.S.c.{n}.{n}.0.{n}.{n}").into_bytes());
            prop_assert_eq!(parse_ack(&subject).map(|(_, read)| read), Some(numbers));
        }

        #[test]
        fn any_bytes_are_read(subject in "\\$JS\\.(ACK|FC)\\.[ -~]{0,40}") {
            parse_ack(subject.as_bytes());
            parse_flow_control(subject.as_bytes());
        }
    }
}
