//! Gives the old side its subjects and its consumers back, and deletes the unfinished copies.
//!
//! Invariant: the copies go first, so that no other run can open one of a stream that serves again.

use super::migration::Migration;
use super::old_side::put_back;
use super::takeover::take_over;
use crate::arguments::Choices;
use crate::client::Side;
use crate::copy::configs;
use crate::failure::Result;
use crate::report::{Report, counted};
use crate::tasks::{all, persist};
use serde_json::json;

pub(super) async fn run(own: &Migration) -> Result<bool> {
    let (sides, names) = (&own.sides, chosen(&own.sides.old, &own.choices).await?);
    let pairs = names.iter().map(|name| {
        persist(async move || {
            Ok(sides
                .old
                .stream(name)
                .await?
                .zip(sides.new.stream(name).await?))
        })
    });
    let (mut copies, mut is_too_late) = (Vec::new(), false);
    for (original, copy) in all(pairs).await?.into_iter().flatten() {
        if copy.created != configs::created(&original) {
        } else if copy.config.known.is_filling() {
            copies.push(copy.name().to_owned());
        } else if !configs::takes_publishes(&original) {
            let text = "is open on the new side, and may have new messages there. Finish with \
                        --cut-over, leave it out with --skip, or delete it there to give those up";
            own.report.tell_of("blocked", copy.name(), text);
            is_too_late = true;
        }
    }
    if is_too_late {
        return Ok(false);
    }
    take_over(own, copies.iter().map(String::as_str)).await?;
    all(copies
        .iter()
        .map(|name| persist(async move || sides.delete_copy(name).await)))
    .await?;
    let streams = put_back(&sides.old, names.iter()).await?;
    tell(&own.report, streams, copies.len());
    Ok(true)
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
