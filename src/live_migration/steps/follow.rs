//! Copies the old side's streams (the *originals*) to the new side, and keeps the copies up to
//! date. A *run* is one invocation of the command, and a later run can take streams over from an
//! earlier one.
//!
//! Work proceeds in rounds. Each round reads the state of all streams with one list request, and
//! gives a time slice to those that changed. An idle stream thus costs the old side neither a
//! consumer nor a request.

use super::migration::{Interruption, Migration};
use super::survey::{StreamStatus, Survey, is_gone, is_of_mqtt, stream_status};
use super::{for_accounts, record, repeats, runs};
use crate::client::StreamInfo;
use crate::copy::StreamCopy;
use crate::failure::{Failure, Result};
use crate::report::{Progress, Report, counted};
use crate::tasks::{all, first, persist, run_concurrently, wall_nanos};
use futures_util::future::try_join_all;
use serde_json::json;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Keeps the copies of one account's streams up to date.
pub(super) struct Follower<'a> {
    pub(super) own: &'a Migration,
    pub(super) copies: BTreeMap<String, StreamCopy>,
    /// The originals whose copies an earlier run opened.
    pub(super) moved: Vec<StreamInfo>,
    /// Streams that are blocked or already migrated.
    ignored: BTreeSet<String>,
    pruned_at: Instant,
    /// The redelivery counts last reported, by stream and consumer. `counted_at` is when they were
    /// computed.
    repeats: BTreeMap<(String, String), u64>,
    counted_at: Option<Instant>,
}

/// Number of streams that are copied concurrently.
const WIDTH: usize = 16;
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const PRUNE_EVERY: Duration = Duration::from_secs(10);
const COUNT_EVERY: Duration = Duration::from_secs(60);
const PROGRESS_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn run(
    accounts: &[Migration],
    report: &Report,
    interruption: &Interruption,
) -> Result<bool> {
    let follow = async {
        let surveys = for_accounts(accounts, Survey::take).await?;
        let blocked = accounts
            .iter()
            .zip(&surveys)
            .filter(|(own, it)| !it.tell(own));
        if blocked.count() > 0 {
            return Ok(false);
        }
        if surveys.iter().all(|it| it.movable.is_empty())
            && surveys.iter().any(|it| !it.moved.is_empty())
        {
            report.tell("done", "The streams have moved already", json!({}));
            return Ok(true);
        }
        let each = accounts.iter().zip(surveys).map(async |(own, survey)| {
            let begun = async {
                let follower = Follower::begin(own, survey).await?;
                record::remember(own).await.map(|()| follower)
            };
            begun.await.map_err(|it| own.report.placed(it))
        });
        let mut followers = all(each).await?;
        let behind = Cell::new(followers.len());
        let note_level = || {
            if behind.replace(behind.get() - 1) == 1 {
                let text = "The copies have caught up, and are following the old streams. Run the \
                            command with --cut-over when you are ready";
                report.tell("following", text, json!({}));
            }
        };
        try_join_all(followers.iter_mut().map(|it| it.follow(&note_level))).await?;
        report.tell("done", "Another run has taken over", json!({}));
        Ok(true)
    };
    let outcome = interruption
        .unless(first(follow, runs::keep_saving(accounts)))
        .await;
    runs::end(accounts).await;
    outcome.unwrap_or_else(|| {
        report.tell("done", "Stopped. Run the same command to resume", json!({}));
        Ok(true)
    })
}

