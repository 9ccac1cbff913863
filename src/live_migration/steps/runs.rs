//! Coordination between the *runs* of a migration (invocations of the command). They share nothing
//! but the *record*, which is stored in a stream on the new side.
//!
//! A run that copies *claims* its streams in the record, and saves its progress there a few times
//! per second: how far each copy is verified, and the acks it has seen. A later run inherits both,
//! whether the earlier run is still running, was interrupted, or rolled back a cut-over.
//!
//! ```text
//! earlier run:  save ── save ── save ── save ── save: finds the claim, and lets go
//! later run:      subscribes to acks ── loads ── claims ──────── loads ── save ── save
//! ```
//!
//! Invariants
//! - A stream belongs to the last run in the record that selected it.
//! - A run loads only after two more saves by the other run, the second of which started after the
//!   loading run subscribed to the acks. No ack is therefore missed between two overlapping runs.
//! - No run claims the streams of a cut-over that is still saving, because it would write to their
//!   copies.

use super::migration::Migration;
use super::record::{self, MigrationRecord, RecordMessage, StorageOptions};
use super::survey::unfinished_copies;
use crate::arguments::Selection;
use crate::copy::{StreamAcks, Verified};
use crate::failure::{Failure, Result};
use crate::tasks::{retry, retry_with_warning, try_all, wall_nanos};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// A run that has not saved for this long is considered dead or stalled.
const RUN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a run's final save.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a stream's saved acks. Beyond it, the largest consumers are omitted.
const ACKS_BYTES_MAX: usize = 512 << 10;
const TAKEN_OVER: &str = "another run has taken over";

/// A run's entry in the record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Run {
    id: u64,
    pub(super) selection: Selection,
    /// The old side's identity when this run last saved. See
    /// [`Side::identity`](crate::client::Side::identity).
    pub(super) old_side: String,
    saves: u64,
    is_cutting_over: bool,
    has_ended: bool,
}

/// The saved progress of one stream.
#[derive(Serialize, Deserialize)]
struct Progress {
    verified: Verified,
    acks: StreamAcks,
}

/// This run's state in one account.
#[derive(Default)]
pub(super) struct LocalRun {
    /// `None` until the run has claimed its streams.
    id: Cell<Option<u64>>,
    /// The selections of the later runs, as of the last save.
    successors: RefCell<Vec<Selection>>,
    /// The runs found to be unresponsive, as pairs of id and save count.
    unresponsive: RefCell<BTreeSet<(u64, u64)>>,
    /// The serialized progress last written to the record, per stream.
    saved: RefCell<BTreeMap<String, String>>,
    pub(super) record_lock: tokio::sync::Mutex<()>,
}

impl LocalRun {
    pub(super) fn has_claimed(&self) -> bool {
        self.id.get().is_some()
    }

    /// Whether a later run has taken this stream over.
    pub(super) fn is_taken_over(&self, stream: &str) -> bool {
        self.successors
            .borrow()
            .iter()
            .any(|later| later.selects(stream))
    }

    /// Whether a later run has taken over any stream.
    pub(super) fn has_successor(&self) -> bool {
        !self.successors.borrow().is_empty()
    }

    fn index_in(&self, record: &MigrationRecord) -> Option<usize> {
        (record.runs.iter()).position(|run| Some(run.id) == self.id.get())
    }

    fn is_active(&self, run: &Run) -> bool {
        Some(run.id) != self.id.get()
            && !run.has_ended
            && !self.unresponsive.borrow().contains(&(run.id, run.saves))
    }
}

fn progress_subject(stream: &str) -> String {
    format!("progress.{stream}")
}

/// Loads the progress that other runs have made on `streams`, without taking the streams over.
pub(super) async fn load(migration: &Migration, streams: &[&str]) -> Result<()> {
    for stream in streams {
        migration.acks.borrow_mut().track(stream);
    }
    migration.flush_acks().await;
    if !await_saves(migration).await? {
        return Ok(());
    }

    let futures = streams.iter().map(async |stream| {
        let subject = progress_subject(stream);
        let message = retry(async || record::last_message(&migration.sides.new, &subject).await);
        let progress = message
            .await?
            .map(|message| serde_json::from_slice(&message.data));
        // Without saved progress, the copy is verified again and acked messages may be redelivered.
        if let Some(Ok(Progress { verified, acks })) = progress {
            let mut all_verified = migration.verified.borrow_mut();
            all_verified.insert((*stream).to_owned(), verified);
            migration.acks.borrow_mut().merge(stream, acks);
        }
        Ok(())
    });
    try_all(futures).await.map(drop)
}

