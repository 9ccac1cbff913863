//! What runs have met, and the trace of one run.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use trunkline::base::clock::MonoTime;

/// How often each kind of event has occurred. A check means little if its case never does.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen(BTreeMap<&'static str, u64>);

impl Seen {
    pub(crate) fn count(&mut self, kind: &'static str) {
        *self.0.entry(kind).or_default() += 1;
    }

    pub(crate) fn count_if(&mut self, has_occurred: bool, kind: &'static str) {
        if has_occurred {
            self.count(kind);
        }
    }

    pub(crate) fn add(&mut self, other: &Seen) {
        for (kind, count) in &other.0 {
            *self.0.entry(kind).or_default() += count;
        }
    }

    pub(crate) fn of(&self, kind: &str) -> u64 {
        self.0.get(kind).copied().unwrap_or(0)
    }
}

/// What `SIM_TRACE` says; 0 without it.
pub(crate) fn trace_level() -> u8 {
    static LEVEL: LazyLock<u8> =
        LazyLock::new(|| std::env::var("SIM_TRACE").map_or(0, |it| it.parse().unwrap_or(1)));
    *LEVEL
}

/// Prints a line, with `SIM_TRACE`.
pub(crate) fn trace(now: MonoTime, text: impl FnOnce() -> String) {
    if trace_level() > 0 {
        println!(
            "{:10.5} {:.700}",
            now.since(MonoTime::ZERO).as_secs_f64(),
            text()
        );
    }
}
