//! If a server stalls, all messages that are due meanwhile are late, also those that the generator
//! could only send afterwards. Messages that were never sent are reported.

use crate::engine::fake::{Mistake, start};
use crate::engine::run;
use bench_harness::Scenario;
use bench_harness::load::Measurement;
use bench_harness::scenario::{Exchange, Length, Rate, Size};
use std::time::Duration;

fn stalled(scenario: &Scenario, time: Duration) -> Measurement {
    run(scenario, start(Mistake::Stall(100, time))).unwrap()
}

/// During a stall, much more is due than the sockets can hold.
fn large(exchange: Exchange) -> Scenario {
    Scenario {
        exchange,
        size: Size::Fixed(64 * 1024),
        rate: Rate::PerSecond(500.0),
        length: Length::Messages(600),
        warm_up_s: 0.0,
        ..Scenario::default()
    }
}

/// Asserts that about a third of the messages had a corrected latency above 0.1 s, while their
/// service time was much lower.
fn expect_corrected(measurement: &Measurement) {
    let latency = measurement.latency.as_ref().unwrap();
    let corrected = latency.corrected.value_at_quantile(0.7);
    let service = latency.service.value_at_quantile(0.7);
    assert!(
        corrected > 100_000_000,
        "{corrected} ns counted from the intended time"
    );
    assert!(
        service < corrected / 3,
        "{service} ns of {corrected} counted from the write"
    );
}

#[test]
fn messages_that_could_not_be_written_in_time_are_late() {
    let scenario = large(Exchange::Publish);
    expect_corrected(&stalled(&scenario, Duration::from_millis(800)));
}

#[test]
fn requests_that_could_not_be_written_in_time_are_late() {
    let scenario = large(Exchange::Request { in_flight: 1 });
    expect_corrected(&stalled(&scenario, Duration::from_millis(800)));
}

#[test]
fn messages_that_were_never_sent_are_reported() {
    let scenario = Scenario {
        length: Length::Seconds(0.6),
        ..large(Exchange::Publish)
    };
    // Longer than the generator's grace period for overdue messages.
    let measurement = stalled(&scenario, Duration::from_millis(2_500));
    let sent = measurement.published.messages;
    assert!((101..290).contains(&sent), "{sent} were sent");
    let told = measurement.warnings.iter();
    let told = told.filter_map(|line| line.split_once(" messages were never sent"));
    let told: Vec<u64> = told.map(|(count, _)| count.parse().unwrap()).collect();
    assert_eq!(told.len(), 1, "{:?}", measurement.warnings);
    assert!(
        told[0].abs_diff(300 - sent) <= 1,
        "{told:?} of 300 less {sent}"
    );
}
