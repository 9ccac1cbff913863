//! Shared subscriptions that have members in several JetStreams, each with a session store of its
//! own.
//!
//! The session store that takes a message first queues it for its shared subscriptions, and names
//! these in its copy. Other session stores leave them out. While it has no member to give the
//! message to, it hands it over (`handing_over`). Session stores tell each other of their queues in
//! [`Word`]s, so that guests join a queue too.
//!
//! Invariant: a copy names only those shared subscriptions whose queues have the message. So a word
//! that is lost, or that an older session store does not hear, can repeat a message but not lose
//! it.

use super::records::{Part, Record, Word, packed};
use super::session::group_id;
use super::storing::fits;
use super::{Io, Key, SECOND, SessionStore};
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_log::MESSAGE_BYTES_MAX;
use trunkline_protocols::protocol::headers;

/// All session stores listen to this subject, and each to its own [`peer_subject`].
pub const PEERS: &str = "$MQTT.TL.peers";
/// In place of the id of a session store.
pub(super) const ALL: u64 = 0;

/// `-` and the marks of the shared subscriptions that a message is not for, or `+` and the mark of
/// the only one that it is for.
pub(super) const GROUPS: &str = "Nmqtt-Groups";
/// A copy names at most so many shared subscriptions.
const NAMED_MAX: usize = 256;
/// A session store does not know the `max_payload` of the servers on the way, so its parts are
/// small.
const PART_BYTES_MAX: usize = 4 << 10;
/// So many session stores can be in the middle of a word.
const UNFINISHED_MAX: usize = 64;
/// The fields of a [`Part`] take less, beside its bytes.
const PART_HEAD_BYTES: usize = 64;
/// While copies come for a queue, the others hear of it this often. A link may have been down.
const REMINDER_PAUSE: u64 = 10 * SECOND;

pub fn peer_subject(store_id: u64) -> String {
    format!("{PEERS}.{store_id}")
}

pub(super) fn mark_of(id: &[u8]) -> String {
    format!("{:016x} ", fnv_1a_64(id))
}

/// The value of [`GROUPS`], which is empty for most messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Addressees<'a>(&'a [u8]);

impl Addressees<'_> {
    /// Whether the message is for the session, or the shared subscription, with this id.
    #[inline]
    pub(super) fn include(self, id: &[u8]) -> bool {
        let is_among = |marks: &[u8]| {
            id.starts_with(b"\0")
                && memchr::memmem::find(marks, mark_of(id).trim_end().as_bytes()).is_some()
        };
        match self.0 {
            [b'-', marks @ ..] => !is_among(marks),
            [b'+', marks @ ..] => is_among(marks),
            _ => true,
        }
    }
}

/// The beginnings of words that are longer than a part, by their senders. The one that has waited
/// longest for its next part is the first. Together they have at most [`MESSAGE_BYTES_MAX`].
#[derive(Debug, Default)]
pub(super) struct Unfinished(VecDeque<(u64, Vec<u8>)>);

impl Unfinished {
    /// Returns the word that a part completes. The sender of a word that is dropped tries again.
    pub(super) fn add(&mut self, part: &Part<'_>) -> Option<Vec<u8>> {
        let place = self.0.iter().position(|(from, _)| *from == part.from);
        let begun = place.and_then(|place| self.0.remove(place));
        let mut word = match begun {
            _ if part.offset == 0 => Vec::new(),
            Some((_, word)) if word.len() as u64 == part.offset => word,
            _ => return None,
        };
        let room = MESSAGE_BYTES_MAX.checked_sub(word.len() + part.bytes.len())?;
        word.extend_from_slice(part.bytes);
        if part.is_last {
            return Some(word);
        }
        while self.0.len() >= UNFINISHED_MAX || self.bytes() > room {
            self.0.pop_front();
        }
        self.0.push_back((part.from, word));
        None
    }

    fn bytes(&self) -> usize {
        self.0.iter().map(|(_, word)| word.len()).sum()
    }
}

