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
use crate::copy::{Session, own_config};
use crate::failure::{Failure, Result, unless_absent};
use crate::report::Report;
use crate::tasks::{persist, retry_with_warning, wall_nanos};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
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
pub(super) struct Record {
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
    pub(super) earlier: Option<Phase>,
    confirmed_at: Cell<Instant>,
    is_lost: Cell<bool>,
}

/// Storage types and replica counts for the record's stream. The first that the account allows is
/// used.
pub(super) type Kinds = [(Storage, i64)];

/// How long confirmed ownership stays valid. A later run needs at least this long before it opens
/// or rolls back, because it asks this run to stop and then waits.
const CONFIRMED_FOR: Duration = Duration::from_secs(5);
const TAKEN_OVER: &str = "a later run owns the cut-over now";

/// If this run has no stream selection, adopts that of earlier runs.
pub(super) async fn recall(new: &Side, selection: &mut Selection, report: &Report) -> Result<()> {
    let record = retry_with_warning(report, "waiting", async || read(new).await).await?;
    let cut_overs = record.cut_overs.iter().map(|it| &it.selection);
    let all = cut_overs.clone().chain(&record.followed);
    let given = selection.clone();
    let is_dropped = all
        .filter(|it| it.overlaps(&given))
        .any(|it| it.drops_placement);
    let earlier: Vec<&Selection> = if record.cut_overs.is_empty() {
        record.followed.iter().collect()
    } else {
        cut_overs.collect()
    };
    if given.has_all()
        && let Some((first, others)) = earlier.split_first()
    {
        *selection = others.iter().fold((*first).clone(), |all, it| all.join(it));
    }
    selection.drops_placement = given.drops_placement || is_dropped;
    if *selection != given {
        let text = format!(
            "This run has {}, as selected by an earlier run",
            selection.flags()
        );
        report.tell("note", text, json!({}));
    }
    Ok(())
}

/// Stores a following run's selection, replacing the earlier selections that overlap it.
pub(super) async fn remember(own: &Migration) -> Result<()> {
    let selection = &own.selection;
    let is_usual = *selection == Selection::default();
    let remember = |record: &mut Record| {
        record.followed.retain(|it| !it.overlaps(selection));
        record
            .followed
            .extend((!is_usual).then(|| selection.clone()));
        Ok(())
    };
    persist(async || change(own, &[], remember).await).await
}

