//! Sends queued and retained messages to a client. *Hot path.*
//!
//! Invariants
//! - A client first receives its unacknowledged messages, with their original packet identifiers
//!   and order. Its queued messages follow in log order.
//! - A message's identifier is durable before the client sees it, and its `PUBREC` is durable
//!   before `PUBREL` is sent. A QoS 2 message is therefore never sent under two identifiers, or
//!   after its release.
//! - Retained messages follow the messages that were queued before their subscription.

use super::acks::{complete_delivery, handle_pubrec};
use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::messages::Removal;
use crate::messages::stored_message::LoadedMessage;
use crate::sessions::{Session, SessionKey, Subscribed};
use crate::store_protocol::records::{Addition, ConnectionEvent, Delivery, Note, Retain, Sent};
use crate::store_protocol::stream_schema::RETAINED;
use crate::subscriptions::scan_lifecycle::end_scan;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::fnv;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Lookup, Sequence};
use trunkline_protocols::protocol::mqtt::topic;

/// Maximum bytes of redelivered messages and retained QoS 0 messages between two flow-control
/// marks. After a mark, the session waits until its connection reports that it has drained them.
const UNMARKED_BYTES_MAX: usize = 512 << 10;

/// The outcome of one attempt to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// The attempt made progress, and another may follow.
    Done,
    /// The next message must first be read from disk.
    Reading,
    /// Nothing can be sent until the session is woken.
    Idle,
}

/// The value of `Nmqtt-From` for a client id. Never 0.
pub fn client_id_hash(id: &[u8]) -> u64 {
    fnv::fnv_1a_64(id).max(1)
}

impl Session {
    /// The subscriptions that want a message from the queue of `from`, which is this session or a
    /// shared subscription. A clean session gets only the messages that were published at the store
    /// `store_id`, because it receives all others directly from the router.
    fn matching_subscriptions(
        &self,
        from: &Session,
        message: &LoadedMessage<'_>,
        store_id: u64,
        sequence: Sequence,
    ) -> Vec<Subscribed> {
        if let Some((group, pattern)) = from.as_group() {
            return Vec::from_iter(self.subscribed(group, pattern));
        }
        let Some(durable) = &self.durable else {
            return Vec::new();
        };

        let is_own_message = message.envelope.publisher_hash == client_id_hash(&self.id);
        let is_from_this_store = message.envelope.store_id == store_id;
        durable
            .matching(message.content.subject, sequence)
            .filter(|subscribed| !(is_own_message && subscribed.options.is_no_local()))
            .filter(|subscribed| !subscribed.options.requests_queue() || is_from_this_store)
            .collect()
    }

    /// A copy of the group name if this is a shared subscription, or else an empty name.
    fn group_name(&self) -> Vec<u8> {
        self.as_group()
            .map(|(name, _)| name.to_vec())
            .unwrap_or_default()
    }
}

/// Sends a client's next message: a resend, or else a queued or a retained message.
pub(super) fn send_next(core: &mut Core, key: SessionKey, io: &mut Io<'_>) -> SendOutcome {
    if !core.has_credit(key) {
        return SendOutcome::Idle;
    }

    let session = &core.sessions[key];
    let outgoing = session.outgoing.as_deref();
    if let Some(outgoing) = outgoing
        && outgoing.resend_count > 0
    {
        if outgoing.awaits_drain {
            return SendOutcome::Idle;
        }
        let sent = outgoing.in_flight[outgoing.in_flight.len() - outgoing.resend_count];
        return resend(core, key, sent, io);
    }

    let durable = session.durable.as_ref();
    let queued = durable.and_then(|durable| durable.queue.front().copied());
    let scan = outgoing.and_then(|outgoing| outgoing.scans.front());
    match (queued, scan.map(|scan| scan.subscribed.since)) {
        (_, Some(since)) if queued.is_none_or(|first| first >= since) => {
            send_retained(core, key, io)
        }
        (Some(sequence), _) if session.has_window() => send_queued(core, key, key, sequence, io),
        _ => SendOutcome::Idle,
    }
}

