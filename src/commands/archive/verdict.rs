//! Prints the verdict that ends each command: the time up to which every stream is complete, or
//! else each stream's gap.
//!
//! Invariant: a command exits with 0 only if this module has printed that time.

use super::{Views, format_time, list, quoted};
use crate::output::show_line;
use std::collections::BTreeSet;
use trunkline_archive::claims;
use trunkline_archive::losses::ArchivedLoss;
use trunkline_archive::survey::{ArchiveStatus, StreamFinding, Survey, whole_until};

/// Prints the streams that a restore intentionally omits.
pub(super) fn show_left_out(findings: &[StreamFinding]) {
    for one in findings.iter().filter(|it| !it.name.is_empty()) {
        let why = match one.standing {
            ArchiveStatus::Deleted(time) => format!("it was deleted at {}", format_time(time)),
            ArchiveStatus::Excluded => "its metadata excludes it from the archive".to_owned(),
            ArchiveStatus::New(time) => format!(
                "it was created at {}, and has no restore point yet",
                format_time(time)
            ),
            ArchiveStatus::Superseded => format!(
                "it no longer exists in the deployment, and it is empty or has a successor. Its id is {:016x}",
                one.number
            ),
            _ => continue,
        };
        show_line(format_args!("Left out: {}: {why}", title(one)));
    }
}

/// Prints the errors, the gaps, the losses, and any unresolved fork (two copies of one store that
/// both wrote to the archive, neither of which was discarded). Returns `true` if there are none,
/// and the checkpoints confirm that the archive is complete.
pub(super) fn report(
    views: &Views,
    survey: &Survey,
    findings: &[StreamFinding],
    faults: &BTreeSet<String>,
) -> Result<bool, String> {
    faults
        .iter()
        .for_each(|fault| show_line(format_args!("FAULT: {fault}")));
    let gaps: Vec<_> = findings.iter().filter_map(gap_of).collect();
    gaps.iter().for_each(show_line);
    let mut losses = 0;
    for one in findings {
        losses += one.losses.len();
        one.losses.iter().for_each(|it| show_loss(views, one, it));
    }
    let current = &views.current;
    let all = claims::list(current)?;
    let forked = claims::forked_stores(&all);
    let is_open =
        !forked.is_empty() && all.iter().all(|it| !current.discarded.contains(&it.writer));
    if is_open {
        list::show_fork(all.iter().filter(|it| forked.contains(&it.store)));
    }
    let until = whole_until(findings).filter(|_| faults.is_empty() && !is_open);
    let is_unknown = |it: &StreamFinding| matches!(it.standing, ArchiveStatus::Unknown(_));
    let newest = survey.newest().filter(|_| !findings.iter().any(is_unknown));
    match (newest, until) {
        (Some(newest), Some(until)) => {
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
        (Some(newest), None) => show_line(format_args!(
            "INCOMPLETE. Streams with a gap: {}, errors: {}, losses: {losses}. The last checkpoint is from {}",
            gaps.len(),
            faults.len() + usize::from(is_open),
            format_time(newest)
        )),
    }
    Ok(false)
}

fn show_loss(views: &Views, one: &StreamFinding, loss: &ArchivedLoss) {
    let options = &views.options;
    let time = format_time(loss.before);
    let what = if loss.id == one.number {
        "vanished, and was created again without"
    } else {
        "has lost"
    };
    show_line(format_args!(
        "LOSS: {} {what} {} messages that its restore point of {time} has",
        title(one),
        loss.messages,
    ));
    // A name can contain control characters, which must not reach the terminal.
    let name = format!("{}/{}", one.account, one.name).replace(char::is_control, "?");
    show_line(format_args!(
        "  To get them back: trunkline archive export {options} --at {time} {} DIR",
        quoted(&name)
    ));
    if loss.before >= views.horizon {
        show_line(format_args!(
            "  To restore all streams to that time: trunkline archive restore {options} --at {time} DIR"
        ));
    }
    show_line(format_args!(
        "  To dismiss the loss: trunkline archive resolve {options} --forget {:016x}",
        loss.id
    ));
}

fn gap_of(one: &StreamFinding) -> Option<String> {
    let text = match one.standing {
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
            one.number
        ),
        _ => return None,
    };
    Some(format!("GAP: {} {text}", title(one)))
}

pub(super) fn title(one: &StreamFinding) -> String {
    format!("Stream {:?} of account {:?}", one.name, one.account)
}
