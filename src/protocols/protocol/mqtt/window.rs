//! The send window of a connection: its queued and unacknowledged deliveries. *Hot path.*
//!
//! A *live* message comes from the router, and is lost with the connection. A *stored* message
//! comes from the session store, which chooses its packet identifier and can resend it.
//!
//! Invariants
//! - No more messages are in flight than the client allows.
//! - The session store's identifiers are at most [`STORED_ID_MAX`], and those of live messages are
//!   greater.
//! - Live messages are queued while retained ones are pending, so an old value never follows a new
//!   one.
//! - A message that expires while queued is not sent.

use super::copies::CopyState;
use super::delivery::{self, Delivery, QueueMode, RESPONSES_SID, Scratch, Sid};
use super::envelope::{Envelope, site_of};
use super::properties::{self, Value};
use super::{Ack, Reason, Version, write};
use crate::protocol::dialect::client::split_head;
use crate::protocol::message::Message;
use crate::protocol::route::delivery::is_ack;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

pub const STORED_ID_MAX: u16 = 0x7fff;

/// Memory overhead charged for each queued packet.
const QUEUED_OVERHEAD_BYTES: usize = 48;
/// Maximum capacity that an empty queue retains.
const IDLE_CAPACITY_MAX: usize = 8;

#[derive(Debug)]
pub struct Window {
    settings: WindowSettings,
    /// Number of outstanding lookups of retained messages. Live messages are queued while it is
    /// nonzero.
    pub live_pauses: u32,
    /// While nonzero, stored messages are queued too.
    pub stored_pauses: u16,
    /// The time of the current call.
    pub now: MonoTime,
    last_id: u16,
    in_flight: VecDeque<u16>,
    /// Stored messages for which `PUBREC` was received, but `PUBREL` has not been sent.
    awaiting_pubrel: VecDeque<u16>,
    /// The queues of stored and of live packets, in that order.
    queues: Option<Box<[VecDeque<QueuedPacket>; 2]>>,
    queued_bytes: usize,
    /// Number of messages that expired in the queue since the last [`Window::take_expired`].
    expired_count: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct WindowSettings {
    pub version: Version,
    /// Maximum number of unacknowledged messages. At most [`STORED_ID_MAX`].
    pub in_flight_max: u16,
    pub packet_bytes_max: u32,
    pub store_id: u64,
    /// The [`Envelope::publisher_hash`] of a persistent session, otherwise 0.
    pub publisher_hash: u64,
}

#[derive(Debug)]
struct QueuedPacket {
    packet: Box<[u8]>,
    id_offset: usize,
    expires_at: MonoTime,
    /// The offset of the expiry value in the packet, or 0.
    expiry_offset: usize,
}

/// The outcome of offering a message to the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    Accepted,
    /// The message is not for this subscription, or arrives by another path.
    Skipped,
    /// The subject is not a valid topic, or the packet exceeds the client's size limit.
    Undeliverable,
    /// The client has already sent `PUBREC`, but the session store does not know yet.
    Received,
}

impl QueuedPacket {
    /// The packet identifier, or `None` for QoS 0.
    fn id(&self) -> Option<u16> {
        // Bits 1 and 2 of the first byte are the QoS.
        let has_id = self.packet[0] & 6 != 0;
        has_id.then(|| {
            u16::from_be_bytes([self.packet[self.id_offset], self.packet[self.id_offset + 1]])
        })
    }

    /// Reduces the expiry in the packet by the whole seconds that it spent in the queue.
    fn update_expiry(&mut self, now: MonoTime) {
        if self.expiry_offset > 0 {
            let remaining = self.expires_at.since(now);
            let seconds = remaining.as_secs() + u64::from(remaining.subsec_nanos() > 0);
            let seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
            self.packet[self.expiry_offset..][..4].copy_from_slice(&seconds.to_be_bytes());
        }
    }
}

