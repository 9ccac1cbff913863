//! The messages of a shared subscription go to another session store, while no member is connected
//! here.
//!
//! The session store asks who has a connected member, and offers that one a batch at a time. When
//! the last member has gone for good, the queue stays for a while, and goes to any session store
//! that has a member.
//!
//! Invariants
//! - A message leaves its queue only when the other session store has it on disk.
//! - An offer is taken whole or not at all. While its receipt is awaited, no member gets a message.
//! - After a time without a receipt, the session store asks again before it offers again. Then it
//!   repeats the offer, and turns to another session store only if the first one stays silent.
//! - A repeat gets the receipt that the offer has got, and is not stored again.

use super::delivering::{Loaded, Step};
use super::records::{Content, Note, Offer, Record, Word, packed};
use super::session::Kept;
use super::sharing::{ALL, GROUPS, mark_of};
use super::{Io, Key, QUEUED, SECOND, SessionStore};
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{Lookup, MESSAGE_BYTES_MAX, Sequence};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// The limits of an offer. Its first message may have more bytes.
const OFFERED_MAX: usize = 128;
const OFFERED_BYTES_MAX: usize = 256 << 10;
const RECEIPT_WAIT: u64 = 5 * SECOND;
/// The pause after a question doubles from two seconds on, for so many questions. Then a queue
/// without members ends, after about a minute in all.
const QUESTIONS_MAX: u32 = 5;
/// After so many waits in vain, the messages of an offer may go to another session store.
const SILENCES_MAX: u32 = 4;
const RECEIPTS_MAX: usize = 1024;

/// The last receipt for each queue of another session store, the oldest first. The log does not
/// have them.
#[derive(Debug, Default)]
pub(super) struct Receipts(VecDeque<Receipt>);

#[derive(Debug)]
struct Receipt {
    /// The session store, and the hash of the id of the shared subscription.
    queue: (u64, u64),
    number: u64,
    is_taken: bool,
}

impl Receipts {
    /// Whether an offer was taken. `None` if it is new.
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

/// A shared subscription keeps its knowledge of other session stores here. The log does not have
/// it.
#[derive(Debug, Default)]
pub(super) struct Relief {
    /// Whether another session store has told of a queue.
    is_shared: bool,
    /// The session store that would take messages.
    taker: Option<u64>,
    /// The messages of the last offer, until its receipt comes.
    offered: Vec<Sequence>,
    /// The session store that has got that offer, and its number.
    offered_to: u64,
    number: u64,
    /// How many waits have ended since it was sent.
    silences: u32,
    awaits_receipt: bool,
    /// How often this session store has asked in vain.
    pub(super) questions: u32,
    /// When a copy makes this session store tell of its queue again.
    pub(super) remind_at: u64,
}

impl SessionStore {
    fn kept_of(&mut self, shared: Key) -> &mut Kept {
        let kept = self.sessions[shared].kept.as_mut();
        kept.expect("a shared subscription is persistent")
    }

    pub(super) fn relief(&mut self, shared: Key) -> &mut Relief {
        self.kept_of(shared).relief.get_or_insert_default()
    }

    /// The messages of a shared subscription, in the order of their delivery.
    fn waiting(&self, shared: Key) -> impl Iterator<Item = Sequence> {
        let kept = self.sessions[shared].kept.iter();
        kept.flat_map(|kept| kept.returned.iter().chain(&kept.queue).copied())
    }

    /// The messages of an offer without a receipt that are still at the front of the queue.
    fn still_offered(&self, shared: Key) -> Vec<Sequence> {
        let Some(kept) = &self.sessions[shared].kept else {
            return Vec::new();
        };
        let Some(relief) = kept.relief.as_ref().filter(|it| !it.offered.is_empty()) else {
            return Vec::new();
        };
        let returned = kept.returned.iter().take(OFFERED_MAX);
        let front = returned.chain(kept.queue.iter().take(OFFERED_MAX)).copied();
        front
            .filter(|it| relief.offered.contains(it))
            .take(OFFERED_MAX)
            .collect()
    }

    /// Whether its last member has gone. A session that cannot be read may be a member.
    fn is_deserted(&self, shared: Key) -> bool {
        self.partners(shared).next().is_none() && !self.has_unreadable
    }

