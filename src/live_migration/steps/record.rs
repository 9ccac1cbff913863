//! The migration record: one message in a stream on the new side. It stores which streams were
//! selected and which [runs](super::runs) own them, and decides whether a cut-over opens or is
//! rolled back. The stream's other messages hold the progress of each copy.
//!
//! ```text
//! Closing ──► Opening ──► Open     a later run takes over any phase, with a higher epoch
//!    └──► Undoing
//! ```
//!
//! An *epoch* numbers a cut-over attempt. The stream is never opened to clients, and each
//! `STREAM.FILL` session ends the previous one. Reading and writing within one session is therefore
//! a compare-and-set.
//!
//! Invariants
//! - No copy opens unless its cut-over is `Opening`, and that phase is irreversible.
//! - With several accounts, the first account's record decides. The other records name that
//!   account.

use super::for_accounts;
use super::migration::Migration;
use super::runs::{self, Run};
use crate::arguments::Selection;
use crate::client::{Side, StoredMessage};
use crate::copy::{Session, internal_config};
use crate::failure::{Failure, Result, none_if_not_found};
use crate::report::Report;
use crate::tasks::{retry, retry_with_warning, wall_nanos};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;
use trunkline_api::config::Storage;
use trunkline_api::config::filling::RECORD_NAME;
use trunkline_api::errors::STREAM_NOT_FOUND;
use trunkline_api::requests::FillRecord;
use trunkline_base::subject::Subject;
use trunkline_log::{Change, NewMessage};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MigrationRecord {
    /// The selections of the runs that follow (keep copies up to date). Only those that cover just
    /// some streams, or drop placements, are listed.
    followed: Vec<Selection>,
    cut_overs: Vec<CutOver>,
    /// Oldest first.
    pub(super) runs: Vec<Run>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CutOver {
    epoch: u64,
    phase: Phase,
    selection: Selection,
    /// The account whose record decides. `None` without `--accounts`.
    decider: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    Closing,
    Undoing,
    Opening,
    Open,
}

/// A run's ownership of the cut-over of its accounts.
pub(super) struct CutOverLock<'a> {
    accounts: &'a [Migration],
    pub(super) epoch: u64,
    /// The phase of the earlier cut-over that this run took over, if any.
    pub(super) previous_phase: Option<Phase>,
    confirmed_at: Cell<Instant>,
    is_lost: Cell<bool>,
}

/// Storage types and replica counts for the record's stream. The first that the account allows is
/// used.
pub(super) type StorageOptions = [(Storage, i64)];

/// How long confirmed ownership stays valid. A later run needs at least this long before it opens
/// or rolls back, because it asks this run to stop and then waits.
const CONFIRMATION_TTL: Duration = Duration::from_secs(5);
const TAKEN_OVER: &str = "a later run owns the cut-over now";

/// If this run has no stream selection, adopts that of earlier runs.
pub(super) async fn inherit_selection(
    new: &Side,
    selection: &mut Selection,
    report: &Report,
) -> Result<()> {
    let record = retry_with_warning(report, "waiting", async || read(new).await).await?;
    let cut_overs = record.cut_overs.iter().map(|cut_over| &cut_over.selection);
    let selections = cut_overs.clone().chain(&record.followed);
    let requested = selection.clone();
    let drops_placement = selections
        .filter(|earlier| earlier.overlaps(&requested))
        .any(|earlier| earlier.drops_placement);

    let earlier: Vec<&Selection> = if record.cut_overs.is_empty() {
        record.followed.iter().collect()
    } else {
        cut_overs.collect()
    };
    if requested.selects_all()
        && let Some((first, others)) = earlier.split_first()
    {
        *selection = (*first).clone();
        for other in others {
            *selection = selection.union(other);
        }
    }
    selection.drops_placement = requested.drops_placement || drops_placement;

    if *selection != requested {
        let text = format!(
            "This run has {}, as selected by an earlier run",
            selection.to_flags()
        );
        report.emit("note", text, json!({}));
    }
    Ok(())
}

