//! Hands a shared subscription's messages over to another session store while no member is
//! connected here.
//!
//! The session store asks which *peer* (the store of another JetStream) has a connected member, and
//! *offers* that peer one batch at a time. The peer responds with a *receipt*. Once the last member
//! has left permanently, the queue is kept for a while, and goes to any session store that has a
//! member.
//!
//! Invariants
//! - A message leaves its queue only when the other session store has it on disk.
//! - An offer is accepted or rejected as a whole. While its receipt is outstanding, no member gets
//!   a message.
//! - If the receipt times out, the session store queries its peers again. It then repeats the
//!   offer, and tries another session store only if the first stays silent.
//! - A repeated offer gets the same receipt as the original, and is not stored twice.

use super::sends::Step;
use crate::call_context::{Io, SECOND};
use crate::core::Core;
use crate::federation::shared_subscriptions::{ALL, announce_queue, send_to_peer};
use crate::messages::stored_message::Loaded;
use crate::sessions::shared::{OFFERED_MAX, QUESTIONS_MAX};
use crate::sessions::{Key, group_id};
use crate::store_protocol::peer_fragments::Reassembly;
use crate::store_protocol::records::{Content, Note, Offer, Part, PeerMessage, Record, packed};
use crate::store_protocol::share_header::{GROUPS, mark_of};
use crate::store_protocol::stream_schema::QUEUED;
use crate::subscriptions::Subscriptions;
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{Lookup, MESSAGE_BYTES_MAX, Sequence};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

const OFFERED_BYTES_MAX: usize = 256 << 10;
const RECEIPT_WAIT: u64 = 5 * SECOND;
const RECEIPTS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Handovers {
    /// The number of the last offer that this session store has made.
    last_offer: u64,
    receipts: Receipts,
    reassembly: Reassembly,
}

/// The last receipt for each remote queue, oldest first. Not persisted in the log.
#[derive(Debug, Default)]
struct Receipts(VecDeque<Receipt>);

#[derive(Debug)]
struct Receipt {
    /// The remote session store's id, and the hash of the shared subscription's id.
    queue: (u64, u64),
    number: u64,
    is_taken: bool,
}

impl Receipts {
    /// Whether an offer was accepted, or `None` if it has not been seen before.
    fn find(&self, queue: (u64, u64), number: u64) -> Option<bool> {
        let found = self
            .0
            .iter()
            .find(|it| (it.queue, it.number) == (queue, number));
        found.map(|it| it.is_taken)
    }

    fn add(&mut self, receipt: Receipt) {
        self.0.retain(|it| it.queue != receipt.queue);
        if self.0.len() == RECEIPTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(receipt);
    }
}