/// Takes the selected streams over from earlier runs, and loads the saved progress of `streams`.
pub(super) async fn claim(
    migration: &Migration,
    storage_options: &StorageOptions,
    streams: &[&str],
) -> Result<()> {
    let new = &migration.sides.new;

    let overlaps =
        |run: &&Run| run.selection.overlaps(&migration.selection) && migration.run.is_active(run);
    let is_cutting_over = |record: &MigrationRecord| {
        record
            .runs
            .iter()
            .filter(overlaps)
            .any(|run| run.is_cutting_over)
    };
    if is_cutting_over(&retry(async || record::read(new).await).await?) {
        await_saves(migration).await?;
    }

    let run = Run {
        id: wall_nanos() / 1000,
        selection: migration.selection.clone(),
        old_side: retry(async || migration.sides.old.identity().await).await?,
        ..Run::default()
    };
    let add = |record: &mut MigrationRecord| {
        if is_cutting_over(record) {
            return Err(Failure::permanent(
                "another run is in the middle of its cut-over",
            ));
        }
        // An active run stays in the record until its final save.
        let is_replaced = |other: &Run| {
            !migration.run.is_active(other) && migration.selection.covers(&other.selection)
        };
        record
            .runs
            .retain(|other| other.id != run.id && !is_replaced(other));
        record.runs.push(run.clone());
        Ok(())
    };
    retry_with_warning(&migration.report, "waiting", async || {
        record::update(migration, storage_options, add).await
    })
    .await?;

    migration.run.id.set(Some(run.id));
    load(migration, streams).await
}

/// Waits until each other run with an overlapping selection has saved twice, ended, or timed out.
/// Returns whether the record lists any run.
async fn await_saves(migration: &Migration) -> Result<bool> {
    let new = &migration.sides.new;
    let read = async || retry(async || record::read(new).await).await;
    let mut runs = read().await?.runs;
    let has_any_run = !runs.is_empty();
    runs.retain(|run| run.selection.overlaps(&migration.selection) && migration.run.is_active(run));

    let mut target_save_counts: BTreeMap<_, _> =
        runs.iter().map(|run| (run.id, run.saves + 2)).collect();
    let mut deadline = Instant::now() + RUN_TIMEOUT + 16 * new.round_trip;
    while !target_save_counts.is_empty() && Instant::now() < deadline {
        sleep(SAVE_INTERVAL / 4).await;
        let mut current = read().await?.runs;
        current.retain(|run| {
            !run.has_ended
                && target_save_counts
                    .get(&run.id)
                    .is_some_and(|goal| run.saves < *goal)
        });
        target_save_counts.retain(|id, _| current.iter().any(|run| run.id == *id));
        if current != runs {
            deadline = Instant::now() + RUN_TIMEOUT + 16 * new.round_trip;
        }
        runs = current;
    }

    let silent = runs.iter().map(|run| (run.id, run.saves));
    migration.run.unresponsive.borrow_mut().extend(silent);
    Ok(has_any_run)
}

/// Periodically saves the progress of each account that has claimed its streams. Never returns.
pub(super) async fn save_loop<T>(accounts: &[Migration]) -> T {
    let futures = accounts.iter().map(async |migration| {
        loop {
            // Scale the interval, so that other runs get time for their updates on a slow link too.
            sleep(SAVE_INTERVAL + 4 * migration.sides.new.round_trip).await;
            if let Err(failure) = save(migration, false).await
                && !failure.is_transient
            {
                migration
                    .report
                    .warn(failure.context("the progress is not saved"));
            }
        }
    });
    join_all(futures).await;
    unreachable!("a run has an account")
}

/// Saves for the last time and marks the run as ended, so that later runs need not wait for it.
pub(super) async fn end(accounts: &[Migration]) {
    let futures = accounts
        .iter()
        .map(|migration| retry(async || save(migration, true).await));
    // If this fails, a later run times out on this one instead.
    let _ = timeout(FINAL_SAVE_TIMEOUT, join_all(futures)).await;
}

