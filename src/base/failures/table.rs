//! The failures of the last few minutes, with one row per reason and scope.
//!
//! Invariants:
//!
//! - Every failure is counted, both in a row and in its reason's total.
//! - Clients cannot grow the table beyond its limit. When it is full, a failure goes into a row for
//!   the whole account or, failing that, for the whole server.
//! - An account with less than an equal share of the rows takes a row from the account with the
//!   most.
//! - Expected failures (those that healthy applications cause) cannot crowd out all other rows.

use super::{Failure, FailureScope, Reason, truncate_text};
use crate::clock::MonoTime;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::time::Duration;

/// A row counts failures in `BUCKETS` time buckets of `BUCKET_SECONDS` each.
const BUCKETS: usize = 10;
const BUCKET_SECONDS: u64 = 30;

/// How long failures count as recent. The effective window is up to one bucket shorter.
pub const WINDOW: Duration = Duration::from_secs(BUCKETS as u64 * BUCKET_SECONDS);

/// Maximum number of rows that name a stream or client. These are the *detailed* rows. Up to
/// `ACCOUNT_ROWS_MAX` further rows name only an account. A row takes about 0.5 KiB, or 4 KiB with
/// the longest names.
const ROWS_MAX: usize = 256;
const ACCOUNT_ROWS_MAX: usize = 128;

#[derive(Debug, Default)]
pub struct FailureTable {
    rows: BTreeMap<RowKey, FailureRow>,
    /// The number of detailed rows of each account that has any.
    detailed_row_counts: BTreeMap<String, usize>,
    /// Totals since startup.
    totals: BTreeMap<Reason, u64>,
    /// The time bucket in which old rows were last removed.
    swept_bucket: u64,
}

/// The key of a row. Failures with the same key are counted together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKey {
    reason: Reason,
    scope: FailureScope,
    /// The first token of the subject, so that one frequently failing subject does not hide others.
    topic: String,
}

impl RowKey {
    /// Whether the key names more than an account.
    fn is_detailed(&self) -> bool {
        let scope = &self.scope;
        let names = [
            &self.topic,
            &scope.stream,
            &scope.consumer,
            &scope.user,
            &scope.client,
        ];
        names.iter().any(|name| !name.is_empty())
    }
}

#[derive(Clone, Debug)]
struct FailureRow {
    /// The latest failure, without its scope.
    last: Failure,
    /// Counts, indexed by bucket number modulo `BUCKETS`.
    buckets: [u64; BUCKETS],
    /// The time of the first failure after a whole window without any.
    first_at: MonoTime,
    last_at: MonoTime,
}

/// The part of a row that lies within the window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentFailure {
    /// The latest failure, with `count` set to the total in the window.
    pub failure: Failure,
    pub first_at: MonoTime,
    pub last_at: MonoTime,
    /// Number of 30-second buckets in the window that had a failure.
    pub active_buckets: usize,
}

fn bucket_of(at: MonoTime) -> u64 {
    at.since(MonoTime::ZERO).as_secs() / BUCKET_SECONDS
}

fn slot_of(bucket: u64) -> usize {
    usize::try_from(bucket % BUCKETS as u64).unwrap_or_default()
}

/// The first bucket of the window that ends now.
fn first_bucket(now: MonoTime) -> u64 {
    (bucket_of(now) + 1).saturating_sub(BUCKETS as u64)
}

impl FailureRow {
    fn is_recent(&self, now: MonoTime) -> bool {
        bucket_of(self.last_at) >= first_bucket(now)
    }

    fn add(&mut self, failure: Failure, now: MonoTime) {
        if !self.is_recent(now) {
            self.first_at = now;
        }
        // Clear the slots that are reused for the buckets since the last failure.
        for bucket in first_bucket(now).max(bucket_of(self.last_at) + 1)..=bucket_of(now) {
            self.buckets[slot_of(bucket)] = 0;
        }
        self.buckets[slot_of(bucket_of(now))] += failure.count;
        self.last = failure;
        self.last_at = now;
    }

    /// Adds the counts of another row.
    fn merge(&mut self, mut other: FailureRow) {
        if other.last_at > self.last_at {
            std::mem::swap(self, &mut other);
        }
        for bucket in first_bucket(self.last_at)..=bucket_of(other.last_at) {
            self.buckets[slot_of(bucket)] += other.buckets[slot_of(bucket)];
        }
        self.first_at = self.first_at.min(other.first_at);
    }

