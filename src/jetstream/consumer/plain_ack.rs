//! A fast parser for the plain acks of one consumer, which extracts only the stream sequence and
//! the timestamp from each subject. *Hot path.*
//!
//! Gain: without counting the dots eight bytes at a time, the `stream-consume-ack` benchmark uses
//! 9 % more CPU time.
//!
//! Invariant: this parser accepts only subjects that [`parse_ack`](super::parse_ack) accepts, and
//! yields the same consumer and the same numbers.

use super::ack::Ack;
use super::ack_subject::{
    ConsumerAddress, DeliveryMetadata, parse_numbers, split_ack, take_decimal,
};
use trunkline_log::Sequence;

/// The prefix shared by all ack subjects of one consumer, up to the first number.
#[derive(Clone, Copy, Debug)]
pub struct AckPrefix<'a>(&'a [u8]);

/// An ack that only reports a message as done.
#[derive(Clone, Copy, Debug)]
pub struct PlainAck<'a> {
    pub(super) sequence: Sequence,
    /// When the message was stored.
    pub(super) time: u64,
    /// The part of the subject after the prefix.
    number_tokens: &'a [u8],
    /// Empty unless the client wants a confirmation.
    pub(super) reply: &'a [u8],
}

/// The number of dots between the five numbers.
const DOTS: u64 = 4;

/// A word in which each byte is 1. Multiplying it by a byte repeats that byte.
const ONE_PER_BYTE: u64 = u64::from_le_bytes([1; 8]);

impl<'a> AckPrefix<'a> {
    /// Returns the prefix of an ack subject, and the consumer that it names.
    #[inline]
    pub fn from_subject(subject: &'a [u8]) -> Option<(AckPrefix<'a>, ConsumerAddress<'a>)> {
        let (address, numbers) = split_ack(subject)?;
        let prefix = &subject[..subject.len() - numbers.len()];
        Some((AckPrefix(prefix), address))
    }

    /// Parses a message if it is a plain ack for this consumer, with no extra tokens after the
    /// numbers.
    #[inline]
    pub fn parse<'b>(
        self,
        subject: &'b [u8],
        body: &[u8],
        reply: &'b [u8],
    ) -> Option<PlainAck<'b>> {
        let number_tokens = subject.strip_prefix(self.0)?;
        if !Ack::is_plain(body) || count_dots(number_tokens) != DOTS {
            return None;
        }

        // Skip the delivery count, which is usually 1. The stream sequence follows it.
        let mut rest = match number_tokens {
            [b'1', b'.', rest @ ..] => rest,
            _ => &number_tokens[memchr::memchr(b'.', number_tokens)? + 1..],
        };
        let sequence = take_decimal(&mut rest);
        let consumer_sequence_len = rest.iter().position(|byte| *byte == b'.')?;
        Some(PlainAck {
            sequence,
            time: parse_timestamp(&rest[consumer_sequence_len + 1..]),
            number_tokens,
            reply,
        })
    }
}

impl PlainAck<'_> {
    pub(super) fn numbers(&self) -> DeliveryMetadata {
        parse_numbers(self.number_tokens)
    }
}

/// Parses the first token of `tokens`. A timestamp from between 2001 and 2286 has 19 digits, which
/// are converted eight at a time.
#[inline]
fn parse_timestamp(mut tokens: &[u8]) -> u64 {
    if let Some((digits, [b'.', ..])) = tokens.split_first_chunk::<19>()
        && let [a, b, c, words @ ..] = digits
        && let ([middle, low], []) = words.as_chunks::<8>()
        && let Some(high) = parse_eight_digits([b'0', b'0', b'0', b'0', b'0', *a, *b, *c])
        && let Some(middle) = parse_eight_digits(*middle)
        && let Some(low) = parse_eight_digits(*low)
    {
        return (high * 100_000_000 + middle) * 100_000_000 + low;
    }
    take_decimal(&mut tokens)
}

