//! The bounded set of history events. No I/O.
//!
//! Each event has a [`Class`], and only displaces events of its own class. So neither the churn of
//! consumers nor a limit that keeps dropping messages can push out the stream update that caused
//! the churn or the drops.
//!
//! Invariants
//! - A stream has at most [`STREAM_EVENTS_MAX`] events per class.
//! - An account has at most [`CLASS_BYTES_MAX`] per class, and all accounts together have
//!   [`TOTAL_BYTES_MAX`]. These count the memory of the events and of the indexes. At the total
//!   limit the largest class loses its oldest event, so no account can erase the history of a
//!   smaller one.
//! - The events that wait to be stored or sent are in the table, so they need no limit of their
//!   own.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::fair_queue::Queued;
use trunkline_jetstream::history::{Action, Event};
use trunkline_jetstream::json::Time;

const STREAM_EVENTS_MAX: usize = 100;
/// Maximum size of one class in one account. It holds a few thousand typical events.
const CLASS_BYTES_MAX: usize = 4 << 20;
const TOTAL_BYTES_MAX: usize = 16 << 20;
/// The memory for an event's entries in the four indexes, whose nodes may be half empty.
const EVENT_INDEX_BYTES: usize = 256;
/// The memory for a stream's entry in a partition, without its name.
const STREAM_INDEX_BYTES: usize = 192;
/// The memory for the first nodes of a partition's indexes, and for its account.
const PARTITION_BYTES: usize = 2048;
const RETENTION: Duration = Duration::from_secs(30 * 86_400);
/// Events expire in steps of this length, so that servers agree most of the time.
const EXPIRY_STEP: Duration = Duration::from_secs(6 * 3600);
/// A repeated event is merged into the earlier one if it follows within this time.
const SERIES_GAP: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// The creation and the updates of a stream.
    Change,
    /// The deletion of a stream, and the requests, expiries and failures that discarded unfinished
    /// messages.
    Loss,
    /// Work that the server dropped without a request.
    Discard,
    /// Everything else.
    Routine,
}

impl Class {
    fn from_event(event: &Event) -> Class {
        match event.action {
            Action::Discarded => Class::Discard,
            Action::StreamCreated
            | Action::StreamRestored
            | Action::StreamUpdated
            | Action::Trimmed => Class::Change,
            Action::StreamDeleted | Action::MessagesLost => Class::Loss,
            _ if event.lost_work() > 0 => Class::Loss,
            _ => Class::Routine,
        }
    }
}

/// Whether an event belongs on the console's overview.
pub fn is_major(event: &Event) -> bool {
    match Class::from_event(event) {
        Class::Change | Class::Loss => true,
        Class::Discard => !event.intended,
        // Only a single purge is major. An application that deletes objects or keys purges all the
        // time.
        Class::Routine => event.action == Action::Purged && event.count == 1,
    }
}

/// Identifies one version of an event on all servers, and orders events by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Version {
    pub(super) nanos: u64,
    pub(super) hash: u64,
}

impl Version {
    pub(super) const ALL: RangeInclusive<Version> = Version { nanos: 0, hash: 0 }..=Version {
        nanos: u64::MAX,
        hash: u64::MAX,
    };

    fn of(event: &Event) -> Version {
        // After the names come the fields in which copies of an event can differ.
        let text = format!(
            "{} {} {} {:?} {} {} {} {} {}",
            event.account,
            event.stream,
            event.id,
            Class::from_event(event),
            event.count,
            event.messages,
            event.discarded,
            event.uncounted,
            event.by.is_some()
        );
        let digest = Sha256::digest(text);
        let hash = digest.first_chunk().expect("SHA-256 has 32 bytes");
        Version {
            nanos: unix_nanos(event.time),
            hash: u64::from_le_bytes(*hash),
        }
    }
}

pub(super) type Events = BTreeMap<Version, Arc<Event>>;

