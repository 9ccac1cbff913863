//! `trunkline archive list STREAM`: shows the restore points of one stream, for choosing `--at`.
//!
//! A week has up to 60,000 points, so the table shows all of the newest ones up to `--at`, and
//! samples earlier ones at growing intervals. Running it again with a time from the table zooms in.

use super::export::is_named;
use super::{Views, format_time, spool, verdict};
use crate::output::show_line;
use trunkline_archive::format::names::{ManifestKind, ManifestName};
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_archive::survey::{ArchiveStatus, StreamFinding, Survey};

/// The number of newest manifests (full descriptions of a stream) for which the incremental points
/// that follow them are read too.
const DETAILED_MANIFESTS: usize = 3;

#[derive(Clone, Copy)]
struct Row {
    time: u64,
    messages: u64,
    last_sequence: u64,
}

pub(super) fn show(views: &Views, at: u64, wanted: &str) -> Result<bool, String> {
    let mut reader = Reader::selective(&views.best, spool()?);
    let survey = Survey::read(&views.best, at, &mut reader.faults)?;
    let is_wanted = |account: &str, name: &str| is_named(wanted, account, name);
    let findings = survey.named_streams(&mut reader, &is_wanted)?;
    if findings.is_empty() {
        return Err(format!(
            "the archive has no restore point for stream {wanted:?}. `archive list` shows the \
             streams"
        ));
    }
    for one in &findings {
        show_line(verdict::title(one));
        show_rows(&rows_of(&mut reader, one, at)?);
        if let ArchiveStatus::Deleted(time) = one.standing {
            show_line(format_args!("{}  deleted", format_time(time)));
        }
    }
    show_line("To see all restore points just before an earlier time, add --at TIME");
    verdict::report(views, &survey, &findings, &reader.faults)
}

fn rows_of(reader: &mut Reader<'_>, one: &StreamFinding, at: u64) -> Result<Vec<Row>, String> {
    let is_shown = |it: &&ManifestName| it.time <= at && it.kind != ManifestKind::End;
    let manifests: Vec<_> = one.manifests.iter().filter(is_shown).collect();
    let mut rows = Vec::new();
    for (index, name) in manifests.iter().enumerate() {
        let distance = manifests.len() - 1 - index;
        if index > 0 && !is_sampled(distance) {
            continue;
        }
        let is_detailed = distance < DETAILED_MANIFESTS;
        let mut points = Vec::new();
        let until = if is_detailed { at } else { name.time };
        reader.each_point(name, until, &mut |point| points.push(Row::of(point)))?;
        for (index, row) in points.iter().enumerate() {
            let is_after_drop = index == 0 || points[index - 1].drops_to(row);
            let is_before_drop = points.get(index + 1).is_some_and(|it| row.drops_to(it));
            if is_after_drop || is_before_drop || is_sampled(points.len() - 1 - index) {
                rows.push(*row);
            }
        }
    }
    Ok(rows)
}

/// Whether to show an item that has `distance` newer ones: 0 to 4, then 6, 8, 12, 16 and so on.
fn is_sampled(distance: usize) -> bool {
    // True for a power of two, or three times a power of two.
    distance == 0 || distance >> distance.trailing_zeros() <= 3
}

fn show_rows(rows: &[Row]) {
    show_line(format_args!(
        "{:24}  {:>10}  {:>10}",
        "RESTORE POINT", "MESSAGES", "LAST SEQ"
    ));
    for (index, row) in rows.iter().enumerate() {
        let next = rows.get(index + 1).filter(|it| row.drops_to(it));
        let note = next.map(|it| format!("  {} fewer after this", row.messages - it.messages));
        show_line(format_args!(
            "{}  {:>10}  {:>10}{}",
            format_time(row.time),
            row.messages,
            row.last_sequence,
            note.unwrap_or_default()
        ));
    }
}

impl Row {
    fn of(point: &Point) -> Row {
        Row {
            time: point.time,
            messages: point.inventory.alive.len(),
            last_sequence: point.next - 1,
        }
    }

    /// Whether the next point has less than half as many messages, as after a purge.
    fn drops_to(&self, next: &Row) -> bool {
        next.messages * 2 < self.messages
    }
}
