//! Encodes a NATS message as `PUBLISH`. *Hot path.*
//!
//! The router identifies a subscription only by its sid, so the sid encodes everything that a
//! delivery needs:
//!
//! ```text
//! sid: '!' + options and kind | number of the filter | 'p' for the parent of `#` | '.' identifier
//! ```

use super::envelope::Envelope;
use super::properties::{self, Value, put_binary, put_varint, varint_len};
use super::{SubscriptionOptions, Version, sparkplug, topic};
use data_encoding::BASE64URL_NOPAD;
use trunkline_base::subject::is_imported_reply;

/// The sid of the subscription for the responses of NATS services.
pub const RESPONSES_SID: &[u8] = b"~";

/// Added to the first byte of a sid, so that it is never whitespace.
const SID_BASE: u8 = b'!';
/// Flag in the first byte of a sid, above the four option bits: the filter starts with a wildcard,
/// so it must not match topics that start with `$`.
const SKIPS_DOLLAR: u8 = 16;
/// Position of the two bits that hold a [`QueueMode`].
const QUEUED_SHIFT: u8 = 5;
const REMAINING_LENGTH_MAX: usize = (1 << 28) - 1;
const REPLY_BYTES_MAX: usize = 1024;

/// One message for one client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delivery<'a> {
    pub subject: &'a [u8],
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    pub envelope: Envelope<'a>,
    pub qos: u8,
    pub packet_id: u16,
    pub is_retained: bool,
    pub is_duplicate: bool,
    /// How long the message has been stored.
    pub age_seconds: u32,
    /// Properties that depend on the subscription.
    pub properties: &'a [u8],
}

/// Which QoS 1 and 2 messages a subscription receives from its session store instead of the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueMode {
    None = 0,
    /// Messages that were published at this session store.
    Local = 1,
    /// Also the copies from other JetStreams.
    All = 2,
}

/// The options of a subscription, as its sid encodes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sid {
    pub(super) options: SubscriptionOptions,
    pub(super) skips_dollar: bool,
    pub(super) queue_mode: QueueMode,
    /// The subscription identifier, or 0 for none.
    pub(super) identifier: u32,
}

/// Scratch buffers for the length-prefixed parts of a packet.
#[derive(Debug, Default)]
pub struct Scratch {
    topic: Vec<u8>,
    properties: Vec<u8>,
}

/// The sid of one of the [`topic::patterns`] of a filter.
pub fn sid(
    pattern: &[u8],
    options: SubscriptionOptions,
    queue_mode: QueueMode,
    identifier: u32,
    filter_number: u32,
    is_parent: bool,
) -> Vec<u8> {
    let dollar_flag = SKIPS_DOLLAR * u8::from(topic::starts_with_wildcard(pattern));
    let first =
        char::from(SID_BASE + (options.0 & 15 | dollar_flag | (queue_mode as u8) << QUEUED_SHIFT));
    let parent = if is_parent { "p" } else { "" };
    match identifier {
        0 => format!("{first}{filter_number}{parent}").into(),
        _ => format!("{first}{filter_number}{parent}.{identifier}").into(),
    }
}

impl Sid {
    #[inline]
    pub(super) fn read(sid: &[u8], version: Version) -> Sid {
        let first = sid.first().map_or(0, |byte| byte.wrapping_sub(SID_BASE));
        let mut identifier = 0;
        if version == Version::V5 {
            let digits = sid.iter().skip(1).skip_while(|byte| **byte != b'.').skip(1);
            identifier = digits.fold(0, |sum, digit| sum * 10 + u32::from(digit - b'0'));
        }
        Sid {
            options: SubscriptionOptions(first & 15),
            skips_dollar: first & SKIPS_DOLLAR != 0,
            queue_mode: match first >> QUEUED_SHIFT {
                0 => QueueMode::None,
                1 => QueueMode::Local,
                _ => QueueMode::All,
            },
            identifier,
        }
    }
}