impl<'a> CutOverLock<'a> {
    /// Acquires the cut-over of `accounts`, even from a stalled run. The new epoch exceeds
    /// `max_fence_epoch`, the highest epoch in any fence. `phase` is `Closing`, or `Undoing` for an
    /// abort.
    pub(super) async fn take(
        accounts: &'a [Migration],
        kinds: impl Fn(&Migration) -> Vec<(Storage, i64)>,
        fenced: u64,
        phase: Phase,
    ) -> Result<CutOverLock<'a>> {
        let records = for_accounts(accounts, async |own| {
            persist(async || read(&own.sides.new).await).await
        });
        let records = records.await?;
        let epochs = records
            .iter()
            .flat_map(|it| &it.cut_overs)
            .map(|it| it.epoch);
        // The epoch exceeds every known one, and is at least the current time in microseconds.
        let epoch = (epochs.fold(fenced, u64::max) + 1).max(wall_nanos() / 1000);
        let decider = accounts[0].report.account().map(str::to_owned);
        let earlier = Cell::new(None);
        let first = &accounts[0];
        let take = |own: &Migration, record: &mut Record| {
            if phase == Phase::Closing {
                runs::begin_cut_over(own, record)?;
            }
            let mut phase = phase;
            for other in record
                .cut_overs
                .iter()
                .filter(|it| it.selection.overlaps(&own.selection))
            {
                other.check_taker(epoch, phase, &decider)?;
                if std::ptr::eq(own, first) && other.epoch != epoch && phase != Phase::Opening {
                    earlier.set(Some(other.phase));
                }
                phase = if other.phase == Phase::Opening {
                    other.phase
                } else {
                    phase
                };
            }
            record
                .cut_overs
                .retain(|it| !it.selection.overlaps(&own.selection));
            record.cut_overs.push(CutOver {
                epoch,
                phase,
                selection: own.selection.clone(),
                decider: decider.clone(),
            });
            Ok(())
        };
        // Check first that all accounts can be acquired.
        for (own, mut record) in accounts.iter().zip(records) {
            take(own, &mut record).map_err(|it| own.report.placed(it))?;
        }
        // Write the deciding record first.
        for group in [&accounts[..1], &accounts[1..]] {
            let each = for_accounts(group, async |own| {
                let kinds = kinds(own);
                let write = async || change(own, &kinds, |record| take(own, record)).await;
                retry_with_warning(&own.report, "waiting", write).await
            });
            each.await?;
        }
        Ok(CutOverLock {
            accounts,
            epoch,
            earlier: earlier.get(),
            confirmed_at: Cell::new(Instant::now()),
            is_lost: Cell::new(false),
        })
    }

    /// Whether the last confirmation is so old that a later run may have taken over.
    pub(super) fn is_old(&self) -> bool {
        self.confirmed_at.get().elapsed() > CONFIRMED_FOR
    }

    /// Whether [`CutOverLock::decide_to_undo`] found that an abort had ended the cut-over.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.get()
    }

    /// Confirms ownership. Fails if a later run has taken over.
    pub(super) async fn confirm(&self) -> Result<()> {
        let asked_at = Instant::now();
        let record = read(&self.accounts[0].sides.new).await?;
        if record.cut_overs.iter().any(|it| it.epoch == self.epoch) {
            self.confirmed_at.set(asked_at)
        } else {
            return Err(Failure::permanent(TAKEN_OVER));
        }
        Ok(())
    }

    /// The commit point: afterwards, the cut-over can only be completed.
    pub(super) async fn decide_to_open(&self) -> Result<()> {
        let decide = |record: &mut Record| {
            let own = self.own_in(record).filter(|it| it.phase != Phase::Undoing);
            own.ok_or_else(|| Failure::permanent(TAKEN_OVER))?.phase = Phase::Opening;
            Ok(())
        };
        change(&self.accounts[0], &[], decide).await
    }

    /// Decides to roll back. If a cut-over, this run's or another's, forbids that, returns its
    /// phase.
    pub(super) async fn decide_to_undo(&self) -> Result<Option<Phase>> {
        let first = &self.accounts[0];
        let decide = |record: &mut Record| {
            let mut all = record.cut_overs.iter_mut();
            // If the record has no such cut-over, an abort has ended it, and this run may have set
            // fences since.
            Ok(
                match all.find(|it| it.selection.overlaps(&first.selection)) {
                    Some(own) if own.epoch != self.epoch || own.phase == Phase::Opening => {
                        Some(own.phase)
                    }
                    own => {
                        self.is_lost.set(own.is_none());
                        own.into_iter().for_each(|it| it.phase = Phase::Undoing);
                        None
                    }
                },
            )
        };
        change(first, &[], decide).await
    }

    /// Records that all copies are open.
    pub(super) async fn note_open(&self) -> Result<()> {
        self.change_all(|own, record| {
            runs::note_end(own, record);
            self.own_in(record)
                .into_iter()
                .for_each(|it| it.phase = Phase::Open);
        })
        .await
    }

    /// Removes the cut-over from the records. With `is_finished`, also ends the following of its
    /// streams.
    pub(super) async fn end(&self, is_over: bool) -> Result<()> {
        if is_over {
            for_accounts(self.accounts, runs::finish).await?;
        }
        self.change_all(|own, record| {
            record.cut_overs.retain(|it| it.epoch != self.epoch);
            record
                .followed
                .retain(|it| !is_over || !own.selection.covers(it));
        })
        .await
    }

    /// Applies `step` to every account's record, the deciding record last.
    async fn change_all(&self, step: impl Fn(&Migration, &mut Record)) -> Result<()> {
        for group in [&self.accounts[1..], &self.accounts[..1]] {
            let each = for_accounts(group, async |own| {
                let step = |record: &mut Record| {
                    step(own, record);
                    Ok(())
                };
                persist(async || change(own, &[], step).await).await
            });
            each.await?;
        }
        Ok(())
    }

    fn own_in<'r>(&self, record: &'r mut Record) -> Option<&'r mut CutOver> {
        record
            .cut_overs
            .iter_mut()
            .find(|it| it.epoch == self.epoch)
    }
}