    /// Ends a shared subscription that has lost its last member, now or when its messages are gone.
    pub(super) fn desert(&mut self, shared: Key, io: &mut Io<'_>) {
        let has_messages = self.is_deserted(shared) && self.waiting(shared).next().is_some();
        let relief = self.relief(shared);
        if !has_messages || !relief.is_shared {
            return self.end(shared, io);
        }
        relief.questions = 0;
        if !relief.awaits_receipt {
            self.set_due(shared, None);
        }
        self.wake(shared);
    }

    pub(super) fn note_other_queue(&mut self, shared: Key, store_id: u64, is_served: bool) {
        let is_deserted = self.is_deserted(shared);
        let is_open = !self.still_offered(shared).is_empty();
        let relief = self.relief(shared);
        let is_last_chance = is_deserted && relief.questions == QUESTIONS_MAX;
        let would_take = if is_open && store_id == relief.offered_to {
            // Only its receipt tells whether it has the messages.
            true
        } else if is_open && relief.silences < SILENCES_MAX && !is_last_chance {
            false
        } else {
            is_served || is_deserted
        };
        relief.is_shared = true;
        if would_take && !relief.awaits_receipt {
            relief.taker = Some(store_id);
            self.wake(shared);
        }
    }

    /// Does the next step of a handover. `None` if the members here may have the messages.
    #[inline]
    pub(super) fn hand_over(&mut self, shared: Key, io: &mut Io<'_>) -> Option<Step> {
        if !self.has_peers() {
            return None;
        } else if self.relief(shared).awaits_receipt {
            return Some(Step::Idle);
        } else if self.is_served(shared) {
            return None;
        }
        if self.waiting(shared).next().is_none() {
            if self.is_deserted(shared) {
                self.set_due(shared, Some(io.time.now.nanos().max(1)));
            }
        } else if let Some(taker) = self.relief(shared).taker {
            return Some(self.offer(shared, taker, io));
        } else if self.sessions[shared].due == 0 {
            let questions = &mut self.relief(shared).questions;
            *questions = QUESTIONS_MAX.min(*questions + 1);
            let pause = SECOND << *questions;
            self.set_due(shared, Some(io.time.now.nanos() + pause));
            self.tell_of_queue(ALL, shared, true, io);
        }
        Some(Step::Idle)
    }

    /// The time for an answer or a receipt has passed.
    pub(super) fn review_handover(&mut self, shared: Key, io: &mut Io<'_>) {
        let is_empty = self.waiting(shared).next().is_none();
        let relief = self.relief(shared);
        (relief.awaits_receipt, relief.taker) = (false, None);
        relief.silences = relief.silences.saturating_add(1);
        let is_over = is_empty || relief.questions == QUESTIONS_MAX;
        if !is_over || !self.is_deserted(shared) {
            return self.wake(shared);
        } else if !is_empty {
            let id = String::from_utf8_lossy(&self.sessions[shared].id[1..]);
            self.warn(format!(
                "drops the messages of the shared subscription {id:.200?}: no member is left"
            ));
        }
        self.end(shared, io);
    }

    fn offer(&mut self, shared: Key, taker: u64, io: &mut Io<'_>) -> Step {
        let is_same_taker = self.relief(shared).offered_to == taker;
        let mut sequences = self.still_offered(shared);
        let is_repeat = is_same_taker && !sequences.is_empty();
        if is_repeat {
            io.log.meter.count(sequences.len() * price::NODE);
        } else {
            sequences = self.waiting(shared).take(OFFERED_MAX).collect();
            // By the clock, a session store that starts anew uses no number again.
            self.last_offer = io.time.wall.max(self.last_offer + 1);
        }
        let number = match is_repeat {
            true => self.relief(shared).number,
            false => self.last_offer,
        };
        let (id, wall) = (&self.sessions[shared].id, io.time.wall);
        let bytes_max = OFFERED_BYTES_MAX.min(io.payload_max / 2);
        let (mut offered, mut messages) = (Vec::new(), Vec::new());
        for sequence in sequences {
            io.log.meter.count(price::STORED);
            let message = match io.log.get(sequence) {
                // A message that a repeat leaves out would be offered anew, and stored twice.
                Lookup::Reading if is_repeat => return Step::Reading,
                Lookup::Reading => break,
                Lookup::Ready(stored) => Loaded::of(&stored, wall).filter(|it| !it.has_expired()),
                Lookup::Gone | Lookup::Damaged => None,
            };
            let message = message.filter(|it| self.addressees(it.content.headers).include(id));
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
            self.relief(shared).offered.clear();
            self.forget_offered(shared, offered);
            return Step::Done;
        }
        let offer = Offer {
            id,
            number,
            is_deserted: self.is_deserted(shared),
            messages: &messages,
        };
        let word = packed(&Word::Offer { offer });
        self.send_word(taker, &word, io);
        let relief = self.relief(shared);
        (relief.offered, relief.awaits_receipt) = (offered, true);
        (relief.offered_to, relief.number, relief.silences) = (taker, number, 0);
        self.set_due(shared, Some(io.time.now.nanos() + RECEIPT_WAIT));
        Step::Idle
    }

