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
use super::latency::Measurement;
use super::rejections::RequestOrigin;
use crate::account::ExportId;
use crate::router::PULL_SUFFIX;
use std::hash::BuildHasher;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::limits::{
    ACCOUNT_RESPONSES_BYTES_MAX, PENDING_RESPONSES_MAX, RESPONSE_BYTES, RESPONSES_BYTES_MAX,
    RESPONSES_SEARCHED_MAX,
};
use trunkline_base::secrets::Secrets;
use trunkline_base::slab::Slab;
use trunkline_base::subject::{IMPORTED_REPLY_PREFIX, Pattern, is_imported_reply, matches};
use trunkline_configuration::model::{RESPONSE_THRESHOLD, ResponseKind};

/// The null key in the linked lists.
const NONE: u32 = u32::MAX;

/// The last token of a measured response's subject.
const MEASURED_SUFFIX: &[u8] = b".T";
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
    lists: Vec<ExpiryList>,
    /// The newest entry for each importing account and reply subject. It links to the earlier ones.
    by_reply: KeyTable,
    hasher: KeyedHasher,
    /// The generator for the random parts of numbers.
    tag_rng: Secrets,
    /// A separate generator for IDs that subscribers see, which must reveal nothing about
    /// `tag_rng`.
    event_ids: Secrets,
    entries_max: usize,
    /// Bytes of the entries, by importing account.
    bytes_by_account: Vec<usize>,
    /// Bytes of all entries.
    bytes: usize,
    /// Removed pull requests whose end has not been announced to the other shards yet.
    ended_pulls: Vec<EndedPull>,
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
    pub(super) measurement: Option<Box<Measurement>>,
    /// Whether the request is a pull from a consumer, whose requester is announced to all shards.
    pub(super) is_pull: bool,
    /// A pull's subject in the exporting account, if its consumer may be on another server.
    pub(super) remote_pull: Option<Box<[u8]>>,
    /// Set for a request that an account's JetStream may reject.
    pub(super) origin: Option<Box<RequestOrigin>>,
}

impl PendingResponse {
    /// An entry for a single response from `export`, with the default threshold, that goes to
    /// `reply` in the account `importer`.
    pub(super) fn new(export: ExportId, importer: AccountId, reply: &[u8]) -> PendingResponse {
        PendingResponse {
            exporter: export.account,
            importer,
            reply: reply.into(),
            export,
            kind: ResponseKind::Singleton,
            threshold: RESPONSE_THRESHOLD,
            measurement: None,
            is_pull: false,
            remote_pull: None,
            origin: None,
        }
    }

    /// The entry for the requester's reply to a response, which goes to the responder's `reply`.
    pub(super) fn reversed(&self, reply: &[u8]) -> PendingResponse {
        PendingResponse {
            exporter: self.importer,
            kind: self.kind,
            threshold: self.threshold,
            ..PendingResponse::new(self.export, self.exporter, reply)
        }
    }

    /// The requester's account and reply subject.
    pub(super) fn requester(&self) -> (AccountId, &[u8]) {
        (self.importer, &self.reply)
    }
}

/// A pull request that no longer awaits responses.
#[derive(Debug)]
pub(super) struct EndedPull {
    /// Its reply subject in the exporting account.
    pub(super) subject: Vec<u8>,
    pub(super) importer: AccountId,
}

#[derive(Debug)]
struct Entry {
    pending: PendingResponse,
    /// The size charged against the limits.
    bytes: usize,
    tag: u64,
    timeout_started_at: MonoTime,
    /// The index of its [`ExpiryList`], and its neighbours there.
    list: u32,
    next: u32,
    previous: u32,
    /// The entries before and after this one that have the same importing account and reply.
    older: u32,
    newer: u32,
}