/// The events of one class in one account.
#[derive(Debug, Default)]
struct Partition {
    events: Events,
    /// The events of each stream, by time and id.
    streams: BTreeMap<Box<str>, Vec<Arc<Event>>>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub struct EventTable {
    accounts: BTreeMap<String, BTreeMap<Class, Partition>>,
    bytes: usize,
    /// Events that ended before this time have been removed.
    expired_before: Option<Time>,
    /// The events that the file lacks.
    pub(super) unsaved: Events,
    /// The events to broadcast to the other servers.
    pub(super) unsent: Events,
}

fn event_bytes(event: &Event) -> usize {
    event.bytes() + EVENT_INDEX_BYTES
}

fn stream_bytes(name: &str) -> usize {
    STREAM_INDEX_BYTES + 2 * name.len()
}

fn unix_nanos(time: Time) -> u64 {
    time.nanos().try_into().unwrap_or(0)
}

impl Partition {
    fn insert(&mut self, version: Version, event: &Arc<Event>) {
        if self.events.is_empty() {
            self.bytes += PARTITION_BYTES;
        }
        self.bytes += event_bytes(event);
        self.events.insert(version, Arc::clone(event));

        let stream = self.streams.entry(event.stream.as_str().into());
        let events = stream.or_default();
        if events.is_empty() {
            self.bytes += stream_bytes(&event.stream);
        }
        let index =
            events.partition_point(|other| (other.time, &other.id) < (event.time, &event.id));
        events.insert(index, Arc::clone(event));
    }

    fn remove(&mut self, version: Version) {
        let event = self.events.remove(&version).expect("the event is stored");
        self.bytes -= event_bytes(&event);
        if self.events.is_empty() {
            self.bytes -= PARTITION_BYTES;
        }

        let events = self.streams.get_mut(&*event.stream);
        let events = events.expect("each event is listed for its stream");
        events.retain(|other| !Arc::ptr_eq(other, &event));
        events.shrink_to(2 * events.len());
        if events.is_empty() {
            self.streams.remove(&*event.stream);
            self.bytes -= stream_bytes(&event.stream);
        }
    }

    fn oldest(&self) -> Arc<Event> {
        let oldest = self.events.values().next();
        Arc::clone(oldest.expect("no partition is empty"))
    }
}

impl EventTable {
    /// Adds an event of this server, to be stored and, if `is_shared`, sent to the other servers.
    /// Returns the stored event, which is an earlier one if the new event repeats it. `now_nanos`
    /// is the current time in nanoseconds since the Unix epoch.
    pub fn add(&mut self, event: Event, is_shared: bool, now_nanos: u64) -> Arc<Event> {
        let stored = Arc::new(match self.series_of(&event) {
            Some(earlier) => {
                let mut series = Event::clone(earlier);
                series.add_repetition(&event);
                series
            }
            None => self.merge_with_existing(event),
        });
        if self.insert(&stored, now_nanos) && is_shared {
            self.unsent
                .insert(Version::of(&stored), Arc::clone(&stored));
        }
        stored
    }

    /// Adds an event from the file or from another server. Returns whether the table has changed.
    pub fn merge(&mut self, event: Event, now_nanos: u64) -> bool {
        // If another server has broadcast this version, this one need not.
        self.unsent.remove(&Version::of(&event));

        let event = Arc::new(self.merge_with_existing(event));
        !self.same_class_events(&event).contains(&event) && self.insert(&event, now_nanos)
    }

    /// The earlier event that `event` repeats.
    fn series_of(&self, event: &Event) -> Option<&Arc<Event>> {
        let earlier = self.same_class_events(event).iter().rfind(|earlier| {
            let gap = unix_nanos(event.time).saturating_sub(unix_nanos(earlier.end_time()));
            // Only the server that recorded an event extends it, so copies never diverge.
            earlier.server == event.server
                && earlier.is_repeated_by(event)
                && Duration::from_nanos(gap) < SERIES_GAP
        })?;

        // A discard after a change of the stream is a new event, so the timeline stays in order.
        let changes = self.events_of(&event.account, Class::Change, &event.stream);
        let is_latest = changes
            .last()
            .is_none_or(|change| change.time <= earlier.time);
        is_latest.then_some(earlier)
    }

    fn merge_with_existing(&self, mut event: Event) -> Event {
        if let Some(existing) = self.with_same_id(&event) {
            event.merge(existing);
        }
        event
    }

    fn with_same_id(&self, event: &Event) -> Option<&Arc<Event>> {
        let mut events = self.same_class_events(event).iter();
        events.find(|other| other.id == event.id)
    }

    /// The events with the same stream and class.
    fn same_class_events(&self, event: &Event) -> &[Arc<Event>] {
        self.events_of(&event.account, Class::from_event(event), &event.stream)
    }

    fn events_of(&self, account: &str, class: Class, stream: &str) -> &[Arc<Event>] {
        self.partition(account, class)
            .and_then(|partition| partition.streams.get(stream))
            .map_or(&[], Vec::as_slice)
    }

