//! Packs items into a parcel (a batch for another shard). *Hot path.*

use super::head::{COUNT_MAX, HEAD, MessageHead, PICKS_AT, PICKS_MAX};
use super::{
    HOST_MESSAGE, INTEREST_UPDATE, MOVE, Move, PASSING, PAUSE, PAUSE_HELD, PAUSE_LIFTED,
    PAUSE_LONG, PAUSE_STALL, PUBLISH_BATCH, Parcel, Pause, REPORT, RESPONDER, RESUME, Report,
    Routing, SHOWN, TRACED, Ticket, narrow,
};
use crate::interest::{InterestUpdate, Layer};
use bytes::Bytes;
use std::any::Any;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::publish_batch::PublishBatch;

impl Parcel {
    /// Packs an announcement, and returns its offset in the buffer.
    pub fn put_interest_update(&mut self, wants: &InterestUpdate<'_>) -> usize {
        let place = self.packed.len();
        self.packed.push(INTEREST_UPDATE);
        self.put_number(wants.layer.number());
        self.put_number(wants.weight);
        self.packed.push(u8::from(wants.is_first));
        self.put_bytes(wants.pattern);
        self.put_bytes(wants.queue);
        place
    }

    /// Overwrites the weight of the announcement at offset `place`. Its `is_first` flag is
    /// unchanged.
    pub(in crate::lanes) fn replace_weight(&mut self, place: usize, weight: u32) {
        let at = place + size_of::<u8>() + size_of::<u32>();
        self.packed[at..][..size_of::<u32>()].copy_from_slice(&weight.to_le_bytes());
    }

    /// Packs messages that differ only in their payloads. `shared` is the tail of a single large
    /// message, which is shared instead of copied. `picks` names the queue groups for which the
    /// other shard chooses a member.
    #[inline]
    pub fn put_messages<'p>(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        mut picks: impl Iterator<Item = &'p [u8]>,
    ) {
        if uniform.count > COUNT_MAX {
            return self.put_long_uniform(uniform, routing, &picks.collect::<Vec<_>>());
        }
        let head_at = self.packed.len();
        let message = &uniform.first;
        let tails_len = message.tail.len() * uniform.count;
        self.packed
            .reserve(HEAD + message.subject.len() + if shared.is_some() { 0 } else { tails_len });
        let head = MessageHead::new(uniform, shared.is_some(), routing);
        self.packed.extend_from_slice(&head.pack());
        self.packed.extend_from_slice(message.subject);
        match shared {
            Some(tail) => {
                assert!(
                    uniform.count == 1,
                    "messages that share their tail come one by one"
                );
                self.shared_bytes += tail.len();
                self.shared.push(tail.clone());
            }
            None if uniform.count == 1 => self.packed.extend_from_slice(message.tail),
            None => uniform
                .tails()
                .for_each(|tail| self.packed.extend_from_slice(tail)),
        }
        let mut count = 0u16;
        for name in picks.by_ref().take(PICKS_MAX) {
            count += 1;
            self.put_bytes(name);
        }
        if count > 0 {
            self.packed[head_at + PICKS_AT..][..2].copy_from_slice(&count.to_le_bytes());
            if usize::from(count) == PICKS_MAX {
                self.put_more_picks(uniform, shared, routing, &mut picks);
            }
        }
    }

    /// Packs another copy of the message for the picks beyond `PICKS_MAX`.
    #[cold]
    #[inline(never)]
    fn put_more_picks<'p>(
        &mut self,
        uniform: &UniformBatch<'_>,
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
            self.put_messages(uniform, shared, routing, picks);
        }
    }

    /// Packs a long uniform batch in several parts. It has no shared tail, because those only occur
    /// on single messages.
    #[cold]
    #[inline(never)]
    fn put_long_uniform(&mut self, uniform: &UniformBatch<'_>, routing: Routing, picks: &[&[u8]]) {
        for part in uniform.parts(COUNT_MAX) {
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
        self.put_number(scope.account().0);
        self.put_connection(publisher.connection);
        self.put_bytes(batch.places.as_flattened());
        self.put_bytes(batch.bytes);
    }

    pub fn put_responder(&mut self, account: AccountId, subject: &[u8], info: &[u8]) {
        self.packed.push(RESPONDER);
        self.put_number(Layer::own(account).number());
        self.put_bytes(subject);
        self.put_bytes(info);
    }

    pub fn put_pause(&mut self, publisher: ConnectionId, pause: Pause) {
        self.packed.push(match pause {
            Pause::Short => PAUSE,
            Pause::Stall(_) => PAUSE_STALL,
            Pause::Long => PAUSE_LONG,
            Pause::Held => PAUSE_HELD,
            Pause::Lifted => PAUSE_LIFTED,
        });
        if let Pause::Stall(millis) = pause {
            self.packed.push(millis);
        }
        self.put_connection(publisher);
    }

    pub fn put_resume(&mut self, publisher: ConnectionId) {
        self.packed.push(RESUME);
        self.put_connection(publisher);
    }

    /// Packs a message with a trace.
    pub fn put_traced<'p>(
        &mut self,
        ticket: Ticket,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.packed.push(TRACED);
        self.put_number(ticket.number);
        self.put_number(ticket.weight);
        self.put_number(ticket.account.0);
        self.packed.push(u8::from(ticket.only));
        // Picks beyond `PICKS_MAX` need a second copy of the message, which has no trace ticket.
        // For a trace-only message that copy would really be delivered, so the picks are capped
        // instead.
        let picks_max = if ticket.only { PICKS_MAX } else { usize::MAX };
        self.put_messages(uniform, shared, routing, picks.take(picks_max));
    }

    /// Packs a message that subscribers receive with the subject `shown`.
    pub fn put_shown<'p>(
        &mut self,
        shown: &[u8],
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        routing: Routing,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        self.packed.push(SHOWN);
        self.put_bytes(shown);
        // Cap the picks, because the second copy that further picks need would be delivered with
        // the routing subject instead of `shown_subject`.
        self.put_messages(uniform, shared, routing, picks.take(PICKS_MAX));
    }

    pub fn put_report(&mut self, report: Report<'_>) {
        self.packed.push(REPORT);
        self.put_number(report.number);
        self.put_number(report.weight);
        self.put_bytes(report.steps);
        self.put_number(report.told);
        self.put_number(report.omitted);
        self.put_number(report.hops);
    }

    pub fn put_host_message(&mut self, account: AccountId, value: Box<dyn Any + Send>) {
        self.packed.push(HOST_MESSAGE);
        self.put_number(account.0);
        self.put_number(narrow(self.host_messages.len()));
        self.host_messages.push(Some(value));
    }

    pub fn put_passing(&mut self, passing: &[u8]) {
        self.packed.push(PASSING);
        self.put_bytes(passing);
    }

    pub fn put_move(&mut self, moved: Move) {
        self.packed
            .extend_from_slice(&[MOVE, moved.from.0, moved.to.0]);
        self.put_connection(moved.old_id);
        self.put_connection(moved.new_id);
    }

    #[inline]
    fn put_number(&mut self, number: u32) {
        self.packed.extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_number(narrow(bytes.len()));
        self.packed.extend_from_slice(bytes);
    }

    fn put_connection(&mut self, connection: ConnectionId) {
        self.put_number(connection.slot.0);
        self.put_number(connection.reuse);
    }
}
