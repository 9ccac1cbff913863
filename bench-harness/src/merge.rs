//! Combines the records of processes that ran at the same time.
//!
//! There are two cases. In the first, two processes with `--role` ran one scenario together, and
//! only their merged record shows whether every message arrived. In the second, each process ran
//! the whole scenario on its own subjects, and the merged record sums their loads.
//!
//! Intervals are matched by their offsets, so all processes need the same `--start-at`.

use crate::latency::Histograms;
use crate::load::{self, Role};
use crate::record::{Record, Stored, Verdict};
use crate::scenario::{Exchange, Length, Rate, Scenario, Slow};
use crate::timeline::{self, Interval};
use crate::verification;

/// Merges at least two records. The error is a message for the user.
pub fn merge(records: &[Record]) -> Result<Record, String> {
    check(records)?;
    let first = &records[0];
    if !first.loads.is_empty() {
        return merge_loads(records);
    }

    let mut warnings = Vec::new();
    let mut verdict = Verdict::default();
    for record in records {
        verification::add(&mut verdict, &record.verdict);
        for warning in &record.warnings {
            if !warnings.contains(warning) {
                warnings.push(warning.clone());
            }
        }
    }
    let part = |role| {
        let mut parts = records.iter().filter_map(|record| record.part.as_ref());
        parts.find(|part| part.role == role)
    };
    let scenario = match (
        part(Role::Publishers),
        part(Role::Subscribers),
        records.len(),
    ) {
        (None, None, count) => scale_scenario(&first.scenario, count),
        (Some(publishers), Some(subscribers), 2) => {
            let delivery_verdict =
                load::verify_split_run(&first.scenario, publishers, subscribers, &mut warnings);
            let delivery_verdict = delivery_verdict
                .map_err(|error| format!("a record's `part` is damaged: {error}"))?;
            verification::add(&mut verdict, &delivery_verdict);
            if first.scenario.latency && first.scenario.exchange == Exchange::Publish {
                warnings.push(
                    "the latencies compare the clocks of two processes. On two machines, they are \
                     wrong by the offset between those clocks"
                        .to_owned(),
                );
            }
            first.scenario.clone()
        }
        _ => return Err("a run with --role needs exactly one record of each role".to_owned()),
    };
    let measured_s = records
        .iter()
        .map(|entry| entry.measured_s)
        .fold(0.0, f64::max);
    let histogram_error = |error| format!("a histogram is damaged: {error}");
    let mut timeline = merge_timelines(records, measured_s).map_err(histogram_error)?;
    let totals = timeline::totals(&timeline);
    // Some messages arrived before their send time, so the clocks disagree and all latencies are
    // invalid.
    if totals.early > 0 {
        timeline.iter_mut().for_each(|entry| entry.latency = None);
    }
    let latencies = timeline.iter().filter_map(|entry| entry.latency.as_ref());
    let latency = Histograms::decode(latencies).map_err(histogram_error)?;
    let stored = records.iter().map(|record| record.stored);
    Ok(Record {
        scenario,
        interrupted: records.iter().any(|record| record.interrupted),
        aborted: Record::abort_reasons(records),
        measured_s,
        published: load::traffic(totals.sent, totals.sent_bytes, measured_s),
        delivered: load::traffic(totals.delivered, totals.delivered_bytes, measured_s),
        latency: latency.map(|latency| latency.latency()),
        timeline,
        warm_up: records.iter().map(|record| record.warm_up).sum(),
        verdict,
        judgement: None,
        stored: stored
            .reduce(|sum, next| Some(add_stored(sum?, next?)))
            .flatten(),
        part: None,
        slow_subscribers: (records.iter())
            .flat_map(|record| record.slow_subscribers.clone())
            .collect(),
        // Each process divided the server's CPU time by only its own messages, so the costs cannot
        // be combined.
        server_cost: None,
        disk: None,
        // The busiest generator is the one that may have limited the load.
        generator_cost: (records.iter().map(|record| record.generator_cost))
            .max_by(|left, right| left.busiest_thread.total_cmp(&right.busiest_thread))
            .expect("there are records"),
        generator_cores: Vec::new(),
        warnings,
        ..first.clone()
    })
}

/// Merges the records of a combined scenario, load by load.
fn merge_loads(records: &[Record]) -> Result<Record, String> {
    let first = &records[0];
    let mut loads = Vec::new();
    for index in 0..first.loads.len() {
        let parts: Option<Vec<Record>> = records
            .iter()
            .map(|record| record.loads.get(index).cloned())
            .collect();
        loads.push(merge(&parts.ok_or("a record lacks one of the loads")?)?);
    }

    let scenario = scale_scenario(&first.scenario, records.len());
    Ok(Record::combine(scenario, loads))
}

fn check(records: &[Record]) -> Result<(), String> {
    let [first, others @ ..] = records else {
        return Err("there is no record".to_owned());
    };
    for (index, other) in others.iter().enumerate() {
        if records[..=index].contains(other) {
            return Err("the same record is specified twice".to_owned());
        }
        if other.scenario != first.scenario {
            return Err("the records have different scenarios or options".to_owned());
        }
        if other.measurement_started.is_none()
            || other.measurement_started != first.measurement_started
        {
            return Err("the runs did not have the same --start-at".to_owned());
        }
    }
    Ok(())
}

/// The load of `count` processes that each ran the scenario.
fn scale_scenario(scenario: &Scenario, count: usize) -> Scenario {
    let loads = scenario.loads.iter();
    let loads = loads.map(|load| scale_scenario(load, count)).collect();
    let count = u32::try_from(count).expect("the number of records fits in a u32");
    Scenario {
        loads,
        slow: scenario.slow.map(|slow| Slow {
            subscribers: slow.subscribers.saturating_mul(count),
            ..slow
        }),
        publishers: scenario.publishers.saturating_mul(count),
        subscribers: scenario.subscribers.saturating_mul(count),
        rate: match scenario.rate {
            Rate::Saturate => Rate::Saturate,
            Rate::PerSecond(rate) => Rate::PerSecond(rate * f64::from(count)),
        },
        length: match scenario.length {
            Length::Seconds(seconds) => Length::Seconds(seconds),
            Length::Messages(messages) => Length::Messages(messages.saturating_mul(count.into())),
        },
        ..scenario.clone()
    }
}

fn merge_timelines(records: &[Record], measured_s: f64) -> Result<Vec<Interval>, String> {
    let mut merged: Vec<Interval> = Vec::new();
    for record in records {
        for (index, interval) in record.timeline.iter().enumerate() {
            match merged.get_mut(index) {
                Some(sum) => sum.merge(interval)?,
                None => merged.push(interval.clone()),
            }
        }
    }
    // A record's last interval may be longer than a second, and overlap another record's next
    // interval.
    let starts = merged.iter().skip(1).map(|interval| interval.start_s);
    let ends: Vec<f64> = starts.chain([measured_s]).collect();
    for (interval, end_s) in merged.iter_mut().zip(ends) {
        interval.duration_s = end_s - interval.start_s;
    }
    Ok(merged)
}

fn add_stored(left: Stored, right: Stored) -> Stored {
    Stored {
        messages: left.messages.saturating_add(right.messages),
        unacknowledged: left.unacknowledged.saturating_add(right.unacknowledged),
    }
}
