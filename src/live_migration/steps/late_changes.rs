//! Handles the streams and consumers that applications create or delete during the cut-over.
//!
//! Some applications do that constantly, so waiting for a quiet moment would never end. The
//! cut-over therefore handles such changes only once. A later change is equivalent to one just
//! after the new side has opened, and the `watch` step reports it.

use super::closing::{Closer, ClosingStream};
use super::flows::Flows;
use super::for_accounts;
use super::migration::{Interruption, Migration};
use super::record::CutOverLock;
use super::survey::{StreamStatus, Survey, is_mqtt_stream, stream_status};
use crate::client::StreamInfo;
use crate::copy::{StreamCopy, configs};
use crate::failure::{Failure, Result};
use crate::report::Report;
use crate::tasks::{retry, try_all};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of a new stream that is copied while the other streams are fenced (closed to
/// publishers).
pub(super) const LATE_BYTES_MAX: u64 = 4 << 20;

pub(super) struct LateChanges<'a, 's> {
    pub(super) accounts: &'a [Migration],
    pub(super) surveys: &'s [Survey],
    pub(super) lock: &'s CutOverLock<'a>,
    pub(super) report: &'s Report,
    pub(super) interruption: &'s Interruption,
}

impl<'a> LateChanges<'a, '_> {
    /// Closes the new streams and adds them to `streams`, and marks the deleted ones. Fails if a
    /// fence was removed.
    pub(super) async fn apply(&self, streams: &mut Vec<ClosingStream<'a>>) -> Result<()> {
        self.check_fences(streams).await?;

        let old_len = streams.len();
        let new = self.find_new(streams).await?;
        streams.extend(new);
        let flows = Flows::find(&mut streams[old_len..]).await;
        self.closer(&mut streams[old_len..])
            .close_late(&flows)
            .await?;

        let (deleted, remaining): (Vec<_>, Vec<_>) =
            streams.iter().partition(|stream| stream.is_deleted);
        let futures = deleted.iter().map(async |stream| {
            let name = stream.copy.name();
            // Keep the copy if a new stream of the same name has taken it over.
            let is_taken_over = remaining.iter().any(|other| {
                std::ptr::eq(other.migration, stream.migration) && other.copy.name() == name
            });
            if !is_taken_over {
                retry(async || stream.migration.sides.delete_copy(name).await).await?;
                let text = "was deleted during the cut-over, so its copy is deleted";
                stream.migration.report.emit_for_stream("note", name, text);
            }
            Ok(())
        });
        try_all(futures).await.map(drop)
    }

    fn closer<'s>(&'s self, streams: &'s mut [ClosingStream<'a>]) -> Closer<'a, 's> {
        Closer {
            streams,
            lock: self.lock,
            report: self.report,
            interruption: self.interruption,
        }
    }

    /// Checks that the fences still hold, and migrates a stream's consumers again if they have
    /// changed.
    async fn check_fences(&self, streams: &mut [ClosingStream<'a>]) -> Result<()> {
        let lists = for_accounts(self.accounts, async |migration| {
            let listed = retry(async || migration.sides.old.streams().await).await?;
            let by_name = listed
                .into_iter()
                .map(|stream| (stream.name().to_owned(), stream));
            Ok(by_name.collect::<BTreeMap<_, _>>())
        });
        let lists = lists.await?;

        let changed = RefCell::new(BTreeSet::new());
        let check = async |stream: &mut ClosingStream<'_>| {
            let account = stream.migration.index_in(self.accounts);
            let name = stream.copy.name().to_owned();
            if have_consumers_changed(stream, lists[account].get(&name)).await? {
                changed.borrow_mut().insert((account, name));
            }
            Ok(())
        };
        self.closer(streams).for_each(None, check).await?;

        let changed = changed.into_inner();
        let has_changed = |stream: &ClosingStream<'_>| {
            changed.contains(&(
                stream.migration.index_in(self.accounts),
                stream.copy.name().to_owned(),
            ))
        };
        let indexes = (0..streams.len()).filter(|index| has_changed(&streams[*index]));
        let indexes: Vec<usize> = indexes.collect();
        self.closer(streams).finish_again(&indexes).await
    }

    async fn find_new(&self, streams: &[ClosingStream<'a>]) -> Result<Vec<ClosingStream<'a>>> {
        let new_streams = for_accounts(self.accounts, async |migration| {
            let closed = streams
                .iter()
                .filter(|stream| std::ptr::eq(stream.migration, migration) && !stream.is_deleted);
            let moved = self.surveys[migration.index_in(self.accounts)].moved.iter();
            let known_names: BTreeSet<&str> =
                (closed.map(|stream| &stream.copy.original).chain(moved))
                    .map(StreamInfo::name)
                    .collect();

            let mut names = retry(async || migration.sides.old.stream_names().await).await?;
            names.retain(|name| {
                migration.selection.selects(name)
                    && !is_mqtt_stream(name)
                    && !known_names.contains(&**name)
            });
            let new = try_all(names.iter().map(|name| admit(migration, name))).await?;
            Ok(new.into_iter().flatten().collect::<Vec<_>>())
        });
        Ok(new_streams.await?.into_iter().flatten().collect())
    }
}

/// Admits a new stream to the cut-over. Returns `None` if it has already been deleted again.
async fn admit<'a>(migration: &'a Migration, name: &str) -> Result<Option<ClosingStream<'a>>> {
    // `true` says that a missing original was deleted, not lost.
    let (status, _) = retry(async || stream_status(migration, name, true).await).await?;
    let reason = match status {
        StreamStatus::Movable(stream) if stream.original.state.bytes <= LATE_BYTES_MAX => {
            migration.acks.borrow_mut().track(name);
            let copy = StreamCopy::new(stream.original);
            return Ok(Some(ClosingStream::new(migration, copy)));
        }
        StreamStatus::Movable(_) => "is too large to copy now. Run that again".to_owned(),
        StreamStatus::Blocked(reason) => format!("cannot move: {reason}"),
        StreamStatus::Moved(_) | StreamStatus::Orphan | StreamStatus::Absent => return Ok(None),
    };
    Err(Failure::blocker(format!("it was created during the cut-over, and {reason}")).context(name))
}

/// Whether the original's durable consumers differ from the migrated ones. Fails if a client has
/// redeclared the stream. `listed` is the stream's entry in a recent list.
async fn have_consumers_changed(
    stream: &ClosingStream<'_>,
    listed: Option<&StreamInfo>,
) -> Result<bool> {
    let old = &stream.migration.sides.old;
    let name = stream.copy.name();
    let current = match listed {
        Some(info) => info.clone(),
        None => old.stream_with(name, &Value::Null).await?,
    };
    if configs::accepts_publishes(&current) {
        let text = "an application has declared it again during the cut-over. Run that again";
        return Err(Failure::blocker(text));
    } else if current.state.consumer_count == stream.moved_consumers.len() {
        return Ok(false);
    }

    let (consumers, unresponsive) = old.responsive_consumers(name).await?;
    let moved = &stream.moved_consumers;
    let has_new = consumers.iter().any(|consumer| {
        consumer.is_migrated()
            && consumer.config.parsed.is_durable()
            && !moved.iter().any(|moved| moved.name == consumer.name)
    });
    let has_lost = moved.iter().any(|moved| {
        !unresponsive.contains(&moved.name)
            && !consumers.iter().any(|consumer| consumer.name == moved.name)
    });
    Ok(has_new || has_lost)
}
