//! The send window of a connection: its queued and unacknowledged deliveries. *Hot path.*
//!
//! A *live* message comes from the router, and is lost with the connection. A *stored* message
//! comes from the session store, which chooses its packet identifier and can resend it.
//!
//! Invariants
//! - No more messages are in flight than the client allows.
//! - The session store's identifiers are at most [`KEPT_ID_MAX`], and those of live messages are
//!   greater.
//! - Live messages are queued while retained ones are pending, so an old value never follows a new
//!   one.
//! - A message that expires while queued is not sent.

use super::copies::Copied;
use super::delivery::{self, Delivery, Queued, RESPONSES_SID, Scratch, Sid};
use super::envelope::{Envelope, site_of};
use super::properties::{self, Value};
use super::{Ack, Reason, Version, write};
use crate::protocol::dialect::client::split_head;
use crate::protocol::message::Message;
use crate::protocol::route::delivery::is_ack;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;

pub const KEPT_ID_MAX: u16 = 0x7fff;

/// Memory overhead charged for each queued packet.
const WAITING_EXTRA_BYTES: usize = 48;
/// Maximum capacity that an empty queue retains.
const QUEUE_KEPT: usize = 8;

#[derive(Debug)]
pub struct Window {
    terms: WindowSettings,
    /// Number of outstanding lookups of retained messages. Live messages are queued while it is
    /// nonzero.
    pub holds: u32,
    /// While nonzero, stored messages are queued too.
    pub kept_holds: u16,
    /// The time of the current call.
    pub now: Now,
    next_id: u16,
    in_flight: VecDeque<u16>,
    /// Stored messages for which `PUBREC` was received, but `PUBREL` has not been sent.
    received: VecDeque<u16>,
    /// The queues of stored and of live packets, in that order.
    waiting: Option<Box<[VecDeque<Waiting>; 2]>>,
    waiting_bytes: usize,
    /// Number of messages that expired in the queue since the last [`Window::take_expired`].
    expired: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct WindowSettings {
    pub version: Version,
    /// Maximum number of unacknowledged messages. At most [`KEPT_ID_MAX`].
    pub in_flight_max: u16,
    pub packet_bytes_max: u32,
    pub store_id: u64,
    /// The [`Envelope::from`] of a persistent session, otherwise 0.
    pub own: u64,
}

#[derive(Debug)]
struct Waiting {
    packet: Box<[u8]>,
    id_at: usize,
    expires_at: Now,
    /// The offset of the expiry value in the packet, or 0.
    expiry_at: usize,
}

/// The outcome of offering a message to the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    Yes,
    /// The message is not for this subscription, or arrives by another path.
    Skipped,
    /// The subject is not a valid topic, or the packet exceeds the client's size limit.
    Unfit,
    /// The client has already sent `PUBREC`, but the session store does not know yet.
    Received,
}

impl Waiting {
    /// The packet identifier, or `None` for QoS 0.
    fn id(&self) -> Option<u16> {
        // Bits 1 and 2 of the first byte are the QoS.
        let has_id = self.packet[0] & 6 != 0;
        has_id.then(|| u16::from_be_bytes([self.packet[self.id_at], self.packet[self.id_at + 1]]))
    }

    /// Reduces the expiry in the packet by the whole seconds that it spent in the queue.
    fn update_expiry(&mut self, now: Now) {
        if self.expiry_at > 0 {
            let left = self.expires_at.since(now);
            let seconds = left.as_secs() + u64::from(left.subsec_nanos() > 0);
            let seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
            self.packet[self.expiry_at..][..4].copy_from_slice(&seconds.to_be_bytes());
        }
    }
}

impl Window {
    pub fn new(terms: WindowSettings) -> Window {
        assert!((1..=KEPT_ID_MAX).contains(&terms.in_flight_max));
        Window {
            terms,
            holds: 0,
            kept_holds: 0,
            now: Now::ZERO,
            next_id: u16::MAX,
            in_flight: VecDeque::new(),
            received: VecDeque::new(),
            waiting: None,
            waiting_bytes: 0,
            expired: 0,
        }
    }

