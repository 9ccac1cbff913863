//! Packs items into a parcel (a batch for another shard). *Hot path.*

use super::head::{COUNT_MAX, HEAD_LEN, MessageHead, PICKS_MAX, PICKS_OFFSET};
use super::{
    CONTEXT, HOST_MESSAGE, INTEREST_UPDATE, MIGRATION, Migration, PAUSE, PAUSE_LONG,
    PAUSE_OBJECTION, PAUSE_STALL, PAUSE_SUBSCRIBER_STALL, PAUSE_THROTTLED, PAUSE_UNTHROTTLED,
    PUBLISH_BATCH, Parcel, Pause, RESPONDER, RESUME, Routing, SHOWN, STALL_PROBE, TRACE_REPORT,
    TRACED, TraceReport, TraceTicket, to_u32,
};
use crate::interest::{InterestUpdate, Layer};
use bytes::Bytes;
use std::any::Any;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::publish_batch::PublishBatch;

impl Parcel {
    /// Packs an announcement, and returns its offset in the buffer.
    pub fn put_interest_update(&mut self, update: &InterestUpdate<'_>) -> usize {
        let offset = self.packed.len();
        self.packed.push(INTEREST_UPDATE);
        self.put_u32(update.layer.number());
        self.put_u32(update.weight);
        self.packed.push(u8::from(update.is_first));
        self.put_bytes(update.pattern);
        self.put_bytes(update.queue);
        offset
    }

    /// Overwrites the weight of the announcement at offset `offset`. Its `is_first` flag is
    /// unchanged.
    pub(in crate::lanes) fn replace_weight(&mut self, offset: usize, weight: u32) {
        let weight_offset = offset + size_of::<u8>() + size_of::<u32>();
        self.packed[weight_offset..][..size_of::<u32>()].copy_from_slice(&weight.to_le_bytes());
    }

