//! `trunkline archive list STREAM`: shows the restore points of one stream, for choosing `--at`.
//!
//! A week has up to 60,000 points, so the table shows all of the newest ones up to `--at`, and
//! samples earlier ones at growing intervals. Running it again with a time from the table zooms in.

use super::export::matches_name;
use super::{Views, create_spool, format_time, verdict};
use crate::output::show_line;
use trunkline_archive::checkpoint_scan::{ArchiveStatus, CheckpointScan, StreamReport};
use trunkline_archive::format::names::{ManifestKind, ManifestName};
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;

/// The number of newest manifests (full descriptions of a stream) for which the incremental points
/// that follow them are read too.
const DETAILED_MANIFESTS: usize = 3;

#[derive(Clone, Copy)]
struct Row {
    time: u64,
    messages: u64,
    last_sequence: u64,
}

pub(super) fn show(views: &Views, at: u64, stream_name: &str) -> Result<bool, String> {
    let mut reader = Reader::selective(&views.best, create_spool()?);
    let scan = CheckpointScan::read(&views.best, at, &mut reader.problems)?;
    let matches = |account: &str, name: &str| matches_name(stream_name, account, name);
    let stream_reports = scan.named_streams(&mut reader, &matches)?;
    if stream_reports.is_empty() {
        return Err(format!(
            "the archive has no restore point for stream {stream_name:?}. `archive list` shows the \
             streams"
        ));
    }
    for stream_report in &stream_reports {
        show_line(verdict::title(stream_report));
        show_rows(&sample_rows(&mut reader, stream_report, at)?);
        if let ArchiveStatus::Deleted(time) = stream_report.status {
            show_line(format_args!("{}  deleted", format_time(time)));
        }
    }
    show_line("To see all restore points just before an earlier time, add --at TIME");
    verdict::report(views, &scan, &stream_reports, &reader.problems)
}

fn sample_rows(
    reader: &mut Reader<'_>,
    stream_report: &StreamReport,
    at: u64,
) -> Result<Vec<Row>, String> {
    let is_visible = |name: &&ManifestName| name.time <= at && name.kind != ManifestKind::End;
    let manifests: Vec<_> = stream_report.manifests.iter().filter(is_visible).collect();

    let mut rows = Vec::new();
    for (index, name) in manifests.iter().enumerate() {
        let distance = manifests.len() - 1 - index;
        if index > 0 && !is_sampled(distance) {
            continue;
        }

        let is_detailed = distance < DETAILED_MANIFESTS;
        let mut points = Vec::new();
        let until = if is_detailed { at } else { name.time };
        reader.for_each_point(name, until, &mut |point| {
            points.push(Row::from_point(point))
        })?;

        for (index, row) in points.iter().enumerate() {
            let is_after_drop = index == 0 || points[index - 1].shrinks_sharply_to(row);
            let is_before_drop = points
                .get(index + 1)
                .is_some_and(|next| row.shrinks_sharply_to(next));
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
        let remark = rows
            .get(index + 1)
            .filter(|next| row.shrinks_sharply_to(next))
            .map(|next| format!("  {} fewer after this", row.messages - next.messages));
        show_line(format_args!(
            "{}  {:>10}  {:>10}{}",
            format_time(row.time),
            row.messages,
            row.last_sequence,
            remark.unwrap_or_default()
        ));
    }
}

impl Row {
    fn from_point(point: &Point) -> Row {
        Row {
            time: point.time,
            messages: point.inventory.alive.len(),
            last_sequence: point.next_sequence - 1,
        }
    }

    /// Whether the next point has less than half as many messages, as after a purge.
    fn shrinks_sharply_to(&self, next: &Row) -> bool {
        next.messages * 2 < self.messages
    }
}
