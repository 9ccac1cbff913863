//! Hands a shared subscription's messages over to another session store while no member is
//! connected here.
//!
//! The session store asks which *peer* (the store of another JetStream) has a connected member, and
//! *offers* that peer one batch at a time. The peer responds with a *receipt*. Once the last member
//! has left permanently, the queue is kept for a while, and goes to any session store that has a
//! member.
//!
//! A member's unacknowledged QoS 1 messages return to the queue when its session ends, or when it
//! disconnects while another member is connected here. QoS 2 messages never return. If no member is
//! left and no peer accepts the queued messages within about a minute, they are dropped with a
//! warning.
//!
//! While an offer has no receipt, its messages can be delivered twice, even with QoS 2, if:
//!
//! - either side restarts, or its stream changes leader;
//! - a member connects here after the receipt has timed out;
//! - a third store takes the batch, because the recipient has been silent for about 20 s, or
//!   because a queue without members is about to be dropped;
//! - the recipient gets offers from 1,024 other queues before the offer is repeated.
//!
//! Invariants
//! - A message leaves its queue only when the other session store has it on disk.
//! - An offer is accepted or rejected as a whole. While its receipt is outstanding, no member gets
//!   a message.
//! - If the receipt times out, the session store queries its peers again. It then repeats the
//!   offer, and tries another session store only if the first stays silent.
//! - A repeated offer gets the same receipt as the original, and is not stored twice.

use super::sends::SendOutcome;
use crate::call_context::{Io, SECOND};
use crate::core::Core;
use crate::federation::shared_subscriptions::{BROADCAST, announce_queue, send_to_peer};
use crate::messages::stored_message::LoadedMessage;
use crate::publish::is_valid_topic;
use crate::sessions::shared::{OFFER_MESSAGES_MAX, QUERIES_MAX};
use crate::sessions::{SessionKey, group_id};
use crate::store_protocol::peer_fragments::Reassembly;
use crate::store_protocol::records::{Content, Note, Offer, Part, PeerMessage, Record, to_bytes};
use crate::store_protocol::share_header::{GROUPS_HEADER, group_hash};
use crate::subscriptions::Subscriptions;
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_log::{Lookup, MESSAGE_BYTES_MAX, Sequence};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// An offer ends before the message that would take it beyond this size, unless that is its first.
const OFFERED_BYTES_MAX: usize = 256 << 10;
const RECEIPT_TIMEOUT: u64 = 5 * SECOND;
/// Maximum number of remote queues whose last receipt is remembered.
const RECEIPTS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Handovers {
    /// The number of the last offer that this session store has made.
    last_offer_number: u64,
    receipts: Receipts,
    reassembly: Reassembly,
}

/// The last receipt for each remote queue, oldest first. Not persisted in the log.
#[derive(Debug, Default)]
struct Receipts(VecDeque<Receipt>);

/// Identifies the queue of a shared subscription in another session store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RemoteQueue {
    store_id: u64,
    id_hash: u64,
}

#[derive(Debug)]
struct Receipt {
    queue: RemoteQueue,
    number: u64,
    is_accepted: bool,
}

impl Receipts {
    /// Whether an offer was accepted, or `None` if it has not been seen before.
    fn find(&self, queue: RemoteQueue, number: u64) -> Option<bool> {
        let receipt = self.0.iter().find(|receipt| receipt.queue == queue)?;
        (receipt.number == number).then_some(receipt.is_accepted)
    }

    fn add(&mut self, receipt: Receipt) {
        self.0.retain(|old| old.queue != receipt.queue);
        if self.0.len() == RECEIPTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(receipt);
    }
}

impl Handovers {
    /// Handles one fragment of a message from another session store.
    pub(crate) fn handle_fragment(
        &mut self,
        core: &mut Core,
        subscriptions: &mut Subscriptions,
        mut payload: &[u8],
        io: &mut Io<'_>,
    ) {
        let local_ids =
            core.partition.id..core.partition.id + u64::from(core.partition.state.target);
        if let Some(part) = Part::read(&mut payload)
            && part.from != BROADCAST
            && !local_ids.contains(&part.from)
            && let Some(message) = self.reassembly.add(&part)
        {
            self.handle_peer_message(core, subscriptions, part.from, &message, io);
        }
    }

