//! Aborts a migration: restores the old side's subjects and consumers, and deletes the unfinished
//! copies of its streams on the new side.
//!
//! Invariant: the abort is written to the migration's record (its shared state on the new side)
//! first, so that no other run can open the copy of a stream that is serving again.

use super::for_accounts;
use super::migration::Migration;
use super::old_side::{Original, RollbackSummary, restore_streams};
use super::record::{CutOverLock, Phase};
use super::runs;
use super::survey::unfinished_copies;
use crate::arguments::Selection;
use crate::client::Side;
use crate::copy::configs;
use crate::failure::Result;
use crate::report::{Report, pluralize};
use crate::tasks::{DEFAULT_CONCURRENCY, retry, retry_with_warning, run_concurrently, try_all};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// What an abort finds in one account.
struct AbortTargets {
    /// The selected streams of the old side.
    originals: Vec<String>,
    /// The unfinished copies.
    copies: Vec<String>,
    /// The highest epoch (cut-over attempt number) of any fence. A fence closes an old stream to
    /// publishers.
    max_epoch: u64,
}

const UNREACHABLE_ADVICE: &str = "the old side was not restored. If the new side is unreachable and has not \
                      opened, leave out --to";

pub(super) async fn run(accounts: &[Migration], report: &Report) -> Result<bool> {
    let find_all = async || -> Result<Option<Vec<AbortTargets>>> {
        let targets = for_accounts(accounts, find_targets).await;
        Ok(targets
            .map_err(|failure| failure.context(UNREACHABLE_ADVICE))?
            .into_iter()
            .collect())
    };
    let Some(targets) = find_all().await? else {
        return Ok(false);
    };

    for_accounts(accounts, async |migration| {
        runs::claim(migration, &[], &[]).await
    })
    .await?;
    let max_epoch = targets
        .iter()
        .map(|targets| targets.max_epoch)
        .max()
        .unwrap_or(0);
    // Do not create a record if there is none, because then no cut-over is in progress.
    let lock = CutOverLock::acquire(accounts, |_| Vec::new(), max_epoch, Phase::Undoing).await?;

    // A cut-over may have opened the copies before this run acquired the record.
    let Some(targets) = find_all().await? else {
        lock.end(false).await?;
        return Ok(false);
    };

    let copies = accounts
        .iter()
        .zip(&targets)
        .flat_map(|(migration, targets)| targets.copies.iter().map(move |name| (migration, name)));
    let deletions = copies.map(|(migration, name)| {
        retry_with_warning(&migration.report, "waiting", async move || {
            migration.sides.delete_copy(name).await
        })
    });
    let deleted = try_all(deletions)
        .await
        .map_err(|failure| failure.context(UNREACHABLE_ADVICE))?;

    let sides = accounts
        .iter()
        .zip(targets)
        .map(|(migration, targets)| (&migration.sides.old, targets.originals, &migration.report));
    let summary = restore_accounts(sides.collect(), lock.epoch).await;

    if summary.failed == 0 {
        lock.end(true).await?;
    }
    Ok(report_result(report, summary, deleted.len()))
}

