//! A publish batch: consecutive messages from one connection, left in the bytes in which they
//! arrived. *Hot path* of streams.
//!
//! Unlike in a `UniformBatch`, the messages may differ in subject, reply subject, headers and size.
//! Their bytes are copied as one block, with a [`PackedOffsets`] for each message.

use super::message::{Message, to_u32};
use super::parser::{Limits, Line};
use trunkline_base::bytes::bytes_eq;
use trunkline_base::limits::SHARED_TAIL_BYTES;

/// Maximum size of a batch, chosen so that every offset fits in two bytes.
pub const PUBLISH_BATCH_BYTES_MAX: usize = 32 << 10;

/// A message's six offsets into a batch ([`offsets`]), encoded as bytes so that they can be sent to
/// another shard.
pub type PackedOffsets = [u8; 12];

/// Decodes the offsets: subject start, tail start, reply subject end, headers start, payload start
/// and payload end. A single space separates the subject from the tail.
#[inline(always)]
pub fn offsets(packed: &PackedOffsets) -> [u32; 6] {
    let read_u16 =
        |read_u16: usize| u32::from(u16::from_le_bytes([packed[read_u16], packed[read_u16 + 1]]));
    [
        read_u16(0),
        read_u16(2),
        read_u16(4),
        read_u16(6),
        read_u16(8),
        read_u16(10),
    ]
}

/// A sequence of messages in a shared buffer.
#[derive(Clone, Copy, Debug)]
pub struct PublishBatch<'a> {
    pub bytes: &'a [u8],
    pub offset_table: &'a [PackedOffsets],
}

impl<'a> PublishBatch<'a> {
    /// The messages after the first `count`.
    pub fn skip(self, count: usize) -> PublishBatch<'a> {
        let offset_table = &self.offset_table[count..];
        PublishBatch {
            offset_table,
            ..self
        }
    }

    /// The first `count` messages.
    pub fn take(self, count: usize) -> PublishBatch<'a> {
        let offset_table = &self.offset_table[..count];
        PublishBatch {
            offset_table,
            ..self
        }
    }

    /// The subject and the size of each message.
    #[inline]
    pub fn subjects(self) -> impl Iterator<Item = (&'a [u8], usize)> {
        self.offset_table.iter().map(move |packed| {
            let [subject, tail, _, headers, _, end] = offsets(packed);
            let subject = &self.bytes[subject as usize..tail as usize - 1];
            (subject, (end - headers) as usize)
        })
    }

    #[inline]
    pub fn messages(self) -> impl Iterator<Item = Message<'a>> {
        self.offset_table.iter().map(move |packed| {
            let [subject, tail, reply_end, headers, payload, end] = offsets(packed);
            Message {
                subject: &self.bytes[subject as usize..tail as usize - 1],
                tail: &self.bytes[tail as usize..end as usize + 2],
                line_len: headers - tail,
                reply_len: reply_end - tail,
                header_len: (payload > headers).then_some(payload - headers),
            }
        })
    }
}

/// Recognizes the part of a control line that precedes the subject.
pub trait Verbs {
    /// Returns the offset of the subject in `bytes`, and whether the message has headers.
    fn subject_offset(&self, bytes: &[u8]) -> Option<(usize, bool)>;
}

/// `PUB` and `HPUB`.
#[derive(Clone, Copy, Debug)]
pub struct ClientVerbs;

impl Verbs for ClientVerbs {
    #[inline(always)]
    fn subject_offset(&self, bytes: &[u8]) -> Option<(usize, bool)> {
        match bytes.first_chunk::<5>()? {
            [b'P', b'U', b'B', b' ', _] => Some((4, false)),
            b"HPUB " => Some((5, true)),
            _ => None,
        }
    }
}

/// `RMSG` and `HMSG` for the named account. The name is empty on a pinned account's route.
#[derive(Clone, Copy, Debug)]
pub struct RouteVerbs<'a>(pub &'a [u8]);

impl Verbs for RouteVerbs<'_> {
    #[inline(always)]
    fn subject_offset(&self, bytes: &[u8]) -> Option<(usize, bool)> {
        let (verb, rest) = bytes.split_first_chunk::<5>()?;
        let has_headers = match verb {
            b"RMSG " => false,
            b"HMSG " => true,
            _ => return None,
        };
        if self.0.is_empty() {
            return Some((verb.len(), has_headers));
        }
        let (blank, name) = rest.get(..=self.0.len())?.split_last()?;
        (*blank == b' ' && bytes_eq(name, self.0))
            .then_some((verb.len() + name.len() + 1, has_headers))
    }
}

/// Reads messages until it reaches an operation that is not a message, is non-canonical, exceeds
/// the limits, or is large enough to be shared by reference instead of copied. That operation is
/// left to the connection's parser.
#[derive(Debug)]
pub struct PublishBatchReader<'a, V> {
    bytes: &'a [u8],
    position: usize,
    verbs: V,
    limits: Limits,
}

impl<'a, V: Verbs> PublishBatchReader<'a, V> {
    pub fn new(bytes: &'a [u8], verbs: V, limits: Limits) -> PublishBatchReader<'a, V> {
        PublishBatchReader {
            bytes: &bytes[..bytes.len().min(PUBLISH_BATCH_BYTES_MAX)],
            position: 0,
            verbs,
            limits,
        }
    }

    /// Returns the batch for `offset_table`, a prefix of the messages read, with its bytes trimmed
    /// to match.
    pub fn batch<'p>(&self, offset_table: &'p [PackedOffsets]) -> PublishBatch<'p>
    where
        'a: 'p,
    {
        // The end of the last payload, plus its CRLF.
        let end = offset_table.last().map_or(0, |last| offsets(last)[5] + 2);
        let bytes = &self.bytes[..end as usize];
        PublishBatch {
            bytes,
            offset_table,
        }
    }
}

