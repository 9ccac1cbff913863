//! Unpacks the items of a parcel (a batch from another shard). *Hot path.*

use super::head::{ECHO, MessageHead, PLAIN, SHARED};
use super::{
    Carried, ForwardedPublishBatch, HOST_MESSAGE, IN_DELIVERY_BATCH, INTEREST_UPDATE, Item,
    MESSAGES, MOVE, Move, PASSING, PAUSE, PAUSE_HELD, PAUSE_LIFTED, PAUSE_LONG, PAUSE_STALL,
    PUBLISH_BATCH, Parcel, Pause, REPORT, RESPONDER, RESUME, Report, SHOWN, Sender, TRACED, Ticket,
};
use crate::interest::{Audience, InterestUpdate, Layer, Scope};
use bytes::Bytes;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::publish_batch::PublishBatch;

/// An iterator over the items of a parcel, in order.
#[derive(Clone, Debug)]
pub struct Items<'a> {
    left: &'a [u8],
    shared: std::slice::Iter<'a, Bytes>,
}

/// The unconsumed remainder of a parcel, in packed bytes and shared tails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Left {
    packed: usize,
    shared: usize,
}

impl Left {
    pub fn is_nothing(self) -> bool {
        self.packed == 0
    }
}

impl Parcel {
    pub fn items(&self) -> Items<'_> {
        Items {
            left: &self.packed,
            shared: self.shared.iter(),
        }
    }

    /// Resumes iteration at the position saved by [`Items::left`].
    pub fn items_left(&self, left: Left) -> Items<'_> {
        Items {
            left: &self.packed[self.packed.len() - left.packed..],
            shared: self.shared[self.shared.len() - left.shared..].iter(),
        }
    }

    /// The layer number, pattern and queue group of the announcement at offset `place`.
    pub(in crate::lanes) fn interest_key_at(&self, place: usize) -> (u32, &[u8], &[u8]) {
        let mut items = self.items();
        items.left = &items.left[place..];
        match items.next() {
            Some(Item::InterestUpdate(wants)) => (wants.layer.number(), wants.pattern, wants.queue),
            other => panic!("an announcement was packed there, not {other:?}"),
        }
    }
}

impl<'a> Carried<'a> {
    /// The queue groups of which one member gets the messages.
    pub fn picks(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut left = Items {
            left: self.picks,
            shared: [].iter(),
        };
        std::iter::from_fn(move || (!left.left.is_empty()).then(|| left.take_bytes()))
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        let (kind, left) = self.left.split_first()?;
        self.left = left;
        Some(match *kind {
            MESSAGES => Item::Messages(self.take_messages()),
            PUBLISH_BATCH => Item::PublishBatch(self.take_publish_batch()),
            INTEREST_UPDATE => {
                let layer = Layer::from_number(self.take_number());
                let weight = self.take_number();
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
                account: Layer::from_number(self.take_number()).account(),
                subject: self.take_bytes(),
                info: self.take_bytes(),
            },
            PAUSE => Item::Pause(self.take_connection(), Pause::Short),
            PAUSE_STALL => {
                let [millis] = *self.take_array();
                Item::Pause(self.take_connection(), Pause::Stall(millis))
            }
            PAUSE_LONG => Item::Pause(self.take_connection(), Pause::Long),
            HOST_MESSAGE => {
                Item::HostMessage(AccountId(self.take_number()), self.take_number() as usize)
            }
            PAUSE_HELD => Item::Pause(self.take_connection(), Pause::Held),
            PAUSE_LIFTED => Item::Pause(self.take_connection(), Pause::Lifted),
            RESUME => Item::Resume(self.take_connection()),
            TRACED => {
                let ticket = self.take_ticket();
                let [_kind] = self.take_array();
                Item::Traced(ticket, self.take_special_message())
            }
            SHOWN => {
                let shown = self.take_bytes();
                let [_kind] = self.take_array();
                Item::Shown(shown, self.take_special_message())
            }
            IN_DELIVERY_BATCH => {
                let shown = self.take_shown();
                Item::InDeliveryBatch(shown, self.take_special_message())
            }
            REPORT => Item::Report(Report {
                number: self.take_number(),
                weight: self.take_number(),
                steps: self.take_bytes(),
                told: self.take_number(),
                omitted: self.take_number(),
                hops: self.take_number(),
            }),
            MOVE => {
                let [from, to] = *self.take_array();
                Item::Move(Move {
                    from: ShardId(from),
                    old_id: self.take_connection(),
                    to: ShardId(to),
                    new_id: self.take_connection(),
                })
            }
            PASSING => Item::Passing(self.take_bytes()),
            other => unreachable!("no item of kind {other} is ever packed"),
        })
    }
}