/// Finds the streams to restore and the copies to delete. Returns `None` if a copy is already open.
async fn find_targets(migration: &Migration) -> Result<Option<AbortTargets>> {
    let sides = &migration.sides;
    let originals = selected_streams(&sides.old, &migration.selection).await?;
    let mut names: BTreeSet<_> = unfinished_copies(migration).await?.into_iter().collect();
    names.retain(|name| migration.selection.selects(name));
    names.extend(originals.iter().cloned());
    let pairs = names.iter().map(|name| {
        retry_with_warning(&migration.report, "waiting", async move || {
            Ok((sides.old.stream(name).await?, sides.new.stream(name).await?))
        })
    });

    let mut max_epoch = 0;
    let mut copies = Vec::new();
    let mut is_too_late = false;
    for (original, copy) in try_all(pairs).await? {
        if let Some(fence) = original.as_ref().and_then(configs::fence_of) {
            max_epoch = max_epoch.max(fence.epoch);
        }

        let Some(copy) = copy else { continue };
        let name = copy.name();
        let is_filling = copy.config.parsed.is_filling();
        match original {
            None if !is_filling => {}
            None if migration.selection.streams.contains(name) => copies.push(name.to_owned()),
            // The copy may hold the only remaining messages, or come from different servers.
            None => {
                let text = format!(
                    "its unfinished copy stays, because the old side lacks the stream. Delete it \
                     with --abort --stream {name}"
                );
                migration.report.emit_for_stream("note", name, text);
            }
            Some(original) if copy.created != configs::created(&original) => {}
            Some(_) if is_filling => copies.push(name.to_owned()),
            Some(_) => {
                let text = "is open on the new side, and may have new messages there. If the \
                            cut-over is incomplete, finish it with --cut-over. To abort anyway, \
                            exclude this stream with --skip, or delete it on the new side, which \
                            discards those messages";
                migration.report.emit_for_stream("blocked", name, text);
                is_too_late = true;
            }
        }
    }

    let found = AbortTargets {
        originals,
        copies,
        max_epoch,
    };
    Ok((!is_too_late).then_some(found))
}

/// Aborts without the new side, which is unreachable. Only the user can know that no copy has been
/// opened there.
pub(super) async fn run_without_new_side<'a>(
    accounts: impl Iterator<Item = (&'a Side, &'a Selection, &'a Report)>,
    report: &Report,
) -> Result<bool> {
    let futures = accounts.map(async |(old, selection, report)| {
        let names = selected_streams(old, selection)
            .await
            .map_err(|failure| report.with_account(failure))?;
        Ok((old, names, report))
    });
    let summary = restore_accounts(try_all(futures).await?, u64::MAX).await;
    Ok(report_result(report, summary, 0))
}

/// Restores the selected streams. Also reports unselected ones that an unfinished cut-over fenced.
async fn restore_accounts(
    accounts: Vec<(&Side, Vec<String>, &Report)>,
    epoch: u64,
) -> RollbackSummary {
    let futures = accounts.iter().map(async |(old, names, report)| {
        // The rollback continues without the streams that do not respond.
        let listed = old.streams().await.unwrap_or_default();
        let mut unselected: BTreeMap<_, _> = listed
            .iter()
            .map(|stream| (stream.name(), stream))
            .collect();
        let originals = names.iter().map(|name| Original {
            old,
            name,
            unfence_order: unselected
                .remove(name.as_str())
                .map_or(0, configs::unfence_order),
            may_be_gone: false,
            report,
        });
        let originals: Vec<_> = originals.collect();

        for (name, stream) in unselected {
            if configs::fence_of(stream).is_some_and(|fence| fence.last_seq.is_none()) {
                let text = "stays fenced, because this run did not select it";
                report.emit_for_stream("note", name, text);
            }
        }
        originals
    });
    let originals = run_concurrently(DEFAULT_CONCURRENCY, futures)
        .await
        .into_iter()
        .flatten();
    restore_streams(originals.collect(), epoch).await
}

async fn selected_streams(old: &Side, selection: &Selection) -> Result<Vec<String>> {
    let mut names = retry(async || old.stream_names().await).await?;
    names.retain(|name| selection.selects(name));
    Ok(Vec::from_iter(names))
}

/// Reports the result. Returns whether all streams were restored.
fn report_result(report: &Report, summary: RollbackSummary, copies: usize) -> bool {
    let state = match summary.failed {
        0 => "Aborted. The old side is active".to_owned(),
        remaining => format!(
            "Run --abort again for {} named above. The others are active on the old side",
            pluralize(remaining, "stream")
        ),
    };
    let text = format!(
        "{state}, with {} restored, and {} deleted on the new side",
        pluralize(summary.restored, "stream"),
        pluralize(copies, "unfinished stream"),
    );
    let fields = json!({ "put_back": summary.restored, "deleted": copies, "left": summary.failed });
    report.emit("done", text, fields);
    summary.failed == 0
}
