//! Aborts a migration: restores the old side's subjects and consumers, and deletes the unfinished
//! copies of its streams on the new side.
//!
//! Invariant: the abort is written to the migration's record (its shared state on the new side)
//! first, so that no other run can open the copy of a stream that is serving again.

use super::for_accounts;
use super::migration::Migration;
use super::old_side::{Original, RollbackSummary, put_back};
use super::record::{CutOverLock, Phase};
use super::runs;
use super::survey::unfinished_copies;
use crate::arguments::Selection;
use crate::client::Side;
use crate::copy::configs;
use crate::failure::Result;
use crate::report::{Report, counted};
use crate::tasks::{WIDTH, all, persist, retry_with_warning, run_concurrently};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// What an abort finds in one account.
struct Found {
    /// The selected streams of the old side.
    originals: Vec<String>,
    /// The unfinished copies.
    copies: Vec<String>,
    /// The highest epoch (cut-over attempt number) of any fence. A fence closes an old stream to
    /// publishers.
    fenced: u64,
}

const ADVICE: &str = "the old side was not restored. If the new side is unreachable and has not \
                      opened, leave out --to";

pub(super) async fn run(accounts: &[Migration], report: &Report) -> Result<bool> {
    let find_all = async || -> Result<Option<Vec<Found>>> {
        let found = for_accounts(accounts, find).await;
        Ok(found.map_err(|it| it.at(ADVICE))?.into_iter().collect())
    };
    let Some(found) = find_all().await? else {
        return Ok(false);
    };
    for_accounts(accounts, async |own| runs::claim(own, &[], &[]).await).await?;
    let fenced = found.iter().map(|it| it.fenced).max().unwrap_or(0);
    // Do not create a record if there is none, because then no cut-over is in progress.
    let hold = CutOverLock::take(accounts, |_| Vec::new(), fenced, Phase::Undoing).await?;
    // A cut-over may have opened the copies before this run acquired the record.
    let Some(found) = find_all().await? else {
        hold.end(false).await?;
        return Ok(false);
    };
    let pairs = || accounts.iter().zip(&found);
    let copies = pairs().flat_map(|(own, it)| it.copies.iter().map(move |name| (own, name)));
    let each = copies.map(|(own, name)| {
        retry_with_warning(&own.report, "waiting", async move || {
            own.sides.delete_copy(name).await
        })
    });
    let copies = all(each).await.map_err(|it| it.at(ADVICE))?.len();
    let sides = pairs().map(|(own, it)| (&own.sides.old, it.originals.clone(), &own.report));
    let put_back = restore_accounts(sides.collect(), hold.epoch).await;
    if put_back.left == 0 {
        hold.end(true).await?;
    }
    Ok(tell(report, put_back, copies))
}

/// Finds the streams to restore and the copies to delete. Returns `None` if a copy is already open.
async fn find(own: &Migration) -> Result<Option<Found>> {
    let originals = chosen(&own.sides.old, &own.selection).await?;
    let mut fenced = 0;
    let sides = &own.sides;
    let mut copies = Vec::new();
    let mut is_too_late = false;
    let mut names: BTreeSet<_> = unfinished_copies(own).await?.into_iter().collect();
    names.retain(|name| own.selection.selects(name));
    names.extend(originals.iter().cloned());
    let pairs = names.iter().map(|name| {
        retry_with_warning(&own.report, "waiting", async move || {
            Ok((sides.old.stream(name).await?, sides.new.stream(name).await?))
        })
    });
    for (original, copy) in all(pairs).await? {
        fenced = fenced.max(
            original
                .as_ref()
                .and_then(configs::fence_of)
                .map_or(0, |it| it.epoch),
        );
        let Some(copy) = copy else { continue };
        let name = copy.name();
        let is_filling = copy.config.known.is_filling();
        match original {
            None if !is_filling => {}
            None if own.selection.streams.contains(name) => copies.push(name.to_owned()),
            // The copy may hold the only remaining messages, or come from different servers.
            None => {
                let text = format!(
                    "its unfinished copy stays, because the old side lacks the stream. Delete it \
                     with --abort --stream {name}"
                );
                own.report.emit_for_stream("note", name, text);
            }
            Some(original) if copy.created != configs::created(&original) => {}
            Some(_) if is_filling => copies.push(name.to_owned()),
            Some(_) => {
                let text = "is open on the new side, and may have new messages there. Finish with \
                            --cut-over, leave it out with --skip, or delete it there to give those up";
                own.report.emit_for_stream("blocked", name, text);
                is_too_late = true;
            }
        }
    }
    let found = Found {
        originals,
        copies,
        fenced,
    };
    Ok((!is_too_late).then_some(found))
}

/// Aborts without the new side, which is unreachable. Only the user can know that no copy has been
/// opened there.
pub(super) async fn without_new_side<'a>(
    accounts: impl Iterator<Item = (&'a Side, &'a Selection, &'a Report)>,
    report: &Report,
) -> Result<bool> {
    let each = accounts.map(async |(old, selection, report)| {
        let names = chosen(old, selection)
            .await
            .map_err(|it| report.placed(it))?;
        Ok((old, names, report))
    });
    let put_back = restore_accounts(all(each).await?, u64::MAX).await;
    Ok(tell(report, put_back, 0))
}

/// Restores the selected streams. Also reports unselected ones that an unfinished cut-over fenced.
async fn restore_accounts(
    accounts: Vec<(&Side, Vec<String>, &Report)>,
    epoch: u64,
) -> RollbackSummary {
    let each = accounts.iter().map(async |(old, names, report)| {
        // The rollback continues without the streams that do not respond.
        let listed = old.streams().await.unwrap_or_default();
        let mut unchosen: BTreeMap<_, _> = listed.iter().map(|it| (it.name(), it)).collect();
        let originals = names.iter().map(|name| Original {
            old,
            name,
            turn: unchosen.remove(name.as_str()).map_or(0, configs::turn_of),
            may_be_gone: false,
            report,
        });
        let originals: Vec<_> = originals.collect();
        for (name, stream) in unchosen {
            if configs::fence_of(stream).is_some_and(|it| it.last_seq.is_none()) {
                report.emit_for_stream(
                    "note",
                    name,
                    "stays fenced, because this run did not select it",
                );
            }
        }
        originals
    });
    let originals = run_concurrently(WIDTH, each).await.into_iter().flatten();
    put_back(originals.collect(), epoch).await
}

async fn chosen(old: &Side, selection: &Selection) -> Result<Vec<String>> {
    let names = persist(async || old.stream_names().await).await?;
    Ok(names
        .into_iter()
        .filter(|name| selection.selects(name))
        .collect())
}

/// Reports the result. Returns whether all streams were restored.
fn tell(report: &Report, put_back: RollbackSummary, copies: usize) -> bool {
    let state = match put_back.left {
        0 => "Aborted. The old side is active".to_owned(),
        left => format!(
            "Run --abort again for {} named above. The others are active on the old side",
            counted(left, "stream")
        ),
    };
    let text = format!(
        "{state}, with {} restored, and {} deleted on the new side",
        counted(put_back.streams, "stream"),
        counted(copies, "unfinished stream"),
    );
    let fields = json!({ "put_back": put_back.streams, "deleted": copies, "left": put_back.left });
    report.tell("done", text, fields);
    put_back.left == 0
}
