//! Prints the verdict that ends each command: the time up to which every stream is complete, or
//! else each stream's gap.
//!
//! Invariant: a command exits with 0 only if this module has printed that time.

use super::{Views, format_time, list, shell_quote};
use crate::output::show_line;
use std::collections::BTreeSet;
use trunkline_archive::checkpoint_scan::{
    ArchiveStatus, CheckpointScan, StreamReport, complete_until,
};
use trunkline_archive::claims;
use trunkline_archive::losses::ArchivedLoss;

/// Prints the streams that a restore intentionally omits.
pub(super) fn show_omitted(stream_reports: &[StreamReport]) {
    for stream_report in stream_reports {
        if stream_report.name.is_empty() {
            continue;
        }

        let is_recreated = || {
            stream_reports.iter().any(|other| {
                other.name == stream_report.name
                    && other.account == stream_report.account
                    && !matches!(
                        other.status,
                        ArchiveStatus::Deleted(_) | ArchiveStatus::Superseded
                    )
            })
        };
        let reason = match stream_report.status {
            ArchiveStatus::Deleted(time) if is_recreated() => format!(
                "only the earlier stream with this name, which was deleted at {}",
                format_time(time)
            ),
            ArchiveStatus::Deleted(time) => format!("it was deleted at {}", format_time(time)),
            ArchiveStatus::Excluded => "its metadata excludes it from the archive".to_owned(),
            ArchiveStatus::New(time) => format!(
                "it was created at {}, and has no restore point yet",
                format_time(time)
            ),
            ArchiveStatus::Superseded => format!(
                "it no longer exists in the deployment, and it is empty or has a successor. Its id is {:016x}",
                stream_report.number
            ),
            _ => continue,
        };
        show_line(format_args!("Left out: {}: {reason}", title(stream_report)));
    }
}

/// Prints the errors, the gaps, the losses, and any unresolved fork (two copies of one store that
/// both wrote to the archive, neither of which was discarded). Returns `true` if there are none,
/// and the checkpoints confirm that the archive is complete.
pub(super) fn report(
    views: &Views,
    scan: &CheckpointScan,
    stream_reports: &[StreamReport],
    errors: &BTreeSet<String>,
) -> Result<bool, String> {
    for error in errors {
        show_line(format_args!("FAULT: {error}"));
    }
    let gaps: Vec<_> = stream_reports.iter().filter_map(describe_gap).collect();
    gaps.iter().for_each(show_line);
    let mut losses = 0;
    for stream_report in stream_reports {
        losses += stream_report.losses.len();
        for loss in &stream_report.losses {
            show_loss(views, stream_report, loss);
        }
    }

    let current = &views.current;
    let all_claims = claims::list(current)?;
    let forked = claims::forked_stores(&all_claims);
    let has_unresolved_fork = !forked.is_empty()
        && all_claims
            .iter()
            .all(|claim| !current.discarded.contains(&claim.writer));
    if has_unresolved_fork {
        list::show_fork(
            all_claims
                .iter()
                .filter(|claim| forked.contains(&claim.store)),
        );
    }

    let has_unknown = stream_reports
        .iter()
        .any(|report| matches!(report.status, ArchiveStatus::Unknown(_)));
    let newest = if has_unknown { None } else { scan.newest() };
    match (newest, complete_until(stream_reports)) {
        (Some(newest), Some(until)) if errors.is_empty() && !has_unresolved_fork => {
            let until = if until == u64::MAX { newest } else { until };
            show_line(format_args!(
                "Every stream is complete up to {}",
                format_time(until)
            ));
            return Ok(true);
        }
        (None, _) => show_line(
            "UNKNOWN: the completeness is unknown, because the archive has no checkpoint for that \
             time. A stream or its last changes may be missing. The checkpoints are lost or older \
             than the history, or a server before 0.6 wrote the archive",
        ),
        (Some(newest), _) => show_line(format_args!(
            "INCOMPLETE. Streams with a gap: {}, errors: {}, losses: {losses}. The last checkpoint is from {}",
            gaps.len(),
            errors.len() + usize::from(has_unresolved_fork),
            format_time(newest)
        )),
    }
    Ok(false)
}

fn show_loss(views: &Views, stream_report: &StreamReport, loss: &ArchivedLoss) {
    let options = &views.cli_options;
    let time = format_time(loss.point_time);
    let verb = if loss.id == stream_report.number {
        "vanished, and was created again without"
    } else {
        "has lost"
    };
    show_line(format_args!(
        "LOSS: {} {verb} {} messages that its restore point of {time} has",
        title(stream_report),
        loss.messages,
    ));

    // A name can contain control characters, which must not reach the terminal.
    let name =
        format!("{}/{}", stream_report.account, stream_report.name).replace(char::is_control, "?");
    show_line(format_args!(
        "  To get them back: trunkline archive export {options} --at {time} {} DIR",
        shell_quote(&name)
    ));
    if loss.point_time >= views.horizon {
        show_line(format_args!(
            "  To restore all streams to that time: trunkline archive restore {options} --at {time} DIR"
        ));
    }
    show_line(format_args!(
        "  To dismiss the loss: trunkline archive resolve {options} --forget {:016x}",
        loss.id
    ));
}

fn describe_gap(stream_report: &StreamReport) -> Option<String> {
    let text = match stream_report.status {
        ArchiveStatus::Behind(time) => format!(
            "is complete only up to {}: no server has confirmed it since",
            format_time(time)
        ),
        ArchiveStatus::Broken(0) => {
            "is missing messages, because the objects that held them are lost".to_owned()
        }
        ArchiveStatus::Broken(time) => format!(
            "is complete only up to {}: objects with later changes are lost",
            format_time(time)
        ),
        ArchiveStatus::Missing(0) => "is missing: it has no readable restore point".to_owned(),
        ArchiveStatus::Missing(time) => format!(
            "is missing: it should have been archived since {}, and has no readable restore point",
            format_time(time)
        ),
        ArchiveStatus::Gone(time) => format!(
            "is complete only up to {}, and disappeared from the deployment without being deleted. \
             If that is intended, run `archive resolve --forget {:016x}`",
            format_time(time),
            stream_report.number
        ),
        _ => return None,
    };
    Some(format!("GAP: {} {text}", title(stream_report)))
}

pub(super) fn title(stream_report: &StreamReport) -> String {
    format!(
        "Stream {:?} of account {:?}",
        stream_report.name, stream_report.account
    )
}