impl Handovers {
    /// Handles one fragment of a message from another session store.
    pub(crate) fn take_part(
        &mut self,
        core: &mut Core,
        subscriptions: &mut Subscriptions,
        mut payload: &[u8],
        io: &mut Io<'_>,
    ) {
        let own = core.partition.id..core.partition.id + u64::from(core.partition.state.target);
        let is_peer = |it: &Part<'_>| it.from != ALL && !own.contains(&it.from);
        let Some(part) = Part::read(&mut payload).filter(is_peer) else {
            return;
        };
        if let Some(message) = self.reassembly.add(&part) {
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
        io.log
            .meter
            .count(price::LOOK_UP + message.len() / price::COPIED);
        match PeerMessage::read(&mut message) {
            Some(PeerMessage::UnqueuedMembers { group, pattern }) => {
                if let Some(shared) = core.sessions.with_members(&group_id(group, pattern)) {
                    announce_queue(core, from, shared, false, io);
                }
            }
            Some(PeerMessage::Queue {
                group,
                pattern,
                is_served,
                wants_answer,
            }) => {
                subscriptions.unqueued.invite_all(core, group, pattern, io);
                let id = group_id(group, pattern);
                if let Some(shared) = core.sessions.with_id(&id) {
                    core.sessions.note_other_queue(shared, from, is_served);
                }
                if let Some(shared) = core.sessions.with_members(&id).filter(|_| wants_answer) {
                    announce_queue(core, from, shared, false, io);
                }
            }
            Some(PeerMessage::Offer { offer }) => self.handle_offer(core, from, &offer, io),
            Some(PeerMessage::Receipt {
                id,
                number,
                is_taken,
            }) => handle_receipt(core, id, number, is_taken, io),
            // An unknown message from a later version.
            None => {}
        }
    }

    /// Runs the next step of a handover. Returns `None` if local members may receive the messages.
    #[inline]
    pub(super) fn hand_over(
        &mut self,
        core: &mut Core,
        shared: Key,
        io: &mut Io<'_>,
    ) -> Option<Step> {
        if !core.partition.has_peers() {
            return None;
        } else if core.sessions.handover(shared).awaits_receipt {
            return Some(Step::Idle);
        } else if core.sessions.is_served(shared) {
            return None;
        }
        if core.sessions.waiting(shared).next().is_none() {
            if core.sessions.is_deserted(shared) {
                core.sessions
                    .set_due(shared, Some(io.time.now.nanos().max(1)));
            }
        } else if let Some(taker) = core.sessions.handover(shared).taker {
            return Some(self.offer(core, shared, taker, io));
        } else if core.sessions[shared].due == 0 {
            let questions = &mut core.sessions.handover(shared).questions;
            *questions = QUESTIONS_MAX.min(*questions + 1);
            let pause = SECOND << *questions;
            core.sessions
                .set_due(shared, Some(io.time.now.nanos() + pause));
            // `true` asks the peers to reply, which reveals a recipient.
            announce_queue(core, ALL, shared, true, io);
        }
        Some(Step::Idle)
    }

    fn offer(&mut self, core: &mut Core, shared: Key, taker: u64, io: &mut Io<'_>) -> Step {
        let is_same_taker = core.sessions.handover(shared).offered_to == taker;
        let mut sequences = core.sessions.still_offered(shared);
        let is_repeat = is_same_taker && !sequences.is_empty();
        if is_repeat {
            io.log.meter.count(sequences.len() * price::NODE);
        } else {
            sequences = core.sessions.waiting(shared).take(OFFERED_MAX).collect();
            // Based on the clock, so that a restarted session store never reuses a number.
            self.last_offer = io.time.wall.max(self.last_offer + 1);
        }
        let number = if is_repeat {
            core.sessions.handover(shared).number
        } else {
            self.last_offer
        };
        let id = &core.sessions[shared].id;
        let wall = io.time.wall;
        let bytes_max = OFFERED_BYTES_MAX.min(io.payload_max / 2);
        let mut offered = Vec::new();
        let mut messages = Vec::new();
        for sequence in sequences {
            io.log.meter.count(price::STORED);
            let message = match io.log.get(sequence) {
                // A message omitted from a repeated offer would be offered again later, and stored
                // twice.
                Lookup::Reading if is_repeat => return Step::Reading,
                Lookup::Reading => break,
                Lookup::Ready(stored) => Loaded::of(&stored, wall).filter(|it| !it.has_expired()),
                Lookup::Gone | Lookup::Damaged => None,
            };
            let message =
                message.filter(|it| core.partition.addressees(it.content.headers).include(id));
            if let Some(message) = message {
                if !messages.is_empty() && messages.len() + message.content.bytes() > bytes_max {
                    break;
                }
                write_offered(&message, id, &mut messages);
            }
            offered.push(sequence);
        }
        if offered.is_empty() {
            return Step::Reading;
        } else if messages.is_empty() {
            core.sessions.handover(shared).offered.clear();
            forget_offered(core, shared, offered);
            return Step::Done;
        }
        let offer = Offer {
            id,
            number,
            is_deserted: core.sessions.is_deserted(shared),
            messages: &messages,
        };
        let message = packed(&PeerMessage::Offer { offer });
        send_to_peer(core, taker, &message, io);
        let handover = core.sessions.handover(shared);
        handover.offered = offered;
        handover.awaits_receipt = true;
        handover.offered_to = taker;
        handover.number = number;
        handover.silences = 0;
        core.sessions
            .set_due(shared, Some(io.time.now.nanos() + RECEIPT_WAIT));
        Step::Idle
    }

    fn handle_offer(&mut self, core: &mut Core, from: u64, offer: &Offer<'_>, io: &mut Io<'_>) {
        let queue = (from, fnv_1a_64(offer.id));
        let number = offer.number;
        let known = self.receipts.find(queue, number);
        let is_taken = known.unwrap_or_else(|| store_offer(core, offer, io));
        self.receipts.add(Receipt {
            queue,
            number,
            is_taken,
        });
        let receipt = PeerMessage::Receipt {
            id: offer.id,
            number,
            is_taken,
        };
        send_to_peer(core, from, &packed(&receipt), io);
    }
}

/// Stores the messages of an offer. Returns whether the offer was accepted.
fn store_offer(core: &mut Core, offer: &Offer<'_>, io: &mut Io<'_>) -> bool {
    let mut rest = offer.messages;
    let all = std::iter::from_fn(|| Content::read(&mut rest)).take(OFFERED_MAX);
    let all: Vec<Content<'_>> = all.collect();
    let is_valid = |it: &Content<'_>| {
        Subject::new(it.subject).is_some()
            && !has_white_space(it.subject)
            && it.bytes() <= MESSAGE_BYTES_MAX / 2
    };
    // A conservative estimate of how much the log grows.
    let growth = 2 * offer.messages.len() as u64;
    let is_fit = rest.is_empty() && all.iter().all(is_valid) && growth <= io.room;
    let shared = core.sessions.with_members(offer.id).filter(|key| {
        is_fit
            && (core.sessions.is_served(*key)
                || offer.is_deserted && core.sessions.takes_messages(*key))
    });
    if let Some(shared) = shared {
        io.room -= growth;
        for content in all {
            let name = [QUEUED, content.subject].concat();
            let before = io.log.bytes();
            let expiry = Envelope::read(content.headers).expiry;
            let sequence = core.messages.append(&name, content, expiry, io);
            core.messages.enqueue(
                &mut core.sessions,
                &[shared],
                sequence,
                io.log.bytes() - before,
            );
        }
        core.trim(shared);
    }
    shared.is_some()
}

