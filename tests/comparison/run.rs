//! Runs a script on both servers, and compares them after each step.
//!
//! - Servers do much in the background. So a step is over when both show the same twice in a row.
//!   They differ when they disagree, and neither has changed for some time.
//! - A short time must end in an `idle` step, and in no other. A run whose steps were too slow for
//!   that is *late*: a difference in it proves nothing.

use crate::case::Case;
use crate::intended::{self, Effect};
use crate::observation::Observation;
use crate::script::{Script, Step};
use crate::side::Side;
use crate::support::Launch;
use jiff::Timestamp;
use serde_json::Value;
use std::panic::{self, AssertUnwindSafe};
use std::thread;
use std::time::{Duration, Instant};

const LONG: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// The value of `$short`, in whole seconds.
    pub(crate) short: Duration,
    /// How long servers that disagree must stay unchanged.
    patience: Duration,
    /// The time between two looks at the servers.
    pause: Duration,
}

impl Pace {
    pub(crate) const QUICK: Self = Self::new(1, 300, 0);
    pub(crate) const CAREFUL: Self = Self::new(2, 1500, 5);
    pub(crate) const SLOW: Self = Self::new(4, 4000, 40);

    const fn new(short_s: u64, patience_ms: u64, pause_ms: u64) -> Self {
        Self {
            short: Duration::from_secs(short_s),
            patience: Duration::from_millis(patience_ms),
            pause: Duration::from_millis(pause_ms),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    /// The index of the step.
    pub(crate) step: usize,
    /// The names of the values that differ.
    pub(crate) names: Vec<String>,
}

#[derive(Debug)]
pub(crate) enum Ending {
    Agreed,
    /// The servers agreed until an intended difference parted their states.
    Parted,
    Differed(Difference),
}

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) ending: Ending,
    pub(crate) is_late: bool,
    /// The script, with what happened as comments.
    pub(crate) transcript: String,
}

pub(crate) fn run(script: &Script, pace: Pace) -> Run {
    let reference = Launch::nats_server().expect("nats-server is installed");
    let mut run = Run {
        ending: Ending::Agreed,
        is_late: false,
        transcript: String::new(),
    };
    let mut current = 0;
    // A server that does not start, ends or hangs makes its client panic.
    let finished = panic::catch_unwind(AssertUnwindSafe(|| {
        let mut pair = Pair::start(script, pace, reference);
        let is_timed = script.is_timed();
        let mut since_idle = Instant::now();
        for (index, step) in script.steps.iter().enumerate() {
            current = index;
            run.transcript += &format!("{step}\n");
            run.ending = pair.step(index);
            run.transcript += &pair.comments(&run.ending);
            if step.verb() == "idle" {
                since_idle = Instant::now();
            }
            // A difference has lasted for the time of patience: it began before.
            let took = match run.ending {
                Ending::Agreed => since_idle.elapsed(),
                _ => pair.changed.saturating_duration_since(since_idle),
            };
            run.is_late |= pair.never_rested || (is_timed && took > pace.short.mul_f32(0.8));
            if !matches!(run.ending, Ending::Agreed) {
                break;
            }
        }
    }));
    if finished.is_err() {
        run.transcript += "# a server has failed\n";
        run.ending = Ending::Differed(Difference {
            step: current,
            names: vec!["failure".to_owned()],
        });
    }
    run
}

/// Trunkline and nats-server. Arrays have them in this order.
struct Pair<'a> {
    script: &'a Script,
    pace: Pace,
    sides: [Side; 2],
    ignored: Vec<String>,
    /// When each step began.
    times: Vec<Timestamp>,
    /// What the servers showed before each step, and what they show now.
    history: Vec<[Observation; 2]>,
    seen: [Observation; 2],
    changed: Instant,
    never_rested: bool,
}

