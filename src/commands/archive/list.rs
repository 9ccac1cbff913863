//! `trunkline archive list`: shows the streams of a deployment, and the time range that each can be
//! restored to.

use super::{Views, create_spool, format_time, verdict};
use crate::output::show_line;
use std::collections::BTreeMap;
use trunkline_archive::checkpoint_scan::{ArchiveStatus, CheckpointScan};
use trunkline_archive::claims::Claim;
use trunkline_archive::reader::Reader;
use trunkline_base::cold::SortCold;

/// Prints the table and the verdict. Returns whether every stream is complete.
pub(super) fn show(views: &Views, at: u64) -> Result<bool, String> {
    let deployment = &views.best;
    let mut reader = Reader::selective(deployment, create_spool()?);
    let scan = CheckpointScan::read(deployment, at, &mut reader.problems)?;
    let stream_reports = scan.all_streams(&mut reader, false)?;

    let mut rows = Vec::new();
    for stream_report in &stream_reports {
        let Some(last_point) = &stream_report.last_point else {
            continue;
        };
        let Some(first) = stream_report.manifests.first() else {
            continue;
        };
        let end = match stream_report.status {
            ArchiveStatus::Deleted(time) => Some(time),
            ArchiveStatus::Excluded => stream_report.manifests.last().map(|manifest| manifest.time),
            _ => None,
        };
        rows.push([
            format!(
                "{}/{}",
                stream_report.account.escape_debug(),
                stream_report.name.escape_debug()
            ),
            format_time(first.time),
            format_time(last_point.time),
            last_point.messages.to_string(),
            last_point.last_sequence.to_string(),
            end.map(format_time).unwrap_or_default(),
        ]);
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

    verdict::report(views, &scan, &stream_reports, &reader.problems)
}

/// Describes a fork: two copies of one store that have both written to the archive. `claims` are
/// the forked stores' claims, which record which writer was active at what time.
pub(super) fn show_fork<'a>(claims: impl Iterator<Item = &'a Claim>) {
    // For each writer: the time of its first claim, the time of its last claim, and its id.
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
            format_time(first),
            format_time(last)
        ));
    }
    show_line(
        "Without --discard, each stream uses its newest restore point, whichever copy wrote it.",
    );
    show_line(
        "--discard WRITER ignores the restore points of one copy, and `archive resolve` ends the \
         fork.",
    );
}