impl<'a, V: Verbs> Iterator for PublishBatchReader<'a, V> {
    type Item = (Message<'a>, PackedOffsets);

    #[inline(always)]
    fn next(&mut self) -> Option<(Message<'a>, PackedOffsets)> {
        let bytes = self.bytes;
        let limits = &self.limits;
        let (subject_offset, has_headers) = self.verbs.subject_offset(&bytes[self.position..])?;
        let line = Line::find(bytes, self.position + subject_offset, has_headers)?;

        let tail = line.subject_end + 1;
        let end = line.body_offset + line.size;
        let is_batchable = line.is_allowed(limits)
            && (limits.headers || !has_headers)
            && end + 2 - tail < SHARED_TAIL_BYTES
            && bytes.get(end..end + 2)? == b"\r\n";
        if !is_batchable {
            return None;
        }

        self.position = end + 2;
        let message = Message {
            subject: &bytes[line.subject_offset..line.subject_end],
            tail: &bytes[tail..end + 2],
            line_len: to_u32(line.body_offset - tail),
            reply_len: to_u32(line.reply_len),
            header_len: has_headers.then_some(to_u32(line.header_len)),
        };

        let reply_end = tail + line.reply_len;
        let payload = line.body_offset + line.header_len;
        let values = [
            line.subject_offset,
            tail,
            reply_end,
            line.body_offset,
            payload,
            end,
        ];
        let mut packed = PackedOffsets::default();
        for (pair, offset) in packed.as_chunks_mut::<2>().0.iter_mut().zip(values) {
            let [low, high, ..] = offset.to_le_bytes();
            *pair = [low, high];
        }
        Some((message, packed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::parser::{LineCache, next_publish};
    use crate::protocol::route::RouteOp;
    use crate::protocol::route::parser::{RouteLimits, RouteStep, parse};
    use trunkline_base::rng::Rng;

    const LIMITS: Limits = Limits {
        control_line: 40,
        payload: 5000,
        headers: true,
    };

    /// Generates messages with these two verbs. With `is_damaged`, one byte is corrupted.
    fn wire(rng: &mut Rng, verbs: [&str; 2], is_damaged: bool) -> Vec<u8> {
        let mut text = String::new();
        for number in 0..=rng.below(40) {
            let reply = ["", "r ", "_INBOX.abcdefghi.7 ", "| "][rng.below(4) as usize];
            let payload = "x".repeat(rng.below(200) as usize);
            let (verb, headers, header_len) = match rng.below(2) {
                0 => (verbs[0], "", ""),
                _ => (verbs[1], "NATS/1.0\r\n\r\n", "12 "),
            };
            let size = headers.len() + payload.len();
            text += &format!("{verb}a.{number} {reply}{header_len}{size}\r\n");
            text += &format!("{headers}{payload}\r\n");
        }
        let mut bytes = text.into_bytes();
        if is_damaged {
            let at = rng.below(60) as usize % bytes.len();
            bytes[at] = b" \t\r\n09|+"[rng.below(8) as usize];
        }
        bytes
    }

    fn compare(
        verbs: impl Verbs + Copy,
        words: [&str; 2],
        parse: impl Fn(&[u8]) -> Option<(Message<'_>, usize)>,
    ) {
        for seed in 0..600 {
            let is_damaged = seed % 4 > 0;
            let bytes = wire(&mut Rng::from_seed(seed), words, is_damaged);
            let mut reader = PublishBatchReader::new(&bytes, verbs, LIMITS);
            let (read, offset_table): (Vec<_>, Vec<_>) = reader.by_ref().unzip();
            let batch = reader.batch(&offset_table);
            let mut at = 0;
            for message in &read {
                let (expected, len) = parse(&bytes[at..]).expect("it is in the usual form");
                assert_eq!(*message, expected, "seed {seed}");
                at += len;
            }
            assert_eq!(batch.bytes.len(), at);
            assert!(is_damaged || at == bytes.len());
            assert!(batch.messages().eq(read.iter().copied()));
            let subjects = read.iter().map(|one| (one.subject, one.size()));
            assert!(batch.subjects().eq(subjects));
        }
    }

    #[test]
    fn it_reads_what_the_parser_of_clients_reads() {
        compare(ClientVerbs, ["PUB ", "HPUB "], |bytes| {
            next_publish(bytes, &LIMITS, &mut LineCache::default())
        });
    }

    #[test]
    fn it_reads_what_the_parser_of_routes_reads() {
        for (name, words) in [("", ["RMSG ", "HMSG "]), ("$G", ["RMSG $G ", "HMSG $G "])] {
            let limits = RouteLimits {
                has_account_field: !name.is_empty(),
                payload_max: LIMITS.payload,
                uniform_batches: false,
            };
            compare(RouteVerbs(name.as_bytes()), words, |bytes| {
                match parse(bytes, &limits) {
                    Ok(RouteStep::Op(RouteOp::Messages { account, uniform }, len)) => {
                        (account == name.as_bytes()).then_some((uniform.first, len))
                    }
                    _ => None,
                }
            });
        }
    }

    #[test]
    fn it_ends_before_a_large_message_and_at_its_limit() {
        let one = |size: usize| format!("PUB a r {size}\r\n{}\r\n", "x".repeat(size));
        let count =
            |text: String| PublishBatchReader::new(text.as_bytes(), ClientVerbs, LIMITS).count();
        assert_eq!(count(one(1) + &one(SHARED_TAIL_BYTES) + &one(1)), 1);
        let fitting = PUBLISH_BATCH_BYTES_MAX / one(100).len();
        assert_eq!(count(one(100).repeat(1000)), fitting);
    }
}
