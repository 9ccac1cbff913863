//! `trunkline archive list`: the streams of a deployment, and the period that each can be restored
//! to.

use super::progress::Progress;
use super::{reader_of, report, shown_time};
use crate::output::show_line;
use std::collections::BTreeMap;
use trunkline_archive::claims::Claim;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::format::names::ManifestKind;
use trunkline_base::cold::SortCold;

pub(super) fn show(deployment: &Deployment) -> Result<bool, String> {
    let (mut reader, numbers, mut rows) =
        (reader_of(deployment)?, deployment.streams()?, Vec::new());
    let mut progress = Progress::new("streams", Some(numbers.len() as u64));
    for number in numbers {
        progress.add(0);
        let manifests = deployment.manifests(number)?;
        let ends = manifests
            .iter()
            .rev()
            .take_while(|it| it.kind == ManifestKind::End)
            .count();
        let (points, ends) = manifests.split_at(manifests.len() - ends);
        if let Some(point) = reader.point(points, u64::MAX)? {
            let own = &point.inventory;
            rows.push([
                format!(
                    "{}/{}",
                    own.account.escape_debug(),
                    own.stream.escape_debug()
                ),
                shown_time(points[0].time),
                shown_time(point.time),
                own.alive.len().to_string(),
                (point.next - 1).to_string(),
                ends.first()
                    .map(|it| shown_time(it.time))
                    .unwrap_or_default(),
            ]);
        }
    }
    rows.sort_cold();
    rows.insert(
        0,
        [
            "STREAM",
            "FIRST POINT",
            "LAST POINT",
            "MESSAGES",
            "LAST SEQ",
            "ENDED",
        ]
        .map(str::to_owned),
    );
    show_line(format_args!("Deployment {:016x}", deployment.id));
    let width = rows
        .iter()
        .map(|row| row[0].chars().count())
        .max()
        .unwrap_or(0)
        .min(100);
    for [name, first, last, messages, sequence, end] in rows {
        show_line(
            format!("{name:width$}  {first:24}  {last:24}  {messages:>10}  {sequence:>10}  {end}")
                .trim_end(),
        );
    }
    report(deployment, &reader.faults)
}

/// `claims` are those of the stores that were copied.
pub(super) fn show_fork<'a>(claims: impl Iterator<Item = &'a Claim>) {
    let mut periods = BTreeMap::new();
    for claim in claims {
        periods
            .entry(claim.writer)
            .or_insert((claim.time, 0, claim.writer))
            .1 = claim.time;
    }
    let mut periods: Vec<_> = periods.into_values().collect();
    periods.sort_cold();
    show_line(
        "FORK: two copies of one store have written here. Each server names its writer in its log.",
    );
    for (first, last, writer) in periods {
        show_line(format_args!(
            "  writer {writer:016x} began at {}, and made its last claim at {}",
            shown_time(first),
            shown_time(last)
        ));
    }
    show_line(
        "Without --discard, each stream gets its newest point, whichever copy has written it.",
    );
    show_line(
        "--discard WRITER leaves out the points of a copy, and `archive resolve` ends the fork.",
    );
}