    #[inline]
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub fn set_in_flight_max(&mut self, max: u16, into: &mut Vec<u8>) {
        assert!((1..=KEPT_ID_MAX).contains(&max));
        self.terms.in_flight_max = max;
        self.send_waiting(into);
    }

    /// Updates the store ID, which changes if the session store's stream is recreated.
    pub fn set_store_id(&mut self, store_id: u64) {
        self.terms.store_id = store_id;
    }

    /// Accepts a message from the router. `is_own` is set if this connection published it.
    /// `lacks_copy` reports whether the message crossed a stream import that drops its copy (the
    /// second message that carries it to other session stores).
    #[inline]
    pub fn push_live(
        &mut self,
        (head, message): (&[u8], &Message<'_>),
        is_own: bool,
        lacks_copy: impl FnOnce() -> bool,
        scratch: &mut Scratch,
        into: &mut Vec<u8>,
    ) -> Taken {
        let (subject, sid) = split_head(head);
        let headers = message.headers();
        let mut delivery = Delivery {
            subject,
            reply: message.reply(),
            headers,
            payload: message.payload(),
            envelope: Envelope::read(headers),
            ..Delivery::default()
        };
        if sid == RESPONSES_SID {
            return self.take_response(delivery, scratch, into);
        }
        let sid = Sid::read(sid, self.terms.version);
        let envelope = delivery.envelope;
        let options = sid.options;
        let is_persistent = self.terms.own != 0;
        delivery.qos = options.qos().min(envelope.qos);
        if sid.skips_dollar && subject.starts_with(b"$")
            || options.is_no_local() && (is_own || is_persistent && envelope.from == self.terms.own)
            || self.comes_from_store(sid.queued, &delivery, lacks_copy)
        {
            return Taken::Skipped;
        }
        if is_persistent {
            // With QoS 2, the client would remember an identifier that the next connection reuses.
            delivery.qos = delivery.qos.min(1);
        }
        delivery.is_retained = envelope.is_retained && options.keeps_retain()
            || subject.starts_with(super::sparkplug::CERTIFICATES);
        let mut own = Vec::new();
        if sid.identifier > 0 {
            properties::put(
                properties::SUBSCRIPTION_ID,
                Value::Number(sid.identifier),
                &mut own,
            );
        }
        delivery.properties = &own;
        self.take(&mut delivery, false, scratch, into)
    }

    /// Whether the connection's session store also delivers this message. The store receives copies
    /// from other JetStreams unless they are dropped on the way, but never consumer deliveries.
    #[inline]
    fn comes_from_store(
        &self,
        queued: Queued,
        message: &Delivery<'_>,
        lacks_copy: impl FnOnce() -> bool,
    ) -> bool {
        let own = self.terms.store_id;
        let other = message.envelope.store_id;
        let is_copied = || match Copied::of(message.headers) {
            Copied::Along => true,
            Copied::Missing => false,
            Copied::Unsaid | Copied::Unclear => site_of(other) != site_of(own),
        };
        queued != Queued::None
            && message.envelope.has_copy(message.subject)
            && !is_ack(message.reply)
            && (other == own || queued == Queued::All && is_copied() && !lacks_copy())
    }

    #[cold]
    fn take_response(
        &mut self,
        of: Delivery<'_>,
        scratch: &mut Scratch,
        into: &mut Vec<u8>,
    ) -> Taken {
        let Some((correlation, subject)) = delivery::split_reply(of.subject) else {
            return Taken::Unfit;
        };
        let mut own = Vec::new();
        properties::put(
            properties::CORRELATION_DATA,
            Value::Bytes(&correlation),
            &mut own,
        );
        let mut delivery = Delivery {
            subject,
            properties: &own,
            // Forwarded properties may have correlation data of their own.
            envelope: Envelope::default(),
            ..of
        };
        self.take(&mut delivery, false, scratch, into)
    }

    /// Accepts a message from the session store. With `is_reminder`, it is resent even if it is
    /// already in flight.
    pub fn push_stored(
        &mut self,
        mut delivery: Delivery<'_>,
        is_reminder: bool,
        scratch: &mut Scratch,
        into: &mut Vec<u8>,
    ) -> Taken {
        let id = delivery.id;
        if delivery.is_duplicate && self.received.contains(&id) {
            return Taken::Received;
        } else if delivery.is_duplicate {
            let mut waiting = self.waiting.iter().flat_map(|all| &all[0]);
            let is_sent = self.in_flight.contains(&id);
            if is_sent && is_reminder {
                delivery.write(self.terms.version, u32::MAX, scratch, into);
            }
            if is_sent || waiting.any(|one| one.id() == Some(id)) {
                return Taken::Skipped;
            }
        }
        self.take(&mut delivery, true, scratch, into)
    }

    #[inline]
    fn take(
        &mut self,
        delivery: &mut Delivery<'_>,
        is_kept: bool,
        scratch: &mut Scratch,
        into: &mut Vec<u8>,
    ) -> Taken {
        let queue = usize::from(!is_kept);
        let is_behind =
            |all: &[VecDeque<Waiting>; 2]| all[..=queue].iter().any(|it| !it.is_empty());
        let must_wait = self.waiting.as_deref().is_some_and(is_behind)
            || !is_kept && self.holds > 0
            || self.kept_holds > 0
            || delivery.qos > 0 && self.is_full();
        if delivery.qos > 0 && !is_kept && !must_wait {
            delivery.id = self.new_id();
        }
        let start = into.len();
        let terms = self.terms;
        let Some(id_at) = delivery.write(terms.version, terms.packet_bytes_max, scratch, into)
        else {
            return Taken::Unfit;
        };
        if must_wait {
            let packet: Box<[u8]> = into[start..].into();
            into.truncate(start);
            self.waiting_bytes += packet.len() + WAITING_EXTRA_BYTES;
            // A redelivery never expires, because the client may be midway through its handshake.
            let expiry = delivery.envelope.expiry.filter(|_| !delivery.is_duplicate);
            let left = expiry.map(|seconds| seconds.saturating_sub(delivery.age_seconds));
            let after = |seconds: u32| self.now.after(Duration::from_secs(seconds.into()));
            let waiting = Waiting {
                expires_at: left.map_or(Now::NEVER, after),
                expiry_at: if left.is_some() && terms.version == Version::V5 {
                    delivery.expiry_at(&packet, id_at)
                } else {
                    0
                },
                packet,
                id_at,
            };
            self.waiting.get_or_insert_default()[queue].push_back(waiting);
        } else if delivery.qos > 0 {
            self.in_flight.push_back(delivery.id);
        }
        Taken::Yes
    }

    fn is_full(&self) -> bool {
        self.in_flight.len() >= self.terms.in_flight_max.into()
    }

    fn new_id(&mut self) -> u16 {
        loop {
            self.next_id = self.next_id.checked_add(1).unwrap_or(KEPT_ID_MAX + 1);
            // Identifiers are in order of use, so only the oldest can collide with the next.
            let oldest = self.in_flight.iter().position(|id| *id > KEPT_ID_MAX);
            let Some(place) = oldest.filter(|at| self.in_flight[*at] == self.next_id) else {
                return self.next_id;
            };
            // The identifier is still in use. Move it to the back to keep the order, and try the
            // next one.
            self.in_flight.remove(place);
            self.in_flight.push_back(self.next_id);
        }
    }

    /// Completes a message that the client has acknowledged. Returns the number of in-flight
    /// entries scanned to find it.
    #[inline]
    pub fn finish(&mut self, id: u16, into: &mut Vec<u8>) -> usize {
        let place = self.in_flight.iter().position(|own| *own == id);
        let passed = place.unwrap_or(self.in_flight.len());
        self.in_flight.remove(passed);
        self.forget_received(id);
        self.send_waiting(into);
        if self.in_flight.is_empty() && self.in_flight.capacity() > QUEUE_KEPT {
            (self.in_flight, self.received) = Default::default();
        }
        passed
    }

    /// Drops the next stored message if it has expired, and returns its identifier for the session
    /// store. Call this after [`Window::finish`] until it returns `None`.
    #[inline]
    pub fn drop_expired(&mut self, into: &mut Vec<u8>) -> Option<u16> {
        let [kept, _] = self.waiting.as_deref_mut()?;
        let id = kept.front().filter(|it| it.expires_at <= self.now)?.id()?;
        let expired = kept.pop_front()?;
        self.waiting_bytes -= expired.packet.len() + WAITING_EXTRA_BYTES;
        self.expired = self.expired.saturating_add(1);
        self.send_waiting(into);
        Some(id)
    }

    /// Returns the number of messages, live or stored, that expired since the last call.
    #[inline]
    pub fn take_expired(&mut self) -> u32 {
        std::mem::take(&mut self.expired)
    }

    /// Records the `PUBREC` for a stored message.
    pub fn note_received(&mut self, id: u16) {
        if self.received.len() < self.in_flight.len() {
            self.received.push_back(id);
        }
    }

    #[inline]
    fn forget_received(&mut self, id: u16) {
        if let Some(place) = self.received.iter().position(|own| *own == id) {
            self.received.remove(place);
        }
    }

    /// Sends `PUBREL`, and drops any queued duplicate of the message, which the client would treat
    /// as new.
    pub fn release(&mut self, id: u16, into: &mut Vec<u8>) {
        self.forget_received(id);
        if let Some([kept, _]) = self.waiting.as_deref_mut()
            && let Some(place) = kept.iter().position(|one| one.id() == Some(id))
            && let Some(copy) = kept.remove(place)
        {
            self.waiting_bytes -= copy.packet.len() + WAITING_EXTRA_BYTES;
        }
        write::ack(self.terms.version, Ack::Pubrel, id, Reason::SUCCESS, into);
        self.send_waiting(into);
    }

    /// Sends queued packets, as far as the client's limit and the pauses allow.
    #[inline]
    pub fn send_waiting(&mut self, into: &mut Vec<u8>) {
        let Some(mut all) = self.waiting.take_if(|_| self.kept_holds == 0) else {
            return;
        };
        let [kept, live] = &mut *all;
        self.send_from(kept, true, into);
        if self.holds == 0 && kept.is_empty() {
            self.send_from(live, false, into);
        }
        self.waiting = (self.waiting_bytes > 0).then_some(all);
    }

    fn send_from(&mut self, queue: &mut VecDeque<Waiting>, is_kept: bool, into: &mut Vec<u8>) {
        while let Some(first) = queue.front() {
            let has_expired = first.expires_at <= self.now;
            // An expired stored message stays queued for `drop_expired`, which reports its
            // identifier.
            let stays = if has_expired { is_kept } else { self.is_full() };
            if stays && first.id().is_some() {
                return;
            }
            let mut next = queue.pop_front().expect("the queue has a front packet");
            self.waiting_bytes -= next.packet.len() + WAITING_EXTRA_BYTES;
            if has_expired {
                self.expired = self.expired.saturating_add(1);
                continue;
            }
            next.update_expiry(self.now);
            if let Some(own) = next.id() {
                let id = if is_kept { own } else { self.new_id() };
                next.packet[next.id_at..][..2].copy_from_slice(&id.to_be_bytes());
                self.in_flight.push_back(id);
            }
            into.extend_from_slice(&next.packet);
        }
    }
}
