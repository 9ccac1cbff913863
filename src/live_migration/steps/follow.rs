//! Copies the old side's streams (the *originals*) to the new side, and keeps the copies up to
//! date. A *run* is one invocation of the command, and a later run can take streams over from an
//! earlier one.
//!
//! Work proceeds in rounds. Each round reads the state of all streams with one list request, and
//! gives a time slice to those that changed. An idle stream thus costs the old side neither a
//! consumer nor a request.

use super::migration::{Interruption, Migration};
use super::survey::{StreamStatus, Survey, is_gone, is_mqtt_stream, stream_status};
use super::{for_accounts, record, repeats, runs};
use crate::client::StreamInfo;
use crate::copy::{Copied, StreamCopy};
use crate::failure::{Failure, Result};
use crate::report::{Progress, Report, pluralize};
use crate::tasks::{race, retry, run_concurrently, try_all};
use futures_util::future::try_join_all;
use serde_json::json;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Keeps the copies of one account's streams up to date.
pub(super) struct Follower<'a> {
    pub(super) migration: &'a Migration,
    pub(super) copies: BTreeMap<String, StreamCopy>,
    /// The originals whose copies an earlier run opened.
    pub(super) moved: Vec<StreamInfo>,
    /// Streams that are blocked or already migrated.
    ignored: BTreeSet<String>,
    pruned_at: Instant,
    /// The redelivery counts last reported, by stream and consumer. `counted_at` is when they were
    /// computed.
    reported_repeats: BTreeMap<(String, String), u64>,
    counted_at: Option<Instant>,
}

/// Number of streams that are copied concurrently.
const COPY_CONCURRENCY: usize = 16;
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
const COUNT_INTERVAL: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(
    accounts: &[Migration],
    report: &Report,
    interruption: &Interruption,
) -> Result<bool> {
    let follow = async {
        let surveys = for_accounts(accounts, Survey::collect).await?;
        let mut is_clear = true;
        for (migration, survey) in accounts.iter().zip(&surveys) {
            is_clear &= survey.report(migration);
        }
        if !is_clear {
            return Ok(false);
        }

        if surveys.iter().all(|survey| survey.movable.is_empty())
            && surveys.iter().any(|survey| !survey.moved.is_empty())
        {
            report.emit("done", "The streams have moved already", json!({}));
            return Ok(true);
        }

        let futures = accounts.iter().zip(surveys).map(|(migration, survey)| {
            migration.in_account(async move {
                let follower = Follower::start(migration, survey).await?;
                record::save_selection(migration).await.map(|()| follower)
            })
        });
        let mut followers = try_all(futures).await?;

        let lagging_accounts = Cell::new(followers.len());
        let on_caught_up = || {
            if lagging_accounts.replace(lagging_accounts.get() - 1) == 1 {
                let text = "The copies have caught up, and are following the old streams. Run the \
                            command with --cut-over when you are ready";
                report.emit("following", text, json!({}));
            }
        };
        try_join_all(
            followers
                .iter_mut()
                .map(|follower| follower.follow(&on_caught_up)),
        )
        .await?;
        report.emit("done", "Another run has taken over", json!({}));
        Ok(true)
    };

    let outcome = interruption
        .run_until_signal(race(follow, runs::save_loop(accounts)))
        .await;
    runs::end(accounts).await;
    outcome.unwrap_or_else(|| {
        report.emit("done", "Stopped. Run the same command to resume", json!({}));
        Ok(true)
    })
}