    pub(super) fn take_offer(&mut self, from: u64, offer: &Offer<'_>, io: &mut Io<'_>) {
        let (queue, number) = ((from, fnv_1a_64(offer.id)), offer.number);
        let known = self.receipts.find(queue, number);
        let is_taken = known.unwrap_or_else(|| self.store_offer(offer, io));
        self.receipts.add(Receipt {
            queue,
            number,
            is_taken,
        });
        let receipt = Word::Receipt {
            id: offer.id,
            number,
            is_taken,
        };
        self.send_word(from, &packed(&receipt), io);
    }

    /// Returns whether it has taken the messages.
    fn store_offer(&mut self, offer: &Offer<'_>, io: &mut Io<'_>) -> bool {
        let mut rest = offer.messages;
        let all = std::iter::from_fn(|| Content::read(&mut rest)).take(OFFERED_MAX);
        let all: Vec<Content<'_>> = all.collect();
        let is_valid = |it: &Content<'_>| {
            Subject::new(it.subject).is_some()
                && !has_white_space(it.subject)
                && it.bytes() <= MESSAGE_BYTES_MAX / 2
        };
        let growth = 2 * offer.messages.len() as u64;
        let is_fit = rest.is_empty() && all.iter().all(is_valid) && growth <= io.room;
        let shared = self.with_members(offer.id).filter(|key| {
            is_fit && (self.is_served(*key) || offer.is_deserted && self.takes_messages(*key))
        });
        if let Some(shared) = shared {
            io.room -= growth;
            for content in all {
                let (name, before) = ([QUEUED, content.subject].concat(), io.log.bytes());
                let expiry = Envelope::read(content.headers).expiry;
                let sequence = self.append(&name, content, expiry, io);
                self.enqueue(&[shared], sequence, io.log.bytes() - before);
            }
            self.trim(shared);
        }
        shared.is_some()
    }

    pub(super) fn take_receipt(&mut self, id: &[u8], number: u64, is_taken: bool, io: &Io<'_>) {
        let is_shared = |key: &Key| self.sessions[*key].as_group().is_some();
        let Some(shared) = self.with_id(id).filter(is_shared) else {
            return;
        };
        let relief = self.relief(shared);
        if relief.offered.is_empty() || relief.number != number {
            return;
        }
        let offered = std::mem::take(&mut relief.offered);
        relief.awaits_receipt = false;
        if is_taken {
            relief.questions = 0;
            self.forget_offered(shared, offered);
            self.set_due(shared, None);
        } else {
            // A session store without room would answer the next question, and refuse again.
            relief.taker = None;
            let pause = SECOND << relief.questions;
            self.set_due(shared, Some(io.time.now.nanos() + pause));
        }
        self.wake(shared);
    }

    /// Takes messages out of the queue. Some may have left it since they were offered.
    fn forget_offered(&mut self, shared: Key, offered: Vec<Sequence>) {
        for sequence in offered {
            let kept = self.kept_of(shared);
            if kept.returned.front() == Some(&sequence) {
                self.note(shared, Note::Retaken {});
            } else if kept.queue.front() == Some(&sequence) {
                self.dequeue(shared);
            } else {
                continue;
            }
            self.let_go(sequence);
        }
    }
}

/// Appends a message as the other session store stores it: for this shared subscription only, and
/// with the time that it has left.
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