/// Entries of one threshold, oldest first.
#[derive(Debug)]
struct ExpiryList {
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
            measured_suffix: MEASURED_SUFFIX.into(),
            entries: Slab::new(),
            lists: Vec::new(),
            by_reply: KeyTable::new(),
            hasher: KeyedHasher::with_seed(secrets.next_u64()),
            event_ids: secrets.child(),
            tag_rng: secrets,
            entries_max: PENDING_RESPONSES_MAX,
            bytes_by_account: Vec::new(),
            bytes: 0,
            ended_pulls: Vec::new(),
            expired: ExpiredReplies::default(),
        }
    }

    /// Includes this server's hash in the subjects of measured responses from now on.
    pub(super) fn set_server_hash(&mut self, hash: &str) {
        self.measured_suffix = [b".", hash.as_bytes(), MEASURED_SUFFIX].concat().into();
    }

    /// The prefix of all of this shard's reply subjects.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Generates an event ID. Collisions are as unlikely as with nats-server's.
    pub(super) fn event_id(&mut self) -> String {
        self.event_ids.next_name()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds a pending response. Returns the entry's key.
    ///
    /// # Errors
    /// Returns `pending` if a limit is reached.
    pub(super) fn insert(
        &mut self,
        pending: PendingResponse,
        now: MonoTime,
    ) -> Result<u32, PendingResponse> {
        let bytes = entry_bytes(&pending);
        let account = pending.importer.index();
        if self.bytes_by_account.len() <= account {
            self.bytes_by_account.resize(account + 1, 0);
        }

        // An account may hold at most as many bytes as are still free. So some bytes always remain
        // free, however many accounts collude.
        let free = RESPONSES_BYTES_MAX - self.bytes;
        let share = ACCOUNT_RESPONSES_BYTES_MAX.min(free);
        if self.entries.len() >= self.entries_max || self.bytes_by_account[account] + bytes > share
        {
            return Err(pending);
        }

        self.bytes += bytes;
        self.bytes_by_account[account] += bytes;

        let list = self.list_for(pending.threshold);
        let tag = self.tag_rng.next_u64();
        let hash = self.hash(pending.importer, &pending.reply);
        let older = self.newest_for(pending.importer, &pending.reply);
        let key = self.entries.insert(Entry {
            pending,
            bytes,
            tag,
            timeout_started_at: now,
            list,
            next: NONE,
            previous: NONE,
            older: older.unwrap_or(NONE),
            newer: NONE,
        });
        self.append(key);

        // The index points to the newest entry of each reply subject.
        if let Some(older) = older {
            self.entries[older].newer = key;
            self.by_reply.remove(hash, older);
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

        if entry.pending.is_pull {
            subject.push(PULL_SUFFIX);
        }
        if entry.pending.measurement.is_some() {
            subject.extend_from_slice(&self.measured_suffix);
        }
        subject
    }

    /// The entry for a message that was published to `subject` in `account`.
    pub(super) fn find(&self, account: AccountId, subject: &[u8]) -> Option<u32> {
        let number = subject.strip_prefix(&*self.prefix)?;
        let number = number
            .strip_suffix(&*self.measured_suffix)
            .unwrap_or(number);
        let number = number.strip_suffix(&[PULL_SUFFIX]).unwrap_or(number);
        if number.len() != NUMBER_LEN {
            return None;
        }

        let key = u32::try_from(read_number(&number[..TOKEN_LEN])?).ok()?;
        let tag = read_number(&number[TOKEN_LEN..])?;
        let entry = self.entries.get(key)?;
        (entry.tag == tag && entry.pending.exporter == account).then_some(key)
    }

    pub(super) fn get(&self, key: u32) -> Option<&PendingResponse> {
        self.entries.get(key).map(|entry| &entry.pending)
    }

    /// Like [`Replies::find`], but returns the pending response as well as its key.
    pub(super) fn find_mut(
        &mut self,
        account: AccountId,
        subject: &[u8],
    ) -> Option<(u32, &mut PendingResponse)> {
        let key = self.find(account, subject)?;
        Some((key, &mut self.entries[key].pending))
    }

    /// Restarts an entry's timeout, after one of several responses arrived.
    pub(super) fn refresh(&mut self, key: u32, now: MonoTime) {
        self.unlink(key);
        self.entries[key].timeout_started_at = now;
        self.append(key);
    }

    pub(super) fn remove(&mut self, key: u32) -> Option<PendingResponse> {
        let pending = self.get(key)?;
        if pending.is_pull {
            self.ended_pulls.push(EndedPull {
                subject: self.subject(key),
                importer: pending.importer,
            });
        }

        self.unlink(key);
        let Entry {
            pending,
            bytes,
            older,
            newer,
            ..
        } = self.entries.remove(key)?;

        // Unlink it from the entries with the same reply subject. The index has their newest.
        if older != NONE {
            self.entries[older].newer = newer;
        }
        if newer != NONE {
            self.entries[newer].older = older;
        } else {
            let hash = self.hash(pending.importer, &pending.reply);
            self.by_reply.remove(hash, key);
            if older != NONE {
                self.by_reply.insert(hash, older);
            }
        }

        self.bytes -= bytes;
        self.bytes_by_account[pending.importer.index()] -= bytes;
        if self.entries.is_empty() {
            // Free the tables, which may be large after a flood.
            self.by_reply = KeyTable::new();
            self.bytes_by_account = Vec::new();
        }
        Some(pending)
    }

    /// Removes the entry for messages to `subject` in `account`, if there is one.
    pub(super) fn take(&mut self, account: AccountId, subject: &[u8]) -> Option<PendingResponse> {
        let key = self.find(account, subject)?;
        self.remove(key)
    }

    pub(super) fn next_ended_pull(&mut self) -> Option<EndedPull> {
        self.ended_pulls.pop()
    }

    /// The account and reply subject to which an entry's responses go. In a chain of imports,
    /// follows the reply subjects back towards the original requester. It stops at a pull, because
    /// other shards know the entries of pulls only.
    pub(super) fn requester(&self, key: u32) -> (AccountId, &[u8]) {
        let (mut account, mut reply) = self.entries[key].pending.requester();
        while let Some(earlier_hop) = self.find(account, reply).and_then(|key| self.get(key))
            && !earlier_hop.is_pull
        {
            (account, reply) = earlier_hop.requester();
        }
        (account, reply)
    }

    /// When the next entry expires.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        let key = self.next_to_expire()?;
        Some(self.expiry(key))
    }

    /// Removes and returns an expired entry, if there is one.
    pub(super) fn pop_expired(&mut self, now: MonoTime) -> Option<PendingResponse> {
        let key = self.next_to_expire()?;
        if self.expiry(key) > now {
            return None;
        }

        // An expired pull is not recorded. A long pull ends with a status message, and losing that
        // is harmless.
        if !self.entries[key].pending.is_pull {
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
    pub(super) fn find_matching(&self, importer: AccountId, pattern: Pattern<'_>) -> Vec<u32> {
        let bytes = pattern.as_bytes();
        if pattern.is_literal() {
            let older = |key: &u32| Some(self.entries[*key].older).filter(|key| *key != NONE);
            let found = std::iter::successors(self.newest_for(importer, bytes), older);
            return found.take(RESPONSES_SEARCHED_MAX).collect();
        }

        if self.entries.len() > RESPONSES_SEARCHED_MAX {
            return Vec::new();
        }
        self.entries
            .iter()
            .filter(|(_, entry)| {
                entry.pending.importer == importer && matches(bytes, &entry.pending.reply)
            })
            .map(|(key, _)| key)
            .collect()
    }

    fn next_to_expire(&self) -> Option<u32> {
        self.lists
            .iter()
            .map(|list| list.first)
            .filter(|key| *key != NONE)
            .min_by_key(|key| self.expiry(*key))
    }

    fn expiry(&self, key: u32) -> MonoTime {
        let entry = &self.entries[key];
        entry.timeout_started_at.after(entry.pending.threshold)
    }

    /// The newest entry with this reply subject.
    fn newest_for(&self, importer: AccountId, reply: &[u8]) -> Option<u32> {
        self.by_reply.find(self.hash(importer, reply), |key| {
            self.entries[key].pending.requester() == (importer, reply)
        })
    }

    fn hash(&self, importer: AccountId, reply: &[u8]) -> u64 {
        self.hasher.hash_one((importer, reply))
    }

    /// The index of the expiry list for `threshold`. Adds the list if there is none.
    fn list_for(&mut self, threshold: Duration) -> u32 {
        let existing = self
            .lists
            .iter()
            .position(|list| list.threshold == threshold);
        let index = existing.unwrap_or_else(|| {
            self.lists.push(ExpiryList {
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

fn entry_bytes(pending: &PendingResponse) -> usize {
    let mut bytes = RESPONSE_BYTES + pending.reply.len();
    if let Some(measurement) = &pending.measurement {
        bytes += measurement.memory_bytes();
    }
    if let Some(origin) = &pending.origin {
        bytes += size_of::<RequestOrigin>() + origin.subject.len();
    }
    bytes + pending.remote_pull.as_deref().map_or(0, <[u8]>::len)
}

/// Whether `subject` is the reply subject of a request that some shard measures.
#[inline]
pub fn is_measured(subject: &[u8]) -> bool {
    is_imported_reply(subject) && subject.ends_with(MEASURED_SUFFIX)
}

/// Writes the `len` lowest base-62 digits of a number, least significant first.
fn write_number(mut number: u64, len: usize, out: &mut Vec<u8>) {
    for _ in 0..len {
        out.push(DIGITS[(number % 62) as usize]);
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