    fn partition(&self, account: &str, class: Class) -> Option<&Partition> {
        self.accounts.get(account)?.get(&class)
    }

    fn partitions(&self) -> impl Iterator<Item = &Partition> + Clone {
        self.accounts.values().flat_map(BTreeMap::values)
    }

    /// Inserts an event, or replaces the one with its id. Returns whether the table keeps it.
    fn insert(&mut self, event: &Arc<Event>, now_nanos: u64) -> bool {
        self.expire(now_nanos);
        if Some(event.end_time()) < self.expired_before {
            return false;
        }
        if let Some(replaced) = self.with_same_id(event).cloned() {
            self.remove(&replaced);
        }

        let version = Version::of(event);
        let class = Class::from_event(event);
        let classes = self.accounts.entry(event.account.clone()).or_default();
        let partition = classes.entry(class).or_default();
        self.bytes -= partition.bytes;
        partition.insert(version, event);
        self.bytes += partition.bytes;
        self.unsaved.insert(version, Arc::clone(event));

        while let Some(evicted) = self.next_to_evict(event) {
            self.remove(&evicted);
        }
        self.unsaved.contains_key(&version)
    }

    /// The event that has to go if `inserted` has exceeded a limit.
    fn next_to_evict(&self, inserted: &Event) -> Option<Arc<Event>> {
        let of_stream = self.same_class_events(inserted);
        if of_stream.len() > STREAM_EVENTS_MAX {
            return Some(Arc::clone(&of_stream[0]));
        }
        if let Some(partition) = self.partition(&inserted.account, Class::from_event(inserted))
            && partition.bytes > CLASS_BYTES_MAX
        {
            return Some(partition.oldest());
        }
        if self.bytes <= TOTAL_BYTES_MAX {
            return None;
        }
        let largest = self.partitions().max_by_key(|partition| partition.bytes);
        largest.map(Partition::oldest)
    }

    fn remove(&mut self, event: &Event) {
        let version = Version::of(event);
        self.unsaved.remove(&version);
        self.unsent.remove(&version);

        let class = Class::from_event(event);
        let classes = self.accounts.get_mut(&event.account);
        let classes = classes.expect("the event is stored");
        let partition = classes.get_mut(&class).expect("the event is stored");
        self.bytes -= partition.bytes;
        partition.remove(version);
        self.bytes += partition.bytes;

        if partition.events.is_empty() {
            classes.remove(&class);
        }
        if classes.is_empty() {
            self.accounts.remove(&event.account);
        }
    }

    /// Removes the events that are older than `RETENTION`.
    pub fn expire(&mut self, now_nanos: u64) {
        let cutoff = Duration::from_nanos(now_nanos)
            .saturating_sub(RETENTION)
            .as_secs();
        let cutoff = cutoff - cutoff % EXPIRY_STEP.as_secs();
        let cutoff = Time::since_epoch(cutoff * 1_000_000_000);
        if self.expired_before.replace(cutoff) == Some(cutoff) {
            return;
        }

        let expired = self.all().filter(|event| event.end_time() < cutoff);
        for event in Vec::from_iter(expired.cloned()) {
            self.remove(&event);
        }
    }

    /// Removes all events of an account.
    pub(super) fn forget(&mut self, account: &str) {
        for event in Vec::from_iter(self.account_events(account).cloned()) {
            self.remove(&event);
        }
    }

    /// The accounts that have events.
    pub(super) fn accounts(&self) -> impl Iterator<Item = &str> {
        self.accounts.keys().map(String::as_str)
    }

    /// All events, in no particular order.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Event>> {
        self.partitions()
            .flat_map(|partition| partition.events.values())
    }