impl<'a> Pair<'a> {
    fn start(script: &'a Script, pace: Pace, reference: Launch) -> Self {
        let server = script.steps.first().filter(|step| step.verb() == "server");
        let setting = |name: &str| server.and_then(|step| step.fields.get(name));
        let text = |name| setting(name).and_then(Value::as_str).unwrap_or_default();
        let shards = setting("shards").and_then(Value::as_u64).unwrap_or(1);
        let mut ours = Launch::trunkline(shards.try_into().expect("few shards"));
        if let Some(bytes) = setting("segment_bytes") {
            ours = ours.prelude(&format!("export TRUNKLINE_TEST_SEGMENT_BYTES={bytes}"));
        }
        let mut sides = [
            Side::start(
                ours,
                script.replicas(),
                text("path"),
                text("only_trunkline"),
            ),
            Side::start(reference, script.replicas(), text("path"), ""),
        ];
        if setting("neighbour").is_some() {
            sides.iter_mut().for_each(Side::create_neighbour);
        }
        Self {
            script,
            pace,
            sides,
            ignored: crate::list("COMPARE_IGNORE"),
            times: Vec::new(),
            history: Vec::new(),
            seen: Default::default(),
            changed: Instant::now(),
            never_rested: false,
        }
    }

    fn step(&mut self, index: usize) -> Ending {
        self.times.push(Timestamp::now());
        self.history.push(self.seen.clone());
        let mut step: Step = self.script.steps[index].clone();
        step.fields
            .values_mut()
            .for_each(|value| self.resolve(value));
        let awaited = self.sides.each_mut().map(|side| side.perform(index, &step));
        // nats-server does not answer all acks and resets.
        let may_be_silent = step.verb().ends_with("ack") || step.verb() == "reset";
        let end = Instant::now() + self.pace.patience * if may_be_silent { 1 } else { 10 };
        for (side, _) in self.sides.iter_mut().zip(awaited).filter(|(_, is)| *is) {
            side.await_answer(end);
        }
        let mut patience = self.pace.patience;
        if step.verb() == "idle" {
            self.idle();
            // nats-server adds up to a second to the time of inactivity.
            patience += Duration::from_secs(1);
        }
        let ending = self.settle(index, &step, patience);
        let is_last = self.script.replicas().is_some() && intended::stops_their_stream(&self.seen);
        match ending {
            Ending::Agreed if is_last => Ending::Parted,
            other => other,
        }
    }

    /// Replaces the texts that stand for values.
    fn resolve(&self, value: &mut Value) {
        let text = match value {
            Value::Array(values) => return values.iter_mut().for_each(|value| self.resolve(value)),
            Value::String(text) => text.as_str(),
            _ => return,
        };
        let nanos = |time: Duration| Value::from(u64::try_from(time.as_nanos()).expect("hours"));
        let sequence = |field: &str, offset: &str| {
            let base = self.sides[1].stream["state"][field].as_i64().unwrap_or(0);
            Value::from((base + offset.parse::<i64>().expect("an offset")).max(1))
        };
        *value = match text {
            "$short" => nanos(self.pace.short),
            "$long" => nanos(LONG),
            "$ttl" => self.pace.short.as_secs().into(),
            "$soon" => (Timestamp::now() + self.pace.short).to_string().into(),
            "@at $soon" => format!("@at {}", Timestamp::now() + self.pace.short).into(),
            "$later" => (Timestamp::now() + LONG).to_string().into(),
            "$earlier" => self.times[self.times.len().saturating_sub(6)]
                .to_string()
                .into(),
            _ => match (text.strip_prefix("$first"), text.strip_prefix("$last")) {
                (Some(offset), _) => sequence("first_seq", offset),
                (_, Some(offset)) => sequence("last_seq", offset),
                _ => return,
            },
        };
    }

    /// Looks at both servers. Returns whether one has changed.
    fn look(&mut self) -> bool {
        self.sides.iter_mut().for_each(Side::ask_for_state);
        let seen = self.sides.each_mut().map(Side::observe);
        let has_changed = seen != self.seen;
        if has_changed {
            self.seen = seen;
            self.changed = Instant::now();
        }
        has_changed
    }

