//! Runs the loads of a combined scenario at the same time.
//!
//! Each load is an ordinary run, with its own coordinator and load threads. The coordinators wait
//! for each other at three points:
//!
//! | point | reason |
//! |---|---|
//! | before the warm-up | one load may take long to connect, or to fill its buckets |
//! | before the measurement | the server's cost is measured once, for all loads |
//! | after the measurement | reading a stream back must not disturb a load that still drains |
//!
//! A load that ends before the last point has failed or was interrupted, and stops the others.

use super::connect::system_error;
use super::preflight::raise_file_limit;
use super::{LoadError, Measurement, Observer, Phase, Progress, Settings, Target, plan};
use crate::scenario::Scenario;
use crate::timeline::{Counts, Interval};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

/// How soon the loads notice that the user has stopped the run.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs all loads of a valid scenario, and returns a measurement for each. `observer` gets the
/// progress of the first load.
pub fn run_all(
    scenario: &Scenario,
    target: &Target,
    settings: &Settings,
    observer: &mut dyn Observer,
    stop: &AtomicBool,
) -> Result<Vec<Measurement>, LoadError> {
    if !scenario.is_combined() {
        return Ok(vec![super::run(
            scenario, target, settings, observer, stop,
        )?]);
    }
    if settings.role.is_some() {
        return Err(LoadError::Settings(
            "--role does not work with several loads. Run each load in processes of its own, with \
             the same --start-at"
                .to_owned(),
        ));
    }

    let loads = &scenario.loads;
    let thread_counts = loads
        .iter()
        .map(|load| plan::thread_count(load, settings))
        .collect::<Result<Vec<_>, _>>()?;
    raise_file_limit(
        loads.iter().map(plan::connections).sum(),
        thread_counts.iter().copied().map(plan::other_files).sum(),
    )?;

    let stop_loads = AtomicBool::new(false);
    thread::scope(|scope| {
        let (sender, events) = mpsc::channel();
        let mut barrier = Barrier {
            events,
            resumes: Vec::new(),
            ended_count: 0,
            observer,
            stop,
            stop_loads: &stop_loads,
        };

        let mut handles = Vec::new();
        for (index, load) in loads.iter().enumerate() {
            let settings = settings_of_load(settings, &thread_counts, index);
            let mut participant = barrier.add_participant(sender.clone());
            let stop = &stop_loads;
            let handle = thread::Builder::new()
                .name(format!("coordinator-{index}"))
                .spawn_scoped(scope, move || {
                    super::run(load, target, &settings, &mut participant, stop)
                });
            handles.push(handle.map_err(system_error("start a thread"))?);
        }

        barrier.run();

        let mut measurements = Vec::new();
        for (handle, load) in handles.into_iter().zip(loads) {
            let result = handle.join().unwrap_or_else(|panic| resume_unwind(panic));
            measurements.push(result.map_err(|error| LoadError::InLoad {
                name: load.name.clone(),
                source: Box::new(error),
            })?);
        }
        Ok(measurements)
    })
}

/// Returns the settings of the load at `index`. The threads of all loads take the pinned cores in
/// turn.
fn settings_of_load(settings: &Settings, thread_counts: &[u32], index: usize) -> Settings {
    let earlier_threads: u32 = thread_counts[..index].iter().sum();
    let all_threads: u32 = thread_counts.iter().sum();

    let mut pin = settings.pin.clone();
    let first_core = (earlier_threads as usize).checked_rem(pin.len());
    pin.rotate_left(first_core.unwrap_or(0));

    Settings {
        pin,
        other_threads: all_threads - thread_counts[index],
        ..settings.clone()
    }
}

/// From a load's coordinator to the calling thread.
enum Event {
    /// The coordinator waits at the next point.
    Arrived,
    Ended,
    Progress {
        phase: Phase,
        totals: Counts,
        interval: Option<Box<Interval>>,
    },
}

