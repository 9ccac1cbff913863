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
use super::record::{self, Kinds, Record, RecordMessage};
use super::survey::unfinished_copies;
use crate::arguments::Selection;
use crate::copy::{StreamAcks, Verified};
use crate::failure::{Failure, Result};
use crate::tasks::{all, persist, retry_with_warning, wall_nanos};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SAVE_EVERY: Duration = Duration::from_millis(250);
/// A run that has not saved for this long is considered dead or stalled.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Timeout for a run's final save.
const LAST_SAVE_WITHIN: Duration = Duration::from_secs(3);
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
pub(super) struct OwnRun {
    /// `None` until the run has claimed its streams.
    id: Cell<Option<u64>>,
    /// The selections of the later runs, as of the last save.
    successors: RefCell<Vec<Selection>>,
    /// The runs found to be unresponsive, as pairs of id and save count.
    silent: RefCell<BTreeSet<(u64, u64)>>,
    /// The serialized progress last written to the record, per stream.
    saved: RefCell<BTreeMap<String, String>>,
    pub(super) record_turn: tokio::sync::Mutex<()>,
}

impl OwnRun {
    pub(super) fn has_claimed(&self) -> bool {
        self.id.get().is_some()
    }

    /// Whether a later run has taken this stream over.
    pub(super) fn has_lost(&self, stream: &str) -> bool {
        self.successors.borrow().iter().any(|it| it.selects(stream))
    }

    /// Whether a later run has taken over any stream.
    pub(super) fn has_successor(&self) -> bool {
        !self.successors.borrow().is_empty()
    }

    fn index_in(&self, record: &Record) -> Option<usize> {
        (record.runs.iter()).position(|it| Some(it.id) == self.id.get())
    }

    fn is_active(&self, run: &Run) -> bool {
        Some(run.id) != self.id.get()
            && !run.has_ended
            && !self.silent.borrow().contains(&(run.id, run.saves))
    }
}

fn subject_of(stream: &str) -> String {
    format!("progress.{stream}")
}

/// Loads the progress that other runs have made on `streams`, without taking the streams over.
pub(super) async fn load(own: &Migration, streams: &[&str]) -> Result<()> {
    for stream in streams {
        own.acks.borrow_mut().track(stream);
    }
    own.flush_acks().await;
    if !await_saves(own).await? {
        return Ok(());
    }
    let each = streams.iter().map(async |stream| {
        let subject = subject_of(stream);
        let message = persist(async || record::last_message(&own.sides.new, &subject).await);
        let progress = message.await?.map(|it| serde_json::from_slice(&it.data));
        // Without saved progress, the copy is verified again and acked messages may be redelivered.
        if let Some(Ok(Progress { verified, acks })) = progress {
            own.verified
                .borrow_mut()
                .insert((*stream).to_owned(), verified);
            own.acks.borrow_mut().merge(stream, acks);
        }
        Ok(())
    });
    all(each).await.map(drop)
}

/// Takes the selected streams over from earlier runs, and loads the saved progress of `streams`.
pub(super) async fn claim(own: &Migration, kinds: &Kinds, streams: &[&str]) -> Result<()> {
    let new = &own.sides.new;
    let overlaps = |it: &&Run| it.selection.overlaps(&own.selection) && own.run.is_active(it);
    let is_cutting_over = |record: &Record| {
        record
            .runs
            .iter()
            .filter(overlaps)
            .any(|it| it.is_cutting_over)
    };
    if is_cutting_over(&persist(async || record::read(new).await).await?) {
        await_saves(own).await?;
    }
    let run = Run {
        id: wall_nanos() / 1000,
        selection: own.selection.clone(),
        old_side: persist(async || own.sides.old.identity().await).await?,
        ..Run::default()
    };
    let add = |record: &mut Record| {
        if is_cutting_over(record) {
            return Err(Failure::permanent(
                "another run is in the middle of its cut-over",
            ));
        }
        // An active run stays in the record until its final save.
        let is_replaced = |it: &Run| !own.run.is_active(it) && own.selection.covers(&it.selection);
        record.runs.retain(|it| it.id != run.id && !is_replaced(it));
        record.runs.push(run.clone());
        Ok(())
    };
    retry_with_warning(&own.report, "waiting", async || {
        record::change(own, kinds, add).await
    })
    .await?;
    own.run.id.set(Some(run.id));
    load(own, streams).await
}

/// Waits until each other run with an overlapping selection has saved twice, ended, or timed out.
/// Returns whether the record lists any run.
async fn await_saves(own: &Migration) -> Result<bool> {
    let new = &own.sides.new;
    let read = async || persist(async || record::read(new).await).await;
    let mut runs = read().await?.runs;
    let has_any = !runs.is_empty();
    runs.retain(|it| it.selection.overlaps(&own.selection) && own.run.is_active(it));
    let mut goals: BTreeMap<_, _> = runs.iter().map(|it| (it.id, it.saves + 2)).collect();
    let mut deadline = Instant::now() + SILENCE_MAX + 16 * new.round_trip;
    while !goals.is_empty() && Instant::now() < deadline {
        sleep(SAVE_EVERY / 4).await;
        let mut now = read().await?.runs;
        now.retain(|it| !it.has_ended && goals.get(&it.id).is_some_and(|goal| it.saves < *goal));
        goals.retain(|id, _| now.iter().any(|it| it.id == *id));
        if now != runs {
            deadline = Instant::now() + SILENCE_MAX + 16 * new.round_trip;
        }
        runs = now;
    }
    let silent = runs.iter().map(|it| (it.id, it.saves));
    own.run.silent.borrow_mut().extend(silent);
    Ok(has_any)
}