    fn handle_peer_message(
        &mut self,
        core: &mut Core,
        subscriptions: &mut Subscriptions,
        from: u64,
        mut message: &[u8],
        io: &mut Io<'_>,
    ) {
        io.count_with_copy(cost::LOOKUP, message.len());

        match PeerMessage::read(&mut message) {
            Some(PeerMessage::UnqueuedMembers { group, pattern }) => {
                if let Some(group_key) = core.sessions.find_with_members(&group_id(group, pattern))
                {
                    announce_queue(core, from, group_key, false, io);
                }
            }
            Some(PeerMessage::Queue {
                group,
                pattern,
                is_served,
                wants_reply,
            }) => {
                subscriptions.unqueued.invite_all(core, group, pattern, io);
                let id = group_id(group, pattern);
                if let Some(group_key) = core.sessions.find_by_id(&id) {
                    core.sessions.record_peer_queue(group_key, from, is_served);
                }
                if wants_reply && let Some(group_key) = core.sessions.find_with_members(&id) {
                    announce_queue(core, from, group_key, false, io);
                }
            }
            Some(PeerMessage::Offer { offer }) => self.handle_offer(core, from, &offer, io),
            Some(PeerMessage::Receipt {
                id,
                number,
                is_accepted,
            }) => handle_receipt(core, id, number, is_accepted, io),
            // An unknown message from a later version.
            None => {}
        }
    }

    /// Runs the next step of a handover. Returns `None` if local members may receive the messages.
    #[inline]
    pub(super) fn step_handover(
        &mut self,
        core: &mut Core,
        group_key: SessionKey,
        io: &mut Io<'_>,
    ) -> Option<SendOutcome> {
        if !core.partition.has_peers() {
            return None;
        }
        if core.sessions.handover_mut(group_key).awaits_receipt {
            return Some(SendOutcome::Idle);
        }
        if core.sessions.has_connected_member(group_key) {
            return None;
        }

        if !core.sessions.has_undelivered(group_key) {
            // The timer ends an empty shared subscription that has no members.
            if core.sessions.is_abandoned(group_key) {
                core.sessions
                    .set_timer(group_key, Some(io.time.now.nanos().max(1)));
            }
        } else if let Some(recipient) = core.sessions.handover_mut(group_key).recipient {
            return Some(self.send_offer(core, group_key, recipient, io));
        } else if core.sessions[group_key].timer_at == 0 {
            let query_count = &mut core.sessions.handover_mut(group_key).query_count;
            *query_count = QUERIES_MAX.min(*query_count + 1);
            let backoff = SECOND << *query_count;
            core.sessions
                .set_timer(group_key, Some(io.time.now.nanos() + backoff));
            // `true` asks the peers to reply, which reveals a recipient.
            announce_queue(core, BROADCAST, group_key, true, io);
        }
        Some(SendOutcome::Idle)
    }

    /// Offers the front of the queue to `recipient`, or repeats an offer that has no receipt.
    fn send_offer(
        &mut self,
        core: &mut Core,
        group_key: SessionKey,
        recipient: u64,
        io: &mut Io<'_>,
    ) -> SendOutcome {
        let is_same_recipient = core.sessions.handover_mut(group_key).offered_to == recipient;
        let mut sequences = core.sessions.still_offered(group_key);
        let is_repeat = is_same_recipient && !sequences.is_empty();
        let number = if is_repeat {
            io.log.meter.count(sequences.len() * cost::NODE);
            core.sessions.handover_mut(group_key).offer_number
        } else {
            sequences = core
                .sessions
                .undelivered(group_key)
                .take(OFFER_MESSAGES_MAX)
                .collect();
            // Based on the clock, so that a restarted session store never reuses a number.
            self.last_offer_number = io.time.wall.max(self.last_offer_number + 1);
            self.last_offer_number
        };

        // `offered` also lists the messages that are omitted, so that they leave the queue too.
        let id = &core.sessions[group_key].id;
        let wall = io.time.wall;
        let bytes_max = OFFERED_BYTES_MAX.min(io.payload_max / 2);
        let mut offered = Vec::new();
        let mut messages = Vec::new();
        for sequence in sequences {
            io.log.meter.count(cost::STORE_MESSAGE);
            let message = match io.log.get(sequence) {
                // A message omitted from a repeated offer would be offered again later, and stored
                // twice.
                Lookup::Reading if is_repeat => return SendOutcome::Reading,
                Lookup::Reading => break,
                Lookup::Ready(stored) => LoadedMessage::from_stored(&stored, wall),
                Lookup::NotFound | Lookup::Damaged => None,
            };
            if let Some(message) = message
                && !message.has_expired()
                && core
                    .partition
                    .addressees(message.content.headers)
                    .includes(id)
            {
                if !messages.is_empty() && messages.len() + message.content.bytes() > bytes_max {
                    break;
                }
                write_offered(&message, id, &mut messages);
            }
            offered.push(sequence);
        }

        if offered.is_empty() {
            return SendOutcome::Reading;
        }
        if messages.is_empty() {
            core.sessions.handover_mut(group_key).offered.clear();
            remove_offered(core, group_key, offered);
            return SendOutcome::Done;
        }

        let offer = Offer {
            id,
            number,
            is_abandoned: core.sessions.is_abandoned(group_key),
            messages: &messages,
        };
        let message = to_bytes(&PeerMessage::Offer { offer });
        send_to_peer(core, recipient, &message, io);

        let handover = core.sessions.handover_mut(group_key);
        handover.offered = offered;
        handover.awaits_receipt = true;
        handover.offered_to = recipient;
        handover.offer_number = number;
        handover.receipt_timeouts = 0;
        core.sessions
            .set_timer(group_key, Some(io.time.now.nanos() + RECEIPT_TIMEOUT));
        SendOutcome::Idle
    }