async fn save(migration: &Migration, has_ended: bool) -> Result<()> {
    if !migration.run.has_claimed() {
        return Ok(());
    }
    let changed = changed_progress(migration);
    let old_side = migration.sides.old.identity_if_connected();
    let write = async |changed: &BTreeMap<String, String>| {
        let step = |record: &mut MigrationRecord| {
            let Some(index) = migration.run.index_in(record) else {
                // An abort or a cut-over has ended the migration. Report a successor that selects
                // all streams.
                return Ok((vec![Selection::default()], Vec::new()));
            };

            let run = &mut record.runs[index];
            run.saves += 1;
            run.has_ended |= has_ended;
            // Do not update the identity during a cut-over. A stream that the old side loses in a
            // restart then counts as lost rather than deleted, and its copy is kept.
            if !run.is_cutting_over
                && let Some(old_side) = &old_side
            {
                run.old_side.clone_from(old_side);
            }

            let later = record.runs[index + 1..]
                .iter()
                .map(|run| run.selection.clone())
                .filter(|selection| selection.overlaps(&migration.selection))
                .collect();
            let messages = changed.iter().map(|(stream, payload)| RecordMessage {
                subject: progress_subject(stream),
                payload: payload.clone(),
            });
            Ok((later, messages.collect()))
        };
        let successors = record::update_with(migration, &[], step).await?;
        migration.run.successors.replace(successors);
        Ok(())
    };

    let result: Result<()> = write(&changed).await;
    match &result {
        Ok(()) => migration.run.saved.borrow_mut().extend(changed),
        // Other runs must still see that this one is active.
        Err(failure) if failure.is_out_of_space() => write(&BTreeMap::new()).await?,
        Err(_) => {}
    }
    result
}

/// Returns the serialized progress of each stream for which it changed since the last save.
fn changed_progress(migration: &Migration) -> BTreeMap<String, String> {
    let acks = migration.acks.borrow();
    let saved = migration.run.saved.borrow();
    let mut changed = BTreeMap::new();
    for (stream, verified) in &*migration.verified.borrow() {
        let progress = Progress {
            verified: verified.clone(),
            acks: (acks
                .get(stream)
                .map(|acks| acks.truncated_to(ACKS_BYTES_MAX)))
            .unwrap_or_default(),
        };
        let payload = serde_json::to_string(&progress)
            .expect("the progress has only maps whose keys JSON can represent");
        if !migration.run.is_taken_over(stream) && saved.get(stream) != Some(&payload) {
            changed.insert(stream.clone(), payload);
        }
    }
    changed
}

/// Marks this run as cutting over, unless a later one has claimed any of its streams.
pub(super) fn start_cut_over(migration: &Migration, record: &mut MigrationRecord) -> Result<()> {
    let index = migration.run.index_in(record);
    let index = index.ok_or_else(|| Failure::permanent(TAKEN_OVER))?;
    if (record.runs[index + 1..].iter()).any(|later| later.selection.overlaps(&migration.selection))
    {
        return Err(Failure::permanent(TAKEN_OVER));
    }
    record.runs[index].is_cutting_over = true;
    Ok(())
}

/// Marks this run as ended, so that no further saves are expected.
pub(super) fn mark_ended(migration: &Migration, record: &mut MigrationRecord) {
    if let Some(index) = migration.run.index_in(record) {
        record.runs[index].has_ended = true;
    }
}

/// Removes the runs that have no work left, after the selected streams were migrated or restored.
pub(super) async fn finish(migration: &Migration) -> Result<()> {
    let mut unfinished = unfinished_copies(migration).await?;
    unfinished.retain(|name| !migration.selection.selects(name));
    if !unfinished.is_empty()
        && let Ok(originals) = migration.sides.old.stream_names().await
    {
        unfinished.retain(|name| originals.contains(name));
    }

    let remove = |record: &mut MigrationRecord| {
        let Some(index) = migration.run.index_in(record) else {
            return Ok(());
        };
        let later = record.runs.split_off(index + 1);
        let mut run = record
            .runs
            .pop()
            .expect("this run is the last one after the split");

        // A run without an unfinished copy may be about to create its first one.
        let is_needed = |other: &Run| {
            !other.selection.overlaps(&migration.selection) && !other.has_ended
                || unfinished.iter().any(|name| other.selection.selects(name))
        };
        record.runs.retain(is_needed);
        // This entry keeps earlier runs from copying the streams again.
        if record
            .runs
            .iter()
            .any(|other| other.selection.overlaps(&migration.selection))
        {
            run.has_ended = true;
            record.runs.push(run);
        }
        record.runs.extend(later);
        Ok(())
    };
    retry(async || record::update(migration, &[], remove).await).await
}
