//! The table of pending responses to requests through service imports, kept on the requester's
//! shard.
//!
//! A request that crosses accounts gets a server-generated reply subject, `_R_.<shard>.<number>`.
//! This shard receives whatever is published there in the exporting account, wherever the responder
//! is, and the entry identifies the requester. The number consists of a slab key and a random part,
//! so finding an entry takes one lookup, and a responder cannot guess another entry's subject.
//!
//! Invariants
//! - Each entry is in the list for its threshold (the export's response timeout), oldest first, so
//!   expired entries are at the front.
//! - Each entry is in the index by importing account and reply subject.
//! - The number and size of the entries are limited, per importing account and in total. At a
//!   limit, new entries are rejected and existing ones stay.

use super::expired_replies::ExpiredReplies;
use super::latency::Measured;
use super::refusals::Asked;
use crate::account::ExportId;
use crate::router::PULL_MARK;
use std::hash::BuildHasher;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
use trunkline_base::limits::{
    RESPONSE_BYTES, RESPONSES_AWAITED_MAX, RESPONSES_BYTES_MAX, RESPONSES_OF_ACCOUNT_BYTES_MAX,
    RESPONSES_SEARCHED_MAX,
};
use trunkline_base::secrets::Secrets;
use trunkline_base::slab::Slab;
use trunkline_base::subject::{IMPORTED_REPLY_PREFIX, Pattern, is_imported_reply, matches};
use trunkline_configuration::model::ResponseKind;

/// The null key in the linked lists.
const NONE: u32 = u32::MAX;

/// The last token of a measured response's subject.
const MEASURED: &[u8] = b".T";
/// The length of the number in a reply subject, in base-62 digits: a 32-bit key (`TOKEN_LEN`) and a
/// 64-bit random tag (`TAG_LEN`). Every responder knows the prefix, and an entry may be pending for
/// minutes, so 32 random bits could be brute-forced.
const NUMBER_LEN: usize = TOKEN_LEN + TAG_LEN;
const TOKEN_LEN: usize = 6;
const TAG_LEN: usize = 11;
const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// One shard's pending responses.
#[derive(Debug)]
pub(super) struct Replies {
    /// `_R_.<shard>.`
    prefix: Box<[u8]>,
    /// The suffix of a measured response's subject.
    measured_suffix: Box<[u8]>,
    entries: Slab<Entry>,
    /// One expiry list per distinct threshold. There are only a few.
    lists: Vec<List>,
    /// The newest entry for each importing account and reply subject. It links to the earlier ones.
    by_reply: KeyTable,
    hasher: Keyed,
    /// The generator for the random parts of numbers.
    numbers: Secrets,
    /// A separate generator for IDs that subscribers see, which must reveal nothing about
    /// `numbers`.
    event_ids: Secrets,
    max: usize,
    /// Bytes of the entries, by importing account.
    bytes_of: Vec<usize>,
    /// Bytes of all entries.
    bytes: usize,
    /// The subjects and importing accounts of removed pull requests whose end has not been
    /// announced to the other shards yet.
    ended_pulls: Vec<(Vec<u8>, AccountId)>,
    expired: ExpiredReplies,
}

/// A pending response.
#[derive(Debug)]
pub(super) struct PendingResponse {
    /// The account in which the responder publishes.
    pub(super) exporter: AccountId,
    /// The account of the requester.
    pub(super) importer: AccountId,
    /// The requester's original reply subject.
    pub(super) reply: Box<[u8]>,
    pub(super) export: ExportId,
    pub(super) kind: ResponseKind,
    pub(super) threshold: Duration,
    /// The measurement, if there is one.
    pub(super) measured: Option<Box<Measured>>,
    /// Whether the request is a pull from a consumer, whose requester is announced to all shards.
    pub(super) is_pull: bool,
    /// Set for a request that an account's JetStream may reject.
    pub(super) asked: Option<Box<Asked>>,
}

impl PendingResponse {
    /// The requester's account and reply subject.
    pub(super) fn requester(&self) -> (AccountId, &[u8]) {
        (self.importer, &self.reply)
    }
}