    fn recent(&self, scope: &FailureScope, now: MonoTime) -> RecentFailure {
        let buckets = first_bucket(now)..=bucket_of(self.last_at);
        let counts = buckets.map(|bucket| self.buckets[slot_of(bucket)]);
        let window_start = Duration::from_secs(first_bucket(now) * BUCKET_SECONDS);
        RecentFailure {
            failure: Failure {
                count: counts.clone().sum(),
                scope: scope.clone(),
                ..self.last.clone()
            },
            first_at: self.first_at.max(MonoTime::from_duration(window_start)),
            last_at: self.last_at,
            active_buckets: counts.filter(|count| *count > 0).count(),
        }
    }
}

impl FailureTable {
    #[cold]
    pub fn add(&mut self, mut failure: Failure, now: MonoTime) {
        *self.totals.entry(failure.reason).or_default() += failure.count;
        if self.swept_bucket != bucket_of(now) {
            self.swept_bucket = bucket_of(now);
            self.remove_old_rows(now);
        }

        let key = self.admit_key(RowKey {
            reason: failure.reason,
            topic: truncate_text(failure.example.topic()),
            scope: std::mem::take(&mut failure.scope),
        });
        let row = self.rows.entry(key).or_insert_with_key(|key| {
            if key.is_detailed() {
                *self
                    .detailed_row_counts
                    .entry(key.scope.account.clone())
                    .or_default() += 1;
            }
            FailureRow {
                last: failure.clone(),
                buckets: [0; BUCKETS],
                first_at: now,
                last_at: now,
            }
        });
        row.add(failure, now);
    }

    fn remove_old_rows(&mut self, now: MonoTime) {
        self.rows.retain(|_, row| row.is_recent(now));
        self.detailed_row_counts.clear();
        for key in self.rows.keys().filter(|key| key.is_detailed()) {
            *self
                .detailed_row_counts
                .entry(key.scope.account.clone())
                .or_default() += 1;
        }
    }

    fn has_capacity(&self, key: &RowKey, rows_max: usize) -> bool {
        // Expected failures may fill only half of the rows.
        let divisor = 1 + usize::from(key.reason.is_expected);
        self.rows.len() < rows_max / divisor || self.rows.contains_key(key)
    }

    /// Returns the most specific key that has a row, or for which one can be added.
    fn admit_key(&mut self, key: RowKey) -> RowKey {
        if self.has_capacity(&key, ROWS_MAX) || key.is_detailed() && self.evict_for(&key) {
            return key;
        }
        self.summary_key(key)
    }

    /// Returns the key of the account-wide row, or of the server-wide row if the table is full.
    fn summary_key(&self, mut key: RowKey) -> RowKey {
        key.topic = String::new();
        key.scope = FailureScope {
            account: key.scope.account,
            ..FailureScope::default()
        };
        if !self.has_capacity(&key, ROWS_MAX + ACCOUNT_ROWS_MAX) {
            key.scope = FailureScope::default();
        }
        key
    }

    /// Tries to free a row for an account with less than an equal share. The least important row of
    /// the account with the most rows is merged into that account's summary. Returns `true` on
    /// success.
    fn evict_for(&mut self, new_key: &RowKey) -> bool {
        let account_rows = self
            .detailed_row_counts
            .get(&new_key.scope.account)
            .copied()
            .unwrap_or(0);
        if (account_rows + 1) * self.detailed_row_counts.len() >= self.rows.len().min(ROWS_MAX) {
            return false;
        }

        let largest = self
            .detailed_row_counts
            .iter_mut()
            .max_by_key(|(_, count)| **count);
        let Some((account, count)) = largest.filter(|(_, count)| **count > account_rows + 1) else {
            return false;
        };

        let rows = self
            .rows
            .iter()
            .filter(|(key, _)| key.scope.account == *account && key.is_detailed());
        // `false` sorts first, so expected failures are evicted first, and then the least recent.
        let victim = rows.min_by_key(|(key, row)| (!key.reason.is_expected, row.last_at));
        let key = victim.expect("the account has detailed rows").0.clone();
        *count -= 1;

        let row = self
            .rows
            .remove(&key)
            .expect("the victim's key was just found in the table");
        match self.rows.entry(self.summary_key(key)) {
            Entry::Occupied(summary) => summary.into_mut().merge(row),
            Entry::Vacant(summary) => _ = summary.insert(row),
        }
        true
    }

    /// The number of failures per reason since startup.
    pub fn totals(&self) -> &BTreeMap<Reason, u64> {
        &self.totals
    }

