//! The baseline instruction counts, committed to the repository as a TOML file.
//!
//! - A count may only rise with a stated reason ([`Update`]). Rises of up to 3 % are not recorded,
//!   so that many small rises cannot add up without an explanation.
//! - A lower count is always recorded.
//! - If the [`BuildEnvironment`] changes, all counts are replaced, because the old ones are not
//!   comparable.

use super::count::Count;
use super::environment::BuildEnvironment;
use super::{CHANGE_MAX, MicroError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// The contents of the baseline file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Baseline {
    /// The environment in which the counts were recorded.
    pub(super) circumstances: BuildEnvironment,
    /// Instructions per operation, by benchmark name.
    pub(super) instructions: BTreeMap<String, f64>,
    /// The reason for the last rise, by the name of the benchmark.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) why: BTreeMap<String, String>,
}

const HEADER: &str = "\
# Instructions per operation, counted by `trunkline-bench micro` and written by `trunkline-bench micro --update`.
# A count that rises by more than 3 % needs `--because \"a sentence\"`, which is kept under [why].

";

impl Baseline {
    /// `None` if there is no such file.
    pub(super) fn read(file: &Path) -> Result<Option<Baseline>, MicroError> {
        let file_error =
            |error: &dyn std::fmt::Display| MicroError::new(format!("{}: {error}", file.display()));
        let text = match fs::read_to_string(file) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error(&error)),
        };
        let baseline: Baseline = toml::from_str(&text).map_err(|error| file_error(&error))?;
        let invalid = baseline
            .instructions
            .iter()
            .find(|(_, count)| !count.is_finite() || **count <= 0.0);
        match invalid {
            Some((name, count)) => Err(file_error(&format!(
                "{count} is not a valid instruction count for {name}"
            ))),
            None => Ok(Some(baseline)),
        }
    }

    /// Replaces the file atomically.
    pub(super) fn write(&self, file: &Path) -> Result<(), MicroError> {
        let write_error = |error: &dyn std::fmt::Display| {
            MicroError::new(format!("{} cannot be written: {error}", file.display()))
        };
        let text = toml::to_string(self).map_err(|error| write_error(&error))?;
        let temp_path = file.with_extension("toml.new");
        let write_result = fs::write(&temp_path, format!("{HEADER}{text}"));
        let result = write_result.and_then(|()| fs::rename(&temp_path, file));
        result.map_err(|error| {
            // The temporary file may not exist, and the original error is more useful.
            _ = fs::remove_file(&temp_path);
            write_error(&error)
        })
    }
}

/// The changes that `--update` makes.
#[derive(Debug)]
pub(super) struct Update<'a> {
    pub(super) counts: &'a [Count],
    pub(super) environment: BuildEnvironment,
    /// Whether all benchmarks were run. If so, a benchmark that is missing from `counts` no longer
    /// exists.
    pub(super) is_full_run: bool,
    pub(super) reason: Option<String>,
}

impl Update<'_> {
    /// Returns the new baseline. Fails if a count rose without a reason.
    pub(super) fn apply(self, old: Option<Baseline>) -> Result<Baseline, MicroError> {
        let mut baseline = self.valid_baseline(old)?;
        let mut unexplained = Vec::new();
        for count in self.counts {
            let new = count.per_operation;
            let old = baseline.instructions.get(&count.name).copied();
            match (change(old, new), &self.reason) {
                (Some(change), None) if change > CHANGE_MAX => {
                    unexplained.push(format!("  {}: {:+.1} %", count.name, change * 100.0));
                }
                (Some(change), Some(reason)) if change > CHANGE_MAX => {
                    baseline.instructions.insert(count.name.clone(), new);
                    baseline.why.insert(count.name.clone(), reason.clone());
                }
                (Some(change), _) if change >= 0.0 => {}
                // The count is lower, or the benchmark is new.
                (decrease, _) => {
                    if decrease.is_some_and(|change| change < -CHANGE_MAX) {
                        // The recorded reason explained the old count.
                        baseline.why.remove(&count.name);
                    }
                    baseline.instructions.insert(count.name.clone(), new);
                }
            }
        }
        if unexplained.is_empty() {
            return Ok(baseline);
        }
        Err(MicroError::new(format!(
            "nothing was written: these counts rose by more than 3 %, with no reason given:\n{}\n\
             If it is worth it: --update --because \"a sentence for the reader of the baseline\"",
            unexplained.join("\n")
        )))
    }

    /// Returns the part of the old baseline that is still valid.
    fn valid_baseline(&self, old: Option<Baseline>) -> Result<Baseline, MicroError> {
        let empty = Baseline {
            circumstances: self.environment.clone(),
            instructions: BTreeMap::new(),
            why: BTreeMap::new(),
        };
        let Some(mut old) = old else {
            return Ok(empty);
        };
        let differences = self.environment.differences(&old.circumstances);
        if !differences.is_empty() {
            if !self.is_full_run {
                return Err(MicroError::new(format!(
                    "nothing was written: the baseline was recorded in a different environment \
                     ({}), so it can only be replaced as a whole: omit the benchmark names",
                    differences.join("; ")
                )));
            }
            return Ok(empty);
        }
        if self.is_full_run {
            let is_counted = |name: &String| self.counts.iter().any(|count| count.name == *name);
            old.instructions.retain(|name, _| is_counted(name));
            old.why.retain(|name, _| is_counted(name));
        }
        Ok(old)
    }
}

