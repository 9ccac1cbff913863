//! Sends queued and retained messages to a client. *Hot path.*
//!
//! Invariants
//! - A client first receives its unacknowledged messages, with their original packet identifiers
//!   and order. Its queued messages follow in log order.
//! - A message's identifier is durable before the client sees it, and its `PUBREC` is durable
//!   before `PUBREL` is sent. A QoS 2 message is therefore never sent under two identifiers, or
//!   after its release.
//! - Retained messages follow the messages that were queued before their subscription.

use super::acks::{handle_pubrec, note_done};
use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::messages::Removal;
use crate::messages::stored_message::Loaded;
use crate::sessions::{Key, Session, Subscribed};
use crate::store_protocol::records::{Addition, ConnectionEvent, Delivery, Note, Retain, Sent};
use crate::store_protocol::stream_schema::RETAINED;
use crate::subscriptions::scan_lifecycle::end_scan;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::fnv;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Lookup, Sequence};
use trunkline_protocols::protocol::mqtt::topic;

/// Maximum bytes of redelivered messages and retained QoS 0 messages between two flow-control
/// marks. After a mark, the session waits until its connection reports that it has drained them.
const UNMARKED_BYTES_MAX: usize = 512 << 10;

/// The outcome of one attempt to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    Reading,
    Idle,
}

/// The value of `Nmqtt-From` for a client id. Never 0.
pub fn from_of(id: &[u8]) -> u64 {
    fnv::fnv_1a_64(id).max(1)
}

impl Session {
    /// The subscriptions that want a message from the queue of `from`, which is this session or a
    /// shared subscription. A clean session gets only the messages that were published at the store
    /// `store_id`, because it receives all others directly from the router.
    fn subscribed_to(
        &self,
        from: &Session,
        message: &Loaded<'_>,
        store_id: u64,
        sequence: Sequence,
    ) -> Vec<Subscribed> {
        let Some(durable) = &self.durable else {
            return Vec::new();
        };
        let is_own = message.envelope.from == from_of(&self.id);
        match from.as_group() {
            Some((group, pattern)) => durable
                .find(group, pattern)
                .iter()
                .map(|at| durable.subscriptions[*at].2)
                .collect(),
            None => durable
                .wanting(message.content.subject, sequence)
                .filter(|it| !(is_own && it.options.is_no_local()))
                .filter(|it| !it.options.asks_for_queue() || message.envelope.store_id == store_id)
                .collect(),
        }
    }
}

pub(super) fn send_next(core: &mut Core, key: Key, io: &mut Io<'_>) -> Step {
    if !core.has_credit(key) {
        return Step::Idle;
    }
    let session = &core.sessions[key];
    let outgoing = session.outgoing.as_deref();
    if let Some(outgoing) = outgoing.filter(|outgoing| outgoing.unsent > 0) {
        if outgoing.awaits_drain {
            return Step::Idle;
        }
        return resend(
            core,
            key,
            outgoing.in_flight[outgoing.in_flight.len() - outgoing.unsent],
            io,
        );
    }
    let queued = session
        .durable
        .as_ref()
        .and_then(|durable| durable.queue.front().copied());
    let scan = outgoing.and_then(|outgoing| outgoing.scans.front());
    match (queued, scan.map(|scan| scan.subscribed.since)) {
        (_, Some(since)) if queued.is_none_or(|first| first >= since) => {
            send_retained(core, key, io)
        }
        (Some(sequence), _) if session.has_window() => send_queued(core, key, key, sequence, io),
        _ => Step::Idle,
    }
}

