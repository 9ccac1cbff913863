//! The storage format of messages in a sink (the input queue of a session without a socket). *Hot
//! path* of streams.
//!
//! A message's *tail* is its wire bytes after the subject: the rest of the control line, the
//! headers and the payload.

use crate::lanes::{Origin, Sender, TraceTicket};
use bytes::Bytes;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::BATCH_BYTES;
use trunkline_base::subject::Subject;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::publish_batch::{PublishBatch, offsets};

/// The trace context of a traced message in a sink.
///
/// The message's outcome is only known later, when the session processes it. So the delivery
/// carries a share of the trace's weight, as a copy for another shard does, and the session returns
/// that share with its report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamTicket {
    /// The publisher's shard.
    pub(crate) origin: ShardId,
    /// If its weight is 0, no report is expected.
    pub(crate) ticket: TraceTicket,
}

impl StreamTicket {
    /// Whether the message is trace-only, and must have no effect.
    pub fn is_trace_only(&self) -> bool {
        self.ticket.trace_only
    }
}

/// A message to be queued in a sink.
#[derive(Clone, Copy, Debug)]
pub(in crate::router) struct IncomingMessage<'a> {
    pub(in crate::router) key: u64,
    /// The subject as the subscription sees it, which an import may have changed.
    pub(in crate::router) subject: &'a [u8],
    pub(in crate::router) message: &'a Message<'a>,
    /// The tail as a shared buffer, if it is in one.
    pub(in crate::router) shared: Option<&'a Bytes>,
    pub(in crate::router) sender: Sender,
    pub(in crate::router) is_imported: bool,
    pub(in crate::router) trace: Option<StreamTicket>,
}

/// A message that a session reads from its sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SinkMessage<'a> {
    /// The key with which the session subscribed.
    pub key: u64,
    pub subject: &'a [u8],
    /// Empty without a reply subject.
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    pub sender: Sender,
    /// Whether it came from another account through a service import.
    pub is_imported: bool,
    pub trace: Option<StreamTicket>,
    /// Whether the sink was full. Headers and payload were then discarded, and the publisher gets
    /// an error.
    pub is_rejected: bool,
}

/// The parts of a message that vary within its span (a run of messages for one subscription).
#[derive(Clone, Copy, Debug)]
pub struct SinkParts<'a> {
    pub subject: Subject<'a>,
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

/// Consecutive messages of a sink.
#[derive(Debug, Default)]
pub struct SinkBatch {
    entries: Vec<Entry>,
    spans: Vec<Span>,
    rare: Vec<RareFields>,
    /// Subjects and tails, separated by one byte as on the wire.
    copied: Vec<u8>,
    /// Memory used by the messages.
    bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    sender: Sender,
    /// The offsets of the subject and the tail in `copied`.
    subject_offset: u32,
    tail_offset: u32,
    /// Offsets within the tail: the end of the reply subject, the starts of the headers and the
    /// payload, and the end of the payload.
    reply_len: u32,
    headers_offset: u32,
    payload_offset: u32,
    end: u32,
    /// Indices into the batch's `spans` and `rare`. `rare` may be [`NOT_RARE`].
    span: u16,
    rare: u16,
    /// Whether the router has validated the subject. A delivery's displayed subject may be invalid.
    is_subject_valid: bool,
}

const NOT_RARE: u16 = u16::MAX;

/// Consecutive messages for one subscription, from one kind of publisher. Only the first may be
/// traced or rejected.
#[derive(Debug)]
struct Span {
    source: SpanSource,
    /// The index after the span's last message.
    end: usize,
}

/// What the messages of a span have in common.
#[derive(Debug, PartialEq, Eq)]
struct SpanSource {
    key: u64,
    origin: Origin,
    is_imported: bool,
}

/// Fields that few messages need, stored out of line.
#[derive(Debug)]
struct RareFields {
    /// The tail, if it is not copied.
    shared: Option<Bytes>,
    trace: Option<StreamTicket>,
    is_rejected: bool,
}

impl SinkBatch {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a message, and returns the memory that it uses.
    #[inline]
    pub(super) fn push(&mut self, incoming: IncomingMessage<'_>, is_rejected: bool) -> usize {
        let IncomingMessage { message, trace, .. } = incoming;
        let bytes_before = self.bytes;

        // A rejected message keeps only its subject and its reply subject.
        let shared = if is_rejected { None } else { incoming.shared };
        let (tail, headers_offset, header_len, size) = if is_rejected {
            (message.reply(), message.reply_len, 0, 0)
        } else {
            let header_len = message.header_len.unwrap_or(0);
            (message.tail, message.line_len, header_len, message.size())
        };

        let subject_offset = to_u32(self.copied.len());
        self.copied.extend_from_slice(incoming.subject);
        self.copied.push(b' ');
        let tail_offset = to_u32(self.copied.len());
        if shared.is_none() {
            self.copied.extend_from_slice(tail);
        }

        let is_ordinary = trace.is_none() && !is_rejected;
        let mut rare = NOT_RARE;
        if shared.is_some() || !is_ordinary {
            rare = to_u16(self.rare.len());
            self.rare.push(RareFields {
                shared: shared.cloned(),
                trace,
                is_rejected,
            });
            self.bytes += size_of::<RareFields>();
        }

        let source = SpanSource {
            key: incoming.key,
            origin: incoming.sender.origin(),
            is_imported: incoming.is_imported,
        };
        let span = self.extend_span(source, is_ordinary, 1);
        self.entries.push(Entry {
            sender: incoming.sender,
            subject_offset,
            tail_offset,
            reply_len: message.reply_len,
            headers_offset,
            payload_offset: headers_offset + header_len,
            end: headers_offset + to_u32(size),
            span,
            rare,
            is_subject_valid: false,
        });
        self.bytes += size_of::<Entry>() + incoming.subject.len() + 1 + tail.len();
        self.bytes - bytes_before
    }

