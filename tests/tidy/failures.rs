//! The rule that no refusal escapes the monitor.
//!
//! Types hold most of it: each `CloseReason` and each `ErrorReply` has a row that names its
//! failure. This rule guards the ways around these tables.

use super::Faults;
use super::reader::Source;

/// A folder, and code that ends work there without a count.
const SILENT_ENDS: &[(&str, &[&str])] = &[
    (
        "src/shards/session/",
        &[
            "CloseReason::ClientClosed",
            "CloseReason::ReadError",
            "CloseReason::WriteError",
            "dropped_no_interest +=",
        ],
    ),
    ("src/shards/shard/storage/", &["dropped_no_interest +="]),
    (
        "src/mqtt/",
        &["return Reason::QUOTA_EXCEEDED", "return Reason::INVALID_"],
    ),
    ("src/stan/", &["&PublishAck {", "rejection(error)"]),
];

/// The count, or the reason for none, is at most so many lines away.
const DISTANCE_MAX: usize = 8;

/// Near each of [`SILENT_ENDS`], the code counts a failure, or a comment says why there is none.
pub(crate) fn silent_ends(source: &Source) -> Faults {
    let of_folder = SILENT_ENDS
        .iter()
        .find(|(folder, _)| source.path.starts_with(folder));
    let Some((_, ends)) = of_folder.filter(|_| !source.module().contains(&"tests")) else {
        return Faults::new();
    };
    let lines: Vec<_> = source.code.lines().zip(source.comments.lines()).collect();
    let is_accounted = |(code, comment): &(&str, &str)| {
        let counts = ["record_failure(", "count_failure(", "failures.add("];
        counts.iter().any(|it| code.contains(it)) || comment.contains("No failure:")
    };
    let mut faults = Faults::new();
    for (index, (code, _)) in lines.iter().enumerate() {
        let next = lines.get(index + 1).map_or("", |(code, _)| code);
        if next.trim_start().starts_with("| ") {
            // The line begins a long pattern.
            continue;
        }
        let near = index.saturating_sub(DISTANCE_MAX)..lines.len().min(index + DISTANCE_MAX + 1);
        if let Some(end) = ends.iter().find(|end| is_made(code, end))
            && !lines[near].iter().any(is_accounted)
        {
            faults.push(format!(
                "{}:{}: `{end}` is silent: count a failure, or write `// No failure:` and why",
                source.path,
                index + 1
            ));
        }
    }
    faults
}

/// Each of [`SILENT_ENDS`] still occurs. Otherwise a rename has silently disabled its check.
pub(crate) fn idle_ends(sources: &[Source]) -> Faults {
    let mut faults = Faults::new();
    for (folder, ends) in SILENT_ENDS {
        for end in *ends {
            let has_end = |it: &Source| it.path.starts_with(folder) && it.code.contains(end);
            if !sources.iter().any(has_end) {
                faults.push(format!(
                    "tests/tidy/failures.rs: {folder} has no `{end}`: update SILENT_ENDS"
                ));
            }
        }
    }
    faults
}

/// Whether a line has `end` outside of a pattern and a comparison.
fn is_made(line: &str, end: &str) -> bool {
    line.split_once(end).is_some_and(|(before, after)| {
        let is_pattern = before.ends_with(" | ") || after.starts_with(" |") || after.contains("=>");
        !is_pattern && !before.ends_with("== ")
    })
}
