//! Generates the headers and reply subjects of one-way messages, and the ids of stored messages.
//! *Hot path.*
//!
//! These depend only on a message's publisher, class and sequence. A subscriber can therefore
//! regenerate them from its own class and the stamp in the payload, and detect any that were
//! changed, dropped or added.

use crate::rng::Rng;
use crate::scenario::Scenario;
use crate::scenario::subjects::SubjectNames;

/// The headers and the reply subject of one message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Envelope<'a> {
    /// Empty if there are no headers.
    pub(super) header: &'a [u8],
    pub(super) reply: Option<&'a [u8]>,
}

/// Generates the envelopes of a run.
#[derive(Debug, Clone)]
pub(super) struct Envelopes {
    /// The fractions of messages with headers, a reply subject and an id, scaled to 2^32.
    header_share: u64,
    reply_share: u64,
    id_share: u64,
    /// Header template for stored messages. The id is overwritten for each message.
    id_header: Vec<u8>,
    /// One header template per content type. The trace ids are overwritten for each message.
    headers: [Vec<u8>; 2],
    /// Reply subject template. The publisher and token are overwritten for each message.
    reply: Vec<u8>,
}

impl Envelopes {
    /// `None` if no message has headers or a reply subject.
    pub(super) fn new(scenario: &Scenario, names: &SubjectNames) -> Option<Box<Envelopes>> {
        let header = |content_type: &str| {
            let trace = "0".repeat(32);
            let span = "0".repeat(16);
            format!("{HEADER_PREFIX}{trace}-{span}-01\r\nContent-Type: {content_type}\r\n\r\n")
                .into_bytes()
        };
        let envelopes = || Envelopes {
            header_share: scale_to_u32_range(scenario.header_share),
            reply_share: scale_to_u32_range(scenario.reply_share),
            id_share: scale_to_u32_range(scenario.id_share()),
            id_header: format!("{ID_PREFIX}{}\r\n\r\n", "0".repeat(ID_LENGTH)).into_bytes(),
            headers: ["application/json", "application/x-protobuf"].map(header),
            reply: format!("{}0000.00000000", names.unanswered_inbox()).into_bytes(),
        };
        (scenario.has_headers() || scenario.reply_share > 0.0).then(|| Box::new(envelopes()))
    }

    #[inline]
    pub(super) fn generate(&mut self, publisher: u16, class: u32, sequence: u32) -> Envelope<'_> {
        let message_key = (u64::from(class) << 32) | u64::from(sequence);
        let mut rng = Rng::new(message_key ^ (u64::from(publisher) << 48));
        let random = rng.next_u64();
        let mut envelope = Envelope::default();
        // The high half of `random` decides on headers, and the low half on the reply subject.
        if random >> 32 < self.header_share {
            let header = &mut self.headers[usize::from(rng.next_u64() & 1 == 1)];
            let ids = &mut header[HEADER_PREFIX.len()..];
            // Fill in both halves of the 32-digit trace id, and the 16-digit span id after the
            // dash.
            for offset in [0, 16, 33] {
                encode_digits::<4>(&mut ids[offset..offset + 16], rng.next_u64());
            }
            envelope.header = header;
        }
        if random >> 32 < self.id_share {
            // The first part makes ids look random, and the other parts make them unique.
            let id = &mut self.id_header[ID_PREFIX.len()..][..ID_LENGTH];
            encode_digits::<6>(&mut id[..8], random);
            encode_digits::<6>(&mut id[8..11], publisher.into());
            encode_digits::<6>(&mut id[11..], message_key);
            envelope.header = &self.id_header;
        }
        if random & u64::from(u32::MAX) < self.reply_share {
            let prefix_len = self.reply.len() - "0000.00000000".len();
            let suffix = &mut self.reply[prefix_len..];
            encode_digits::<4>(&mut suffix[..4], publisher.into());
            // An odd factor gives different messages different tokens.
            encode_digits::<6>(
                &mut suffix[5..13],
                message_key.wrapping_mul(0x9e37_79b9_7f4b),
            );
            envelope.reply = Some(&self.reply);
        }
        envelope
    }
}