/// Periodically saves the progress of each account that has claimed its streams. Never returns.
pub(super) async fn keep_saving<T>(accounts: &[Migration]) -> T {
    let each = accounts.iter().map(async |own| {
        loop {
            // Scale the interval, so that other runs get time for their updates on a slow link too.
            sleep(SAVE_EVERY + 4 * own.sides.new.round_trip).await;
            if let Err(failure) = save(own, false).await
                && !failure.is_passing
            {
                own.report.warn(failure.at("the progress is not saved"));
            }
        }
    });
    join_all(each).await;
    unreachable!("a run has an account")
}

/// Saves for the last time and marks the run as ended, so that later runs need not wait for it.
pub(super) async fn end(accounts: &[Migration]) {
    let each = accounts
        .iter()
        .map(|own| persist(async || save(own, true).await));
    // If this fails, a later run times out on this one instead.
    let _ = timeout(LAST_SAVE_WITHIN, join_all(each)).await;
}

async fn save(own: &Migration, has_ended: bool) -> Result<()> {
    if !own.run.has_claimed() {
        return Ok(());
    }
    let changed = changed_progress(own);
    let old_side = own.sides.old.identity_if_connected();
    let write = async |changed: &BTreeMap<String, String>| {
        let step = |record: &mut Record| {
            let Some(index) = own.run.index_in(record) else {
                // An abort or a cut-over has ended the migration. Report a successor that selects
                // all streams.
                return Ok((vec![Selection::default()], Vec::new()));
            };
            let run = &mut record.runs[index];
            run.saves += 1;
            run.has_ended |= has_ended;
            // Do not update the identity during a cut-over. A stream that the old side loses in a
            // restart then counts as lost rather than deleted, and its copy is kept.
            if let Some(old_side) = old_side.clone().filter(|_| !run.is_cutting_over) {
                run.old_side = old_side;
            }
            let later = record.runs[index + 1..]
                .iter()
                .map(|it| it.selection.clone());
            let later = later.filter(|it| it.overlaps(&own.selection)).collect();
            let messages = changed.iter().map(|(stream, payload)| RecordMessage {
                subject: subject_of(stream),
                payload: payload.clone(),
            });
            Ok((later, messages.collect()))
        };
        let successors = record::change_with(own, &[], step).await?;
        own.run.successors.replace(successors);
        Ok(())
    };
    let result: Result<()> = write(&changed).await;
    match &result {
        Ok(()) => own.run.saved.borrow_mut().extend(changed),
        // Other runs must still see that this one is active.
        Err(failure) if failure.is_out_of_space() => write(&BTreeMap::new()).await?,
        Err(_) => {}
    }
    result
}

/// Returns the serialized progress of each stream for which it changed since the last save.
fn changed_progress(own: &Migration) -> BTreeMap<String, String> {
    let acks = own.acks.borrow();
    let saved = own.run.saved.borrow();
    let mut changed = BTreeMap::new();
    for (stream, verified) in &*own.verified.borrow() {
        let progress = Progress {
            verified: verified.clone(),
            acks: (acks.of(stream).map(|it| it.within(ACKS_BYTES_MAX))).unwrap_or_default(),
        };
        let payload = serde_json::to_string(&progress).expect("the progress has only maps whose keys JSON can represent");
        if !own.run.has_lost(stream) && saved.get(stream) != Some(&payload) {
            changed.insert(stream.clone(), payload);
        }
    }
    changed
}

/// Marks this run as cutting over, unless a later one has claimed any of its streams.
pub(super) fn begin_cut_over(own: &Migration, record: &mut Record) -> Result<()> {
    let index = own.run.index_in(record);
    let index = index.ok_or_else(|| Failure::permanent(TAKEN_OVER))?;
    if (record.runs[index + 1..].iter()).any(|it| it.selection.overlaps(&own.selection)) {
        return Err(Failure::permanent(TAKEN_OVER));
    }
    record.runs[index].is_cutting_over = true;
    Ok(())
}

/// Marks this run as ended, so that no further saves are expected.
pub(super) fn note_end(own: &Migration, record: &mut Record) {
    if let Some(index) = own.run.index_in(record) {
        record.runs[index].has_ended = true;
    }
}

/// Removes the runs that have no work left, after the selected streams were migrated or restored.
pub(super) async fn finish(own: &Migration) -> Result<()> {
    let mut left = unfinished_copies(own).await?;
    left.retain(|it| !own.selection.selects(it));
    if !left.is_empty()
        && let Ok(originals) = own.sides.old.stream_names().await
    {
        left.retain(|it| originals.contains(it));
    }
    let remove = |record: &mut Record| {
        let Some(index) = own.run.index_in(record) else {
            return Ok(());
        };
        let later = record.runs.split_off(index + 1);
        let mut run = record.runs.pop().expect("this run is the last one after the split");
        // A run without an unfinished copy may be about to create its first one.
        let is_needed = |it: &Run| {
            !it.selection.overlaps(&own.selection) && !it.has_ended
                || left.iter().any(|name| it.selection.selects(name))
        };
        record.runs.retain(is_needed);
        // This entry keeps earlier runs from copying the streams again.
        if record
            .runs
            .iter()
            .any(|it| it.selection.overlaps(&own.selection))
        {
            run.has_ended = true;
            record.runs.push(run);
        }
        record.runs.extend(later);
        Ok(())
    };
    persist(async || record::change(own, &[], remove).await).await
}