/// Stores a following run's selection, replacing the earlier selections that overlap it.
pub(super) async fn save_selection(migration: &Migration) -> Result<()> {
    let selection = &migration.selection;
    let is_default = *selection == Selection::default();
    let remember = |record: &mut MigrationRecord| {
        record
            .followed
            .retain(|earlier| !earlier.overlaps(selection));
        if !is_default {
            record.followed.push(selection.clone());
        }
        Ok(())
    };
    retry(async || update(migration, &[], remember).await).await
}

impl<'a> CutOverLock<'a> {
    /// Acquires the cut-over of `accounts`, even from a stalled run. The new epoch exceeds
    /// `max_fence_epoch`, the highest epoch in any fence. `phase` is `Closing`, or `Undoing` for an
    /// abort.
    pub(super) async fn acquire(
        accounts: &'a [Migration],
        storage_options: impl Fn(&Migration) -> Vec<(Storage, i64)>,
        max_fence_epoch: u64,
        phase: Phase,
    ) -> Result<CutOverLock<'a>> {
        let records = for_accounts(accounts, async |migration| {
            retry(async || read(&migration.sides.new).await).await
        });
        let records = records.await?;
        let epochs = records
            .iter()
            .flat_map(|record| &record.cut_overs)
            .map(|cut_over| cut_over.epoch);
        // The epoch exceeds every known one, and is at least the current time in microseconds.
        let epoch = (epochs.fold(max_fence_epoch, u64::max) + 1).max(wall_nanos() / 1000);

        let decider = accounts[0].report.account().map(str::to_owned);
        let previous_phase = Cell::new(None);
        let first = &accounts[0];
        let take_over = |migration: &Migration, record: &mut MigrationRecord| {
            if phase == Phase::Closing {
                runs::start_cut_over(migration, record)?;
            }
            let mut phase = phase;
            for other in &record.cut_overs {
                if !other.selection.overlaps(&migration.selection) {
                    continue;
                }
                other.check_takeover(epoch, phase, &decider)?;
                if std::ptr::eq(migration, first) && other.epoch != epoch && phase != Phase::Opening
                {
                    previous_phase.set(Some(other.phase));
                }
                // A decision to open is irreversible, so this cut-over inherits it.
                if other.phase == Phase::Opening {
                    phase = Phase::Opening;
                }
            }

            record
                .cut_overs
                .retain(|other| !other.selection.overlaps(&migration.selection));
            record.cut_overs.push(CutOver {
                epoch,
                phase,
                selection: migration.selection.clone(),
                decider: decider.clone(),
            });
            Ok(())
        };

        // Check first that all accounts can be acquired.
        for (migration, mut record) in accounts.iter().zip(records) {
            take_over(migration, &mut record)
                .map_err(|failure| migration.report.with_account(failure))?;
        }

        // Write the deciding record first.
        for group in [&accounts[..1], &accounts[1..]] {
            let futures = for_accounts(group, async |migration| {
                let storage_options = storage_options(migration);
                let write = async || {
                    update(migration, &storage_options, |record| {
                        take_over(migration, record)
                    })
                    .await
                };
                retry_with_warning(&migration.report, "waiting", write).await
            });
            futures.await?;
        }