impl Window {
    pub fn new(settings: WindowSettings) -> Window {
        assert!((1..=STORED_ID_MAX).contains(&settings.in_flight_max));
        Window {
            settings,
            live_pauses: 0,
            stored_pauses: 0,
            now: MonoTime::ZERO,
            last_id: u16::MAX,
            in_flight: VecDeque::new(),
            awaiting_pubrel: VecDeque::new(),
            queues: None,
            queued_bytes: 0,
            expired_count: 0,
        }
    }

    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Counts the live QoS 1 and 2 messages that the client has not acknowledged, sent or not.
    pub fn count_unacknowledged_live(&self) -> usize {
        let sent = self.in_flight.iter().filter(|id| **id > STORED_ID_MAX);
        let queued = self.queues.iter().flat_map(|queues| &queues[1]);
        sent.count() + queued.filter(|packet| packet.id().is_some()).count()
    }

    pub fn set_in_flight_max(&mut self, max: u16, out: &mut Vec<u8>) {
        assert!((1..=STORED_ID_MAX).contains(&max));
        self.settings.in_flight_max = max;
        self.send_queued(out);
    }

    /// Updates the store ID, which changes if the session store's stream is recreated.
    pub fn set_store_id(&mut self, store_id: u64) {
        self.settings.store_id = store_id;
    }

    /// Accepts a message from the router. `is_own` is set if this connection published it.
    /// `lacks_copy` reports whether the message crossed a stream import that drops its copy (the
    /// second message that carries it to other session stores).
    #[inline]
    pub fn push_live(
        &mut self,
        head: &[u8],
        message: &Message<'_>,
        is_own: bool,
        lacks_copy: impl FnOnce() -> bool,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> PushOutcome {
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
            return self.push_response(delivery, scratch, out);
        }

        let sid = Sid::read(sid, self.settings.version);
        let envelope = delivery.envelope;
        let options = sid.options;
        let is_persistent = self.settings.publisher_hash != 0;
        delivery.qos = options.qos().min(envelope.qos);
        if sid.skips_dollar && subject.starts_with(b"$")
            || options.is_no_local()
                && (is_own
                    || is_persistent && envelope.publisher_hash == self.settings.publisher_hash)
            || self.comes_from_store(sid.queue_mode, &delivery, lacks_copy)
        {
            return PushOutcome::Skipped;
        }

        if is_persistent {
            // With QoS 2, the client would remember an identifier that the next connection reuses.
            delivery.qos = delivery.qos.min(1);
        }
        delivery.is_retained = envelope.is_retained && options.keeps_retain()
            || subject.starts_with(super::sparkplug::CERTIFICATES);

        let mut extra_properties = Vec::new();
        if sid.identifier > 0 {
            properties::put(
                properties::SUBSCRIPTION_ID,
                Value::Number(sid.identifier),
                &mut extra_properties,
            );
        }
        delivery.properties = &extra_properties;
        self.enqueue(&mut delivery, false, scratch, out)
    }

    /// Whether the connection's session store also delivers this message. The store receives copies
    /// from other JetStreams unless they are dropped on the way, but never consumer deliveries.
    #[inline]
    fn comes_from_store(
        &self,
        queued: QueueMode,
        message: &Delivery<'_>,
        lacks_copy: impl FnOnce() -> bool,
    ) -> bool {
        let local_store = self.settings.store_id;
        let origin_store = message.envelope.store_id;
        let is_copied = || match CopyState::from_headers(message.headers) {
            CopyState::Forwarded => true,
            CopyState::Missing => false,
            CopyState::Unset | CopyState::Unknown => site_of(origin_store) != site_of(local_store),
        };

        queued != QueueMode::None
            && message.envelope.has_copy(message.subject)
            && !is_ack(message.reply)
            && (origin_store == local_store
                || queued == QueueMode::All && is_copied() && !lacks_copy())
    }

    #[cold]
    fn push_response(
        &mut self,
        response: Delivery<'_>,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> PushOutcome {
        let Some((correlation, subject)) = delivery::split_reply(response.subject) else {
            return PushOutcome::Undeliverable;
        };

        let mut extra_properties = Vec::new();
        properties::put(
            properties::CORRELATION_DATA,
            Value::Bytes(&correlation),
            &mut extra_properties,
        );
        let mut delivery = Delivery {
            subject,
            properties: &extra_properties,
            // Forwarded properties may have correlation data of their own.
            envelope: Envelope::default(),
            ..response
        };
        self.enqueue(&mut delivery, false, scratch, out)
    }

