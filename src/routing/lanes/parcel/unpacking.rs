//! Unpacks the items of a parcel (a batch from another shard). *Hot path.*

use super::head::{ECHO, MessageHead, PLAIN, SHARED};
use super::{
    BY_REFERENCE, CONTEXT, ForwardedMessages, ForwardedPublishBatch, HOST_MESSAGE,
    IN_DELIVERY_BATCH, INTEREST_UPDATE, Item, MESSAGES, MIGRATION, Migration, PAUSE, PAUSE_LONG,
    PAUSE_OBJECTION, PAUSE_STALL, PAUSE_SUBSCRIBER_STALL, PAUSE_THROTTLED, PAUSE_UNTHROTTLED,
    PUBLISH_BATCH, Parcel, Pause, RESPONDER, RESUME, ReferencedMessage, SHOWN, STALL_PROBE, Sender,
    TRACE_REPORT, TRACED, TraceReport, TraceTicket,
};
use crate::interest::{Audience, InterestUpdate, Layer, Scope};
use bytes::Bytes;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::publish_batch::PublishBatch;

/// An iterator over the items of a parcel, in order.
#[derive(Clone, Debug)]
pub struct Items<'a> {
    rest: &'a [u8],
    shared: std::slice::Iter<'a, Bytes>,
}

/// The unconsumed remainder of a parcel, in packed bytes and shared tails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remainder {
    packed_bytes: usize,
    shared_tails: usize,
}

impl Remainder {
    pub fn is_empty(self) -> bool {
        self.packed_bytes == 0
    }
}

impl Parcel {
    pub fn items(&self) -> Items<'_> {
        Items {
            rest: &self.packed,
            shared: self.shared_tails.iter(),
        }
    }

    /// Resumes iteration at the position saved by [`Items::remainder`].
    pub fn resume_items(&self, remainder: Remainder) -> Items<'_> {
        Items {
            rest: &self.packed[self.packed.len() - remainder.packed_bytes..],
            shared: self.shared_tails[self.shared_tails.len() - remainder.shared_tails..].iter(),
        }
    }

    /// The layer number, pattern and queue group of the announcement at offset `offset`.
    pub(in crate::lanes) fn interest_key_at(&self, offset: usize) -> (u32, &[u8], &[u8]) {
        let mut items = self.items();
        items.rest = &items.rest[offset..];
        match items.next() {
            Some(Item::InterestUpdate(update)) => {
                (update.layer.number(), update.pattern, update.queue)
            }
            other => panic!("an announcement was packed there, not {other:?}"),
        }
    }
}

impl<'a> ForwardedMessages<'a> {
    /// The queue groups of which one member gets the messages.
    pub fn picks(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut reader = Items {
            rest: self.picks,
            shared: [].iter(),
        };
        std::iter::from_fn(move || (!reader.rest.is_empty()).then(|| reader.take_bytes()))
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        let (kind, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(match *kind {
            MESSAGES => Item::Messages(self.take_messages()),
            PUBLISH_BATCH => Item::PublishBatch(self.take_publish_batch()),
            INTEREST_UPDATE => {
                let layer = Layer::from_number(self.take_u32());
                let weight = self.take_u32();
                let [is_first] = *self.take_array();
                Item::InterestUpdate(InterestUpdate {
                    layer,
                    pattern: self.take_bytes(),
                    queue: self.take_bytes(),
                    weight,
                    is_first: is_first != 0,
                })
            }
            RESPONDER => Item::Responder {
                account: Layer::from_number(self.take_u32()).account(),
                subject: self.take_bytes(),
                info: self.take_bytes(),
            },
            PAUSE => Item::Pause(self.take_connection(), Pause::Short),
            PAUSE_STALL => {
                let [millis] = *self.take_array();
                Item::Pause(self.take_connection(), Pause::Stall(millis))
            }
            PAUSE_SUBSCRIBER_STALL => {
                let [millis] = *self.take_array();
                Item::Pause(self.take_connection(), Pause::SubscriberStall(millis))
            }
            PAUSE_OBJECTION => Item::Pause(self.take_connection(), Pause::Objection),
            PAUSE_LONG => Item::Pause(self.take_connection(), Pause::Long),
            PAUSE_THROTTLED => Item::Pause(self.take_connection(), Pause::Throttled),
            PAUSE_UNTHROTTLED => Item::Pause(self.take_connection(), Pause::Unthrottled),
            RESUME => Item::Resume(self.take_connection()),
            STALL_PROBE => Item::StallProbe(self.take_connection()),
            HOST_MESSAGE => Item::HostMessage(AccountId(self.take_u32()), self.take_u32() as usize),
            TRACED => {
                let ticket = self.take_ticket();
                let [_kind] = self.take_array();
                Item::Traced(ticket, self.take_messages_cold())
            }
            SHOWN => {
                let shown_subject = self.take_bytes();
                let [_kind] = self.take_array();
                Item::Shown(shown_subject, self.take_messages_cold())
            }
            IN_DELIVERY_BATCH => {
                let shown_subject = self.take_shown_subject();
                Item::InDeliveryBatch(shown_subject, self.take_messages_cold())
            }
            TRACE_REPORT => Item::TraceReport(TraceReport {
                number: self.take_u32(),
                weight: self.take_u32(),
                steps: self.take_bytes(),
                step_count: self.take_u32(),
                omitted: self.take_u32(),
                hops: self.take_u32(),
            }),
            MIGRATION => {
                let [from, to] = *self.take_array();
                Item::Migration(Migration {
                    from: ShardId(from),
                    old_id: self.take_connection(),
                    to: ShardId(to),
                    new_id: self.take_connection(),
                })
            }
            BY_REFERENCE => Item::ByReference(self.take_referenced_message()),
            CONTEXT => Item::Context(self.take_bytes()),
            other => unreachable!("no item of kind {other} is ever packed"),
        })
    }
}

impl<'a> Items<'a> {
    /// Saves the current position, for [`Parcel::resume_items`].
    pub fn remainder(&self) -> Remainder {
        Remainder {
            packed_bytes: self.rest.len(),
            shared_tails: self.shared.len(),
        }
    }

