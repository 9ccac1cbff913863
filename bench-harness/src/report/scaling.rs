//! A sweep of loads over shard counts as a table, notes and a conclusion, for the terminal and for
//! the Markdown and HTML pages.

use super::quantity::{ABSENT, bytes, percent, plain, pluralize, rate, time};
use crate::columns::{Row, row};
use crate::record::{Scaling, ScalingCase};

/// A row of headings, then a row for each case.
pub(crate) fn rows(scaling: &Scaling) -> Vec<Row> {
    let mut headings = row([
        "load",
        "shards",
        "CPU",
        "busiest",
        "share",
        "wake-ups",
        "memory",
        "acks/fsync",
        "rate",
    ]);
    if scaling.modelled {
        headings.push("ceiling (model)".to_owned());
        if let Some(reference) = reference_name(scaling) {
            headings.push(format!("{reference} (model)"));
        }
    }

    let mut rows = vec![headings];
    for case in &scaling.scaling {
        let mut row = case_row(scaling, case);
        row.resize(rows[0].len(), ABSENT.to_owned());
        rows.push(row);
    }
    rows
}

fn case_row(scaling: &Scaling, case: &ScalingCase) -> Row {
    let cell = |value: Option<f64>, format: fn(f64) -> String| {
        value.map_or_else(|| ABSENT.to_owned(), format)
    };
    let label = case
        .shards
        .map_or_else(|| case.server.clone(), |shards| shards.to_string());
    let mut row = vec![case.load.clone(), label];
    if case.failure.is_some() {
        row.push("failed".to_owned());
        return row;
    }

    // The reference's threads have no fixed roles, so its busiest one means nothing.
    row.extend([
        cell(case.cpu_ns(), time),
        cell(case.shards.and_then(|_| case.busiest_ns()), time),
        cell(case.shards.and_then(|_| case.busiest_share()), percent),
        cell(case.wake_ups(), plain),
        cell(case.memory_bytes(), bytes),
        cell(case.acks_per_fsync(), plain),
        cell(case.per_s(), rate),
    ]);

    if scaling.modelled
        && let Some(shards) = case.shards
    {
        row.push(cell(case.thread_ceiling_per_s(), rate));
        let mut same_load = scaling
            .scaling
            .iter()
            .filter(|other| other.load == case.load);
        if let Some(reference) = same_load.find(|other| other.shards.is_none()) {
            row.push(cell(reference.even_ceiling_per_s(shards), rate));
        }
    }
    row
}

fn reference_name(scaling: &Scaling) -> Option<&str> {
    let reference = scaling.scaling.iter().find(|case| case.shards.is_none())?;
    Some(&reference.server)
}

/// Explains the table's columns, and the assumptions of the model.
pub(crate) fn notes(scaling: &Scaling) -> Vec<String> {
    let mut notes = vec![
        "Per operation: the CPU time of all threads and of the busiest one, voluntary context \
         switches, and the growth of resident memory."
            .to_owned(),
    ];
    if !scaling.modelled {
        notes.push("The generator shares the machine, and may limit the rates.".to_owned());
        return notes;
    }

    notes.push(
        "The ceilings are a MODEL, because there are fewer cores than shards: the inverse of the \
         busiest thread's time. They leave out the network, the disk and contended cache lines."
            .to_owned(),
    );
    if let Some(reference) = reference_name(scaling) {
        notes.push(format!(
            "The model for {reference} is as many cores as shards, divided by its CPU time. That \
             ignores its locks and the work that a single goroutine does, and so favours it."
        ));
    }
    notes.push(
        "Loads with a ceiling but no rate ran as backlogs, for which the server was stopped and \
         continued. That adds wake-ups for each of its threads."
            .to_owned(),
    );
    notes
}

/// Describes each case that failed, and each limit that was exceeded.
pub(crate) fn problems(scaling: &Scaling) -> Vec<String> {
    let mut problems = Vec::new();
    for case in &scaling.scaling {
        if let Some(reason) = &case.failure {
            problems.push(format!("{}: {reason}", title(case)));
        }
    }
    problems.extend(scaling.growth.iter().flatten().cloned());
    problems
}

/// Names a case, such as `pairs, 8 shards`.
pub(crate) fn title(case: &ScalingCase) -> String {
    match case.shards {
        Some(shards) => format!("{}, {}", case.load, pluralize(shards.into(), "shard")),
        None => format!("{}, {}", case.load, case.server),
    }
}

/// Returns whether the result is good, and a summary.
pub(crate) fn conclusion(scaling: &Scaling) -> (bool, String) {
    let failed = scaling.scaling.iter().filter(|case| case.failure.is_some());
    let mut text = match failed.count() {
        0 => "All operations were verified.".to_owned(),
        count => format!("{} failed.", pluralize(count, "case")),
    };

    match scaling.growth.as_deref() {
        None => {}
        Some([]) => text += " No cost exceeds its limit.",
        Some(violations) => {
            text += &format!(" Costs exceed {}.", pluralize(violations.len(), "limit"));
        }
    }
    if scaling.interrupted {
        text += " The sweep was interrupted.";
    }
    (problems(scaling).is_empty() && !scaling.interrupted, text)
}