fn handle_receipt(core: &mut Core, id: &[u8], number: u64, is_taken: bool, io: &Io<'_>) {
    let is_shared = |key: &Key| core.sessions[*key].as_group().is_some();
    let Some(shared) = core.sessions.with_id(id).filter(is_shared) else {
        return;
    };
    let handover = core.sessions.handover(shared);
    if handover.offered.is_empty() || handover.number != number {
        return;
    }
    let offered = std::mem::take(&mut handover.offered);
    handover.awaits_receipt = false;
    if is_taken {
        handover.questions = 0;
        forget_offered(core, shared, offered);
        core.sessions.set_due(shared, None);
    } else {
        // Back off, because a full session store would answer the next query and reject again.
        handover.taker = None;
        let pause = SECOND << handover.questions;
        core.sessions
            .set_due(shared, Some(io.time.now.nanos() + pause));
    }
    core.sessions.wake(shared);
}

/// Removes offered messages from the queue. Some may have left it since the offer.
fn forget_offered(core: &mut Core, shared: Key, offered: Vec<Sequence>) {
    for sequence in offered {
        let durable = core.sessions.durable_of(shared);
        if durable.returned.front() == Some(&sequence) {
            core.sessions.note(shared, Note::Retaken {});
        } else if durable.queue.front() == Some(&sequence) {
            core.messages.dequeue(&mut core.sessions, shared);
        } else {
            continue;
        }
        core.messages.release(sequence);
    }
}

/// Serializes a message as the other session store will store it: addressed only to this shared
/// subscription, and with its remaining expiry time.
fn write_offered(message: &Loaded<'_>, id: &[u8], into: &mut Vec<u8>) {
    let only = format!("+{}", mark_of(id));
    let block = headers::with(message.content.headers, GROUPS, only.trim_end().as_bytes());
    let block = message.with_time_left(block);
    let content = Content {
        headers: &block,
        ..message.content
    };
    content.write(into);
}