    /// Accepts a message from the session store. With `force_resend`, it is resent even if it is
    /// already in flight.
    pub fn push_stored(
        &mut self,
        mut delivery: Delivery<'_>,
        force_resend: bool,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> PushOutcome {
        let id = delivery.packet_id;
        if delivery.is_duplicate && self.awaiting_pubrel.contains(&id) {
            return PushOutcome::Received;
        } else if delivery.is_duplicate {
            let mut waiting = self.queues.iter().flat_map(|queues| &queues[0]);
            let is_sent = self.in_flight.contains(&id);
            if is_sent && force_resend {
                delivery.write(self.settings.version, u32::MAX, scratch, out);
            }
            if is_sent || waiting.any(|packet| packet.id() == Some(id)) {
                return PushOutcome::Skipped;
            }
        }
        self.enqueue(&mut delivery, true, scratch, out)
    }

    #[inline]
    fn enqueue(
        &mut self,
        delivery: &mut Delivery<'_>,
        is_stored: bool,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> PushOutcome {
        let queue_index = usize::from(!is_stored);
        let has_backlog = |queues: &[VecDeque<QueuedPacket>; 2]| {
            queues[..=queue_index].iter().any(|entry| !entry.is_empty())
        };
        let must_wait = self.queues.as_deref().is_some_and(has_backlog)
            || !is_stored && self.live_pauses > 0
            || self.stored_pauses > 0
            || delivery.qos > 0 && self.is_full();
        if delivery.qos > 0 && !is_stored && !must_wait {
            delivery.packet_id = self.new_id();
        }

        let start = out.len();
        let settings = self.settings;
        let Some(id_offset) =
            delivery.write(settings.version, settings.packet_bytes_max, scratch, out)
        else {
            return PushOutcome::Undeliverable;
        };

        // Move a packet that must wait from the output to its queue.
        if must_wait {
            let packet: Box<[u8]> = out[start..].into();
            out.truncate(start);
            self.queued_bytes += packet.len() + QUEUED_OVERHEAD_BYTES;
            // A redelivery never expires, because the client may be midway through its handshake.
            let remaining = match delivery.envelope.expiry {
                Some(seconds) if !delivery.is_duplicate => {
                    Some(seconds.saturating_sub(delivery.age_seconds))
                }
                _ => None,
            };
            let after = |seconds: u32| self.now.after(Duration::from_secs(seconds.into()));
            let waiting = QueuedPacket {
                expires_at: remaining.map_or(MonoTime::NEVER, after),
                expiry_offset: if remaining.is_some() && settings.version == Version::V5 {
                    delivery.expiry_offset(&packet, id_offset)
                } else {
                    0
                },
                packet,
                id_offset,
            };
            self.queues.get_or_insert_default()[queue_index].push_back(waiting);
        } else if delivery.qos > 0 {
            self.in_flight.push_back(delivery.packet_id);
        }
        PushOutcome::Accepted
    }

    fn is_full(&self) -> bool {
        self.in_flight.len() >= self.settings.in_flight_max.into()
    }

    fn new_id(&mut self) -> u16 {
        loop {
            self.last_id = self.last_id.checked_add(1).unwrap_or(STORED_ID_MAX + 1);
            // Identifiers are in order of use, so only the oldest can collide with the next.
            let oldest = self.in_flight.iter().position(|id| *id > STORED_ID_MAX);
            let Some(index) = oldest.filter(|at| self.in_flight[*at] == self.last_id) else {
                return self.last_id;
            };
            // The identifier is still in use. Move it to the back to keep the order, and try the
            // next one.
            self.in_flight.remove(index);
            self.in_flight.push_back(self.last_id);
        }
    }

    /// Completes a message that the client has acknowledged. Returns the number of in-flight
    /// entries scanned to find it.
    #[inline]
    pub fn handle_ack(&mut self, id: u16, out: &mut Vec<u8>) -> usize {
        let index = self.in_flight.iter().position(|candidate| *candidate == id);
        let scanned = index.unwrap_or(self.in_flight.len());
        self.in_flight.remove(scanned);
        self.clear_pubrec(id);
        self.send_queued(out);
        if self.in_flight.is_empty() && self.in_flight.capacity() > IDLE_CAPACITY_MAX {
            (self.in_flight, self.awaiting_pubrel) = Default::default();
        }
        scanned
    }

    /// Drops the next stored message if it has expired, and returns its identifier for the session
    /// store. Call this after [`Window::handle_ack`] until it returns `None`.
    #[inline]
    pub fn drop_expired(&mut self, out: &mut Vec<u8>) -> Option<u16> {
        let [stored, _] = self.queues.as_deref_mut()?;
        let id = stored
            .front()
            .filter(|entry| entry.expires_at <= self.now)?
            .id()?;
        let expired = stored.pop_front()?;
        self.queued_bytes -= expired.packet.len() + QUEUED_OVERHEAD_BYTES;
        self.expired_count = self.expired_count.saturating_add(1);
        self.send_queued(out);
        Some(id)
    }

    /// Returns the number of messages, live or stored, that expired since the last call.
    #[inline]
    pub fn take_expired(&mut self) -> u32 {
        std::mem::take(&mut self.expired_count)
    }

    /// Records the `PUBREC` for a stored message.
    pub fn record_pubrec(&mut self, id: u16) {
        if self.awaiting_pubrel.len() < self.in_flight.len() {
            self.awaiting_pubrel.push_back(id);
        }
    }

    #[inline]
    fn clear_pubrec(&mut self, id: u16) {
        if let Some(index) = self
            .awaiting_pubrel
            .iter()
            .position(|candidate| *candidate == id)
        {
            self.awaiting_pubrel.remove(index);
        }
    }

    /// Sends `PUBREL`, and drops any queued duplicate of the message, which the client would treat
    /// as new.
    pub fn send_pubrel(&mut self, id: u16, out: &mut Vec<u8>) {
        self.clear_pubrec(id);
        if let Some([stored, _]) = self.queues.as_deref_mut()
            && let Some(index) = stored.iter().position(|packet| packet.id() == Some(id))
            && let Some(copy) = stored.remove(index)
        {
            self.queued_bytes -= copy.packet.len() + QUEUED_OVERHEAD_BYTES;
        }
        write::ack(self.settings.version, Ack::Pubrel, id, Reason::SUCCESS, out);
        self.send_queued(out);
    }

    /// Sends queued packets, as far as the client's limit and the pauses allow.
    #[inline]
    pub fn send_queued(&mut self, out: &mut Vec<u8>) {
        let Some(mut queues) = self.queues.take_if(|_| self.stored_pauses == 0) else {
            return;
        };
        let [stored, live] = &mut *queues;
        self.send_from(stored, true, out);
        if self.live_pauses == 0 && stored.is_empty() {
            self.send_from(live, false, out);
        }
        self.queues = (self.queued_bytes > 0).then_some(queues);
    }

    fn send_from(
        &mut self,
        queue: &mut VecDeque<QueuedPacket>,
        is_stored: bool,
        out: &mut Vec<u8>,
    ) {
        while let Some(first) = queue.front() {
            let has_expired = first.expires_at <= self.now;
            // An expired stored message stays queued for `drop_expired`, which reports its
            // identifier.
            let must_wait = if has_expired {
                is_stored
            } else {
                self.is_full()
            };
            if must_wait && first.id().is_some() {
                return;
            }

            let mut next = queue.pop_front().expect("the queue has a front packet");
            self.queued_bytes -= next.packet.len() + QUEUED_OVERHEAD_BYTES;
            if has_expired {
                self.expired_count = self.expired_count.saturating_add(1);
                continue;
            }

            next.update_expiry(self.now);
            if let Some(stored_id) = next.id() {
                let id = if is_stored { stored_id } else { self.new_id() };
                next.packet[next.id_offset..][..2].copy_from_slice(&id.to_be_bytes());
                self.in_flight.push_back(id);
            }
            out.extend_from_slice(&next.packet);
        }
    }
}