impl<'a> Follower<'a> {
    pub(super) async fn begin(own: &'a Migration, survey: Survey) -> Result<Follower<'a>> {
        let names: Vec<&str> = survey.movable.iter().map(|it| it.original.name()).collect();
        runs::claim(own, &survey.kinds(own), &names).await?;
        for name in &survey.stale {
            // This deletes the stale copy. `true` says that a missing original was deleted, not
            // lost.
            persist(async || stream_status(own, name, true).await).await?;
        }
        let mut follower = Follower {
            own,
            copies: BTreeMap::new(),
            ignored: survey.moved.iter().map(|it| it.name().to_owned()).collect(),
            moved: survey.moved,
            pruned_at: Instant::now(),
            repeats: BTreeMap::new(),
            counted_at: None,
        };
        for stream in survey.movable {
            follower.adopt(stream.original);
        }
        for (name, copy) in &mut follower.copies {
            let known = own.verified.borrow().get(name).cloned();
            if let Some(known) = known.filter(|it| it.holds_for(&copy.original)) {
                copy.verified = known;
            }
        }
        let streams = follower.copies.len();
        let count = counted(follower.copies.len(), "stream");
        own.report.tell(
            "copying",
            format!("Copying {count}"),
            json!({ "streams": streams }),
        );
        Ok(follower)
    }

    /// Follows until later runs have taken over all streams. Calls `on_caught_up` when first caught
    /// up.
    async fn follow(&mut self, note_level: &dyn Fn()) -> Result<()> {
        let report = &self.own.report;
        let mut has_caught_up = false;
        while !self.is_taken_over() {
            match self.round_with_progress().await {
                Ok(false) => continue,
                Ok(true) => {
                    self.announce_repeats().await;
                    if !std::mem::replace(&mut has_caught_up, true) {
                        note_level();
                    }
                }
                // Keep running, so that acks are still observed while the new side is full.
                Err(failure) if failure.is_out_of_space() => {
                    report.warn(failure.at("waiting for free space"))
                }
                Err(failure) => return Err(report.placed(failure)),
            }
            sleep(ROUND_PAUSE).await;
        }
        Ok(())
    }

    /// Reports how many acked messages would be redelivered, whenever that count has halved or
    /// doubled.
    async fn announce_repeats(&mut self) {
        if self.counted_at.is_some_and(|at| at.elapsed() < COUNT_EVERY) {
            return;
        }
        self.counted_at = Some(Instant::now());
        let own = self.own;
        let copies = self
            .copies
            .values_mut()
            .filter(|it| it.original.state.consumer_count > 0);
        let each = copies.map(async |copy| {
            let consumers = own.sides.old.consumers(copy.name()).await.ok()?;
            let repeats = repeats::count_with_acks(own, copy, &consumers).await.ok()?;
            Some((copy.name().to_owned(), repeats))
        });
        for (stream, repeats) in run_concurrently(WIDTH, each).await.into_iter().flatten() {
            for (consumer, count) in repeats {
                let told = self
                    .repeats
                    .entry((stream.clone(), consumer.clone()))
                    .or_default();
                if !(told.div_ceil(2)..=*told * 2).contains(&count) {
                    repeats::report_expected_repeats(own, &stream, &consumer, count);
                    *told = count;
                }
            }
        }
        self.repeats.retain(|_, count| *count > 0);
    }

    /// Whether later runs have taken over all of this follower's streams.
    pub(super) fn is_taken_over(&self) -> bool {
        let run = &self.own.run;
        run.has_successor() && self.copies.keys().all(|name| run.has_lost(name))
    }

    /// Runs a round and shows progress. A transient failure is only a warning. Returns whether all
    /// copies have caught up.
    pub(super) async fn round_with_progress(&mut self) -> Result<bool> {
        let own = self.own;
        let refreshed = self.refresh().await;
        let start = own.sides.copied.get();
        let began = Instant::now();
        let before = self.progress();
        let show = |known: Progress, since: (u64, u64)| {
            let now = own.sides.copied.get();
            let millis = began.elapsed().as_millis().max(500);
            let rate = |amount: u64| u64::try_from(u128::from(amount) * 1000 / millis).unwrap_or(0);
            own.report.show_progress(&Progress {
                copied: known.copied + (now.0 - since.0),
                lag: known.lag.saturating_sub(now.0 - since.0),
                messages_a_second: rate(now.0 - start.0),
                bytes_a_second: rate(now.1 - start.1),
                ..known
            });
        };
        let ticks = async {
            loop {
                sleep(PROGRESS_EVERY).await;
                show(before, start);
            }
        };
        let is_level = match refreshed {
            Ok(()) => first(self.round(), ticks).await,
            Err(failure) => Err(failure),
        };
        show(self.progress(), own.sides.copied.get());
        match is_level {
            Err(failure) if failure.is_passing => {
                own.report.warn(failure);
                sleep(ROUND_PAUSE).await;
                Ok(false)
            }
            is_level => is_level,
        }
    }

    /// Gives each copy one time slice. Returns whether all copies have caught up.
    async fn round(&mut self) -> Result<bool> {
        let own = self.own;
        let failure = &Cell::new(None);
        let turns = self.copies.iter_mut().map(async |(name, copy)| {
            if own.run.has_lost(name) {
                return true;
            }
            if copy.is_void.is_some() {
                own.acks.borrow_mut().forget(name);
            }
            let followed = copy.follow(&own.sides).await;
            own.verified
                .borrow_mut()
                .insert(name.clone(), copy.verified.clone());
            match followed {
                Ok(is_level) => return is_level,
                Err(_) if own.run.has_lost(name) => {}
                // The next round deletes the copy. Short-lived streams must not hold up the others.
                Err(_) if is_gone(own, &copy.original).await => return true,
                Err(it) if it.is_passing && copy.is_void.is_some() => own.report.warn(it.at(name)),
                Err(it) => {
                    let other = failure.take().filter(|it: &Failure| !it.is_passing);
                    failure.set(other.or_else(|| Some(it.at(name))));
                }
            }
            false
        });
        let are_level = run_concurrently(WIDTH, turns).await;
        let is_level = !are_level.contains(&false);
        failure.take().map_or(Ok(is_level), Err)
    }

    /// Refreshes the set of streams on the old side, and their state.
    pub(super) async fn refresh(&mut self) -> Result<()> {
        let own = self.own;
        self.copies.retain(|name, _| !own.run.has_lost(name));
        own.flush_acks().await;
        let mut unseen: BTreeSet<String> = self.copies.keys().cloned().collect();
        let listed = if own.selection.streams.is_empty() {
            own.sides.old.streams().await?
        } else {
            Vec::new()
        };
        let mut new = own.selection.streams.clone();
        for original in listed {
            unseen.remove(original.name());
            match self.copies.get_mut(original.name()) {
                Some(copy) => copy.observe(original),
                None => drop(new.insert(original.name().to_owned())),
            }
        }
        let asked = unseen.iter().map(|name| own.sides.old.stream(name));
        for (original, name) in all(asked).await?.into_iter().zip(&unseen) {
            match original.zip(self.copies.get_mut(name)) {
                Some((original, copy)) => copy.observe(original),
                None => {
                    own.sides.delete_copy(name).await?;
                    self.copies.remove(name);
                    own.verified.borrow_mut().remove(name);
                    let text = "the old side has lost or deleted it, so its copy is deleted";
                    own.report.emit_for_stream("note", name, text);
                }
            }
        }
        for name in new {
            self.consider(&name).await?;
        }
        if self.pruned_at.elapsed() > PRUNE_EVERY {
            self.pruned_at = Instant::now();
            self.prune_acks().await;
        }
        Ok(())
    }

    /// Starts following a stream that was created on the old side since this run started, if it is
    /// selected and can move.
    async fn consider(&mut self, name: &str) -> Result<()> {
        let is_known = self.copies.contains_key(name) || self.ignored.contains(name);
        let is_own = self.own.selection.selects(name) && !self.own.run.has_lost(name);
        if is_known || !is_own || is_of_mqtt(name) {
            return Ok(());
        }
        // `true` says that a missing original was deleted, not lost.
        match stream_status(self.own, name, true).await?.0 {
            StreamStatus::Movable(stream) => self.adopt(stream.original),
            StreamStatus::Absent | StreamStatus::Orphan => {}
            StreamStatus::Moved(_) => drop(self.ignored.insert(name.to_owned())),
            StreamStatus::Blocked(why) => {
                self.own
                    .report
                    .emit_for_stream("blocked", name, format!("cannot move: {why}"));
                self.ignored.insert(name.to_owned());
            }
        }
        Ok(())
    }

    fn adopt(&mut self, original: StreamInfo) {
        self.own.acks.borrow_mut().track(original.name());
        (self.copies).insert(original.name().to_owned(), StreamCopy::new(original));
    }

    async fn prune_acks(&self) {
        let own = self.own;
        let has_acks = |name: &&String| own.acks.borrow().of(name).is_some_and(|it| !it.is_empty());
        let each = self.copies.keys().filter(has_acks).map(async |name| {
            if let Ok(consumers) = own.sides.old.consumers(name).await {
                own.acks.borrow_mut().prune(name, &consumers, wall_nanos());
            }
        });
        run_concurrently(WIDTH, each).await;
    }

    fn progress(&self) -> Progress {
        Progress {
            streams: self.copies.len(),
            copied: self.copies.values().map(|it| it.state.messages).sum(),
            lag: self.copies.values().map(StreamCopy::lag).sum(),
            ..Progress::default()
        }
    }
}