/// Sends the first queued message of `from` to the client of `to`, or drops it if that client no
/// longer wants it.
pub(super) fn send_queued(
    core: &mut Core,
    from: SessionKey,
    to: SessionKey,
    sequence: Sequence,
    io: &mut Io<'_>,
) -> SendOutcome {
    let Moment { now, wall } = io.time;
    let message = match io.log.get(sequence) {
        Lookup::Reading => return SendOutcome::Reading,
        Lookup::Ready(stored) => match LoadedMessage::from_stored(&stored, wall) {
            Some(message) if message.has_expired() => {
                core.output
                    .count_failure(StoreFailure::Expired, message.content.subject);
                None
            }
            message => message,
        },
        // An operator removed the message, or the log reports corruption.
        Lookup::NotFound | Lookup::Damaged => None,
    };

    // Startup rebuilds the queues from subjects alone, so the addressees are checked here.
    let id = &core.sessions[from].id;
    let message = message.filter(|message| {
        core.partition
            .addressees(message.content.headers)
            .includes(id)
    });

    // Returned messages precede the queue.
    let durable = core.sessions[from].durable.as_ref();
    if durable.is_some_and(|durable| durable.returned.is_empty()) {
        core.messages.dequeue(&mut core.sessions, from);
    } else {
        core.sessions.record(from, Note::Retaken {})
    }

    let queue_owner = &core.sessions[from];
    let session = &core.sessions[to];
    let subscription_count = session.subscriptions().len();
    let group = queue_owner.group_name();
    let group_number = match &queue_owner.durable {
        Some(durable) if from != to => durable.number,
        _ => 0,
    };
    let mut subscription_ids = Vec::new();
    let delivery = message.as_ref().and_then(|message| {
        let subscriptions =
            session.matching_subscriptions(queue_owner, message, core.partition.id, sequence);
        message.delivery(subscriptions.into_iter(), &mut subscription_ids)
    });

    // With QoS 1 or 2, the queue's reference to the message passes to the delivery.
    let bytes = match delivery {
        Some(delivery) => {
            let sent = Sent {
                sequence,
                retain: if delivery.is_retained {
                    Retain::AsPublished
                } else {
                    Retain::No
                },
                group: group_number,
                ..Sent::default()
            };
            let group = &group[..];
            let bytes = send(core, to, sent, Delivery { group, ..delivery }, now);
            if delivery.qos == 0 {
                core.messages.release(sequence);
                count_unmarked(core, to, bytes);
            }
            bytes
        }
        None => {
            core.messages.release(sequence);
            0
        }
    };

    io.count_with_copy(subscription_count * cost::NODE, bytes);
    SendOutcome::Done
}

/// Sends a message for the first time. Returns its size in bytes.
fn send(
    core: &mut Core,
    key: SessionKey,
    sent: Sent,
    delivery: Delivery<'_>,
    now: MonoTime,
) -> usize {
    let bytes = delivery.content.bytes();
    let qos = delivery.qos;

    let mut id = 0;
    if qos > 0 {
        id = core.sessions[key].new_id();
        if sent.pins_message() {
            core.messages.pin(sent.sequence);
        }
        let sent = Sent { id, qos, ..sent };
        core.sessions.record(key, Note::Sent { sent });
        let outgoing = core.sessions[key].outgoing.get_or_insert_default();
        outgoing.sizes.insert(id, bytes);
        outgoing.bytes += bytes;
        core.sessions.schedule_resend(key, now);
    }

    core.notify(key, |handle| ConnectionEvent::Deliver {
        handle,
        delivery: Delivery { id, ..delivery },
    });
    bytes
}

/// Sends an unacknowledged message again, or its `PUBREL` if the client has received it.
fn resend(core: &mut Core, key: SessionKey, sent: Sent, io: &mut Io<'_>) -> SendOutcome {
    let Moment { now, wall } = io.time;
    let id = sent.id;
    let message = if sent.is_released {
        None
    } else {
        match io.log.get(sent.sequence) {
            Lookup::Reading => return SendOutcome::Reading,
            Lookup::Ready(stored) => LoadedMessage::from_stored(&stored, wall),
            Lookup::NotFound | Lookup::Damaged => None,
        }
    };

    let outgoing = core.sessions[key].outgoing.get_or_insert_default();
    outgoing.resend_count -= 1;
    let is_timed_resend = outgoing.is_timed_resend;
    core.sessions.schedule_resend(key, now);

    let Some(message) = message else {
        // The message is gone, but the client may have received it and be awaiting `PUBREL`.
        match sent.qos {
            2 => handle_pubrec(core, key, id, io),
            _ => complete_delivery(core, key, id, io),
        }
        return SendOutcome::Done;
    };

    let group_key = core.sessions.by_number.get(&sent.group).copied();
    let queue_owner = &core.sessions[group_key.unwrap_or(key)];
    let group = queue_owner.group_name();
    let mut subscription_ids = Vec::new();
    let store_id = core.partition.id;
    let subscriptions =
        core.sessions[key].matching_subscriptions(queue_owner, &message, store_id, Sequence::MAX);
    let template = message
        .delivery(subscriptions.into_iter(), &mut subscription_ids)
        .unwrap_or_default();

    let delivery = Delivery {
        id,
        qos: sent.qos,
        is_retained: sent.retain != Retain::No,
        is_duplicate: true,
        is_timed_resend,
        age_seconds: message.age_seconds,
        group: &group,
        properties: template.properties,
        content: message.content,
    };

    core.notify(key, |handle| ConnectionEvent::Deliver { handle, delivery });
    let bytes = message.content.bytes();
    io.log.meter.count(bytes / cost::COPIED_BYTES_PER_STEP);
    count_unmarked(core, key, bytes);
    SendOutcome::Done
}

