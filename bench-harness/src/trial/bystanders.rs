//! A publisher and a subscriber on one server, whose latency shows how an event affects unrelated
//! clients. They run as an ordinary low-rate load, which is stopped when the event is over.

use crate::load::{self, Observer, Progress, Settings, Target};
use crate::scenario::{Length, Rate, Scenario};
use std::error::Error;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

/// Calls `event` during the load. Returns its result, and the 99th percentile of the corrected
/// latency in nanoseconds.
pub(super) fn measure_during<T>(
    server: &Target,
    event: impl FnOnce() -> Result<T, Box<dyn Error>>,
) -> Result<(T, f64), Box<dyn Error>> {
    let scenario = Scenario {
        rate: Rate::PerSecond(RATE_PER_S),
        length: Length::Seconds(MAX_DURATION_S),
        warm_up_s: 0.0,
        ..Scenario::default()
    };
    let stop = AtomicBool::new(false);
    let (sender, started_rx) = mpsc::channel();
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            let settings = Settings::default();
            load::run(
                &scenario,
                server,
                &settings,
                &mut StartNotifier(sender),
                &stop,
            )
        });
        // Wait for the load to start. This fails if the load has already ended, and `join` below
        // then returns its error.
        let _ = started_rx.recv();
        let result = event();
        thread::sleep(COOL_DOWN);
        stop.store(true, Relaxed);
        let measurement = load.join().unwrap_or_else(|panic| resume_unwind(panic));
        let result = result?;
        let measurement = measurement?;
        if !measurement.verdict.is_clean() {
            return Err(format!("messages of the bystanders: {}", measurement.verdict).into());
        }
        let histograms = measurement
            .latency
            .ok_or("the bystanders received no messages")?;
        Ok((result, histograms.latency().corrected.p99_ns as f64))
    })
}

/// Reports that the load has begun.
struct StartNotifier(Sender<()>);

impl Observer for StartNotifier {
    fn on_measurement_start(&mut self) {
        let _ = self.0.send(());
    }

    fn progress(&mut self, _progress: Progress<'_>) {}

    fn on_measurement_end(&mut self) {}
}

const RATE_PER_S: f64 = 1000.0;
const MAX_DURATION_S: f64 = 3600.0;
/// How long the load continues after the event. Delayed messages must arrive to be counted, and a
/// short event needs enough messages for a percentile.
const COOL_DOWN: Duration = Duration::from_millis(500);