#[inline(always)]
fn parse_eight_digits(digits: [u8; 8]) -> Option<u64> {
    let values = u64::from_le_bytes(digits) ^ (ONE_PER_BYTE * u64::from(b'0'));
    // A byte above 9 has a high bit set, at the latest after adding 6.
    if (values | values.wrapping_add(ONE_PER_BYTE * 6)) & (ONE_PER_BYTE * 0xf0) != 0 {
        return None;
    }

    // Each step joins neighbouring groups of digits. The first digit is in the lowest byte.
    let pairs = (values * 10 + (values >> 8)) & 0x00ff_00ff_00ff_00ff;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    Some((fours & 0xffff_ffff) * 10_000 + (fours >> 32))
}

/// Counts the dots in `text`, eight bytes at a time. Returns 0 if `text` is shorter than eight
/// bytes, or longer than five numbers can be.
#[inline]
fn count_dots(text: &[u8]) -> u64 {
    const LOW_BITS: u64 = ONE_PER_BYTE * 0x7f;
    // Sets each byte to 1 if it is a dot, and to 0 otherwise.
    let dots_in = |word: &[u8; 8]| {
        let diff = u64::from_le_bytes(*word) ^ (ONE_PER_BYTE * u64::from(b'.'));
        !(((diff & LOW_BITS) + LOW_BITS) | diff | LOW_BITS) >> 7
    };

    if !(8..128).contains(&text.len()) {
        return 0;
    }
    let last_word = text
        .last_chunk()
        .expect("the text has at least eight bytes");

    let (words, rest) = text.as_chunks::<8>();
    // `last_word` overlaps the full words, so shift out the bytes that those already cover. Two
    // shifts avoid a shift by 64.
    let tail_dots = (dots_in(last_word) >> 8) >> (56 - 8 * rest.len());
    let dots_per_byte = tail_dots + words.iter().map(dots_in).sum::<u64>();
    // The multiplication adds all eight bytes up into the top byte.
    dots_per_byte.wrapping_mul(ONE_PER_BYTE) >> 56
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::parse_ack;
    use proptest::prelude::*;

    #[test]
    fn only_plain_acks_of_the_same_consumer_are_read() {
        let first = "$JS.ACK.S.c.1.7.3.1797990197630062714.0";
        let (prefix, _) = AckPrefix::from_subject(first.as_bytes()).expect("an ack subject");
        for (subject, body, sequence) in [
            (first, "", Some(7)),
            ("$JS.ACK.S.c.12.8.3.4.5", "+ACK", Some(8)),
            (first, "-NAK", None),
            ("$JS.ACK.S.cc.1.7.3.4.5", "", None),
            ("$JS.ACK.S.c.1.7.3.4444", "", None),
            ("$JS.ACK.S.c.T.d.1.7.3.4.5", "", None),
        ] {
            let ack = prefix.parse(subject.as_bytes(), body.as_bytes(), b"");
            assert_eq!(ack.map(|ack| ack.sequence), sequence, "{subject} {body}");
        }
    }

    proptest! {
        #[test]
        fn dots_are_counted(text in prop::collection::vec(prop_oneof![Just(b'.'), any::<u8>()], 8..128)) {
            let dots = memchr::memchr_iter(b'.', &text).count();
            prop_assert_eq!(count_dots(&text), dots as u64);
        }

        #[test]
        fn it_reads_as_the_general_way_does(is_newer: bool, last_word in "([0-9x]{0,21}\\.){3,6}[0-9]{1,3}") {
            let start = if is_newer { "$JS.ACK._.hash.S.c." } else { "$JS.ACK.S.c." };
            let first = format!("{start}1.2.3.4.5");
            let subject = format!("{start}{last_word}");
            let (prefix, address) = AckPrefix::from_subject(first.as_bytes()).expect("an ack subject");
            if let Some(ack) = prefix.parse(subject.as_bytes(), b"", b"") {
                prop_assert_eq!(parse_ack(subject.as_bytes()), Some((address, ack.numbers())));
                prop_assert_eq!(ack.time, ack.numbers().time);
                prop_assert_eq!(ack.sequence, ack.numbers().stream_sequence);
            }
        }
    }
}