/// The calling thread's side: releases the loads from each point when all have reached it.
struct Barrier<'a> {
    events: Receiver<Event>,
    /// One channel per load, on which it waits.
    resumes: Vec<Sender<()>>,
    ended_count: usize,
    observer: &'a mut dyn Observer,
    /// The user's flag, which is copied to `stop_loads`.
    stop: &'a AtomicBool,
    stop_loads: &'a AtomicBool,
}

impl Barrier<'_> {
    fn add_participant(&mut self, events: Sender<Event>) -> Participant {
        let (sender, resume) = mpsc::channel();
        let reports_progress = self.resumes.is_empty();
        self.resumes.push(sender);
        Participant {
            events,
            resume,
            reports_progress,
        }
    }

    /// Returns when all loads have ended.
    fn run(&mut self) {
        self.wait_for_all();
        self.observer.on_connected();
        self.release();

        self.wait_for_all();
        self.observer.on_measurement_start();
        self.release();

        self.wait_for_all();
        self.observer.on_measurement_end();
        self.release();

        // The loads now verify their streams, which the user may still interrupt.
        while self.ended_count < self.resumes.len() {
            self.handle_next_event();
        }
    }

    fn wait_for_all(&mut self) {
        let mut arrived_count = 0;
        while arrived_count + self.ended_count < self.resumes.len() {
            if self.handle_next_event() {
                arrived_count += 1;
            }
            if self.ended_count > 0 {
                self.stop_loads.store(true, Relaxed);
            }
        }
    }

    /// Waits briefly for an event. Returns `true` if a load has arrived at the next point.
    fn handle_next_event(&mut self) -> bool {
        if self.stop.load(Relaxed) {
            self.stop_loads.store(true, Relaxed);
        }

        match self.events.recv_timeout(POLL_INTERVAL) {
            Ok(Event::Arrived) => return true,
            Ok(Event::Ended) => self.ended_count += 1,
            Ok(Event::Progress {
                phase,
                totals,
                interval,
            }) => self.observer.progress(Progress {
                phase,
                totals,
                interval: interval.as_deref(),
            }),
            Err(_) => {}
        }
        false
    }

    fn release(&self) {
        for resume in &self.resumes {
            // Sending fails only if the load has ended.
            let _ = resume.send(());
        }
    }
}

/// Stops the loads that have started, if another one could not.
impl Drop for Barrier<'_> {
    fn drop(&mut self) {
        self.stop_loads.store(true, Relaxed);
    }
}

/// A load's side of the [`Barrier`]. Its channels fail only after the barrier has stopped the load,
/// so their errors need no handling.
struct Participant {
    events: Sender<Event>,
    resume: Receiver<()>,
    reports_progress: bool,
}

impl Participant {
    fn wait_for_others(&self) {
        let _ = self.events.send(Event::Arrived);
        let _ = self.resume.recv();
    }
}

impl Observer for Participant {
    fn on_connected(&mut self) {
        self.wait_for_others();
    }

    fn on_measurement_start(&mut self) {
        self.wait_for_others();
    }

    fn progress(&mut self, progress: Progress<'_>) {
        if self.reports_progress {
            let _ = self.events.send(Event::Progress {
                phase: progress.phase,
                totals: progress.totals,
                interval: progress.interval.cloned().map(Box::new),
            });
        }
    }

    fn on_measurement_end(&mut self) {
        self.wait_for_others();
    }
}

/// Also reports the end of a coordinator that has panicked.
impl Drop for Participant {
    fn drop(&mut self) {
        let _ = self.events.send(Event::Ended);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threads_of_all_loads_take_the_cores_in_turn() {
        let pinned = Settings {
            pin: vec![4, 5, 6, 7],
            ..Settings::default()
        };
        let thread_counts = [2, 1, 2];

        let second = settings_of_load(&pinned, &thread_counts, 1);
        assert_eq!((second.pin[0], second.other_threads), (6, 4));
        let third = settings_of_load(&pinned, &thread_counts, 2);
        assert_eq!(third.pin[..2], [7, 4]);

        let unpinned = settings_of_load(&Settings::default(), &thread_counts, 2);
        assert!(unpinned.pin.is_empty());
    }
}
