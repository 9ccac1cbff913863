//! Traced messages for streams. *Off the hot path.*
//!
//! A stream reads its messages from an outbox, in a later step. Only then is it known what becomes
//! of a message. So the delivery takes a share of the trace's weight along, as a copy for another
//! shard does, and the stream's step is reported with that share.
//!
//! The share is written behind the id of the subscription, which no publisher can choose:
//! `<sid>:<shard>:<trace>:<weight>:<account>:<d or o>`.

use crate::lanes::Ticket;
use trunkline_configuration::base::ids::{AccountId, ShardId};

/// Says that a delivery to the streams of an account is traced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamTicket {
    /// The publisher's shard.
    pub(super) origin: ShardId,
    /// Without weight, no report is awaited.
    pub(super) ticket: Ticket,
}

impl StreamTicket {
    /// Whether the id of a subscription has a ticket behind it. Such ids are numbers otherwise.
    #[inline]
    pub fn is_behind(sid: &[u8]) -> bool {
        sid.last().is_some_and(|last| !last.is_ascii_digit())
    }

    /// Whether the message is only traced, and must have no effect.
    pub fn is_only(&self) -> bool {
        self.ticket.only
    }

    pub(super) fn write(&self, sid: &mut Vec<u8>) {
        let Ticket {
            number,
            weight,
            account,
            only,
        } = self.ticket;
        let mode = if only { 'o' } else { 'd' };
        let text = format!(":{}:{number}:{weight}:{}:{mode}", self.origin.0, account.0);
        sid.extend_from_slice(text.as_bytes());
    }

    /// Reads the id of the subscription, and the ticket behind it.
    pub fn read(sid: &[u8]) -> Option<(u64, StreamTicket)> {
        let mut parts = std::str::from_utf8(sid).ok()?.split(':');
        let sid = parts.next()?.parse().ok()?;
        let origin = ShardId(parts.next()?.parse().ok()?);
        let ticket = Ticket {
            number: parts.next()?.parse().ok()?,
            weight: parts.next()?.parse().ok()?,
            account: AccountId(parts.next()?.parse().ok()?),
            only: parts.next()? == "o",
        };
        Some((sid, StreamTicket { origin, ticket }))
    }
}
