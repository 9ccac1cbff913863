//! Measures the speed and overhead of the load generator itself: `cargo run --release --example
//! yardstick`.
//!
//! Uses CPU time where possible, because other processes barely affect it. The servers are this
//! package's sinks (stub servers that only count or echo messages). To measure a real server, use
//! `trunkline-bench run`.

use bench_harness::Scenario;
use bench_harness::load::{self, Measurement, Observer, Progress, Protocol, Settings, Target};
use bench_harness::scenario::{Length, Rate, Size};
use bench_harness::sink::{Sink, SinkMode, ping_pong};
use hdrhistogram::Histogram;
use std::error::Error;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<(), Box<dyn Error>> {
    let seconds: f64 = std::env::args()
        .nth(1)
        .map_or(Ok(3.0), |text| text.parse())?;
    measure_publish(seconds)?;
    measure_receive(seconds)?;
    measure_latency(seconds)
}

fn measure_publish(seconds: f64) -> Result<(), Box<dyn Error>> {
    let sink = Sink::start(SinkMode::Count, 0)?;
    for (name, is_stamped) in [("bare", false), ("stamped", true)] {
        let scenario = Scenario {
            subscribers: 0,
            verify: is_stamped,
            latency: is_stamped,
            ..saturating_scenario(seconds)
        };
        let run = measure(&scenario, &sink)?;
        let messages = run.published.messages;
        let cpu_ns = run.generator.user_ns + run.generator.system_ns;
        println!(
            "publish 16 B, {name}: {:.1} ns of processor per message, {:.1} M messages per second of one core; {:.1} M/s \
             elapsed",
            cpu_ns as f64 / messages as f64,
            messages as f64 * 1e3 / cpu_ns as f64,
            run.published.messages_per_s / 1e6,
        );
    }
    Ok(())
}

/// Measures the CPU cost of receiving a message. The cost of publishing is measured separately and
/// subtracted. With eight subscribers, it is only a small part of the total.
fn measure_receive(seconds: f64) -> Result<(), Box<dyn Error>> {
    let sink = Sink::start(SinkMode::Echo, 0)?;
    for (name, verify, latency) in [
        ("counted", false, false),
        ("verified", true, false),
        ("verified and timed", true, true),
    ] {
        let publish_only = Scenario {
            subscribers: 0,
            verify,
            latency,
            ..saturating_scenario(seconds)
        };
        let count_sink = Sink::start(SinkMode::Count, 0)?;
        let publish_ns_per_message = measure(&publish_only, &count_sink)?
            .generator
            .ns_per_message;
        let with_subscribers = Scenario {
            subscribers: 8,
            ..publish_only
        };
        let run = measure(&with_subscribers, &sink)?;
        let cpu_ns = (run.generator.user_ns + run.generator.system_ns) as f64;
        let messages = run.delivered.messages as f64;
        let receive_ns = cpu_ns - publish_ns_per_message * run.published.messages as f64;
        println!(
            "receive 16 B, {name}: {:.1} ns of processor per message ({:.1} ns in the kernel, the sending included)",
            receive_ns / messages,
            run.generator.system_ns as f64 / messages,
        );
    }
    Ok(())
}

/// Compares the median echo latencies of bare sockets and of the generator. The two are measured
/// alternately, because machine speed drifts.
fn measure_latency(seconds: f64) -> Result<(), Box<dyn Error>> {
    let rate = 2000.0;
    let sink = Sink::start(SinkMode::Echo, 0)?;
    let interval = Duration::from_secs_f64(1.0 / rate);
    let scenario = Scenario {
        rate: Rate::PerSecond(rate),
        ..saturating_scenario(seconds / 2.0)
    };
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "some thousands"
    )]
    let count = (seconds / 2.0 * rate) as u32;
    let mut bare = Vec::new();
    let mut generator = Vec::new();
    for _ in 0..9 {
        bare.push(ping_pong(sink.address(), count, interval, 16)?);
        let latency = measure(&scenario, &sink)?.latency;
        generator.push(latency.ok_or("nothing was delivered")?.service);
    }
    for (name, quantile) in [("tenth percentile", 0.1), ("median", 0.5)] {
        let median_us = |rounds: &[Histogram<u64>]| {
            let mut values: Vec<u64> = rounds
                .iter()
                .map(|round| round.value_at_quantile(quantile))
                .collect();
            values.sort_unstable();
            values[values.len() / 2] as f64 / 1e3
        };
        println!(
            "echo of 16 B at {rate}/s, {name}: bare sockets {:.2} us, generator {:.2} us",
            median_us(&bare),
            median_us(&generator),
        );
    }
    Ok(())
}

fn saturating_scenario(seconds: f64) -> Scenario {
    Scenario {
        size: Size::Fixed(16),
        length: Length::Seconds(seconds),
        warm_up_s: 0.3,
        ..Scenario::default()
    }
}

fn measure(scenario: &Scenario, sink: &Sink) -> Result<Measurement, Box<dyn Error>> {
    scenario.check()?;
    let target = Target::new(sink.address().into(), Protocol::Nats);
    let settings = Settings {
        threads: Some(1),
        ..Settings::default()
    };
    let stop = AtomicBool::new(false);
    Ok(load::run(
        scenario,
        &target,
        &settings,
        &mut NoopObserver,
        &stop,
    )?)
}

struct NoopObserver;

impl Observer for NoopObserver {
    fn on_measurement_start(&mut self) {}
    fn progress(&mut self, _progress: Progress<'_>) {}
    fn on_measurement_end(&mut self) {}
}