    /// Iterates over the rows with recent failures, starting after the key `after`.
    pub fn recent(
        &self,
        after: Option<&RowKey>,
        now: MonoTime,
    ) -> impl Iterator<Item = (&RowKey, RecentFailure)> + use<'_> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self.rows.range((from, Bound::Unbounded));
        rows.filter(move |(_, row)| row.is_recent(now))
            .map(move |(key, row)| (key, row.recent(&key.scope, now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failures::Outcome;

    const FULL: Reason = Reason::new(Outcome::RejectedPublish, "full");

    fn at(seconds: u64) -> MonoTime {
        MonoTime::from_duration(Duration::from_secs(seconds))
    }

    fn rows(table: &FailureTable, seconds: u64) -> Vec<RecentFailure> {
        let rows = table.recent(None, at(seconds));
        rows.map(|(_, row)| row).collect()
    }

    #[test]
    fn a_row_counts_the_last_five_minutes() {
        let mut table = FailureTable::default();
        for (seconds, count) in [(10, 1), (20, 2), (100, 4), (310, 8)] {
            table.add(Failure::new(FULL, "").with_count(count), at(seconds));
        }
        let shown = |table: &FailureTable, seconds| {
            let row = rows(table, seconds).pop()?;
            Some((row.failure.count, row.active_buckets, row.first_at))
        };
        assert_eq!(shown(&table, 310), Some((12, 2, at(30))));
        assert_eq!(shown(&table, 400), Some((8, 1, at(120))));
        assert_eq!(shown(&table, 600), None);
        table.add(Failure::new(FULL, ""), at(1000));
        assert_eq!(shown(&table, 1000), Some((1, 1, at(1000))));
        assert_eq!(table.totals()[&FULL], 16);
    }

    #[test]
    fn a_subject_that_fails_often_hides_no_other() {
        let mut table = FailureTable::default();
        for subject in ["orders.1", "mail", "orders.2"] {
            let failure = Failure::new(FULL, "").with_message(subject.as_bytes(), b"");
            table.add(failure, at(0));
        }
        let rows = rows(&table, 0).into_iter().map(|row| row.failure);
        let rows: Vec<_> = rows.map(|it| (it.example.subject, it.count)).collect();
        assert_eq!(rows, [("mail".to_owned(), 1), ("orders.2".to_owned(), 2)]);
    }

    #[test]
    fn a_flood_of_names_is_counted_within_the_limit() {
        let mut table = FailureTable::default();
        let long = "x".repeat(100_000);
        for number in 0..5000 {
            let mut failure = Failure::new(FULL, "").with_stream(&format!("{number}{long}"), "");
            failure.scope.account = (number % 1000).to_string();
            table.add(failure, at(0));
        }
        let all = rows(&table, 0);
        assert_eq!(all.len(), ROWS_MAX + ACCOUNT_ROWS_MAX + 1);
        assert_eq!(all.iter().map(|row| row.failure.count).sum::<u64>(), 5000);
        assert!(all.iter().all(|row| row.failure.scope.stream.len() < 256));
        table.add(Failure::new(FULL, "").with_stream("LATER", ""), at(300));
        assert_eq!(rows(&table, 300)[0].failure.scope.stream, "LATER");
    }

    #[test]
    fn a_flood_in_one_account_leaves_the_rows_of_another() {
        let mut table = FailureTable::default();
        let mut add = |account: &str, stream: String, seconds| {
            let mut failure = Failure::new(FULL, "").with_stream(&stream, "");
            failure.scope.account = account.to_owned();
            table.add(failure, at(seconds));
        };
        for number in 0..300 {
            add("flood", format!("F{number}"), number / 3);
        }
        for number in 0..100 {
            add("A", format!("S{number}"), 100);
            add("flood", format!("G{number}"), 100);
        }
        let all = rows(&table, 100);
        let of_a = all.iter().filter(|row| row.failure.scope.account == "A");
        assert!(of_a.clone().all(|row| !row.failure.scope.stream.is_empty()));
        assert_eq!(of_a.count(), 100);
        assert_eq!(all.len(), ROWS_MAX + 1);
        assert_eq!(all.iter().map(|row| row.failure.count).sum::<u64>(), 500);
    }

    #[test]
    fn expected_failures_leave_space_for_the_others() {
        let mut table = FailureTable::default();
        for number in 0..5000 {
            let mut failure = Failure::new(FULL.expected_if(true), "");
            failure.scope.account = number.to_string();
            table.add(failure, at(0));
        }
        table.add(Failure::new(FULL, "").with_stream("ORDERS", ""), at(0));
        assert_eq!(rows(&table, 0)[0].failure.scope.stream, "ORDERS");
    }
}