/// Sends the next retained message, or continues the scan.
fn send_retained(core: &mut Core, key: SessionKey, io: &mut Io<'_>) -> SendOutcome {
    let has_window = core.sessions[key].has_window();
    let Moment { now, wall } = io.time;
    let outgoing = core.sessions[key].outgoing.get_or_insert_default();
    let scan = outgoing
        .scans
        .front_mut()
        .expect("the caller has checked that a scan exists");

    let Some((listed_seq, subject)) = scan.found.last().copied() else {
        match scan.search(&io.log) {
            SliceStatus::More => {}
            SliceStatus::Reading => return SendOutcome::Reading,
            SliceStatus::Idle => end_scan(core, key),
        }
        return SendOutcome::Done;
    };

    if outgoing.awaits_drain || !has_window && scan.subscribed.options.qos() > 0 {
        return SendOutcome::Idle;
    }
    // A newer message that replaced the listed one may have been routed before the subscription
    // existed.
    let state = io.log.subject_state(subject);

    let sequence = state.map_or(listed_seq, |state| state.last);
    let stored = match io.log.get(sequence) {
        Lookup::Reading => return SendOutcome::Reading,
        // The id of a removed subject may have been reused for another subject.
        Lookup::Ready(stored) if stored.subject.starts_with(RETAINED) => Some(stored),
        Lookup::Ready(_) | Lookup::NotFound | Lookup::Damaged => None,
    };

    scan.found.pop();
    let message = stored
        .and_then(|stored| LoadedMessage::from_stored(&stored, wall))
        .filter(|message| {
            let subject = message.content.subject;
            topic::matches(&scan.pattern, subject) && core.partition.owns(subject)
        });
    let subscribed = scan.subscribed;
    if scan.next.is_some() {
        let next = listed_seq + 1;
        core.sessions
            .record_addition(key, &Addition::ScanPassed { next });
    }

    let Some(message) = message else {
        return SendOutcome::Done;
    };
    if message.content.payload.is_empty() || message.has_expired() {
        let name = [RETAINED, message.content.subject].concat();
        core.messages
            .removals
            .push_back(Removal::Retained(name, sequence + 1));
        return SendOutcome::Done;
    }

    let mut subscription_ids = Vec::new();
    let delivery = message.delivery(std::iter::once(subscribed), &mut subscription_ids);
    let delivery = Delivery {
        is_retained: true,
        ..delivery.expect("a delivery for one subscription always exists")
    };
    let sent = Sent {
        sequence,
        retain: Retain::ForSubscription,
        ..Sent::default()
    };

    let bytes = send(core, key, sent, delivery, now);
    if delivery.qos == 0 {
        count_unmarked(core, key, bytes);
    }
    io.log.meter.count(bytes / cost::COPIED_BYTES_PER_STEP);
    SendOutcome::Done
}

/// Accounts for sent bytes that the in-flight window does not limit. Beyond a threshold, sends a
/// mark and pauses the session until its client has drained them.
fn count_unmarked(core: &mut Core, key: SessionKey, bytes: usize) {
    let max_bytes = core.sessions[key].bytes_max(UNMARKED_BYTES_MAX);
    let outgoing = core.sessions[key].outgoing.get_or_insert_default();
    outgoing.unmarked_bytes += bytes;
    if outgoing.unmarked_bytes > max_bytes {
        outgoing.unmarked_bytes = 0;
        outgoing.awaits_drain = true;
        core.notify(key, |handle| ConnectionEvent::Mark { handle });
    }
}