/// The relative change of a count. `None` without an old count.
pub(super) fn change(old: Option<f64>, new: f64) -> Option<f64> {
    old.map(|old| new / old - 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    fn environment() -> BuildEnvironment {
        BuildEnvironment {
            compiler: "rustc 1.95.0".to_owned(),
            target: "t".to_owned(),
            c_library: "c".to_owned(),
            vectors: "v".to_owned(),
            valgrind: "w".to_owned(),
        }
    }

    fn baseline(counts: &[(&str, f64)]) -> Baseline {
        let named = counts
            .iter()
            .map(|(name, count)| ((*name).to_owned(), *count));
        Baseline {
            circumstances: environment(),
            instructions: named.collect(),
            why: BTreeMap::new(),
        }
    }

    fn counts(counts: &[(&str, f64)]) -> Vec<Count> {
        let count = |(name, per_operation): &(&str, f64)| Count {
            name: (*name).to_owned(),
            per_operation: *per_operation,
            output_dir: PathBuf::new(),
        };
        counts.iter().map(count).collect()
    }

    fn update(
        old: &Baseline,
        new: &[(&str, f64)],
        is_full_run: bool,
        reason: Option<&str>,
    ) -> Result<Baseline, MicroError> {
        let update = Update {
            counts: &counts(new),
            environment: environment(),
            is_full_run,
            reason: reason.map(str::to_owned),
        };
        update.apply(Some(old.clone()))
    }

    #[test]
    fn small_rises_do_not_add_up() {
        let old = baseline(&[("a", 100.0)]);
        let once = update(&old, &[("a", 102.9)], true, None).expect("within bounds");
        assert_eq!(once, old);
        let error = update(&once, &[("a", 105.0)], true, None).expect_err("5 % in two steps");
        assert!(error.to_string().contains("a: +5.0 %"), "{error}");
    }

    #[test]
    fn a_rise_keeps_its_reason_until_it_is_undone() {
        let old = baseline(&[("a", 100.0), ("b", 100.0)]);
        let raised = update(
            &old,
            &[("a", 110.0), ("b", 100.0)],
            true,
            Some("a does more now"),
        );
        let raised = raised.expect("explained");
        assert_eq!(raised.instructions["a"], 110.0);
        assert_eq!(
            raised.why,
            BTreeMap::from([("a".to_owned(), "a does more now".to_owned())])
        );
        let polished = update(&raised, &[("a", 109.0), ("b", 100.0)], true, None).expect("less");
        assert_eq!((polished.instructions["a"], polished.why.len()), (109.0, 1));
        let undone = update(&polished, &[("a", 99.0), ("b", 100.0)], true, None).expect("less");
        assert_eq!((undone.instructions["a"], undone.why.len()), (99.0, 0));
    }

    #[test]
    fn only_a_whole_run_removes_benchmarks() {
        let old = baseline(&[("a", 1.0), ("b", 1.0)]);
        let part = update(&old, &[("a", 0.5), ("c", 2.0)], false, None).expect("less and new");
        assert_eq!(part.instructions.len(), 3);
        let whole = update(&old, &[("a", 0.5)], true, None).expect("less");
        assert_eq!(whole, baseline(&[("a", 0.5)]));
    }

    #[test]
    fn other_circumstances_start_again() {
        let mut old = baseline(&[("a", 1.0)]);
        old.circumstances.compiler = "rustc 1.0.0".to_owned();
        let again = update(&old, &[("a", 9.0)], true, None).expect("nothing to compare with");
        assert_eq!(again, baseline(&[("a", 9.0)]));
        let error = update(&old, &[("a", 9.0)], false, None).expect_err("half old, half new");
        assert!(error.to_string().contains("as a whole"), "{error}");
    }

    #[test]
    fn a_file_is_read_as_it_was_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("micro.toml");
        assert_eq!(Baseline::read(&file), Ok(None));
        let mut write_result = baseline(&[("publish/one-to-one-16", 545.073), ("parse/pub", 88.0)]);
        write_result
            .why
            .insert("parse/pub".to_owned(), "a \"quoted\" reason".to_owned());
        write_result.write(&file).expect("written");
        assert_eq!(Baseline::read(&file), Ok(Some(write_result)));
        let others = fs::read_dir(folder.path()).expect("a folder").count();
        assert_eq!(others, 1, "nothing is left beside it");
    }

    #[test]
    fn a_bad_file_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("micro.toml");
        let good = format!(
            "{HEADER}{}",
            toml::to_string(&baseline(&[("a", 7.5)])).expect("text")
        );
        for (from, to, expected) in [
            ("7.5", "0.0", "0 is not a valid instruction count"),
            ("7.5", "nan", "NaN is not a valid instruction count"),
            ("7.5", "\"many\"", "expected f64"),
            ("target", "traget", "unknown field `traget`"),
        ] {
            fs::write(&file, good.replace(from, to)).expect("written");
            let error = Baseline::read(&file).expect_err("a bad file").to_string();
            assert!(
                error.contains(expected) && error.contains("micro.toml"),
                "{error}"
            );
        }
    }
}
