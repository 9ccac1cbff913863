//! Messages in a sink. *Hot path* of streams.

use crate::lanes::{Sender, Ticket};
use bytes::Bytes;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::BATCH_BYTES;
use trunkline_protocols::protocol::message::Message;

/// Says that a message for a sink is traced. Only the session knows what becomes of the message, in
/// a later step. So the delivery takes a share of the trace's weight along, as a copy for another
/// shard does, and the session reports with that share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamTicket {
    /// The publisher's shard.
    pub(crate) origin: ShardId,
    /// Without weight, no report is awaited.
    pub(crate) ticket: Ticket,
}

impl StreamTicket {
    /// Whether the message is only traced, and must have no effect.
    pub fn is_only(&self) -> bool {
        self.ticket.only
    }
}

/// A message on its way into a sink.
#[derive(Clone, Copy, Debug)]
pub(in crate::router) struct Incoming<'a> {
    pub(in crate::router) key: u64,
    /// As the subscription sees it, which an import may have changed.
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
    /// The number by which the session has subscribed.
    pub key: u64,
    pub subject: &'a [u8],
    /// Empty without a reply subject.
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    pub sender: Sender,
    /// A service import has brought it from another account.
    pub is_imported: bool,
    pub trace: Option<StreamTicket>,
    /// The sink had no room: headers and payload are gone, and the publisher gets an error.
    pub is_refused: bool,
}

/// Consecutive messages of a sink.
#[derive(Debug, Default)]
pub struct SinkBatch {
    entries: Vec<Entry>,
    /// Subjects and tails.
    copied: Vec<u8>,
    /// The memory that the messages take.
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    key: u64,
    sender: Sender,
    is_imported: bool,
    /// Where the subject and the tail begin in the copied bytes.
    subject_at: u32,
    tail_at: u32,
    reply_len: u32,
    /// Where the headers and the payload begin in the tail, and where the payload ends.
    headers_at: u32,
    payload_at: u32,
    end: u32,
    rare: Option<Box<Rare>>,
}

/// What few messages have.
#[derive(Debug)]
struct Rare {
    /// The tail, if it is not copied.
    shared: Option<Bytes>,
    trace: Option<StreamTicket>,
    is_refused: bool,
}

impl SinkBatch {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a message, and returns the memory that it takes.
    #[inline]
    pub(super) fn push(&mut self, incoming: Incoming<'_>, is_refused: bool) -> usize {
        let Incoming { message, trace, .. } = incoming;
        let shared = incoming.shared.filter(|_| !is_refused);
        let (tail, headers_at, header_len, size) = match is_refused {
            true => (message.reply(), message.reply_len, 0, 0),
            false => {
                let header_len = message.header_len.unwrap_or(0);
                (message.tail, message.line_len, header_len, message.size())
            }
        };
        let subject_at = narrow(self.copied.len());
        self.copied.extend_from_slice(incoming.subject);
        let tail_at = narrow(self.copied.len());
        if shared.is_none() {
            self.copied.extend_from_slice(tail);
        }
        let is_rare = shared.is_some() || trace.is_some() || is_refused;
        let rare = || Rare {
            shared: shared.cloned(),
            trace,
            is_refused,
        };
        self.entries.push(Entry {
            key: incoming.key,
            sender: incoming.sender,
            is_imported: incoming.is_imported,
            subject_at,
            tail_at,
            reply_len: message.reply_len,
            headers_at,
            payload_at: headers_at + header_len,
            end: headers_at + narrow(size),
            rare: is_rare.then(|| Box::new(rare())),
        });
        let own = size_of::<Entry>() + usize::from(is_rare) * size_of::<Rare>();
        let bytes = own + incoming.subject.len() + tail.len();
        self.bytes += bytes;
        bytes
    }

    /// The message with this index. `None` behind the last one.
    #[inline]
    pub fn get(&self, index: usize) -> Option<SinkMessage<'_>> {
        let entry = self.entries.get(index)?;
        let (subject, copied) = self.copied.split_at(entry.tail_at as usize);
        let rare = entry.rare.as_deref();
        let shared = rare.and_then(|rare| rare.shared.as_deref());
        let tail = &shared.unwrap_or(copied)[..entry.end as usize];
        let (before, payload) = tail.split_at(entry.payload_at as usize);
        Some(SinkMessage {
            key: entry.key,
            subject: &subject[entry.subject_at as usize..],
            reply: &before[..entry.reply_len as usize],
            headers: &before[entry.headers_at as usize..],
            payload,
            sender: entry.sender,
            is_imported: entry.is_imported,
            trace: rare.and_then(|rare| rare.trace),
            is_refused: rare.is_some_and(|rare| rare.is_refused),
        })
    }

    /// Drops all messages. Returns whether the batch is worth keeping: a large message has not made
    /// it large.
    pub(super) fn clear(&mut self) -> bool {
        self.entries.clear();
        self.copied.clear();
        self.bytes = 0;
        self.copied.capacity() <= BATCH_BYTES * 4
    }
}

fn narrow(len: usize) -> u32 {
    u32::try_from(len).expect("a batch ends with the message that fills it")
}