    /// Packs messages that differ only in their payloads. `shared` is the tail of a single large
    /// message, which is shared instead of copied. `picks` names the queue groups for which the
    /// other shard chooses a member.
    #[inline]
    pub fn put_messages<'p>(
        &mut self,
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        mut picks: impl Iterator<Item = &'p [u8]>,
    ) {
        if batch.count > COUNT_MAX {
            return self.put_long_batch(batch, routing, &picks.collect::<Vec<_>>());
        }

        let head_offset = self.packed.len();
        let message = &batch.first;
        let copied_len = match shared {
            Some(_) => 0,
            None => message.tail.len() * batch.count,
        };
        self.packed
            .reserve(HEAD_LEN + message.subject.len() + copied_len);

        let head = MessageHead::new(batch, shared.is_some(), routing);
        self.packed.extend_from_slice(&head.pack());
        self.packed.extend_from_slice(message.subject);
        match shared {
            Some(tail) => {
                assert!(batch.count == 1, "a shared tail belongs to one message");
                self.shared_bytes += tail.len();
                self.shared_tails.push(tail.clone());
            }
            None if batch.count == 1 => self.packed.extend_from_slice(message.tail),
            None => batch
                .tails()
                .for_each(|tail| self.packed.extend_from_slice(tail)),
        }

        // The number of picks is only known afterwards, and is patched into the head.
        let mut pick_count = 0u16;
        for name in picks.by_ref().take(PICKS_MAX) {
            pick_count += 1;
            self.put_bytes(name);
        }
        if pick_count > 0 {
            self.packed[head_offset + PICKS_OFFSET..][..2]
                .copy_from_slice(&pick_count.to_le_bytes());
            if usize::from(pick_count) == PICKS_MAX {
                self.put_more_picks(batch, shared, routing, &mut picks);
            }
        }
    }

    /// Packs another copy of the message for the picks beyond `PICKS_MAX`.
    #[cold]
    #[inline(never)]
    fn put_more_picks<'p>(
        &mut self,
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: &mut dyn Iterator<Item = &'p [u8]>,
    ) {
        let mut picks = picks.peekable();
        if picks.peek().is_some() {
            // The first copy already reaches the plain subscriptions.
            let routing = Routing {
                plain: false,
                ..routing
            };
            let picks: &mut dyn Iterator<Item = &'p [u8]> = &mut picks;
            self.put_messages(batch, shared, routing, picks);
        }
    }

    /// Packs a long uniform batch in several parts. It has no shared tail, because those only occur
    /// on single messages.
    #[cold]
    #[inline(never)]
    fn put_long_batch(&mut self, batch: &UniformBatch<'_>, routing: Routing, picks: &[&[u8]]) {
        for part in batch.chunks(COUNT_MAX) {
            self.put_messages(&part, None, routing, picks.iter().copied());
        }
    }

    pub fn put_publish_batch(&mut self, batch: PublishBatch<'_>, routing: Routing) {
        let scope = routing.scope;
        let publisher = routing.publisher;
        let audience = scope.audience().bits();
        let echo = u8::from(routing.echo);
        self.packed
            .extend_from_slice(&[PUBLISH_BATCH, audience, echo, publisher.shard.0]);
        self.put_u32(scope.account().0);
        self.put_connection(publisher.connection);
        self.put_bytes(batch.offset_table.as_flattened());
        self.put_bytes(batch.bytes);
    }

    pub fn put_responder(&mut self, account: AccountId, subject: &[u8], info: &[u8]) {
        self.packed.push(RESPONDER);
        self.put_u32(Layer::clients(account).number());
        self.put_bytes(subject);
        self.put_bytes(info);
    }

    pub fn put_pause(&mut self, publisher: ConnectionId, pause: Pause) {
        self.packed.push(match pause {
            Pause::Short => PAUSE,
            Pause::Stall(_) => PAUSE_STALL,
            Pause::SubscriberStall(_) => PAUSE_SUBSCRIBER_STALL,
            Pause::Objection => PAUSE_OBJECTION,
            Pause::Long => PAUSE_LONG,
            Pause::Throttled => PAUSE_THROTTLED,
            Pause::Unthrottled => PAUSE_UNTHROTTLED,
        });
        if let Pause::Stall(millis) | Pause::SubscriberStall(millis) = pause {
            self.packed.push(millis);
        }
        self.put_connection(publisher);
    }

    pub fn put_stall_probe(&mut self, publisher: ConnectionId) {
        self.packed.push(STALL_PROBE);
        self.put_connection(publisher);
    }

    pub fn put_resume(&mut self, publisher: ConnectionId) {
        self.packed.push(RESUME);
        self.put_connection(publisher);
    }

    /// Packs a message with a trace.
    pub fn put_traced<'p>(
        &mut self,
        ticket: TraceTicket,
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.packed.push(TRACED);
        self.put_u32(ticket.number);
        self.put_u32(ticket.weight);
        self.put_u32(ticket.account.0);
        self.packed.push(u8::from(ticket.trace_only));

        // Picks beyond `PICKS_MAX` need a second copy of the message, which has no trace ticket.
        // For a trace-only message that copy would really be delivered, so the picks are capped
        // instead.
        let picks_max = if ticket.trace_only {
            PICKS_MAX
        } else {
            usize::MAX
        };
        self.put_messages(batch, shared, routing, picks.take(picks_max));
    }

    /// Packs a message that subscribers receive with the subject `shown_subject`.
    pub fn put_shown<'p>(
        &mut self,
        shown_subject: &[u8],
        batch: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.packed.push(SHOWN);
        self.put_bytes(shown_subject);
        // Cap the picks, because the second copy that further picks need would be delivered with
        // the routing subject instead of `shown_subject`.
        self.put_messages(batch, shared, routing, picks.take(PICKS_MAX));
    }

    pub fn put_report(&mut self, report: TraceReport<'_>) {
        self.packed.push(TRACE_REPORT);
        self.put_u32(report.number);
        self.put_u32(report.weight);
        self.put_bytes(report.steps);
        self.put_u32(report.step_count);
        self.put_u32(report.omitted);
        self.put_u32(report.hops);
    }

    pub fn put_host_message(&mut self, account: AccountId, value: Box<dyn Any + Send>) {
        self.packed.push(HOST_MESSAGE);
        self.put_u32(account.0);
        self.put_u32(to_u32(self.host_messages.len()));
        self.host_messages.push(Some(value));
    }

    pub fn put_context(&mut self, context: &[u8]) {
        self.packed.push(CONTEXT);
        self.put_bytes(context);
    }

    pub fn put_migration(&mut self, migration: Migration) {
        self.packed
            .extend_from_slice(&[MIGRATION, migration.from.0, migration.to.0]);
        self.put_connection(migration.old_id);
        self.put_connection(migration.new_id);
    }

    #[inline]
    pub(super) fn put_u32(&mut self, number: u32) {
        self.packed.extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    pub(super) fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_u32(to_u32(bytes.len()));
        self.packed.extend_from_slice(bytes);
    }

    pub(super) fn put_connection(&mut self, connection: ConnectionId) {
        self.put_u32(connection.slot.0);
        self.put_u32(connection.generation);
    }
}
