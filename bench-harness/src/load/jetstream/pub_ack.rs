//! Parses publish acks. *Hot path.*

use crate::short_bytes;
use crate::wire::decimal;
use serde_json::Value;

/// The server's response to a JetStream publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PubAck {
    /// The message was stored at this sequence.
    Stored {
        sequence: u64,
        /// An earlier message had the same id.
        is_duplicate: bool,
    },
    /// The message was rejected, for this reason.
    Rejected(String),
}

impl PubAck {
    /// Finds the sequence without parsing the JSON, which would take most of the generator's time.
    #[inline]
    pub(crate) fn parse(payload: &[u8]) -> PubAck {
        match trailing_sequence(payload).or_else(|| sequence(payload)) {
            Some((sequence, rest)) if sequence > 0 && !payload.starts_with(b"{\"error\"") => {
                PubAck::Stored {
                    sequence,
                    // Skip the search if only the closing brace follows the sequence.
                    is_duplicate: rest.len() > 1 && contains(rest, b"\"duplicate\":true"),
                }
            }
            _ => PubAck::Rejected(error_description(payload)),
        }
    }
}

/// Whether an ack is from the stream with this name.
#[inline]
pub(super) fn is_from_stream(payload: &[u8], stream: &str) -> bool {
    // The usual ack starts with its stream, and so needs no parsing.
    let is_usual = payload
        .strip_prefix(b"{\"stream\":\"")
        .and_then(|name| name.split_at_checked(stream.len()))
        .is_some_and(|(name, rest)| {
            short_bytes::equal(name, stream.as_bytes()) && rest.starts_with(b"\"")
        });
    is_usual || serde_json::from_slice::<Value>(payload).is_ok_and(|ack| ack["stream"] == stream)
}

/// Fast path of [`sequence`] for the usual ack, which ends with its sequence and so needs no
/// search.
#[inline]
fn trailing_sequence(payload: &[u8]) -> Option<(u64, &[u8])> {
    let fields = payload.strip_suffix(b"}")?;
    let colon = fields.iter().rposition(|byte| !byte.is_ascii_digit())?;
    let (prefix, digits) = fields.split_at(colon + 1);
    prefix
        .ends_with(SEQ_KEY)
        .then_some((decimal::parse(digits)?, b"}"))
}

/// Returns the sequence, and the bytes that follow it.
fn sequence(payload: &[u8]) -> Option<(u64, &[u8])> {
    let start = memchr::memmem::find(payload, SEQ_KEY)? + SEQ_KEY.len();
    let digits = payload[start..].trim_ascii_start();
    let length = digits
        .iter()
        .take_while(|digit| digit.is_ascii_digit())
        .count();
    let (digits, rest) = digits.split_at(length);
    let value = digits.iter().try_fold(0_u64, |value, digit| {
        value.checked_mul(10)?.checked_add(u64::from(digit - b'0'))
    });
    Some((value?, rest))
}

fn contains(text: &[u8], needle: &[u8]) -> bool {
    memchr::memmem::find(text, needle).is_some()
}

#[cold]
fn error_description(payload: &[u8]) -> String {
    let description = serde_json::from_slice::<Value>(payload).ok();
    let description = description
        .and_then(|response| Some(response["error"]["description"].as_str()?.to_owned()));
    description.unwrap_or_else(|| String::from_utf8_lossy(payload).into_owned())
}

const SEQ_KEY: &[u8] = b"\"seq\":";

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(sequence: u64, is_duplicate: bool) -> PubAck {
        PubAck::Stored {
            sequence,
            is_duplicate,
        }
    }

    #[test]
    fn answers_of_both_servers_are_read() {
        let read = |text: &str| PubAck::parse(text.as_bytes());
        assert_eq!(read(r#"{"stream":"S","seq":17}"#), stored(17, false));
        assert_eq!(read(r#"{"stream":"S", "seq": 17}"#), stored(17, false));
        let duplicate = r#"{"stream":"S","seq":3,"duplicate":true}"#;
        assert_eq!(read(duplicate), stored(3, true));
        let domain = r#"{"stream":"S","seq":3,"domain":"hub"}"#;
        assert_eq!(read(domain), stored(3, false));
        assert_eq!(read(r#"{"seq":3,"count":9}"#), stored(3, false));
    }

    #[test]
    fn a_rejection_has_its_reason() {
        let text = r#"{"error":{"code":503,"err_code":10077,"description":"maximum messages exceeded"},"stream":"S","seq":0}"#;
        let rejected = PubAck::Rejected("maximum messages exceeded".to_owned());
        assert_eq!(PubAck::parse(text.as_bytes()), rejected);
        assert_eq!(
            PubAck::parse(b"what?"),
            PubAck::Rejected("what?".to_owned())
        );
    }
}