/// Writes one character for each `BITS` bits of the number. Four bits give hexadecimal digits.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "less than 64")]
fn encode_digits<const BITS: usize>(text: &mut [u8], number: u64) {
    const CHARACTERS: &[u8; 64] =
        b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ-_";
    for (index, character) in text.iter_mut().enumerate() {
        *character = CHARACTERS[(number >> (index * BITS)) as usize % (1 << BITS)];
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share is 0 to 1"
)]
fn scale_to_u32_range(share: f64) -> u64 {
    (share * 4_294_967_296.0) as u64
}

/// The start of the header block. A W3C Trace Context trace id follows.
const HEADER_PREFIX: &str = "NATS/1.0\r\ntraceparent: 00-";
const ID_PREFIX: &str = "NATS/1.0\r\nNats-Msg-Id: ";
/// The same length as the NUIDs of client libraries.
const ID_LENGTH: usize = 22;
/// Maximum length of generated headers. They count toward the server's payload limit.
pub(super) const HEADER_BYTES_MAX: u64 = 120;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::JetStream;
    use std::collections::BTreeSet;

    fn envelopes(header_share: f64, reply_share: f64) -> Option<Box<Envelopes>> {
        let scenario = Scenario {
            header_share,
            reply_share,
            ..Scenario::default()
        };
        Envelopes::new(&scenario, &SubjectNames::new(&scenario, "runtag"))
    }

    #[test]
    fn shares_are_kept_and_independent() {
        assert!(envelopes(0.0, 0.0).is_none());
        let mut envelopes = envelopes(0.3, 0.2).unwrap();
        let mut headers = 0;
        let mut replies = 0;
        let mut both = 0;
        for sequence in 0..10_000 {
            let Envelope { header, reply } = envelopes.generate(1, 2, sequence);
            headers += u32::from(!header.is_empty());
            replies += u32::from(reply.is_some());
            both += u32::from(!header.is_empty() && reply.is_some());
        }
        assert!((2800..3200).contains(&headers), "{headers}");
        assert!((1800..2200).contains(&replies), "{replies}");
        assert!((500..700).contains(&both), "{both}");
    }

    #[test]
    fn a_share_of_stored_messages_has_ids_that_all_differ() {
        let jetstream = JetStream {
            id_share: 0.5,
            ..JetStream::default()
        };
        let scenario = Scenario {
            jetstream: Some(jetstream),
            ..Scenario::default()
        };
        let mut envelopes =
            Envelopes::new(&scenario, &SubjectNames::new(&scenario, "tag")).unwrap();
        let mut ids = Vec::new();
        for number in 0..1000_u16 {
            let class = u32::from(number / 10 % 10);
            let sequence = u32::from(number / 100);
            let Envelope { header, reply } = envelopes.generate(number % 10, class, sequence);
            assert_eq!(reply, None);
            ids.extend(
                header
                    .strip_prefix(ID_PREFIX.as_bytes())
                    .map(<[u8]>::to_vec),
            );
        }
        assert!((430..570).contains(&ids.len()), "{}", ids.len());
        assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len());
    }

    #[test]
    fn each_message_has_its_own_trace_id_and_reply_subject() {
        let mut envelopes = envelopes(1.0, 1.0).unwrap();
        let mut headers = BTreeSet::new();
        let mut replies = BTreeSet::new();
        for number in 0..1000_u16 {
            let class = u32::from(number / 10 % 10);
            let sequence = u32::from(number / 100);
            let envelope = envelopes.generate(number % 10, class, sequence);
            headers.insert(envelope.header.to_vec());
            replies.insert(String::from_utf8(envelope.reply.unwrap().to_vec()).unwrap());
        }
        assert_eq!((headers.len(), replies.len()), (1000, 1000));
        let longest = headers.iter().map(|header| header.len() as u64).max();
        assert_eq!(longest, Some(HEADER_BYTES_MAX));
        for reply in replies {
            let lengths: Vec<usize> = reply.split('.').map(str::len).collect();
            assert!(
                reply.starts_with("_INBOX.") && lengths == [6, 22, 8],
                "{reply}"
            );
        }
    }
}
