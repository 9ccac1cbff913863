//! The bounded set of history events. No I/O.
//!
//! Each event has a [`Class`], and only displaces events of its own class. So neither the churn of
//! consumers nor a limit that keeps dropping messages can push out the stream update that caused
//! the churn or the drops.
//!
//! Invariants
//! - A stream has at most [`STREAM_EVENTS_MAX`] events per class, sorted by time.
//! - An account has at most [`CLASS_BYTES_MAX`] per class, and all accounts together have
//!   [`TOTAL_BYTES_MAX`]. At that limit the largest class loses its oldest event, so no account can
//!   erase the history of a smaller one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_jetstream::history::{Action, Event};
use trunkline_jetstream::json::Time;

const STREAM_EVENTS_MAX: usize = 100;
/// Maximum size of one class in one account. It holds several thousand typical events.
const CLASS_BYTES_MAX: usize = 4 << 20;
const TOTAL_BYTES_MAX: usize = 16 << 20;
const RETENTION: Duration = Duration::from_secs(30 * 86_400);
/// A repeated event is merged into the earlier one if it follows within this time.
const SERIES_GAP: Duration = Duration::from_secs(60);
/// A [`Digest`] has one checksum for each period of this length.
const DIGEST_PERIOD: Duration = Duration::from_secs(6 * 3600);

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

/// Checksums of the events, by period. Two servers exchange only the periods in which they differ.
pub type Digest = BTreeMap<u64, u32>;

/// The events of one class in one account.
#[derive(Debug, Default)]
struct Partition {
    streams: BTreeMap<String, Vec<Arc<Event>>>,
    /// The time of each stream's oldest event, with the stream's name.
    oldest: BTreeSet<(Time, String)>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub struct EventTable {
    accounts: BTreeMap<String, BTreeMap<Class, Partition>>,
    bytes: usize,
    /// Events before this time have been removed.
    expired_before: Option<Time>,
}

/// The approximate size of an event in memory.
fn approximate_size(event: &Event) -> usize {
    let changes = event.changes.iter();
    let changes =
        changes.map(|entry| 100 + entry.field.len() + format!("{}{}", entry.old, entry.new).len());
    let actor = event.by.iter();
    let actor = actor.flat_map(|entry| {
        [
            &entry.account,
            &entry.user,
            &entry.name,
            &entry.lang,
            &entry.server,
        ]
    });
    let texts = [&event.account, &event.stream, &event.consumer];
    let texts = texts.into_iter().chain(actor).map(String::len);
    size_of::<Event>() + texts.chain(changes).sum::<usize>()
}

fn unix_nanos(time: Time) -> u64 {
    time.nanos().try_into().unwrap_or(0)
}

fn digest_period(event: &Event) -> u64 {
    Duration::from_nanos(unix_nanos(event.time)).as_secs() / DIGEST_PERIOD.as_secs()
}

impl Partition {
    /// Applies `edit` to the events of a stream, and updates `oldest` and `bytes`. `edit` returns
    /// the events that it removed.
    fn edit(&mut self, stream: &str, edit: impl FnOnce(&mut Vec<Arc<Event>>) -> Vec<Arc<Event>>) {
        let mut events = self.streams.remove(stream).unwrap_or_default();
        if let Some(first) = events.first() {
            self.oldest.remove(&(first.time, stream.to_owned()));
        }
        let removed = edit(&mut events);
        self.bytes -= removed
            .iter()
            .map(|entry| approximate_size(entry))
            .sum::<usize>();
        if let Some(first) = events.first() {
            self.oldest.insert((first.time, stream.to_owned()));
            self.streams.insert(stream.to_owned(), events);
        }
    }