    pub fn account_events(&self, account: &str) -> impl Iterator<Item = &Arc<Event>> + use<'_> {
        self.range(account, Version::ALL).map(|(_, event)| event)
    }

    /// An account's events with these versions, in no particular order.
    pub(super) fn range(
        &self,
        account: &str,
        versions: RangeInclusive<Version>,
    ) -> impl Iterator<Item = (&Version, &Arc<Event>)> + use<'_> {
        let classes = self.accounts.get(account);
        let partitions = classes.into_iter().flat_map(BTreeMap::values);
        partitions.flat_map(move |partition| partition.events.range(versions.clone()))
    }

    /// The events of a stream, or of the whole account if `stream` is empty, newest first.
    pub fn newest_first(&self, account: &str, stream: &str) -> Vec<&Arc<Event>> {
        let mut events: Vec<_> = self
            .account_events(account)
            .filter(|event| stream.is_empty() || event.stream == stream)
            .collect();
        events.sort_cold_by(|a, b| (b.time, &b.id).cmp(&(a.time, &a.id)));
        events
    }

    /// Panics if the byte counts or the indexes are wrong.
    pub fn check_invariants(&self) {
        let Self {
            accounts,
            bytes,
            expired_before: _,
            unsaved,
            unsent,
        } = self;
        assert!(accounts.values().all(|classes| !classes.is_empty()));

        let mut versions = BTreeSet::new();
        for partition in self.partitions() {
            let mut counted = PARTITION_BYTES;
            for (version, event) in &partition.events {
                assert_eq!(*version, Version::of(event));
                assert!(partition.streams[&*event.stream].contains(event));
                counted += event_bytes(event);
                versions.insert(version);
            }
            for (name, events) in &partition.streams {
                assert!((1..=STREAM_EVENTS_MAX).contains(&events.len()));
                assert!(events.is_sorted_by_key(|event| event.time));
                counted += stream_bytes(name);
            }
            assert_eq!(partition.bytes, counted);
            assert!(partition.bytes <= CLASS_BYTES_MAX);
        }

        let mut pending = unsaved.keys().chain(unsent.keys());
        assert!(pending.all(|version| versions.contains(version)));
        let counted: usize = self.partitions().map(|partition| partition.bytes).sum();
        assert_eq!(*bytes, counted);
        assert!(*bytes <= TOTAL_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn event(action: Action, account: &str, stream: &str, second: u64) -> Event {
        Event {
            id: format!("{stream}-{second}"),
            ..Event::new(action, account, stream, second * SECOND)
        }
    }

    #[test]
    fn updates_and_routine_events_do_not_displace_a_loss() {
        let mut table = EventTable::default();
        table.add(event(Action::StreamDeleted, "A", "S", 0), true, 0);
        for second in 1..1000 {
            table.add(event(Action::ConsumerCreated, "A", "S", second), true, 0);
            table.add(
                event(Action::StreamUpdated, "A", "S", 1000 + second),
                true,
                0,
            );
        }
        table.check_invariants();
        let events = table.newest_first("A", "S");
        assert_eq!(events.len(), 2 * STREAM_EVENTS_MAX + 1);
        assert_eq!(events[0].id, "S-1999");
        assert_eq!(events[2 * STREAM_EVENTS_MAX].action, Action::StreamDeleted);
    }

    #[test]
    fn busy_accounts_do_not_displace_a_quiet_one() {
        let mut table = EventTable::default();
        table.add(event(Action::StreamCreated, "quiet", "S", 0), true, 0);
        for number in 1..40_000 {
            let account = (number % 5).to_string();
            let stream = format!("{number:0200}");
            table.add(
                event(Action::StreamCreated, &account, &stream, number),
                true,
                0,
            );
        }
        table.check_invariants();
        assert!(table.all().count() < 40_000);
        assert_eq!(table.account_events("quiet").count(), 1);
    }

    #[test]
    fn discards_form_a_series_until_a_pause_or_a_change() {
        let mut table = EventTable::default();
        for second in [1, 30, 80, 200, 201, 202] {
            let action = match second {
                201 => Action::StreamUpdated,
                _ => Action::Discarded,
            };
            let discarded = u64::from(action == Action::Discarded) * 5;
            let event = event(action, "A", "S", second);
            table.add(Event { discarded, ..event }, true, 0);
        }
        let events = table.newest_first("A", "S").into_iter();
        assert_eq!(
            Vec::from_iter(events.map(|entry| entry.discarded)),
            [5, 0, 5, 15]
        );
    }

    #[test]
    fn old_events_expire_and_do_not_come_back() {
        let mut table = EventTable::default();
        let old = event(Action::StreamCreated, "A", "S", 1);
        table.add(old.clone(), true, SECOND);
        assert!(!table.merge(old.clone(), 29 * 86_400 * SECOND));
        assert_eq!(table.all().count(), 1);

        table.expire(31 * 86_400 * SECOND);
        assert!(!table.merge(old, 31 * 86_400 * SECOND));
        assert_eq!(table.all().count(), 0);
        table.check_invariants();
    }
}