        Ok(CutOverLock {
            accounts,
            epoch,
            previous_phase: previous_phase.get(),
            confirmed_at: Cell::new(Instant::now()),
            is_lost: Cell::new(false),
        })
    }

    /// Whether the last confirmation is so old that a later run may have taken over.
    pub(super) fn is_stale(&self) -> bool {
        self.confirmed_at.get().elapsed() > CONFIRMATION_TTL
    }

    /// Whether [`CutOverLock::decide_to_roll_back`] found that an abort had ended the cut-over.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.get()
    }

    /// Confirms ownership. Fails if a later run has taken over.
    pub(super) async fn confirm(&self) -> Result<()> {
        let read_at = Instant::now();
        let record = read(&self.accounts[0].sides.new).await?;
        if !record
            .cut_overs
            .iter()
            .any(|cut_over| cut_over.epoch == self.epoch)
        {
            return Err(Failure::permanent(TAKEN_OVER));
        }
        self.confirmed_at.set(read_at);
        Ok(())
    }

    /// The commit point: afterwards, the cut-over can only be completed.
    pub(super) async fn decide_to_open(&self) -> Result<()> {
        let decide = |record: &mut MigrationRecord| match self.find_own(record) {
            Some(cut_over) if cut_over.phase != Phase::Undoing => {
                cut_over.phase = Phase::Opening;
                Ok(())
            }
            _ => Err(Failure::permanent(TAKEN_OVER)),
        };
        update(&self.accounts[0], &[], decide).await
    }

    /// Decides to roll back. If a cut-over, this run's or another's, forbids that, returns its
    /// phase.
    pub(super) async fn decide_to_roll_back(&self) -> Result<Option<Phase>> {
        let first = &self.accounts[0];
        let decide = |record: &mut MigrationRecord| {
            let mut cut_overs = record.cut_overs.iter_mut();
            let Some(cut_over) = cut_overs.find(|other| other.selection.overlaps(&first.selection))
            else {
                // An abort has ended the cut-over, and this run may have set fences since.
                self.is_lost.set(true);
                return Ok(None);
            };
            if cut_over.epoch != self.epoch || cut_over.phase == Phase::Opening {
                return Ok(Some(cut_over.phase));
            }

            self.is_lost.set(false);
            cut_over.phase = Phase::Undoing;
            Ok(None)
        };
        update(first, &[], decide).await
    }

    /// Records that all copies are open.
    pub(super) async fn record_open(&self) -> Result<()> {
        self.update_all(|migration, record| {
            runs::mark_ended(migration, record);
            if let Some(cut_over) = self.find_own(record) {
                cut_over.phase = Phase::Open;
            }
        })
        .await
    }

    /// Removes the cut-over from the records. With `is_finished`, also ends the following of its
    /// streams.
    pub(super) async fn end(&self, is_finished: bool) -> Result<()> {
        if is_finished {
            for_accounts(self.accounts, runs::finish).await?;
        }
        self.update_all(|migration, record| {
            record
                .cut_overs
                .retain(|cut_over| cut_over.epoch != self.epoch);
            record
                .followed
                .retain(|followed| !is_finished || !migration.selection.covers(followed));
        })
        .await
    }

    /// Applies `step` to every account's record, the deciding record last.
    async fn update_all(&self, step: impl Fn(&Migration, &mut MigrationRecord)) -> Result<()> {
        for group in [&self.accounts[1..], &self.accounts[..1]] {
            let futures = for_accounts(group, async |migration| {
                let step = |record: &mut MigrationRecord| {
                    step(migration, record);
                    Ok(())
                };
                retry(async || update(migration, &[], step).await).await
            });
            futures.await?;
        }
        Ok(())
    }

    fn find_own<'r>(&self, record: &'r mut MigrationRecord) -> Option<&'r mut CutOver> {
        record
            .cut_overs
            .iter_mut()
            .find(|cut_over| cut_over.epoch == self.epoch)
    }
}

impl CutOver {
    fn check_takeover(&self, epoch: u64, phase: Phase, decider: &Option<String>) -> Result<()> {
        if self.epoch > epoch {
            return Err(Failure::permanent(TAKEN_OVER));
        }
        if self.phase == Phase::Opening && phase == Phase::Undoing {
            return Err(Failure::blocker(format!(
                "the cut-over has begun to open the new side. Finish it with --cut-over. To \
                 discard everything on the new side, delete its streams there, and {RECORD_NAME} \
                 too"
            )));
        }
        if self.decider == *decider || self.phase == Phase::Open {
            return Ok(());
        }

        Err(match &self.decider {
            Some(first) => Failure::blocker(format!(
                "a cut-over of several accounts is unfinished. Give --accounts with its file, in \
                 which {first} is the first by name"
            )),
            None => Failure::blocker(
                "a cut-over of this account alone is unfinished. Finish it without --accounts",
            ),
        })
    }
}

pub(super) async fn read(new: &Side) -> Result<MigrationRecord> {
    Ok(read_with_sequence(new).await?.0)
}

/// Reads the record and its sequence, which is 0 if there is no record.
async fn read_with_sequence(new: &Side) -> Result<(MigrationRecord, u64)> {
    let Some(message) = last_message(new, RECORD_NAME).await? else {
        return Ok(Default::default());
    };
    let invalid = |_| {
        Failure::permanent(format!(
            "the new side's stream {RECORD_NAME} is not a migration record"
        ))
    };
    let record = serde_json::from_slice(&message.data).map_err(invalid)?;
    Ok((record, message.seq))
}

