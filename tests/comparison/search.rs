//! Runs many scripts, decides which differences count, and shrinks these.
//!
//! A difference counts if three runs in time, each slower than the one before, have it at the same
//! step. A race of either server, or a busy machine, does not give that.

use crate::run::{Difference, Ending, Pace, Run, run};
use crate::script::Script;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

pub(crate) enum Verdict {
    Agrees,
    /// With the number of steps that were compared.
    Parts(usize),
    /// No run agreed, but the runs were late or differed in different ways.
    Unsteady,
    /// With the transcript of a run.
    Differs(Difference, String),
}

/// Runs the script, with longer times as long as a difference may come from being late.
fn run_in_time(script: &Script, mut pace: Pace) -> Run {
    loop {
        let run = run(script, pace);
        let is_doubtful = run.is_late && matches!(run.ending, Ending::Differed(_));
        if !is_doubtful || pace.short >= Duration::from_secs(8) {
            return run;
        }
        pace.short *= 2;
    }
}

pub(crate) fn judge(script: &Script) -> Verdict {
    let mut found: Option<Difference> = None;
    let mut is_steady = true;
    let mut transcript = String::new();
    for pace in [Pace::QUICK, Pace::CAREFUL, Pace::SLOW] {
        let run = run_in_time(script, pace);
        match run.ending {
            Ending::Agreed => return Verdict::Agrees,
            Ending::Parted => {
                let steps = run.transcript.lines().filter(|line| !line.starts_with('#'));
                return Verdict::Parts(steps.count());
            }
            Ending::Differed(difference) => {
                is_steady &= !run.is_late && found.is_none_or(|found| found == difference);
                found = Some(difference);
                transcript = run.transcript;
            }
        }
    }
    let found = found.filter(|_| is_steady);
    found.map_or(Verdict::Unsteady, |found| {
        Verdict::Differs(found, transcript)
    })
}

/// The names of a difference without those of consumers.
fn kinds(difference: &Difference) -> BTreeSet<&str> {
    let names = difference.names.iter();
    let kinds = names.map(|name| match name.split_once('.') {
        Some((consumer, kind)) if consumer.len() == 1 => kind,
        _ => name,
    });
    kinds.collect()
}

/// Removes steps, then fields, as long as a difference of the same kind stays. Returns the short
/// script and its transcript.
pub(crate) fn shrink(script: &Script, difference: Difference) -> (Script, String) {
    let mut whole = script.clone();
    whole.steps.truncate(difference.step + 1);
    let is_alike = |other: &Difference| kinds(other).is_subset(&kinds(&difference));
    // A quick run can see a difference by chance. Then the result does not hold, and a careful
    // attempt follows.
    for pace in [Pace::QUICK, Pace::CAREFUL] {
        let short = shrink_while(whole.clone(), |candidate| {
            match run_in_time(candidate, pace).ending {
                Ending::Differed(found) if is_alike(&found) => Some(found.step),
                _ => None,
            }
        });
        let run = run_in_time(&short, Pace::SLOW);
        if matches!(&run.ending, Ending::Differed(found) if is_alike(found)) {
            return (short, run.transcript);
        }
    }
    let transcript = run_in_time(&whole, Pace::SLOW).transcript;
    (whole, transcript)
}

/// `differs` returns the step at which a candidate has the difference.
fn shrink_while(mut best: Script, differs: impl Fn(&Script) -> Option<usize>) -> Script {
    let attempt = |best: &mut Script, mut candidate: Script| {
        let step = differs(&candidate);
        if let Some(step) = step {
            candidate.steps.truncate(step + 1);
            *best = candidate;
        }
        step.is_some()
    };
    for size in [8, 3, 1, 1] {
        // From the end, as later steps depend on earlier ones. The last step stays.
        let mut end = best.steps.len() - 1;
        while end > 0 {
            let start = end.saturating_sub(size);
            let mut candidate = best.clone();
            candidate.steps.drain(start..end);
            let has_stream = candidate.steps.iter().any(|step| step.verb() == "stream");
            if has_stream && candidate.replicas() == best.replicas() {
                attempt(&mut best, candidate);
            }
            end = start.min(best.steps.len() - 1);
        }
    }
    for (index, step) in best.steps.clone().iter().enumerate() {
        for key in step.fields.keys() {
            let mut candidate = best.clone();
            // Without its wait, a consumer would redeliver after 30 seconds.
            let is_needed = key == "ack_wait" && step.fields[key] == "$long" || key == "replicas";
            if let (Some(step), false) = (candidate.steps.get_mut(index), is_needed) {
                step.fields.remove(key);
                attempt(&mut best, candidate);
            }
        }
    }
    best
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    agreed: usize,
    parted: usize,
    /// Steps that were compared, and the restarts among them.
    steps: usize,
    restarts: usize,
    unsteady: Vec<String>,
    different: Vec<String>,
    /// One difference of each kind is shrunk.
    kinds: BTreeSet<String>,
}

impl Report {
    pub(crate) fn assert_agreement(&self) {
        assert!(
            self.different.is_empty(),
            "the servers differ: {:?}",
            self.different
        );
        assert!(self.agreed + self.parted > 0, "no script came to an end");
    }
}

/// Judges scripts with their names, several at a time, and prints each finding at once.
pub(crate) fn search(scripts: impl Iterator<Item = (String, Script)> + Send) -> Report {
    let began = Instant::now();
    let mut scripts = scripts.peekable();
    let has_clusters = scripts
        .peek()
        .is_some_and(|(_, it)| it.replicas().is_some());
    let scripts = Mutex::new(scripts);
    let report = Mutex::new(Report::default());
    let next = || scripts.lock().expect("the scripts are valid").next();
    let lock = || report.lock().expect("no job has failed");
    let job = || {
        while let Some((name, script)) = next() {
            let verdict = judge(&script);
            let compared = match verdict {
                Verdict::Agrees => &script.steps[..],
                Verdict::Parts(steps) => &script.steps[..steps],
                Verdict::Unsteady | Verdict::Differs(..) => &[],
            };
            let restarts = compared
                .iter()
                .filter(|it| ["restart", "kill"].contains(&it.verb()));
            let steps = compared.len();
            let restarts = restarts.count();
            lock().steps += steps;
            lock().restarts += restarts;
            if has_clusters {
                println!("# {name}: {steps} steps with {restarts} restarts are compared");
            }
            match verdict {
                Verdict::Agrees => lock().agreed += 1,
                Verdict::Parts(_) => lock().parted += 1,
                Verdict::Unsteady => lock().unsteady.push(name),
                Verdict::Differs(difference, transcript) => {
                    let verb = script.steps[difference.step].verb();
                    let kind = format!("{verb}: {:?}", kinds(&difference));
                    println!("# {name} differs at step {}, {kind}", difference.step);
                    lock().different.push(name.clone());
                    let is_new = lock().kinds.insert(kind);
                    if is_new {
                        // Shrinking takes minutes if the script has timers.
                        println!("\n# {name}, whole\n{transcript}");
                        if crate::number("COMPARE_SHRINK") != Some(0) {
                            println!("\n# {name}, shrunk\n{}", shrink(&script, difference).1);
                        }
                    }
                }
            }
        }
    };
    thread::scope(|scope| {
        // A job mostly waits, but one with clusters has six processes.
        let jobs = if has_clusters { 3 } else { 20 };
        for _ in 0..crate::number("COMPARE_JOBS").unwrap_or(jobs) {
            scope.spawn(job);
        }
    });
    let report = report.into_inner().expect("no job has failed");
    println!("{:.0?}: {report:?}", began.elapsed());
    report
}
