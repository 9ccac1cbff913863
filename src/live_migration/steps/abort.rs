//! Gives the old side its subjects and its consumers back, and deletes the unfinished copies.
//!
//! Invariant: the copies go first, so that no other run can open one of a stream that serves again.

use super::migration::Migration;
use super::old_side::put_back;
use super::survey::unfinished_copies;
use super::takeover::take_over;
use crate::arguments::Choices;
use crate::client::Side;
use crate::copy::configs;
use crate::failure::Result;
use crate::report::{Report, counted};
use crate::tasks::{all, persist, persist_aloud};
use serde_json::json;
use std::collections::BTreeSet;

pub(super) async fn run(own: &Migration) -> Result<bool> {
    let names = chosen(&own.sides.old, &own.choices).await?;
    let advice = "the old side is not put back. If the new side is out of reach and has not opened, \
                  leave out --to";
    let deleted = delete_copies(own, &names).await;
    let Some(copies) = deleted.map_err(|it| it.at(advice))? else {
        return Ok(false);
    };
    let streams = put_back(&own.sides.old, names.iter()).await?;
    tell(&own.report, streams, copies);
    Ok(true)
}

/// Returns their number, or `None` if one is open.
async fn delete_copies(own: &Migration, originals: &[String]) -> Result<Option<usize>> {
    let (sides, mut copies, mut is_too_late) = (&own.sides, Vec::new(), false);
    let mut names: BTreeSet<_> = unfinished_copies(own).await?.into_iter().collect();
    names.retain(|name| own.choices.selects(name));
    names.extend(originals.iter().cloned());
    let pairs = names.iter().map(|name| {
        persist_aloud(&own.report, "waiting", async move || {
            Ok((sides.old.stream(name).await?, sides.new.stream(name).await?))
        })
    });
    for (original, copy) in all(pairs).await? {
        let Some(copy) = copy else { continue };
        let (name, is_filling) = (copy.name(), copy.config.known.is_filling());
        match original {
            None if !is_filling => {}
            None if own.choices.streams.contains(name) => copies.push(name.to_owned()),
            // It may have the last of its messages, or come from other servers.
            None => {
                let text = format!(
                    "its unfinished copy stays, because the old side lacks the stream. Delete it \
                     with --abort --stream {name}"
                );
                own.report.tell_of("note", name, text);
            }
            Some(original) if copy.created != configs::created(&original) => {}
            Some(_) if is_filling => copies.push(name.to_owned()),
            Some(original) if configs::takes_publishes(&original) => {}
            Some(_) => {
                let text = "is open on the new side, and may have new messages there. Finish with \
                            --cut-over, leave it out with --skip, or delete it there to give those up";
                own.report.tell_of("blocked", name, text);
                is_too_late = true;
            }
        }
    }
    if is_too_late {
        return Ok(None);
    }
    take_over(own, copies.iter().map(String::as_str)).await?;
    let each = copies.iter().map(|name| {
        persist_aloud(&own.report, "waiting", async move || {
            sides.delete_copy(name).await
        })
    });
    Ok(Some(all(each).await?.len()))
}

/// For a new side that is out of reach. Only the user can know that it has not opened.
pub(super) async fn without_new_side(
    old: &Side,
    choices: &Choices,
    report: &Report,
) -> Result<bool> {
    tell(
        report,
        put_back(old, chosen(old, choices).await?.iter()).await?,
        0,
    );
    Ok(true)
}

async fn chosen(old: &Side, choices: &Choices) -> Result<Vec<String>> {
    let names = persist(async || old.stream_names().await).await?;
    Ok(names
        .into_iter()
        .filter(|name| choices.selects(name))
        .collect())
}

fn tell(report: &Report, streams: usize, copies: usize) {
    let text = format!(
        "Aborted. The old side serves, with {} put back, and {} deleted on the new side",
        counted(streams, "stream"),
        counted(copies, "unfinished stream"),
    );
    report.tell(
        "done",
        text,
        json!({ "put_back": streams, "deleted": copies }),
    );
}