impl<'a> Items<'a> {
    /// Saves the current position, for [`Parcel::items_left`].
    pub fn left(&self) -> Left {
        Left {
            packed: self.left.len(),
            shared: self.shared.len(),
        }
    }

    /// The subjects of the upcoming uniform batches, up to the first item of another kind.
    pub fn subjects(&self) -> impl Iterator<Item = (Scope, &'a [u8])> + use<'a> {
        let mut items = self.clone();
        std::iter::from_fn(move || match items.next()? {
            Item::Messages(carried) => Some((carried.scope, carried.uniform.first.subject)),
            Item::InterestUpdate(_) | Item::Responder { .. } => None,
            Item::Pause(..)
            | Item::Resume(_)
            | Item::Traced(..)
            | Item::PublishBatch(_)
            | Item::Report(_)
            | Item::Move(_)
            | Item::HostMessage(..)
            | Item::Shown(..)
            | Item::Passing(_)
            | Item::InDeliveryBatch(..) => None,
        })
    }

    /// The next item, if it is an [`Item::InDeliveryBatch`].
    #[inline(always)]
    pub fn next_in_delivery_batch(&mut self) -> Option<(Option<&'a [u8]>, Carried<'a>)> {
        self.left = self.left.strip_prefix(&[IN_DELIVERY_BATCH])?;
        Some((self.take_shown(), self.take_messages()))
    }

    /// Consumes the subject that subscribers see for a delivery batch message, and the item kind
    /// byte after it.
    #[inline(always)]
    fn take_shown(&mut self) -> Option<&'a [u8]> {
        let shown = self.take_bytes();
        let [_kind] = self.take_array();
        Some(shown).filter(|shown| !shown.is_empty())
    }

    #[inline]
    fn take_publish_batch(&mut self) -> ForwardedPublishBatch<'a> {
        let [audience, echo, shard] = *self.take_array();
        let account = AccountId(self.take_number());
        let connection = self.take_connection();
        let places = self.take_bytes().as_chunks().0;
        let bytes = self.take_bytes();
        ForwardedPublishBatch {
            batch: PublishBatch { bytes, places },
            scope: Scope::new(account, Audience::from_bits(audience)),
            publisher: Sender::new(ShardId(shard), connection),
            echo: echo != 0,
        }
    }

    /// A wrapper for the less common item kinds, so that `take_messages` is not inlined into each
    /// of them.
    #[inline(never)]
    fn take_special_message(&mut self) -> Carried<'a> {
        self.take_messages()
    }

    /// Always inlined, because returning this many fields through memory costs as much as decoding
    /// them.
    #[inline(always)]
    fn take_messages(&mut self) -> Carried<'a> {
        let head = MessageHead::unpack(self.take_array());
        let subject = self.take_slice(usize::from(head.subject_len));
        let shared = head.is(SHARED).then(|| {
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
            line_len: u32::from(head.reply_len) + u32::from(head.lengths_len),
            reply_len: u32::from(head.reply_len),
            header_len: head.header_len(),
        };
        // Skip over the queue group names, and keep them as one slice.
        let picks = self.left;
        for _ in 0..head.picks {
            self.take_bytes();
        }
        let picks = &picks[..picks.len() - self.left.len()];
        Carried {
            uniform: UniformBatch::new(first, count, tails, tail_len),
            scope: head.scope(),
            shared,
            publisher: head.publisher,
            plain: head.is(PLAIN),
            echo: head.is(ECHO),
            hops: head.hops,
            picks,
        }
    }

    #[inline]
    fn take_array<const N: usize>(&mut self) -> &'a [u8; N] {
        let (array, left) = self
            .left
            .split_first_chunk()
            .expect("a parcel holds only complete items");
        self.left = left;
        array
    }

    #[inline]
    fn take_number(&mut self) -> u32 {
        u32::from_le_bytes(*self.take_array())
    }

    #[inline]
    fn take_bytes(&mut self) -> &'a [u8] {
        let length = self.take_number() as usize;
        self.take_slice(length)
    }

    #[inline]
    fn take_slice(&mut self, length: usize) -> &'a [u8] {
        let (bytes, left) = self.left.split_at(length);
        self.left = left;
        bytes
    }

    fn take_ticket(&mut self) -> Ticket {
        let number = self.take_number();
        let weight = self.take_number();
        let account = self.take_number();
        let [only] = *self.take_array();
        Ticket {
            number,
            weight,
            account: AccountId(account),
            only: only != 0,
        }
    }

    fn take_connection(&mut self) -> ConnectionId {
        ConnectionId {
            slot: Slot(self.take_number()),
            reuse: self.take_number(),
        }
    }
}