impl<'a> Follower<'a> {
    pub(super) async fn start(migration: &'a Migration, survey: Survey) -> Result<Follower<'a>> {
        let names: Vec<&str> = survey
            .movable
            .iter()
            .map(|stream| stream.original.name())
            .collect();
        runs::claim(migration, &survey.storage_options(migration), &names).await?;
        for name in &survey.stale {
            // This deletes the stale copy. `true` says that a missing original was deleted, not
            // lost.
            retry(async || stream_status(migration, name, true).await).await?;
        }

        let mut follower = Follower {
            migration,
            copies: BTreeMap::new(),
            ignored: survey
                .moved
                .iter()
                .map(|original| original.name().to_owned())
                .collect(),
            moved: survey.moved,
            pruned_at: Instant::now(),
            reported_repeats: BTreeMap::new(),
            counted_at: None,
        };
        for stream in survey.movable {
            follower.add_stream(stream.original);
        }

        // Resume verification where an earlier run stopped.
        for (name, copy) in &mut follower.copies {
            if let Some(saved) = migration.verified.borrow().get(name)
                && saved.applies_to(&copy.original)
            {
                copy.verified = saved.clone();
            }
        }

        let streams = follower.copies.len();
        let text = format!("Copying {}", pluralize(streams, "stream"));
        migration
            .report
            .emit("copying", text, json!({ "streams": streams }));
        Ok(follower)
    }

    /// Follows until later runs have taken over all streams. Calls `on_caught_up` when first caught
    /// up.
    async fn follow(&mut self, on_caught_up: &dyn Fn()) -> Result<()> {
        let report = &self.migration.report;
        let mut has_caught_up = false;
        while !self.is_taken_over() {
            match self.round_with_progress().await {
                Ok(false) => continue,
                Ok(true) => {
                    self.report_repeats().await;
                    if !has_caught_up {
                        has_caught_up = true;
                        on_caught_up();
                    }
                }
                // Keep running, so that acks are still observed while the new side is full.
                Err(failure) if failure.is_out_of_space() => {
                    report.warn(failure.context("waiting for free space"))
                }
                Err(failure) => return Err(report.with_account(failure)),
            }
            sleep(ROUND_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports how many acked messages would be redelivered, whenever that count has halved or
    /// doubled.
    async fn report_repeats(&mut self) {
        if self
            .counted_at
            .is_some_and(|at| at.elapsed() < COUNT_INTERVAL)
        {
            return;
        }

        self.counted_at = Some(Instant::now());
        let migration = self.migration;
        let copies = self
            .copies
            .values_mut()
            .filter(|copy| copy.original.state.consumer_count > 0);
        let futures = copies.map(async |copy| {
            let consumers = migration.sides.old.consumers(copy.name()).await.ok()?;
            let repeats = repeats::count_with_acks(migration, copy, &consumers)
                .await
                .ok()?;
            Some((copy.name().to_owned(), repeats))
        });

        for (stream, repeats) in run_concurrently(COPY_CONCURRENCY, futures)
            .await
            .into_iter()
            .flatten()
        {
            for (consumer, count) in repeats {
                let reported = self
                    .reported_repeats
                    .entry((stream.clone(), consumer.clone()))
                    .or_default();
                if !(reported.div_ceil(2)..=*reported * 2).contains(&count) {
                    repeats::report_expected_repeats(migration, &stream, &consumer, count);
                    *reported = count;
                }
            }
        }
        self.reported_repeats.retain(|_, count| *count > 0);
    }

    /// Whether later runs have taken over all of this follower's streams.
    pub(super) fn is_taken_over(&self) -> bool {
        let run = &self.migration.run;
        run.has_successor() && self.copies.keys().all(|name| run.is_taken_over(name))
    }

    /// Runs a round and shows progress. A transient failure is only a warning. Returns whether all
    /// copies have caught up.
    pub(super) async fn round_with_progress(&mut self) -> Result<bool> {
        let migration = self.migration;
        let refreshed = self.refresh().await;
        let copied_at_start = migration.sides.copied.get();
        let started_at = Instant::now();
        let initial = self.progress();
        let show = |base: Progress, since: Copied| {
            let now = migration.sides.copied.get();
            let millis = started_at.elapsed().as_millis().max(500);
            let rate = |amount: u64| u64::try_from(u128::from(amount) * 1000 / millis).unwrap_or(0);
            migration.report.show_progress(&Progress {
                copied: base.copied + (now.messages - since.messages),
                lag: base.lag.saturating_sub(now.messages - since.messages),
                messages_per_second: rate(now.messages - copied_at_start.messages),
                bytes_per_second: rate(now.bytes - copied_at_start.bytes),
                ..base
            });
        };

        let ticks = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                show(initial, copied_at_start);
            }
        };
        let is_caught_up = match refreshed {
            Ok(()) => race(self.round(), ticks).await,
            Err(failure) => Err(failure),
        };
        show(self.progress(), migration.sides.copied.get());

        match is_caught_up {
            Err(failure) if failure.is_transient => {
                migration.report.warn(failure);
                sleep(ROUND_INTERVAL).await;
                Ok(false)
            }
            is_caught_up => is_caught_up,
        }
    }

    /// Gives each copy one time slice. Returns whether all copies have caught up.
    async fn round(&mut self) -> Result<bool> {
        let migration = self.migration;
        let worst_failure = &Cell::new(None::<Failure>);
        let futures = self.copies.iter_mut().map(async |(name, copy)| {
            if migration.run.is_taken_over(name) {
                return true;
            }
            if copy.invalid_reason.is_some() {
                migration.acks.borrow_mut().forget(name);
            }

            let result = copy.follow(&migration.sides).await;
            migration
                .verified
                .borrow_mut()
                .insert(name.clone(), copy.verified.clone());
            match result {
                Ok(is_caught_up) => return is_caught_up,
                Err(_) if migration.run.is_taken_over(name) => {}
                // The next round deletes the copy. Short-lived streams must not hold up the others.
                Err(_) if is_gone(migration, &copy.original).await => return true,
                Err(failure) if failure.is_transient && copy.invalid_reason.is_some() => {
                    migration.report.warn(failure.context(name))
                }
                // Keep the first permanent failure, or else the last transient one.
                Err(failure) => {
                    let permanent = worst_failure.take().filter(|earlier| !earlier.is_transient);
                    worst_failure.set(permanent.or_else(|| Some(failure.context(name))));
                }
            }
            false
        });

        let caught_up = run_concurrently(COPY_CONCURRENCY, futures).await;
        let is_caught_up = !caught_up.contains(&false);
        worst_failure.take().map_or(Ok(is_caught_up), Err)
    }

    /// Refreshes the set of streams on the old side, and their state.
    pub(super) async fn refresh(&mut self) -> Result<()> {
        let migration = self.migration;
        self.copies
            .retain(|name, _| !migration.run.is_taken_over(name));
        migration.flush_acks().await;

        // Update the known streams from one list, and collect the names of new ones.
        let mut unseen: BTreeSet<String> = self.copies.keys().cloned().collect();
        let listed = if migration.selection.streams.is_empty() {
            migration.sides.old.streams().await?
        } else {
            Vec::new()
        };
        let mut new_names = migration.selection.streams.clone();
        for original in listed {
            unseen.remove(original.name());
            match self.copies.get_mut(original.name()) {
                Some(copy) => copy.observe(original),
                None => drop(new_names.insert(original.name().to_owned())),
            }
        }

        // Request the known streams that the list did not have one by one.
        let requests = unseen.iter().map(|name| migration.sides.old.stream(name));
        for (original, name) in try_all(requests).await?.into_iter().zip(&unseen) {
            match original.zip(self.copies.get_mut(name)) {
                Some((original, copy)) => copy.observe(original),
                None => {
                    migration.sides.delete_copy(name).await?;
                    self.copies.remove(name);
                    migration.verified.borrow_mut().remove(name);
                    let text = "the old side has lost or deleted it, so its copy is deleted";
                    migration.report.emit_for_stream("note", name, text);
                }
            }
        }
        for name in new_names {
            self.follow_if_eligible(&name).await?;
        }

        if self.pruned_at.elapsed() > PRUNE_INTERVAL {
            self.pruned_at = Instant::now();
            self.prune_acks().await;
        }
        Ok(())
    }

    /// Starts following a stream that was created on the old side since this run started, if it is
    /// selected and can move.
    async fn follow_if_eligible(&mut self, name: &str) -> Result<()> {
        let is_known = self.copies.contains_key(name) || self.ignored.contains(name);
        let is_selected =
            self.migration.selection.selects(name) && !self.migration.run.is_taken_over(name);
        if is_known || !is_selected || is_mqtt_stream(name) {
            return Ok(());
        }

        // `true` says that a missing original was deleted, not lost.
        match stream_status(self.migration, name, true).await?.0 {
            StreamStatus::Movable(stream) => self.add_stream(stream.original),
            StreamStatus::Absent | StreamStatus::Orphan => {}
            StreamStatus::Moved(_) => drop(self.ignored.insert(name.to_owned())),
            StreamStatus::Blocked(reason) => {
                let text = format!("cannot move: {reason}");
                self.migration.report.emit_for_stream("blocked", name, text);
                self.ignored.insert(name.to_owned());
            }
        }
        Ok(())
    }

    fn add_stream(&mut self, original: StreamInfo) {
        self.migration.acks.borrow_mut().track(original.name());
        (self.copies).insert(original.name().to_owned(), StreamCopy::new(original));
    }

    async fn prune_acks(&self) {
        let migration = self.migration;
        let has_acks = |name: &&String| {
            let acks = migration.acks.borrow();
            acks.get(name).is_some_and(|seen| !seen.is_empty())
        };
        let futures = self.copies.keys().filter(has_acks).map(async |name| {
            if let Ok(consumers) = migration.sides.old.consumers(name).await {
                migration.prune_acks(name, &consumers);
            }
        });
        run_concurrently(COPY_CONCURRENCY, futures).await;
    }

    fn progress(&self) -> Progress {
        Progress {
            streams: self.copies.len(),
            copied: self.copies.values().map(|copy| copy.state.messages).sum(),
            lag: self.copies.values().map(StreamCopy::lag).sum(),
            ..Progress::default()
        }
    }
}