    /// The subjects of the upcoming uniform batches, up to the first item of another kind.
    pub fn subjects(&self) -> impl Iterator<Item = (Scope, &'a [u8])> + use<'a> {
        let mut items = self.clone();
        std::iter::from_fn(move || match items.next()? {
            Item::Messages(messages) => Some((messages.scope, messages.uniform.first.subject)),
            _ => None,
        })
    }

    /// The next item, if it is an [`Item::InDeliveryBatch`].
    #[inline(always)]
    pub fn next_in_delivery_batch(&mut self) -> Option<(Option<&'a [u8]>, ForwardedMessages<'a>)> {
        self.rest = self.rest.strip_prefix(&[IN_DELIVERY_BATCH])?;
        Some((self.take_shown_subject(), self.take_messages()))
    }

    /// Consumes the subject that subscribers see for a delivery batch message, and the item kind
    /// byte after it.
    #[inline(always)]
    fn take_shown_subject(&mut self) -> Option<&'a [u8]> {
        let shown_subject = self.take_bytes();
        let [_kind] = self.take_array();
        Some(shown_subject).filter(|shown_subject| !shown_subject.is_empty())
    }

    #[inline]
    fn take_publish_batch(&mut self) -> ForwardedPublishBatch<'a> {
        let [audience, echo, shard] = *self.take_array();
        let account = AccountId(self.take_u32());
        let connection = self.take_connection();
        let offsets = self.take_bytes().as_chunks().0;
        let bytes = self.take_bytes();
        ForwardedPublishBatch {
            batch: PublishBatch {
                bytes,
                offset_table: offsets,
            },
            scope: Scope::new(account, Audience::from_bits(audience)),
            publisher: Sender::new(ShardId(shard), connection),
            echo: echo != 0,
        }
    }

    #[inline(never)]
    fn take_referenced_message(&mut self) -> ReferencedMessage<'a> {
        let [audience, shard] = *self.take_array();
        let account = AccountId(self.take_u32());
        ReferencedMessage {
            scope: Scope::new(account, Audience::from_bits(audience)),
            publisher: Sender::new(ShardId(shard), self.take_connection()),
            subject: self.take_bytes(),
            shown_subject: Some(self.take_bytes()).filter(|shown| !shown.is_empty()),
            reply: self.take_bytes(),
            headers: self.take_bytes(),
            payload: self.shared.next().expect("a payload goes with its message"),
        }
    }

    /// A wrapper for the less common item kinds, so that `take_messages` is not inlined into each
    /// of them.
    #[inline(never)]
    fn take_messages_cold(&mut self) -> ForwardedMessages<'a> {
        self.take_messages()
    }

    /// Always inlined, because returning this many fields through memory costs as much as decoding
    /// them.
    #[inline(always)]
    fn take_messages(&mut self) -> ForwardedMessages<'a> {
        let head = MessageHead::unpack(self.take_array());
        let subject = self.take_slice(usize::from(head.subject_len));

        let shared = head.has_flag(SHARED).then(|| {
            self.shared
                .next()
                .expect("a shared tail goes with its message")
        });
        let count = head.count as usize;
        let tail_len = head.tail_len as usize;
        let tails = match shared {
            Some(tail) => tail,
            None => self.take_slice(count * tail_len),
        };

        let first = Message {
            subject,
            tail: &tails[..tail_len],
            line_len: u32::from(head.reply_len) + u32::from(head.size_fields_len),
            reply_len: u32::from(head.reply_len),
            header_len: head.header_len(),
        };

        // Skip over the queue group names, and keep them as one slice.
        let picks = self.rest;
        for _ in 0..head.pick_count {
            self.take_bytes();
        }
        let picks = &picks[..picks.len() - self.rest.len()];

        ForwardedMessages {
            uniform: UniformBatch::new(first, count, tails, tail_len),
            scope: head.scope(),
            shared,
            publisher: head.publisher,
            plain: head.has_flag(PLAIN),
            echo: head.has_flag(ECHO),
            hops: head.hops,
            picks,
        }
    }

    #[inline]
    fn take_array<const N: usize>(&mut self) -> &'a [u8; N] {
        let (array, rest) = self
            .rest
            .split_first_chunk()
            .expect("a parcel holds only complete items");
        self.rest = rest;
        array
    }

    #[inline]
    fn take_u32(&mut self) -> u32 {
        u32::from_le_bytes(*self.take_array())
    }

    #[inline]
    fn take_bytes(&mut self) -> &'a [u8] {
        let length = self.take_u32() as usize;
        self.take_slice(length)
    }

    #[inline]
    fn take_slice(&mut self, length: usize) -> &'a [u8] {
        let (bytes, rest) = self.rest.split_at(length);
        self.rest = rest;
        bytes
    }

    fn take_ticket(&mut self) -> TraceTicket {
        TraceTicket {
            number: self.take_u32(),
            weight: self.take_u32(),
            account: AccountId(self.take_u32()),
            trace_only: self.take_array::<1>() != &[0],
        }
    }

    fn take_connection(&mut self) -> ConnectionId {
        ConnectionId {
            slot: Slot(self.take_u32()),
            generation: self.take_u32(),
        }
    }
}