    fn handle_offer(&mut self, core: &mut Core, from: u64, offer: &Offer<'_>, io: &mut Io<'_>) {
        let queue = RemoteQueue {
            store_id: from,
            id_hash: fnv_1a_64(offer.id),
        };
        let number = offer.number;
        let previous = self.receipts.find(queue, number);
        let is_accepted = previous.unwrap_or_else(|| store_offer(core, offer, io));

        self.receipts.add(Receipt {
            queue,
            number,
            is_accepted,
        });
        let receipt = PeerMessage::Receipt {
            id: offer.id,
            number,
            is_accepted,
        };
        send_to_peer(core, from, &to_bytes(&receipt), io);
    }
}

/// Stores the messages of an offer. Returns whether the offer was accepted.
fn store_offer(core: &mut Core, offer: &Offer<'_>, io: &mut Io<'_>) -> bool {
    let mut rest = offer.messages;
    let contents: Vec<Content<'_>> = std::iter::from_fn(|| Content::read(&mut rest))
        .take(OFFER_MESSAGES_MAX)
        .collect();
    let are_valid = contents
        .iter()
        .all(|content| is_valid_topic(content.subject) && content.bytes() <= MESSAGE_BYTES_MAX / 2);
    // A conservative estimate of how much the log grows.
    let growth = 2 * offer.messages.len() as u64;
    if !rest.is_empty() || !are_valid || growth > io.free_bytes {
        return false;
    }

    // Offline members suffice only if the sender has no members left.
    let Some(group_key) = core.sessions.find_with_members(offer.id) else {
        return false;
    };
    let is_wanted = core.sessions.has_connected_member(group_key)
        || offer.is_abandoned && core.sessions.accepts_messages(group_key);
    if !is_wanted {
        return false;
    }

    io.free_bytes -= growth;
    for content in contents {
        let expiry = Envelope::read(content.headers).expiry;
        core.messages
            .append_queued(&mut core.sessions, &[group_key], content, expiry, io);
    }
    core.trim_queue(group_key);
    true
}

fn handle_receipt(core: &mut Core, id: &[u8], number: u64, is_accepted: bool, io: &Io<'_>) {
    let Some(group_key) = core.sessions.find_group(id) else {
        return;
    };

    let handover = core.sessions.handover_mut(group_key);
    if handover.offered.is_empty() || handover.offer_number != number {
        return;
    }

    let offered = std::mem::take(&mut handover.offered);
    handover.awaits_receipt = false;
    if is_accepted {
        handover.query_count = 0;
        remove_offered(core, group_key, offered);
        core.sessions.set_timer(group_key, None);
    } else {
        // Back off, because a full session store would answer the next query and reject again.
        handover.recipient = None;
        let backoff = SECOND << handover.query_count;
        core.sessions
            .set_timer(group_key, Some(io.time.now.nanos() + backoff));
    }
    core.sessions.wake(group_key);
}

/// Removes offered messages from the queue. Some may have left it since the offer.
fn remove_offered(core: &mut Core, group_key: SessionKey, offered: Vec<Sequence>) {
    for sequence in offered {
        let durable = core.sessions.durable_mut(group_key);
        if durable.returned.front() == Some(&sequence) {
            core.sessions.record(group_key, Note::Retaken {});
        } else if durable.queue.front() == Some(&sequence) {
            core.messages.dequeue(&mut core.sessions, group_key);
        } else {
            continue;
        }
        core.messages.release(sequence);
    }
}

/// Serializes a message as the other session store will store it: addressed only to this shared
/// subscription, and with its remaining expiry time.
fn write_offered(message: &LoadedMessage<'_>, id: &[u8], out: &mut Vec<u8>) {
    let addressee = format!("+{}", group_hash(id));
    let addressee = addressee.trim_end().as_bytes();
    let block = headers::with(message.content.headers, GROUPS_HEADER, addressee);
    let block = message.with_time_left(block);
    let content = Content {
        headers: &block,
        ..message.content
    };
    content.write(out);
}
