//! Runs the load engine against servers, some of which inject faults.

// Every test file uses only some of this.
#![allow(dead_code)]

pub(crate) mod fake;

use bench_harness::Scenario;
use bench_harness::load::{
    self, LoadError, Measurement, Observer, Phase, Progress, Protocol, Settings, Target,
};
use bench_harness::scenario::{Length, Rate};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;

/// An observer that records its calls.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) began: u32,
    pub(crate) ended: u32,
    pub(crate) phases: Vec<Phase>,
}

impl Observer for Notes {
    fn on_measurement_start(&mut self) {
        self.began += 1;
    }

    fn progress(&mut self, progress: Progress<'_>) {
        self.phases.push(progress.phase);
    }

    fn on_measurement_end(&mut self) {
        self.ended += 1;
    }
}

pub(crate) fn target(address: SocketAddr) -> Target {
    Target::new(address.into(), Protocol::Nats)
}

pub(crate) fn run(scenario: &Scenario, address: SocketAddr) -> Result<Measurement, LoadError> {
    run_on(scenario, &target(address), 1)
}

pub(crate) fn run_on(
    scenario: &Scenario,
    target: &Target,
    threads: u32,
) -> Result<Measurement, LoadError> {
    assert_eq!(scenario.check(), Ok(()));
    let settings = Settings {
        threads: Some(threads),
        ..Settings::default()
    };
    let mut notes = Notes::default();
    load::run(
        scenario,
        target,
        &settings,
        &mut notes,
        &AtomicBool::new(false),
    )
}

/// A number of messages, without a warm-up.
pub(crate) fn few(messages: u64) -> Scenario {
    Scenario {
        rate: Rate::PerSecond(20_000.0),
        length: Length::Messages(messages),
        warm_up_s: 0.0,
        ..Scenario::default()
    }
}