    /// Appends messages with valid subjects, and returns the memory that they use.
    pub(super) fn extend(&mut self, key: u64, sender: Sender, batch: PublishBatch<'_>) -> usize {
        let (Some(first), Some(last)) = (batch.offset_table.first(), batch.offset_table.last())
        else {
            return 0;
        };

        // The range from the first message's subject to the end of the last message's payload.
        let [start, ..] = offsets(first);
        let [.., end_offset] = offsets(last);

        let bytes_before = self.bytes;
        let base = to_u32(self.copied.len());
        let wire = &batch.bytes[start as usize..end_offset as usize];
        self.copied.extend_from_slice(wire);

        let source = SpanSource {
            key,
            origin: sender.origin(),
            is_imported: false,
        };
        let span = self.extend_span(source, true, batch.offset_table.len());
        self.entries.extend(batch.offset_table.iter().map(|packed| {
            let [subject, tail, reply_end, headers, payload, end] = offsets(packed);
            Entry {
                sender,
                subject_offset: base + (subject - start),
                tail_offset: base + (tail - start),
                reply_len: reply_end - tail,
                headers_offset: headers - tail,
                payload_offset: payload - tail,
                end: end - tail,
                span,
                rare: NOT_RARE,
                is_subject_valid: true,
            }
        }));

        self.bytes += wire.len() + batch.offset_table.len() * size_of::<Entry>();
        self.bytes - bytes_before
    }

    /// Extends the last span, or starts a new one, for the next `count` entries. Returns its index.
    #[inline]
    fn extend_span(&mut self, source: SpanSource, may_extend: bool, count: usize) -> u16 {
        let end = self.entries.len() + count;
        match self.spans.last_mut() {
            Some(span) if may_extend && span.source == source => span.end = end,
            _ => {
                self.spans.push(Span { source, end });
                self.bytes += size_of::<Span>();
            }
        }
        to_u16(self.spans.len() - 1)
    }

    /// The message at `index`, or `None` past the end.
    #[inline]
    pub fn get(&self, index: usize) -> Option<SinkMessage<'_>> {
        let entry = self.entries.get(index)?;
        let span = &self.spans[usize::from(entry.span)];
        let rare = self.rare.get(usize::from(entry.rare));
        let [subject, reply, headers, payload] = self.slices(entry);
        Some(SinkMessage {
            key: span.source.key,
            subject,
            reply,
            headers,
            payload,
            sender: entry.sender,
            is_imported: span.source.is_imported,
            trace: rare.and_then(|rare| rare.trace),
            is_rejected: rare.is_some_and(|rare| rare.is_rejected),
        })
    }

    /// The exclusive end of the span that contains `index`. The messages after `index` up to there
    /// are for the same subscription, come from the same kind of publisher, and are neither traced
    /// nor rejected.
    #[inline]
    pub fn span_end(&self, index: usize) -> usize {
        self.spans[usize::from(self.entries[index].span)].end
    }

    /// The parts of the message at `index`, if it exists and its subject is valid.
    #[inline(always)]
    pub fn parts(&self, index: usize) -> Option<SinkParts<'_>> {
        let entry = self.entries.get(index)?;
        let [subject, reply, headers, payload] = self.slices(entry);
        let subject = if entry.is_subject_valid {
            Subject::already_checked(subject)
        } else {
            Subject::new(subject)?
        };
        Some(SinkParts {
            subject,
            reply,
            headers,
            payload,
        })
    }

    /// The subject, the reply subject, the headers and the payload.
    #[inline(always)]
    fn slices(&self, entry: &Entry) -> [&[u8]; 4] {
        let (before_tail, copied) = self.copied.split_at(entry.tail_offset as usize);
        let rare = self.rare.get(usize::from(entry.rare));
        let shared = rare.and_then(|rare| rare.shared.as_deref());
        let tail = &shared.unwrap_or(copied)[..entry.end as usize];
        let (head, payload) = tail.split_at(entry.payload_offset as usize);
        [
            &before_tail[entry.subject_offset as usize..before_tail.len() - 1],
            &head[..entry.reply_len as usize],
            &head[entry.headers_offset as usize..],
            payload,
        ]
    }

    /// Removes all messages. Returns whether the batch is worth reusing, which it is not if a large
    /// message has inflated its buffer.
    pub(super) fn clear(&mut self) -> bool {
        self.entries.clear();
        self.spans.clear();
        self.rare.clear();
        self.copied.clear();
        self.bytes = 0;
        self.copied.capacity() <= BATCH_BYTES * 4
    }
}

const BATCH_IS_BOUNDED: &str = "a batch ends with the messages that fill it";

#[inline]
fn to_u32(len: usize) -> u32 {
    u32::try_from(len).expect(BATCH_IS_BOUNDED)
}

#[inline]
fn to_u16(len: usize) -> u16 {
    u16::try_from(len).expect(BATCH_IS_BOUNDED)
}
