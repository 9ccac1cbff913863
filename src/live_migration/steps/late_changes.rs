//! Handles the streams and consumers that applications create or delete during the cut-over.
//!
//! Some applications do that constantly, so waiting for a quiet moment would never end. So the
//! cut-over handles such changes only once. A later change is equivalent to one just after the new
//! side has opened, and the `watch` step reports it.

use super::closing::{Closer, Closing};
use super::flows::Flows;
use super::for_accounts;
use super::migration::{Interruption, Migration};
use super::record::CutOverLock;
use super::survey::{StreamStatus, Survey, is_of_mqtt, stream_status};
use crate::client::StreamInfo;
use crate::copy::{StreamCopy, configs};
use crate::failure::{Failure, Result};
use crate::report::Report;
use crate::tasks::{all, persist};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of a new stream that is copied while the other streams are fenced (closed to
/// publishers).
pub(super) const LATE_BYTES_MAX: u64 = 4 << 20;

pub(super) struct LateChanges<'a, 's> {
    pub(super) accounts: &'a [Migration],
    pub(super) surveys: &'s [Survey],
    pub(super) hold: &'s CutOverLock<'a>,
    pub(super) report: &'s Report,
    pub(super) interruption: &'s Interruption,
}

impl<'a> LateChanges<'a, '_> {
    /// Closes the new streams and adds them to `streams`, and marks the deleted ones. Fails if a
    /// fence was removed.
    pub(super) async fn take_in(&self, streams: &mut Vec<Closing<'a>>) -> Result<()> {
        self.check_fences(streams).await?;
        let known = streams.len();
        let new = self.find_new(streams).await?;
        streams.extend(new);
        let flows = Flows::find(&mut streams[known..]).await;
        self.closer(&mut streams[known..])
            .close_late(&flows)
            .await?;
        let (deleted, kept): (Vec<_>, Vec<_>) = streams.iter().partition(|it| it.is_deleted);
        let each = deleted.iter().map(async |stream| {
            let name = stream.copy.name();
            // Keep the copy if a new stream of the same name has taken it over.
            if !(kept.iter()).any(|it| std::ptr::eq(it.own, stream.own) && it.copy.name() == name) {
                persist(async || stream.own.sides.delete_copy(name).await).await?;
                let text = "was deleted during the cut-over, so its copy is deleted";
                stream.own.report.emit_for_stream("note", name, text);
            }
            Ok(())
        });
        all(each).await.map(drop)
    }

    fn closer<'s>(&'s self, streams: &'s mut [Closing<'a>]) -> Closer<'a, 's> {
        Closer {
            streams,
            hold: self.hold,
            report: self.report,
            interruption: self.interruption,
        }
    }

    /// Checks that the fences still hold, and migrates a stream's consumers again if they have
    /// changed.
    async fn check_fences(&self, streams: &mut [Closing<'a>]) -> Result<()> {
        let lists = for_accounts(self.accounts, async |own| {
            let listed = persist(async || own.sides.old.streams().await).await?;
            let by_name = listed.into_iter().map(|it| (it.name().to_owned(), it));
            Ok(by_name.collect::<BTreeMap<_, _>>())
        });
        let lists = lists.await?;
        let changed = RefCell::new(BTreeSet::new());
        let check = async |stream: &mut Closing<'_>| {
            let account = self.index_of(stream.own);
            let name = stream.copy.name().to_owned();
            if has_other_consumers(stream, lists[account].get(&name)).await? {
                changed.borrow_mut().insert((account, name));
            }
            Ok(())
        };
        self.closer(streams).for_each(None, check).await?;
        let changed = changed.into_inner();
        let has_changed = |it: &Closing<'_>| {
            changed.contains(&(self.index_of(it.own), it.copy.name().to_owned()))
        };
        let places = (0..streams.len()).filter(|it| has_changed(&streams[*it]));
        let places: Vec<usize> = places.collect();
        self.closer(streams).finish_again(&places).await
    }

    async fn find_new(&self, streams: &[Closing<'a>]) -> Result<Vec<Closing<'a>>> {
        let found = for_accounts(self.accounts, async |own| {
            let closed = streams
                .iter()
                .filter(|it| std::ptr::eq(it.own, own) && !it.is_deleted);
            let moved = self.surveys[self.index_of(own)].moved.iter();
            let known: BTreeSet<&str> = (closed.map(|it| &it.copy.original).chain(moved))
                .map(StreamInfo::name)
                .collect();
            let mut names = persist(async || own.sides.old.stream_names().await).await?;
            names.retain(|it| {
                own.selection.selects(it) && !is_of_mqtt(it) && !known.contains(&**it)
            });
            let new = all(names.iter().map(|name| admit(own, name))).await?;
            Ok(new.into_iter().flatten().collect::<Vec<_>>())
        });
        Ok(found.await?.into_iter().flatten().collect())
    }

    fn index_of(&self, own: &Migration) -> usize {
        let index = self.accounts.iter().position(|it| std::ptr::eq(it, own));
        index.expect("the migration is one of `accounts`")
    }
}

/// Admits a new stream to the cut-over. Returns `None` if it has already been deleted again.
async fn admit<'a>(own: &'a Migration, name: &str) -> Result<Option<Closing<'a>>> {
    // `true` says that a missing original was deleted, not lost.
    let why = match persist(async || stream_status(own, name, true).await)
        .await?
        .0
    {
        StreamStatus::Movable(stream) if stream.original.state.bytes <= LATE_BYTES_MAX => {
            own.acks.borrow_mut().track(name);
            return Ok(Some(Closing::new(own, StreamCopy::new(stream.original))));
        }
        StreamStatus::Movable(_) => "is too large to copy now. Run that again".to_owned(),
        StreamStatus::Blocked(why) => format!("cannot move: {why}"),
        StreamStatus::Moved(_) | StreamStatus::Orphan | StreamStatus::Absent => return Ok(None),
    };
    Err(Failure::obstacle(format!("it was created during the cut-over, and {why}")).at(name))
}

/// Whether the original's durable consumers differ from the migrated ones. Fails if a client has
/// redeclared the stream. `listed` is the stream's entry in a recent list.
async fn has_other_consumers(stream: &Closing<'_>, listed: Option<&StreamInfo>) -> Result<bool> {
    let old = &stream.own.sides.old;
    let name = stream.copy.name();
    let now = match listed {
        Some(info) => info.clone(),
        None => old.stream_with(name, &Value::Null).await?,
    };
    if configs::takes_publishes(&now) {
        let text = "an application has declared it again during the cut-over. Run that again";
        return Err(Failure::obstacle(text));
    } else if now.state.consumer_count == stream.moved.len() {
        return Ok(false);
    }
    let (all, silent) = old.answering_consumers(name).await?;
    let has_moved = |name: &str| stream.moved.iter().any(|it| it.name == name);
    let has_new =
        (all.iter()).any(|it| it.moves() && it.config.known.is_durable() && !has_moved(&it.name));
    let exists = |name: &String| silent.contains(name) || all.iter().any(|it| it.name == *name);
    Ok(has_new || !stream.moved.iter().all(|it| exists(&it.name)))
}