#[derive(Debug)]
struct Entry {
    awaited: PendingResponse,
    /// The size charged against the limits.
    bytes: usize,
    tag: u64,
    since: Now,
    list: u32,
    next: u32,
    previous: u32,
    /// The entries before and after this one that have the same importing account and reply.
    earlier: u32,
    later: u32,
}

/// Entries of one threshold, oldest first.
#[derive(Debug)]
struct List {
    threshold: Duration,
    first: u32,
    last: u32,
}

impl Replies {
    pub(super) fn new(mut secrets: Secrets) -> Replies {
        let mut prefix = IMPORTED_REPLY_PREFIX.to_vec();
        write_number(secrets.next_u64(), TOKEN_LEN, &mut prefix);
        prefix.push(b'.');
        Replies {
            prefix: prefix.into(),
            measured_suffix: MEASURED.into(),
            entries: Slab::new(),
            lists: Vec::new(),
            by_reply: KeyTable::new(),
            hasher: Keyed::with_seed(secrets.next_u64()),
            event_ids: secrets.child(),
            numbers: secrets,
            max: RESPONSES_AWAITED_MAX,
            bytes_of: Vec::new(),
            bytes: 0,
            ended_pulls: Vec::new(),
            expired: ExpiredReplies::default(),
        }
    }

    /// Includes this server's hash in the subjects of measured responses from now on.
    pub(super) fn name_server(&mut self, hash: &str) {
        self.measured_suffix = [b".", hash.as_bytes(), MEASURED].concat().into();
    }