    /// Inserts an event, or replaces the one with its id.
    fn insert(&mut self, event: &Arc<Event>) {
        self.bytes += approximate_size(event);
        self.edit(&event.stream, |events| {
            let mut removed = Vec::from_iter(events.extract_if(.., |entry| entry.id == event.id));
            let index =
                events.partition_point(|entry| (entry.time, &entry.id) < (event.time, &event.id));
            events.insert(index, Arc::clone(event));
            if events.len() > STREAM_EVENTS_MAX {
                removed.push(events.remove(0));
            }
            removed
        });
        while self.bytes > CLASS_BYTES_MAX {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let (_, stream) = self
            .oldest
            .first()
            .expect("a partition that exceeds a size limit has events")
            .clone();
        self.edit(&stream, |events| vec![events.remove(0)]);
    }

    /// Removes the events that ended before `time`.
    fn expire(&mut self, time: Time) {
        let old = self.oldest.iter().take_while(|(first, _)| *first < time);
        for stream in Vec::from_iter(old.map(|(_, stream)| stream.clone())) {
            self.edit(&stream, |events| {
                events
                    .extract_if(.., |entry| entry.end_time() < time)
                    .collect()
            });
        }
    }
}

impl EventTable {
    /// Adds an event of this server. Returns the stored event, which is an earlier one if the new
    /// event repeats it. `now_nanos` is the current time in nanoseconds since the Unix epoch.
    pub fn add(&mut self, event: Event, now_nanos: u64) -> Arc<Event> {
        let continues_series = |earlier: &&Arc<Event>| {
            let gap = unix_nanos(event.time).saturating_sub(unix_nanos(earlier.end_time()));
            // Only the server that recorded an event extends it, so copies never diverge.
            earlier.server == event.server
                && earlier.is_repeated_by(&event)
                && Duration::from_nanos(gap) < SERIES_GAP
        };
        // A discard after a change of the stream is a new event, so the timeline stays in order.
        let changed_at = self
            .events_of(&event.account, Class::Change, &event.stream)
            .last()
            .map(|entry| entry.time);
        let earlier = self
            .same_class_events(&event)
            .iter()
            .rfind(continues_series)
            .filter(|entry| Some(entry.time) >= changed_at);
        let stored = Arc::new(match earlier {
            Some(earlier) => {
                let mut series = Event::clone(earlier);
                series.add_repetition(&event);
                series
            }
            None => self.merge_with_existing(event),
        });
        self.insert(&stored, now_nanos);
        stored
    }

    /// Adds an event from the file or from another server. Returns whether the table has changed.
    pub fn merge(&mut self, event: Event, now_nanos: u64) -> bool {
        let event = Arc::new(self.merge_with_existing(event));
        if self.same_class_events(&event).contains(&event) {
            return false;
        }
        self.insert(&event, now_nanos);
        self.same_class_events(&event).contains(&event)
    }

    fn merge_with_existing(&self, mut event: Event) -> Event {
        if let Some(existing) = self
            .same_class_events(&event)
            .iter()
            .find(|entry| entry.id == event.id)
        {
            event.merge(existing);
        }
        event
    }

    /// The events with the same stream and class.
    fn same_class_events(&self, event: &Event) -> &[Arc<Event>] {
        self.events_of(&event.account, Class::from_event(event), &event.stream)
    }

    fn events_of(&self, account: &str, class: Class, stream: &str) -> &[Arc<Event>] {
        let partition = self
            .accounts
            .get(account)
            .and_then(|entry| entry.get(&class));
        let events = partition.and_then(|entry| entry.streams.get(stream));
        events.map_or(&[], Vec::as_slice)
    }

    fn insert(&mut self, event: &Arc<Event>, now_nanos: u64) {
        self.expire(now_nanos);
        if Some(event.end_time()) < self.expired_before {
            return;
        }
        let classes = self.accounts.entry(event.account.clone()).or_default();
        let partition = classes.entry(Class::from_event(event)).or_default();
        self.bytes -= partition.bytes;
        partition.insert(event);
        self.bytes += partition.bytes;

        while self.bytes > TOTAL_BYTES_MAX {
            let partitions = self.accounts.values_mut().flat_map(BTreeMap::values_mut);
            let largest = partitions
                .max_by_key(|entry| entry.bytes)
                .expect("a partition that exceeds a size limit has events");
            self.bytes -= largest.bytes;
            largest.remove_oldest();
            self.bytes += largest.bytes;
        }
    }

    /// Removes the events that are older than `RETENTION`. The limit advances in whole digest
    /// periods, so that servers agree on it most of the time.
    pub fn expire(&mut self, now_nanos: u64) {
        let cutoff = Duration::from_nanos(now_nanos)
            .saturating_sub(RETENTION)
            .as_secs();
        let cutoff = cutoff - cutoff % DIGEST_PERIOD.as_secs();
        let cutoff = Time::since_epoch(cutoff * 1_000_000_000);
        if self.expired_before.replace(cutoff) == Some(cutoff) {
            return;
        }
        self.bytes = 0;
        self.accounts.retain(|_, classes| {
            classes.retain(|_, partition| {
                partition.expire(cutoff);
                self.bytes += partition.bytes;
                partition.bytes > 0
            });
            !classes.is_empty()
        });
    }

    /// All events, in no particular order.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Event>> {
        self.accounts
            .keys()
            .flat_map(|entry| self.account_events(entry))
    }

    pub fn account_events(&self, account: &str) -> impl Iterator<Item = &Arc<Event>> + use<'_> {
        let classes = self.accounts.get(account).into_iter();
        let partitions = classes.flat_map(BTreeMap::values);
        partitions.flat_map(|entry| entry.streams.values().flatten())
    }