/// Sends the first queued message of `from` to the client of `to`, or drops it if that client no
/// longer wants it.
pub(super) fn send_queued(
    core: &mut Core,
    from: Key,
    to: Key,
    sequence: Sequence,
    io: &mut Io<'_>,
) -> Step {
    let Moment { now, wall } = io.time;
    let message = match io.log.get(sequence) {
        Lookup::Reading => return Step::Reading,
        Lookup::Ready(stored) => match Loaded::of(&stored, wall) {
            Some(message) if message.has_expired() => {
                core.output
                    .count(StoreFailure::Expired, message.content.subject);
                None
            }
            message => message,
        },
        // An operator removed the message, or the log reports corruption.
        Lookup::Gone | Lookup::Damaged => None,
    };
    // Startup rebuilds the queues from subjects alone, so the addressees are checked here.
    let id = &core.sessions[from].id;
    let message = message.filter(|it| core.partition.addressees(it.content.headers).include(id));
    if core.sessions[from]
        .durable
        .as_ref()
        .is_some_and(|durable| durable.returned.is_empty())
    {
        core.messages.dequeue(&mut core.sessions, from);
    } else {
        core.sessions.note(from, Note::Retaken {})
    }
    let origin = &core.sessions[from];
    let session = &core.sessions[to];
    let mut ids = Vec::new();
    let compared = session
        .durable
        .as_ref()
        .map_or(0, |durable| durable.subscriptions.len());
    let group = origin
        .as_group()
        .map(|(name, _)| name.to_vec())
        .unwrap_or_default();
    let number = origin
        .durable
        .as_ref()
        .filter(|_| from != to)
        .map_or(0, |durable| durable.number);
    let delivery = message.as_ref().and_then(|message| {
        message.delivery(
            session
                .subscribed_to(origin, message, core.partition.id, sequence)
                .into_iter(),
            &mut ids,
        )
    });
    let bytes = match delivery {
        Some(delivery) => {
            let sent = Sent {
                sequence,
                retain: if delivery.is_retained {
                    Retain::AsPublished
                } else {
                    Retain::No
                },
                group: number,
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
    io.log
        .meter
        .count(compared * price::NODE + bytes / price::COPIED);
    Step::Done
}

/// Sends a message for the first time. Returns its size in bytes.
fn send(core: &mut Core, key: Key, sent: Sent, delivery: Delivery<'_>, now: Now) -> usize {
    let bytes = delivery.content.bytes();
    let qos = delivery.qos;
    let mut id = 0;
    if qos > 0 {
        id = core.sessions[key].new_id();
        if sent.pins_message() {
            core.messages.pin(sent.sequence);
        }
        core.sessions.note(
            key,
            Note::Sent {
                sent: Sent { id, qos, ..sent },
            },
        );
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

fn resend(core: &mut Core, key: Key, sent: Sent, io: &mut Io<'_>) -> Step {
    let Moment { now, wall } = io.time;
    let id = sent.id;
    let message = if sent.is_released {
        None
    } else {
        match io.log.get(sent.sequence) {
            Lookup::Reading => return Step::Reading,
            Lookup::Ready(stored) => Loaded::of(&stored, wall),
            Lookup::Gone | Lookup::Damaged => None,
        }
    };
    let outgoing = core.sessions[key].outgoing.get_or_insert_default();
    outgoing.unsent -= 1;
    let is_reminder = outgoing.is_reminding;
    core.sessions.schedule_resend(key, now);
    let Some(message) = message else {
        // The message is gone, but the client may have received it and be awaiting `PUBREL`.
        match sent.qos {
            2 => handle_pubrec(core, key, id, io),
            _ => note_done(core, key, id, io),
        }
        return Step::Done;
    };
    let origin = core
        .sessions
        .by_number
        .get(&sent.group)
        .copied()
        .unwrap_or(key);
    let origin = &core.sessions[origin];
    let mut ids = Vec::new();
    let group = origin
        .as_group()
        .map(|(name, _)| name.to_vec())
        .unwrap_or_default();
    let all = core.sessions[key].subscribed_to(origin, &message, core.partition.id, Sequence::MAX);
    let first = message
        .delivery(all.into_iter(), &mut ids)
        .unwrap_or_default();
    let delivery = Delivery {
        id,
        qos: sent.qos,
        is_retained: sent.retain != Retain::No,
        is_duplicate: true,
        is_reminder,
        age_seconds: message.age_seconds,
        group: &group,
        properties: first.properties,
        content: message.content,
    };
    core.notify(key, |handle| ConnectionEvent::Deliver { handle, delivery });
    let bytes = message.content.bytes();
    io.log.meter.count(bytes / price::COPIED);
    count_unmarked(core, key, bytes);
    Step::Done
}

/// Sends the next retained message, or continues the scan.
fn send_retained(core: &mut Core, key: Key, io: &mut Io<'_>) -> Step {
    let has_window = core.sessions[key].has_window();
    let Moment { now, wall } = io.time;
    let outgoing = core.sessions[key].outgoing.get_or_insert_default();
    let scan = outgoing.scans.front_mut().expect("the caller has checked that a scan exists");
    let Some((listed, subject)) = scan.found.last().copied() else {
        match scan.search(&io.log) {
            Rest::More => {}
            Rest::Reading => return Step::Reading,
            Rest::Idle => end_scan(core, key),
        }
        return Step::Done;
    };
    if outgoing.awaits_drain || !has_window && scan.subscribed.options.qos() > 0 {
        return Step::Idle;
    }
    // A newer message that replaced the listed one may have been routed before the subscription
    // existed.
    let state = io.log.subject_state(subject);
    let sequence = state.map_or(listed, |state| state.last);
    let stored = match io.log.get(sequence) {
        Lookup::Reading => return Step::Reading,
        // The id of a removed subject may have been reused for another subject.
        Lookup::Ready(stored) => Some(stored).filter(|it| it.subject.starts_with(RETAINED)),
        Lookup::Gone | Lookup::Damaged => None,
    };
    scan.found.pop();
    let message = stored.and_then(|stored| Loaded::of(&stored, wall));
    let message = message.filter(|it| topic::matches(&scan.pattern, it.content.subject));
    let message = message.filter(|it| core.partition.owns(it.content.subject));
    let subscribed = scan.subscribed;
    if scan.next.is_some() {
        core.sessions
            .note_addition(key, &Addition::ScanPassed { next: listed + 1 });
    }
    let Some(message) = message else {
        return Step::Done;
    };
    if message.content.payload.is_empty() || message.has_expired() {
        let name = [RETAINED, message.content.subject].concat();
        core.messages
            .removals
            .push_back(Removal::Retained(name, sequence + 1));
        return Step::Done;
    }
    let mut ids = Vec::new();
    let delivery = message.delivery(std::iter::once(subscribed), &mut ids);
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
    let qos = delivery.qos;
    io.log.meter.count(bytes / price::COPIED);
    if qos == 0 {
        count_unmarked(core, key, bytes);
    }
    Step::Done
}

/// Accounts for sent bytes that the in-flight window does not limit. Beyond a threshold, sends a
/// mark and pauses the session until its client has drained them.
fn count_unmarked(core: &mut Core, key: Key, bytes: usize) {
    let max = core.sessions[key].bytes_max(UNMARKED_BYTES_MAX);
    let outgoing = core.sessions[key].outgoing.get_or_insert_default();
    outgoing.unmarked_bytes += bytes;
    if outgoing.unmarked_bytes > max {
        outgoing.unmarked_bytes = 0;
        outgoing.awaits_drain = true;
        core.notify(key, |handle| ConnectionEvent::Mark { handle });
    }
}