/// Builds a reply subject that encodes a request's correlation data, which a NATS service would not
/// echo. `inbox` has two tokens, and `response` is the subject of the response topic.
pub fn reply_subject(inbox: &str, correlation: &[u8], response: &[u8]) -> Option<Vec<u8>> {
    let correlation = format!("{inbox}.c{}.", BASE64URL_NOPAD.encode(correlation));
    Some([correlation.as_bytes(), response].concat())
        .filter(|subject| subject.len() <= REPLY_BYTES_MAX)
}

/// The correlation data and the response subject in a [`reply_subject`].
pub(super) fn split_reply(subject: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut parts = subject.splitn(4, |byte| *byte == b'.').skip(2);
    let correlation = BASE64URL_NOPAD.decode(parts.next()?.strip_prefix(b"c")?);
    Some((correlation.ok()?, parts.next()?))
}

impl Delivery<'_> {
    /// Appends the packet, and returns the offset of its packet identifier. Returns `None` and
    /// appends nothing if the subject is not a valid topic, or the packet exceeds `bytes_max`.
    #[inline]
    pub(super) fn write(
        &self,
        version: Version,
        bytes_max: u32,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let Scratch { topic, properties } = scratch;
        topic.clear();
        if !topic::to_topic(self.subject, topic) {
            return None;
        }
        let stamped = sparkplug::with_death_time(self.subject, self.headers, self.payload);
        let payload = stamped.as_deref().unwrap_or(self.payload);

        // The topic has a two-byte length prefix. QoS 1 and 2 add a two-byte packet identifier.
        let mut length = 2 + topic.len() + 2 * usize::from(self.qos > 0) + payload.len();
        if version == Version::V5 {
            properties.clear();
            self.put_properties(properties);
            length += varint_len(properties.len()) + properties.len();
        }
        let head_bytes = 1 + varint_len(length);
        if length > REMAINING_LENGTH_MAX || head_bytes + length > bytes_max as usize {
            return None;
        }

        // The packet type `PUBLISH`, with the DUP, QoS and RETAIN flags.
        out.push(
            0x30 | u8::from(self.is_duplicate) << 3 | self.qos << 1 | u8::from(self.is_retained),
        );
        put_varint(length, out);
        put_binary(topic, out);
        if self.qos > 0 {
            out.extend_from_slice(&self.packet_id.to_be_bytes());
        }
        if version == Version::V5 {
            put_varint(properties.len(), out);
            out.extend_from_slice(properties);
        }
        out.extend_from_slice(payload);
        Some(head_bytes + 2 + topic.len())
    }

    /// The offset of the expiry value in an MQTT 5 packet produced by [`Delivery::write`].
    pub(super) fn expiry_offset(&self, packet: &[u8], id_offset: usize) -> usize {
        let length_offset = id_offset + 2 * usize::from(self.qos > 0);
        let continuation_bytes = packet[length_offset..]
            .iter()
            .take_while(|byte| **byte > 127);
        // Skip the property length (a varint), the subscription's properties, and the expiry's
        // identifier byte.
        length_offset + continuation_bytes.count() + 1 + self.properties.len() + 1
    }

    fn put_properties(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.properties);
        if let Some(seconds) = self.envelope.expiry {
            let remaining = Value::Number(seconds.saturating_sub(self.age_seconds));
            properties::put(properties::MESSAGE_EXPIRY, remaining, out);
        }

        // A response topic from another account is meaningless in this one.
        let is_imported = is_imported_reply(self.reply);
        if !self.headers.is_empty() && self.headers != super::envelope::QOS_0_HEADERS {
            self.envelope
                .put_properties(self.headers, !is_imported, out);
        }

        let mut response = Vec::new();
        if (self.envelope.properties.is_none() || is_imported)
            && !self.reply.is_empty()
            && topic::to_topic(self.reply, &mut response)
        {
            properties::put(properties::RESPONSE_TOPIC, Value::Bytes(&response), out);
        }
    }
}