pub(super) async fn last_message(new: &Side, subject: &str) -> Result<Option<StoredMessage>> {
    let body = json!({ "last_by_subj": subject });
    let last = new.get_message(RECORD_NAME, &body).await;
    Ok(none_if_not_found(last, &STREAM_NOT_FOUND)?.flatten())
}

/// Applies `step` to the record with compare-and-set. A conflict with another run is a transient
/// failure, so `step` must be idempotent. If the record ends up empty, its stream is deleted.
pub(super) async fn update<T>(
    migration: &Migration,
    storage_options: &StorageOptions,
    step: impl Fn(&mut MigrationRecord) -> Result<T>,
) -> Result<T> {
    update_with(migration, storage_options, |record| {
        Ok((step(record)?, Vec::new()))
    })
    .await
}

/// A message in the record's stream. It replaces the previous message with the same subject.
pub(super) struct RecordMessage {
    pub(super) subject: String,
    pub(super) payload: String,
}

/// Like [`update`], but `step` also returns further messages to write before the record.
pub(super) async fn update_with<T>(
    migration: &Migration,
    storage_options: &StorageOptions,
    step: impl Fn(&mut MigrationRecord) -> Result<(T, Vec<RecordMessage>)>,
) -> Result<T> {
    // Concurrent sessions of this run would end each other.
    let _turn = migration.run.record_lock.lock().await;
    let new = &migration.sides.new;
    let started = none_if_not_found(Session::start(new, RECORD_NAME).await, &STREAM_NOT_FOUND)?;
    let mut session = match started {
        Some(session) => session,
        None if storage_options.is_empty() => return Ok(step(&mut MigrationRecord::default())?.0),
        None => {
            create(new, storage_options).await?;
            let started =
                none_if_not_found(Session::start(new, RECORD_NAME).await, &STREAM_NOT_FOUND)?;
            started.ok_or_else(|| Failure::transient("another run has deleted the record"))?
        }
    };

    let (mut record, previous_sequence) = read_with_sequence(new).await?;
    let (result, messages) = step(&mut record)?;
    let mut sequence = session.state.last_seq;
    let mut write = |subject: &str, payload: &str, replaces: bool| {
        sequence += 1;
        let message = NewMessage {
            subject: Subject::new(subject.as_bytes())
                .expect("record subjects are built from stream names, which are valid tokens"),
            headers: b"",
            payload: payload.as_bytes(),
            time: wall_nanos(),
        };
        session.write(&if replaces {
            FillRecord::Replacement(sequence, message)
        } else {
            FillRecord::Change(Change::Append(sequence, message))
        });
    };

    for entry in &messages {
        write(&entry.subject, &entry.payload, true);
    }
    // Remove the previous record only after the new one is stored, in case storage is full.
    write(RECORD_NAME, &json!(record).to_string(), false);
    let removal = Change::Remove(previous_sequence, previous_sequence);
    session.write(&FillRecord::Change(removal));
    // This fails if another session has ended this one.
    session.finish().await?;

    if record == MigrationRecord::default() {
        new.delete_stream(RECORD_NAME).await?;
    }
    Ok(result)
}

async fn create(new: &Side, storage_options: &StorageOptions) -> Result<()> {
    let mut result = Ok(());
    // A `max_bytes` limit reserves storage that the copies may need, but an account can require
    // one. The server does not apply it to a stream that is being filled.
    // For each option, try without `max_bytes` (-1) first, and then with the smallest limit.
    let attempts = storage_options
        .iter()
        .flat_map(|kind| [(kind, -1), (kind, 1)]);
    for ((storage, replicas), max_bytes) in attempts {
        let mut config = internal_config(RECORD_NAME, *storage, *replicas);
        config.max_bytes = max_bytes;
        result = new
            .execute(&format!("STREAM.CREATE.{RECORD_NAME}"), &json!(config))
            .await;
        if !result.as_ref().is_err_and(|failure| !failure.is_transient) {
            break;
        }
    }
    result.map_err(|failure| {
        failure.context(format_args!(
            "the migration record needs the stream {RECORD_NAME}"
        ))
    })
}