impl SessionStore {
    #[inline]
    pub(super) fn addressees<'a>(&self, block: &'a [u8]) -> Addressees<'a> {
        if !self.has_peers() {
            return Addressees::default();
        }
        let found = headers::iter(block).find(|(name, _)| *name == GROUPS.as_bytes());
        Addressees(found.map_or(&[], |(_, value)| value))
    }

    /// The headers for the copy of the message that was stored last, if they must name anything.
    pub(super) fn name_groups(&self, block: &[u8], payload: &[u8], io: &Io<'_>) -> Option<Vec<u8>> {
        if self.matched_groups.is_empty() {
            return None;
        }
        let mut value = String::from("-");
        let named = self.matched_groups.iter().take(NAMED_MAX);
        value.extend(named.map(|key| mark_of(&self.sessions[*key].id)));
        let block = headers::with(block, GROUPS, value.trim_end().as_bytes());
        fits(&block, payload, io).then_some(block)
    }

    /// A member has come. If it is the only one that is connected, others may have messages for it.
    pub(super) fn greet_peers(&mut self, shared: Key, io: &Io<'_>) {
        if self.has_peers() && self.connected_members(shared).take(2).count() == 1 {
            self.relief(shared).questions = 0;
            self.tell_of_queue(ALL, shared, true, io);
        }
    }

    /// Tells of the queues that the last copy has matched, unless that was done lately.
    pub(super) fn remind_peers(&mut self, io: &Io<'_>) {
        for shared in std::mem::take(&mut self.matched_groups) {
            let remind_at = &mut self.relief(shared).remind_at;
            if *remind_at <= io.time.now.nanos() {
                *remind_at = io.time.now.nanos() + REMINDER_PAUSE;
                self.tell_of_queue(ALL, shared, false, io);
            }
        }
    }

    pub(super) fn tell_of_queue(&mut self, to: u64, shared: Key, wants_answer: bool, io: &Io<'_>) {
        let (group, pattern) = self.sessions[shared].as_group().expect("it is shared");
        let word = packed(&Word::Queue {
            group,
            pattern,
            // Offers keep their order if one store of an account takes them all.
            is_served: self.place.index == 0 && self.is_served(shared),
            wants_answer,
        });
        self.send_word(to, &word, io);
    }

    pub(super) fn send_word(&mut self, to: u64, word: &[u8], io: &Io<'_>) {
        let subject = match to {
            ALL => PEERS.to_owned(),
            _ => peer_subject(to),
        };
        let part_bytes = io.payload_max.min(PART_BYTES_MAX);
        self.send_parts((self.peer_id(), &subject), word, part_bytes, io);
    }

    /// The stores of an account have one id, and other JetStreams tell them apart by this one.
    pub(super) fn peer_id(&self) -> u64 {
        self.id + u64::from(self.place.index)
    }

    pub(super) fn send_parts(
        &mut self,
        (from, subject): (u64, &str),
        word: &[u8],
        part_bytes: usize,
        io: &Io<'_>,
    ) {
        let mut offset = 0;
        for bytes in word.chunks(part_bytes.saturating_sub(PART_HEAD_BYTES).max(1)) {
            let part = Part {
                from,
                offset: offset as u64,
                is_last: offset + bytes.len() == word.len(),
                bytes,
            };
            offset += bytes.len();
            self.say(subject.as_bytes(), b"", &packed(&part));
        }
        io.log.meter.count(price::STORED + offset / price::COPIED);
    }

    /// Takes a message of another session store.
    pub(super) fn take_part(&mut self, mut payload: &[u8], io: &mut Io<'_>) {
        let own = self.id..self.id + u64::from(self.place.standing.target);
        let is_peer = |it: &Part<'_>| it.from != ALL && !own.contains(&it.from);
        let Some(part) = Part::read(&mut payload).filter(is_peer) else {
            return;
        };
        if let Some(word) = self.unfinished.add(&part) {
            self.hear(part.from, &word, io);
        }
    }

    fn hear(&mut self, from: u64, mut word: &[u8], io: &mut Io<'_>) {
        io.log
            .meter
            .count(price::LOOK_UP + word.len() / price::COPIED);
        match Word::read(&mut word) {
            Some(Word::Guests { group, pattern }) => {
                if let Some(shared) = self.with_members(&group_id(group, pattern)) {
                    self.tell_of_queue(from, shared, false, io);
                }
            }
            Some(Word::Queue {
                group,
                pattern,
                is_served,
                wants_answer,
            }) => {
                self.invite_guests(group, pattern, io);
                let id = group_id(group, pattern);
                if let Some(shared) = self.with_id(&id) {
                    self.note_other_queue(shared, from, is_served);
                }
                if let Some(shared) = self.with_members(&id).filter(|_| wants_answer) {
                    self.tell_of_queue(from, shared, false, io);
                }
            }
            Some(Word::Offer { offer }) => self.take_offer(from, &offer, io),
            Some(Word::Receipt {
                id,
                number,
                is_taken,
            }) => self.take_receipt(id, number, is_taken, io),
            // It is of a later version.
            None => {}
        }
    }

    /// The shared subscription with this id, unless its last member has gone.
    pub(super) fn with_members(&self, id: &[u8]) -> Option<Key> {
        let is_shared = |key: &Key| self.sessions[*key].as_group().is_some();
        let shared = self.with_id(id).filter(is_shared);
        shared.filter(|key| self.partners(*key).next().is_some())
    }

    fn connected_members(&self, shared: Key) -> impl Iterator<Item = Key> {
        let members = self.partners(shared);
        members.filter(|key| self.sessions[*key].address.is_some())
    }

    pub(super) fn is_served(&self, shared: Key) -> bool {
        self.connected_members(shared).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(from: u64, offset: u64, is_last: bool) -> Part<'static> {
        Part {
            from,
            offset,
            is_last,
            bytes: b"ab",
        }
    }

    #[test]
    fn the_words_of_several_stores_may_be_mixed_up_to_a_limit() {
        let (mut unfinished, last) = (Unfinished::default(), UNFINISHED_MAX as u64);
        for from in 0..=last {
            assert_eq!(unfinished.add(&part(from, 0, false)), None);
        }
        assert_eq!(unfinished.add(&part(0, 2, true)), None);
        assert_eq!(unfinished.add(&part(1, 4, true)), None, "a part is lost");
        for from in 2..=last {
            assert_eq!(unfinished.add(&part(from, 2, true)), Some(b"abab".to_vec()));
        }
        assert_eq!(unfinished.bytes(), 0);
    }
}