    /// Waits until no short time can be running. The end of one may begin the next.
    fn idle(&mut self) {
        let began = Instant::now();
        self.changed = began;
        while self.changed.elapsed() < self.pace.short.mul_f32(1.4) && !self.never_rested {
            thread::sleep(self.pace.short / 5);
            self.look();
            self.never_rested = began.elapsed() > self.pace.short * 20;
        }
    }

    fn settle(&mut self, index: usize, step: &Step, patience: Duration) -> Ending {
        self.look();
        self.changed = Instant::now();
        let mut unchanged_looks = 0;
        let mut pause = self.pace.pause;
        let mut lasting: Option<(Instant, Vec<String>)> = None;
        loop {
            thread::sleep(pause);
            pause = (pause * 2 + Duration::from_millis(1)).min(patience / 8);
            unchanged_looks = if self.look() { 0 } else { unchanged_looks + 1 };
            let (names, is_parted) = self.compare(index, step);
            if names.is_empty() && !is_parted {
                if unchanged_looks > 0 {
                    return Ending::Agreed;
                }
                continue;
            }
            // Servers that change and still disagree must not keep the step going for ever.
            lasting.take_if(|(_, known)| *known != names);
            let (since, _) = lasting.get_or_insert_with(|| (Instant::now(), names.clone()));
            let has_settled = unchanged_looks >= 8 && self.changed.elapsed() > patience;
            if has_settled || since.elapsed() > patience * 10 {
                return if is_parted {
                    Ending::Parted
                } else {
                    Ending::Differed(Difference { step: index, names })
                };
            }
        }
    }

    /// The names of the values that differ without intent, and whether the states have parted.
    fn compare(&self, index: usize, step: &Step) -> (Vec<String>, bool) {
        let [ours, theirs] = &self.seen;
        let mut names = Vec::new();
        let mut is_parted = false;
        for name in ours.differing(theirs) {
            let case = Case {
                steps: &self.script.steps[..=index],
                name,
                resolved: step,
                history: &self.history,
                now: &self.seen,
            };
            match intended::effect(&case) {
                Some(Effect::Ignore) => {}
                _ if self.ignored.iter().any(|text| name.contains(text)) => {}
                Some(Effect::Part) => is_parted = true,
                None => names.push(name.to_owned()),
            }
        }
        (names, is_parted)
    }

    /// What nats-server did in the step, and where Trunkline differs.
    fn comments(&self, ending: &Ending) -> String {
        let [ours, theirs] = &self.seen;
        let [_, before] = self.history.last().expect("a step has begun");
        let mut text = String::new();
        let mut news = String::new();
        for name in theirs.differing(before) {
            let value = theirs.get(name);
            let is_dull = [
                ".config.",
                ".subjects.",
                "_subjects",
                "name",
                ".bytes",
                ".stream.",
            ];
            if name.ends_with(".got") {
                text.extend(value.lines().map(|line| format!("#     {name} {line}\n")));
            } else if !value.is_empty() && !is_dull.iter().any(|part| name.contains(part)) {
                let is_new_zero = value == "0" && before.get(name).is_empty();
                if !is_new_zero {
                    let name = name.trim_start_matches("stream.state.");
                    news += &format!(" {name}={}", value.replace('\n', " | "));
                }
            }
        }
        if !news.is_empty() {
            text += &format!("#    {news}\n");
        }
        match ending {
            Ending::Agreed => {}
            Ending::Parted => text += "# an intended difference ends the comparison\n",
            Ending::Differed(difference) => {
                for name in &difference.names {
                    let [ours, theirs] = [ours, theirs].map(|of| of.get(name).replace('\n', " | "));
                    text +=
                        &format!("# DIFFERS {name}: Trunkline `{ours}`, nats-server `{theirs}`\n");
                }
            }
        }
        text
    }
}