impl CutOver {
    fn check_taker(&self, epoch: u64, phase: Phase, decider: &Option<String>) -> Result<()> {
        let text = match &self.decider {
            _ if self.epoch > epoch => return Err(Failure::permanent(TAKEN_OVER)),
            _ if self.phase == Phase::Opening && phase == Phase::Undoing => format!(
                "the cut-over has begun to open the new side. Finish it with --cut-over. To \
                 discard everything on the new side, delete its streams there, and {RECORD_NAME} \
                 too"
            ),
            own if own == decider || self.phase == Phase::Open => return Ok(()),
            Some(first) => format!(
                "a cut-over of several accounts is unfinished. Give --accounts with its file, in \
                 which {first} is the first by name"
            ),
            None => "a cut-over of this account alone is unfinished. Finish it without --accounts"
                .to_owned(),
        };
        Err(Failure::obstacle(text))
    }
}

pub(super) async fn read(new: &Side) -> Result<Record> {
    Ok(read_with_sequence(new).await?.0)
}

/// Reads the record and its sequence, which is 0 if there is no record.
async fn read_with_sequence(new: &Side) -> Result<(Record, u64)> {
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
    let last = new.message_by(RECORD_NAME, &body).await;
    Ok(unless_absent(last, &STREAM_NOT_FOUND)?.flatten())
}

/// Applies `step` to the record with compare-and-set. A conflict with another run is a transient
/// failure, so `step` must be idempotent. If the record ends up empty, its stream is deleted.
pub(super) async fn change<T>(
    own: &Migration,
    kinds: &Kinds,
    step: impl Fn(&mut Record) -> Result<T>,
) -> Result<T> {
    change_with(own, kinds, |record| Ok((step(record)?, Vec::new()))).await
}

/// A message in the record's stream. It replaces the previous message with the same subject.
pub(super) struct RecordMessage {
    pub(super) subject: String,
    pub(super) payload: String,
}

/// Like [`change`], but `step` also returns further messages to write before the record.
pub(super) async fn change_with<T>(
    own: &Migration,
    kinds: &Kinds,
    step: impl Fn(&mut Record) -> Result<(T, Vec<RecordMessage>)>,
) -> Result<T> {
    // Concurrent sessions of this run would end each other.
    let _turn = own.run.record_turn.lock().await;
    let new = &own.sides.new;
    let begun = unless_absent(Session::begin(new, RECORD_NAME).await, &STREAM_NOT_FOUND)?;
    let mut session = match begun {
        Some(session) => session,
        None if kinds.is_empty() => return Ok(step(&mut Record::default())?.0),
        None => {
            create(new, kinds).await?;
            let begun = unless_absent(Session::begin(new, RECORD_NAME).await, &STREAM_NOT_FOUND)?;
            begun.ok_or_else(|| Failure::transient("another run has deleted the record"))?
        }
    };
    let (mut record, previous) = read_with_sequence(new).await?;
    let (result, entries) = step(&mut record)?;
    let mut sequence = session.state.last_seq;
    let mut write = |subject: &str, payload: &str, replaces: bool| {
        sequence += 1;
        let message = NewMessage {
            subject: Subject::new(subject.as_bytes()).expect("record subjects are built from stream names, which are valid tokens"),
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
    for entry in &entries {
        write(&entry.subject, &entry.payload, true);
    }
    // Remove the previous record only after the new one is stored, in case storage is full.
    write(RECORD_NAME, &json!(record).to_string(), false);
    session.write(&FillRecord::Change(Change::Remove(previous, previous)));
    // This fails if another session has ended this one.
    session.finish().await?;
    if record == Record::default() {
        let deleted = new
            .order(&format!("STREAM.DELETE.{RECORD_NAME}"), &Value::Null)
            .await;
        unless_absent(deleted, &STREAM_NOT_FOUND)?;
    }
    Ok(result)
}

async fn create(new: &Side, kinds: &Kinds) -> Result<()> {
    let mut result = Ok(());
    // A `max_bytes` limit reserves storage that the copies may need, but an account can require
    // one. The server does not apply it to a stream that is being filled.
    // For each option, try without `max_bytes` (-1) first, and then with the smallest limit.
    let attempts = kinds.iter().flat_map(|kind| [(kind, -1), (kind, 1)]);
    for ((storage, replicas), max_bytes) in attempts {
        let mut config = own_config(RECORD_NAME, *storage, *replicas);
        config.max_bytes = max_bytes;
        result = new
            .order(&format!("STREAM.CREATE.{RECORD_NAME}"), &json!(config))
            .await;
        if !result.as_ref().is_err_and(|it| !it.is_passing) {
            break;
        }
    }
    result.map_err(|it| {
        it.at(format_args!(
            "the migration record needs the stream {RECORD_NAME}"
        ))
    })
}
