//! Compares counts with the baseline, and prints a Markdown table followed by advice.

use super::CHANGE_MAX;
use super::baseline::{Baseline, change};
use super::count::Count;
use super::environment::BuildEnvironment;
use std::fmt;
use std::path::PathBuf;

/// The result of a run.
#[derive(Debug)]
pub(super) struct BaselineComparison {
    lines: Vec<Line>,
    /// The environment differences that prevent a verdict, if any.
    differences: Vec<String>,
}

#[derive(Debug)]
struct Line {
    name: String,
    new: Option<f64>,
    old: Option<f64>,
    verdict: Verdict,
    output_dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// Within 3 %.
    Same,
    Better,
    Worse,
    /// Counted, but not in the baseline.
    New,
    /// In the baseline, but not counted.
    Removed,
    /// The baseline was recorded in a different [`BuildEnvironment`].
    NotComparable,
}

impl Verdict {
    fn classify(old: Option<f64>, new: Option<f64>) -> Verdict {
        let Some(new) = new else {
            return Verdict::Removed;
        };
        match change(old, new) {
            None => Verdict::New,
            Some(change) if change > CHANGE_MAX => Verdict::Worse,
            Some(change) if change < -CHANGE_MAX => Verdict::Better,
            Some(_) => Verdict::Same,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Verdict::Same => "same",
            Verdict::Better => "better",
            Verdict::Worse => "WORSE",
            Verdict::New => "NO BASELINE",
            Verdict::Removed => "GONE",
            Verdict::NotComparable => "not comparable",
        }
    }
}

impl BaselineComparison {
    /// Compares `counts` with the baseline. `is_full_run` means that all benchmarks were run, so
    /// one that is only in the baseline no longer exists.
    pub(super) fn new(
        counts: &[Count],
        baseline: Option<&Baseline>,
        environment: &BuildEnvironment,
        is_full_run: bool,
    ) -> BaselineComparison {
        let old = |name: &str| baseline?.instructions.get(name).copied();
        let mut lines: Vec<Line> = counts
            .iter()
            .map(|count| Line {
                name: count.name.clone(),
                new: Some(count.per_operation),
                old: old(&count.name),
                verdict: Verdict::classify(old(&count.name), Some(count.per_operation)),
                output_dir: count.output_dir.clone(),
            })
            .collect();
        let names = baseline
            .into_iter()
            .flat_map(|baseline| baseline.instructions.keys());
        for name in names.filter(|_| is_full_run) {
            if !counts.iter().any(|count| count.name == *name) {
                lines.push(Line {
                    name: name.clone(),
                    new: None,
                    old: old(name),
                    verdict: Verdict::Removed,
                    output_dir: PathBuf::new(),
                });
            }
        }
        let differences = baseline
            .map(|baseline| environment.differences(&baseline.circumstances))
            .unwrap_or_default();
        if !differences.is_empty() {
            for line in &mut lines {
                line.verdict = Verdict::NotComparable;
            }
        }
        BaselineComparison { lines, differences }
    }

    /// Whether no count has risen by more than 3 %, and the baseline lists exactly the benchmarks
    /// that exist.
    pub(super) fn passed(&self) -> bool {
        let is_bad = |line: &Line| {
            matches!(
                line.verdict,
                Verdict::Worse | Verdict::New | Verdict::Removed
            )
        };
        !self.lines.iter().any(is_bad)
    }

    /// Formats the table, without the advice.
    pub(super) fn table(&self) -> String {
        let width = self
            .lines
            .iter()
            .map(|line| line.name.len())
            .max()
            .unwrap_or(0);
        let width = width.max("benchmark".len());
        let mut table = format!(
            "| {:<width$} | instructions | baseline |   change | verdict        |\n\
             |:{:-<width$}-|-------------:|---------:|---------:|:---------------|\n",
            "benchmark", ""
        );
        for line in &self.lines {
            let format_count =
                |count: Option<f64>| count.map_or_else(String::new, |count| format!("{count:.1}"));
            let change = line.new.and_then(|new| change(line.old, new));
            let change =
                change.map_or_else(String::new, |change| format!("{:+.2} %", change * 100.0));
            table += &format!(
                "| {:<width$} | {:>12} | {:>8} | {change:>8} | {:<14} |\n",
                line.name,
                format_count(line.new),
                format_count(line.old),
                line.verdict.label()
            );
        }
        table
    }

    fn lines_with(&self, verdict: Verdict) -> Vec<&Line> {
        let matches = |line: &&Line| line.verdict == verdict;
        self.lines.iter().filter(matches).collect()
    }
}

impl fmt::Display for BaselineComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.table())?;
        if !self.differences.is_empty() {
            return writeln!(
                f,
                "No verdict: the baseline was recorded in a different environment ({}). `--update` \
                 records it again; to judge a change here, write a baseline before it with \
                 `--update --baseline FILE` and compare with `--baseline FILE`.",
                self.differences.join("; ")
            );
        }
        let worse = self.lines_with(Verdict::Worse);
        if let Some(first) = worse.first() {
            writeln!(
                f,
                "{} over 3 % more expensive than the baseline. Where the instructions of {} go:\n  \
                 callgrind_annotate --auto=yes {}/*.out\nIf it is worth it, say why, and commit the baseline:\n  \
                 trunkline-bench micro --update --because \"a sentence\"",
                count_with_verb(worse.len()),
                first.name,
                first.output_dir.display()
            )?;
        }
        let unmatched =
            self.lines_with(Verdict::New).len() + self.lines_with(Verdict::Removed).len();
        if unmatched > 0 {
            writeln!(
                f,
                "{} in the benchmarks or in the baseline, but not in both: `trunkline-bench micro --update`, and commit it.",
                count_with_verb(unmatched)
            )?;
        }
        let better = self.lines_with(Verdict::Better).len();
        if better > 0 {
            writeln!(
                f,
                "{} over 3 % cheaper than the baseline. To record the improvement: `trunkline-bench micro --update`.",
                count_with_verb(better)
            )?;
        }
        if self.passed() && better == 0 {
            writeln!(f, "All {} within 3 % of the baseline.", self.lines.len())?;
        }
        Ok(())
    }
}

fn count_with_verb(count: usize) -> String {
    if count == 1 {
        "1 is".to_owned()
    } else {
        format!("{count} are")
    }
}