    /// The events of a stream, or of the whole account if `stream` is empty, newest first.
    pub fn newest_first(&self, account: &str, stream: &str) -> Vec<&Arc<Event>> {
        let events = self.account_events(account);
        let mut events =
            Vec::from_iter(events.filter(|entry| ["", &entry.stream].contains(&stream)));
        events.sort_cold_by(|a, b| (b.time, &b.id).cmp(&(a.time, &a.id)));
        events
    }

    pub fn digest(&self) -> Digest {
        let mut digest = Digest::new();
        for event in self.all() {
            // These are the fields in which copies of an event can differ.
            let version = format!(
                "{} {} {} {} {} {}",
                event.id,
                event.count,
                event.messages,
                event.time.nanos(),
                event.uncounted,
                event.by.is_some()
            );
            let sum = digest.entry(digest_period(event)).or_default();
            *sum = sum.wrapping_add(crc32c::crc32c(version.as_bytes()));
        }
        digest
    }

    /// The events that a server with the digest `other` may lack.
    pub fn missing_from(&self, other: &Digest) -> Vec<Arc<Event>> {
        let local = self.digest();
        let differs = |event: &&Arc<Event>| {
            local.get(&digest_period(event)) != other.get(&digest_period(event))
        };
        self.all().filter(differs).cloned().collect()
    }

    /// Panics if the byte counts or the order of events are wrong.
    pub fn check_invariants(&self) {
        let Self {
            accounts,
            bytes,
            expired_before: _,
        } = self;
        let partitions = accounts.values().flat_map(BTreeMap::values);
        for partition in partitions.clone() {
            let events = partition.streams.values().flatten();
            assert_eq!(
                partition.bytes,
                events.map(|entry| approximate_size(entry)).sum::<usize>()
            );
            assert!(partition.bytes <= CLASS_BYTES_MAX);
            assert_eq!(partition.oldest.len(), partition.streams.len());
            for (name, events) in &partition.streams {
                assert!(events.len() <= STREAM_EVENTS_MAX);
                assert!(events.is_sorted_by_key(|entry| entry.time));
                assert!(partition.oldest.contains(&(events[0].time, name.clone())));
            }
        }
        assert_eq!(*bytes, partitions.map(|entry| entry.bytes).sum::<usize>());
        assert!(*bytes <= TOTAL_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_jetstream::history::Actor;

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
        table.add(event(Action::StreamDeleted, "A", "S", 0), 0);
        for second in 1..1000 {
            table.add(event(Action::ConsumerCreated, "A", "S", second), 0);
            table.add(event(Action::StreamUpdated, "A", "S", 1000 + second), 0);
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
        table.add(event(Action::StreamCreated, "quiet", "S", 0), 0);
        for number in 1..40_000 {
            let account = (number % 5).to_string();
            let stream = format!("{number:0200}");
            table.add(event(Action::StreamCreated, &account, &stream, number), 0);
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
            table.add(Event { discarded, ..event }, 0);
        }
        let events = table.newest_first("A", "S").into_iter();
        assert_eq!(
            Vec::from_iter(events.map(|entry| entry.discarded)),
            [5, 0, 5, 15]
        );
    }

    #[test]
    fn two_servers_converge_by_exchanging_the_periods_that_differ() {
        let mut tables = [EventTable::default(), EventTable::default()];
        let deletion = event(Action::StreamDeleted, "A", "S", 100_000);
        for table in &mut tables {
            table.add(event(Action::StreamCreated, "A", "S", 1), 0);
        }
        let by = Some(Actor::default());
        tables[0].add(
            Event {
                by,
                ..deletion.clone()
            },
            0,
        );
        tables[1].add(
            Event {
                messages: 500,
                ..deletion
            },
            0,
        );

        for (from, to) in [(0, 1), (1, 0)] {
            let missing = tables[from].missing_from(&tables[to].digest());
            assert_eq!(missing.len(), 1);
            assert!(tables[to].merge(Event::clone(&missing[0]), 0));
            assert!(!tables[to].merge(Event::clone(&missing[0]), 0));
        }
        assert_eq!(tables[0].digest(), tables[1].digest());
        let merged = tables[0].newest_first("A", "S")[0];
        assert!(merged.by.is_some() && merged.messages == 500);
    }

    #[test]
    fn old_events_expire_and_do_not_come_back() {
        let mut table = EventTable::default();
        let old = event(Action::StreamCreated, "A", "S", 1);
        table.add(old.clone(), SECOND);
        assert!(!table.merge(old.clone(), 29 * 86_400 * SECOND));
        assert_eq!(table.all().count(), 1);

        table.expire(31 * 86_400 * SECOND);
        assert!(!table.merge(old, 31 * 86_400 * SECOND));
        assert_eq!(table.all().count(), 0);
        table.check_invariants();
    }
}
