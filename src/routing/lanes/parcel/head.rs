//! The *head* of a run of messages that are packed for another shard. *Hot path.* It is followed by
//! their subject, their *tails* (each message's bytes after the subject), and the *picks* (the
//! names of the queue groups for which the other shard chooses a member).
//!
//! The head has a fixed size and is written with one copy. It is kept short, because many payloads
//! are only a few bytes. Integers are little-endian.
//!
//! ```text
//! offset  size  field
//!      0     1  item kind (MESSAGES)
//!      1     1  flags: PLAIN, ECHO, SHARED, then the audience
//!      2     1  hops
//!      3     1  publisher's shard
//!      4     2  pick_count
//!      6     2  subject_len
//!      8     2  size_fields_len
//!     10     2  reply_len
//!     12     4  header_len, or NO_HEADERS
//!     16     4  tail_len
//!     20     4  publisher's slot
//!     24     4  publisher's generation
//!     28     4  count (low COUNT_BITS bits), then the account
//! ```

use super::{MESSAGES, Routing, Sender, to_u32};
use crate::interest::{Audience, Scope};
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_protocols::protocol::message::UniformBatch;

pub(super) struct MessageHead {
    flags: u8,
    pub(super) hops: u8,
    pub(super) pick_count: u16,
    pub(super) subject_len: u16,
    /// The length of the control line after the reply subject, which holds the size fields. Stored
    /// separately from `reply_len`, because their sum may exceed the control line limit: a NATS
    /// header added by the server makes the size fields longer.
    pub(super) size_fields_len: u16,
    pub(super) reply_len: u16,
    header_len: u32,
    pub(super) tail_len: u32,
    pub(super) count: u32,
    account: AccountId,
    pub(super) publisher: Sender,
}

/// Flag: plain (non-queue) subscriptions receive the messages.
pub(super) const PLAIN: u8 = 1;
/// Flag: the publisher's own subscriptions receive the messages.
pub(super) const ECHO: u8 = 2;
/// Flag: the tail is in a shared buffer instead of in the parcel.
pub(super) const SHARED: u8 = 4;
/// The bit position of the audience (the kinds of recipient that may get the messages) within the
/// flags.
const AUDIENCE_SHIFT: u32 = 3;

pub(super) const NO_HEADERS: u32 = u32::MAX;

/// Maximum number of messages under one head. Longer runs are split. The count shares 32 bits with
/// the account.
pub(super) const COUNT_MAX: usize = (1 << COUNT_BITS) - 1;
const COUNT_BITS: u32 = u32::BITS - AccountId::BITS;

/// Maximum number of queue picks per packed message. For further picks, the message is packed
/// again.
pub(super) const PICKS_MAX: usize = u16::MAX as usize;

pub(super) const HEAD_LEN: usize = 32;
pub(super) const PICKS_OFFSET: usize = 4;

impl MessageHead {
    #[inline]
    pub(super) fn new(batch: &UniformBatch<'_>, is_shared: bool, routing: Routing) -> MessageHead {
        let message = &batch.first;
        let Routing {
            scope,
            publisher,
            plain,
            echo,
            hops,
        } = routing;
        let to_u16 =
            |len: u32| u16::try_from(len).expect("each part of a control line fits in a u16");
        MessageHead {
            flags: (u8::from(plain) * PLAIN)
                | (u8::from(echo) * ECHO)
                | (u8::from(is_shared) * SHARED)
                | (scope.audience().bits() << AUDIENCE_SHIFT),
            hops,
            pick_count: 0,
            subject_len: to_u16(to_u32(message.subject.len())),
            size_fields_len: to_u16(message.line_len - message.reply_len),
            reply_len: to_u16(message.reply_len),
            header_len: message.header_len.unwrap_or(NO_HEADERS),
            tail_len: to_u32(message.tail.len()),
            count: to_u32(batch.count),
            account: scope.account(),
            publisher,
        }
    }

    #[inline]
    pub(super) fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    #[inline]
    pub(super) fn scope(&self) -> Scope {
        Scope::new(
            self.account,
            Audience::from_bits(self.flags >> AUDIENCE_SHIFT),
        )
    }

    #[inline]
    pub(super) fn header_len(&self) -> Option<u32> {
        Some(self.header_len).filter(|len| *len != NO_HEADERS)
    }

    #[inline]
    pub(super) fn pack(&self) -> [u8; HEAD_LEN] {
        let mut packed = [0; HEAD_LEN];
        packed[0] = MESSAGES;
        packed[1] = self.flags;
        packed[2] = self.hops;
        packed[3] = self.publisher.shard.0;
        packed[PICKS_OFFSET..6].copy_from_slice(&self.pick_count.to_le_bytes());
        packed[6..8].copy_from_slice(&self.subject_len.to_le_bytes());
        packed[8..10].copy_from_slice(&self.size_fields_len.to_le_bytes());
        packed[10..12].copy_from_slice(&self.reply_len.to_le_bytes());
        packed[12..16].copy_from_slice(&self.header_len.to_le_bytes());
        packed[16..20].copy_from_slice(&self.tail_len.to_le_bytes());
        packed[20..24].copy_from_slice(&self.publisher.connection.slot.0.to_le_bytes());
        packed[24..28].copy_from_slice(&self.publisher.connection.generation.to_le_bytes());
        let count_and_account = self.count | (self.account.0 << COUNT_BITS);
        packed[28..32].copy_from_slice(&count_and_account.to_le_bytes());
        packed
    }

    /// Decodes a head whose first byte, the item kind, has already been consumed.
    #[inline]
    pub(super) fn unpack(packed: &[u8; HEAD_LEN - 1]) -> MessageHead {
        // The closures take offsets from the layout above. `packed` lacks byte 0, so each index is
        // one less than its offset.
        let read_u16 = |offset: usize| u16::from_le_bytes([packed[offset - 1], packed[offset]]);
        let read_u32 =
            |offset: usize| u32::from(read_u16(offset)) | (u32::from(read_u16(offset + 2)) << 16);
        MessageHead {
            flags: packed[0],
            hops: packed[1],
            pick_count: read_u16(PICKS_OFFSET),
            subject_len: read_u16(6),
            size_fields_len: read_u16(8),
            reply_len: read_u16(10),
            header_len: read_u32(12),
            tail_len: read_u32(16),
            count: read_u32(28) & ((1 << COUNT_BITS) - 1),
            account: AccountId(read_u32(28) >> COUNT_BITS),
            publisher: Sender::new(
                ShardId(packed[2]),
                ConnectionId {
                    slot: Slot(read_u32(20)),
                    generation: read_u32(24),
                },
            ),
        }
    }
}