    /// The prefix of all of this shard's reply subjects.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Generates an event ID. Collisions are as unlikely as with nats-server's.
    pub(super) fn event_id(&mut self) -> String {
        self.event_ids.name()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds a pending response. Returns the entry's key.
    ///
    /// # Errors
    /// Returns `awaited` if a limit is reached.
    pub(super) fn wait_for(
        &mut self,
        awaited: PendingResponse,
        now: Now,
    ) -> Result<u32, PendingResponse> {
        let bytes = weight(&awaited);
        let account = awaited.importer.index();
        if self.bytes_of.len() <= account {
            self.bytes_of.resize(account + 1, 0);
        }
        // An account may hold at most as many bytes as are still free. So some bytes always remain
        // free, however many accounts collude.
        let free = RESPONSES_BYTES_MAX - self.bytes;
        let share = RESPONSES_OF_ACCOUNT_BYTES_MAX.min(free);
        if self.entries.len() >= self.max || self.bytes_of[account] + bytes > share {
            return Err(awaited);
        }
        self.bytes += bytes;
        self.bytes_of[account] += bytes;
        let list = self.list_of(awaited.threshold);
        let tag = self.numbers.next_u64();
        let hash = self.hash(awaited.importer, &awaited.reply);
        let earlier = self.last_of(awaited.importer, &awaited.reply);
        let key = self.entries.insert(Entry {
            awaited,
            bytes,
            tag,
            since: now,
            list,
            next: NONE,
            previous: NONE,
            earlier: earlier.unwrap_or(NONE),
            later: NONE,
        });
        self.append(key);
        if let Some(earlier) = earlier {
            self.entries[earlier].later = key;
            self.by_reply.remove(hash, earlier);
        }
        self.by_reply.insert(hash, key);
        Ok(key)
    }

    /// The reply subject of an entry.
    pub(super) fn subject(&self, key: u32) -> Vec<u8> {
        let mut subject = Vec::with_capacity(self.prefix.len() + NUMBER_LEN);
        subject.extend_from_slice(&self.prefix);
        let entry = &self.entries[key];
        write_number(u64::from(key), TOKEN_LEN, &mut subject);
        write_number(entry.tag, TAG_LEN, &mut subject);
        if entry.awaited.is_pull {
            subject.push(PULL_MARK);
        }
        if entry.awaited.measured.is_some() {
            subject.extend_from_slice(&self.measured_suffix);
        }
        subject
    }

    /// The entry for a message that was published to `subject` in `account`.
    pub(super) fn find(&self, account: AccountId, subject: &[u8]) -> Option<u32> {
        let digits = subject.strip_prefix(&*self.prefix)?;
        let digits = digits
            .strip_suffix(&*self.measured_suffix)
            .unwrap_or(digits);
        let digits = digits.strip_suffix(&[PULL_MARK]).unwrap_or(digits);
        let (slot, tag) = digits.split_first_chunk::<TOKEN_LEN>()?;
        let key = u32::try_from(read_number(slot)?).ok()?;
        let tag = read_number(
            tag.first_chunk::<TAG_LEN>()
                .filter(|all| all.len() == tag.len())?,
        )?;
        let entry = self.entries.get(key)?;
        (entry.tag == tag && entry.awaited.exporter == account).then_some(key)
    }

    pub(super) fn get(&self, key: u32) -> Option<&PendingResponse> {
        self.entries.get(key).map(|entry| &entry.awaited)
    }

    pub(super) fn get_mut(&mut self, key: u32) -> Option<&mut PendingResponse> {
        self.entries.get_mut(key).map(|entry| &mut entry.awaited)
    }

    /// Restarts an entry's timeout, after one of several responses arrived.
    pub(super) fn refresh(&mut self, key: u32, now: Now) {
        self.unlink(key);
        self.entries[key].since = now;
        self.append(key);
    }

    pub(super) fn remove(&mut self, key: u32) -> Option<PendingResponse> {
        let awaited = self.get(key)?;
        if awaited.is_pull {
            let ended = (self.subject(key), awaited.importer);
            self.ended_pulls.push(ended);
        }
        self.unlink(key);
        let Entry {
            awaited,
            bytes,
            earlier,
            later,
            ..
        } = self.entries.remove(key)?;
        if earlier != NONE {
            self.entries[earlier].later = later;
        }
        if later != NONE {
            self.entries[later].earlier = earlier;
        } else {
            let hash = self.hash(awaited.importer, &awaited.reply);
            self.by_reply.remove(hash, key);
            if earlier != NONE {
                self.by_reply.insert(hash, earlier);
            }
        }
        self.bytes -= bytes;
        self.bytes_of[awaited.importer.index()] -= bytes;
        if self.entries.is_empty() {
            // Free the tables, which may be large after a flood.
            self.by_reply = KeyTable::new();
            self.bytes_of = Vec::new();
        }
        Some(awaited)
    }

    /// Removes the entry for messages to `subject` in `account`, if there is one.
    pub(super) fn take(&mut self, account: AccountId, subject: &[u8]) -> Option<PendingResponse> {
        let key = self.find(account, subject)?;
        self.remove(key)
    }

    /// Takes the subject and importing account of a removed pull.
    pub(super) fn next_ended_pull(&mut self) -> Option<(Vec<u8>, AccountId)> {
        self.ended_pulls.pop()
    }

    /// The account and reply subject to which an entry's responses go. In a chain of imports,
    /// follows the reply subjects back towards the original requester. It stops at a pull, because
    /// other shards know the entries of pulls only.
    pub(super) fn requester(&self, key: u32) -> (AccountId, &[u8]) {
        let mut requester = self.entries[key].awaited.requester();
        while let Some(earlier) = self
            .find(requester.0, requester.1)
            .and_then(|key| self.get(key))
            && !earlier.is_pull
        {
            requester = earlier.requester();
        }
        requester
    }

    /// When the next entry expires.
    pub(super) fn deadline(&self) -> Option<Now> {
        let key = self.earliest()?;
        Some(self.expiry(key))
    }

    /// Removes and returns an expired entry, if there is one.
    pub(super) fn expired(&mut self, now: Now) -> Option<PendingResponse> {
        let key = self.earliest()?;
        if self.expiry(key) > now {
            return None;
        }
        // An expired pull is not recorded. A long pull ends with a status message, and losing that
        // is harmless.
        if !self.entries[key].awaited.is_pull {
            self.expired.insert(self.subject(key), now);
        }
        self.remove(key)
    }

    /// Whether `subject` belongs to an entry that expired recently.
    pub(super) fn has_expired(&self, subject: &[u8]) -> bool {
        self.expired.contains(subject)
    }

    /// The entries whose reply subject matches `pattern`. Returns only some of them, or none, if
    /// there are too many to search at once.
    pub(super) fn of(&self, importer: AccountId, pattern: Pattern<'_>) -> Vec<u32> {
        let bytes = pattern.as_bytes();
        if pattern.is_literal() {
            let earlier = |key: &u32| Some(self.entries[*key].earlier).filter(|key| *key != NONE);
            let found = std::iter::successors(self.last_of(importer, bytes), earlier);
            return found.take(RESPONSES_SEARCHED_MAX).collect();
        }
        if self.entries.len() > RESPONSES_SEARCHED_MAX {
            return Vec::new();
        }
        let entries = self.entries.iter();
        let of = entries.filter(|(_, entry)| {
            entry.awaited.importer == importer && matches(bytes, &entry.awaited.reply)
        });
        of.map(|(key, _)| key).collect()
    }

    fn earliest(&self) -> Option<u32> {
        let fronts = self.lists.iter().map(|list| list.first);
        fronts
            .filter(|key| *key != NONE)
            .min_by_key(|key| self.expiry(*key))
    }

    fn expiry(&self, key: u32) -> Now {
        let entry = &self.entries[key];
        entry.since.after(entry.awaited.threshold)
    }

    /// The newest entry with this reply subject.
    fn last_of(&self, importer: AccountId, reply: &[u8]) -> Option<u32> {
        let is_it = |key: u32| {
            let awaited = &self.entries[key].awaited;
            awaited.importer == importer && *awaited.reply == *reply
        };
        self.by_reply.find(self.hash(importer, reply), is_it)
    }

    fn hash(&self, importer: AccountId, reply: &[u8]) -> u64 {
        self.hasher.hash_one((importer, reply))
    }

    fn list_of(&mut self, threshold: Duration) -> u32 {
        let known = self
            .lists
            .iter()
            .position(|list| list.threshold == threshold);
        let index = known.unwrap_or_else(|| {
            self.lists.push(List {
                threshold,
                first: NONE,
                last: NONE,
            });
            self.lists.len() - 1
        });
        u32::try_from(index).expect("there are no more thresholds than exports")
    }

    fn append(&mut self, key: u32) {
        let list = &mut self.lists[self.entries[key].list as usize];
        let last = std::mem::replace(&mut list.last, key);
        if last == NONE {
            list.first = key;
        } else {
            self.entries[last].next = key;
        }
        let entry = &mut self.entries[key];
        entry.previous = last;
        entry.next = NONE;
    }

    fn unlink(&mut self, key: u32) {
        let entry = &self.entries[key];
        let list = entry.list as usize;
        let previous = entry.previous;
        let next = entry.next;
        match previous {
            NONE => self.lists[list].first = next,
            before => self.entries[before].next = next,
        }
        match next {
            NONE => self.lists[list].last = previous,
            after => self.entries[after].previous = previous,
        }
    }
}

fn weight(awaited: &PendingResponse) -> usize {
    let measured = awaited.measured.as_deref().map_or(0, Measured::bytes);
    let asked = awaited.asked.as_ref();
    let asked = asked.map_or(0, |asked| size_of::<Asked>() + asked.subject.len());
    RESPONSE_BYTES + awaited.reply.len() + measured + asked
}

/// Whether `subject` is the reply subject of a request that some shard measures.
#[inline]
pub fn is_measured(subject: &[u8]) -> bool {
    is_imported_reply(subject) && subject.ends_with(MEASURED)
}

/// Writes the `len` lowest base-62 digits of a number, least significant first.
fn write_number(mut number: u64, len: usize, into: &mut Vec<u8>) {
    for _ in 0..len {
        into.push(DIGITS[(number % 62) as usize]);
        number /= 62;
    }
}

fn read_number(digits: &[u8]) -> Option<u64> {
    digits.iter().rev().try_fold(0u64, |number, digit| {
        let value = DIGITS.iter().position(|other| other == digit)?;
        number.checked_mul(62)?.checked_add(value as u64)
    })
}

#[cfg(test)]
mod tests;
