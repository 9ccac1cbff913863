//! Computes the results of a run: metrics, the verdict, and warnings.

use super::command::ThreadResult;
use super::jetstream::Streams;
use super::recorder::Recorder;
use super::verdict::Evidence;
use super::{Measurement, Role};
use crate::latency::Histograms;
use crate::record::{GeneratorCost, Part, Traffic, Verdict};
use crate::scenario::{Exchange, Rate, Scenario};
use crate::timeline::{self, Counts};
use crate::verification;
use serde::Deserialize as _;
use std::mem;
use std::time::SystemTime;

/// The data for a [`Measurement`], except for the results of the threads.
pub(super) struct Summary<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) role: Option<Role>,
    pub(super) started_at: SystemTime,
    pub(super) measured_s: f64,
    pub(super) interrupted: bool,
    pub(super) aborted: Option<String>,
    /// How long the server had made no progress, if that ended the run.
    pub(super) stalled_ns: Option<u64>,
    pub(super) warm_up: Counts,
    /// The timeline of the measurement.
    pub(super) recorder: Recorder,
}

impl Summary<'_> {
    /// Computes the measurement, and verifies and deletes the streams. The caller fills in the
    /// fields about the server and the slow subscribers.
    pub(super) fn into_measurement(
        mut self,
        mut results: Vec<ThreadResult>,
        streams: Option<Streams<'_>>,
    ) -> Measurement {
        let counts = self.recorder.counts();
        let latency = self.recorder.total.latency.take();
        let published = traffic(counts.sent, counts.sent_bytes, self.measured_s);
        let delivered = traffic(counts.delivered, counts.delivered_bytes, self.measured_s);
        let mut generator = self.generator_cost(&results, &published, &delivered, latency.as_ref());
        let mut warnings = self.warnings(&results);
        let mut evidence = Evidence {
            is_complete: !self.interrupted && self.aborted.is_none(),
            ..Evidence::default()
        };
        for result in &mut results {
            evidence.sent.append(&mut result.publishers);
            evidence.findings.append(&mut result.subscribers);
            evidence.counts += result.counters.counts;
            evidence.record_disconnect(result.counters.disconnected_at);
        }
        evidence
            .sent
            .extend(streams.iter().flat_map(Streams::prefilled_as_sent));
        let mut verdict = evidence.publisher_verdict();
        if self.role.is_none() {
            let delivery_verdict = evidence.delivery_verdict(self.scenario, &mut warnings);
            verification::add(&mut verdict, &delivery_verdict);
        }

        let mut stored = None;
        let mut unverified = None;
        if let Some(streams) = streams {
            let audit_report = streams.finish(
                &evidence,
                self.aborted.is_some() || self.stalled_ns.is_some(),
            );
            // A message lost by a stream is reported by both the subscribers and the audit. Count
            // it once.
            let lost = verdict.lost.max(audit_report.verdict.lost);
            verification::add(&mut verdict, &audit_report.verdict);
            verdict.lost = lost;
            warnings.extend(audit_report.problems);
            unverified = audit_report.unverified;
            stored = audit_report.stored;
        }

        let reasons = [
            self.stall_reason().or_else(|| self.aborted.take()),
            unverified,
        ];
        let reasons: Vec<String> = reasons.into_iter().flatten().collect();
        if !reasons.is_empty() {
            self.aborted = Some(reasons.join("; "));
        }

        let has_received = results
            .iter()
            .any(|entry| entry.counters.last_activity_ns > 0);
        if self.role == Some(Role::Subscribers) && counts.delivered == 0 && !has_received {
            let reason = "no message arrived. Did the publishers run with the same --start-at \
                          and the same scenario?";
            self.aborted.get_or_insert_with(|| reason.to_owned());
        }

        // An aborted run ends in retries or in a backlog, which say nothing about the generator.
        generator.was_bottleneck &= self.aborted.is_none();
        if generator.was_bottleneck {
            warnings.insert(0, self.bottleneck_warning(&results, &generator));
        }

        let mut timeline = mem::take(&mut self.recorder.timeline);
        timeline::truncate_at(&mut timeline, self.measured_s);
        // Some messages arrived before their send time, so the clocks disagree and all latencies
        // are invalid.
        if counts.early > 0 {
            timeline.iter_mut().for_each(|entry| entry.latency = None);
        }
        Measurement {
            server_version: String::new(),
            cluster_size: 1,
            started_at: self.started_at,
            aborted: self.aborted,
            interrupted: self.interrupted,
            measured_s: self.measured_s,
            published,
            delivered,
            latency: latency.filter(|_| counts.early == 0),
            timeline,
            warm_up: self.warm_up,
            verdict,
            stored,
            part: self.role.map(|role| Part {
                role,
                evidence: serde_json::to_value(&evidence).expect("evidence is plain data"),
            }),
            slow_subscribers: Vec::new(),
            generator,
            warnings,
        }
    }

    fn stall_reason(&self) -> Option<String> {
        let stalled_s = seconds(self.stalled_ns?);
        Some(format!(
            "the server received and delivered nothing for {stalled_s} s, so the run was aborted"
        ))
    }

    fn generator_cost(
        &self,
        results: &[ThreadResult],
        published: &Traffic,
        delivered: &Traffic,
        latency: Option<&Histograms>,
    ) -> GeneratorCost {
        let user_ns = results
            .iter()
            .map(|result| result.cpu_time.user_ns)
            .sum::<u64>();
        let system_ns = results
            .iter()
            .map(|result| result.cpu_time.system_ns)
            .sum::<u64>();
        let messages = match self.scenario.exchange {
            Exchange::Publish => published.messages + delivered.messages,
            Exchange::Request { .. } => delivered.messages,
        };
        let busiest_thread = results
            .iter()
            .map(|result| result.busy_fraction)
            .fold(0.0, f64::max);
        let was_bottleneck = match self.scenario.rate {
            Rate::Saturate => busiest_thread > BUSY_THRESHOLD,
            Rate::PerSecond(_) => {
                busiest_thread > IDLE_THRESHOLD && is_lag_significant(lag_p99_ns(results), latency)
            }
        };
        #[expect(clippy::cast_precision_loss, reason = "a cost to look at")]
        let ns_per_message = (user_ns + system_ns) as f64 / messages.max(1) as f64;
        GeneratorCost {
            threads: u32::try_from(results.len()).unwrap_or(u32::MAX),
            user_ns,
            system_ns,
            ns_per_message,
            busiest_thread,
            was_bottleneck,
        }
    }

    fn bottleneck_warning(&self, results: &[ThreadResult], generator: &GeneratorCost) -> String {
        match self.scenario.rate {
            Rate::Saturate => format!(
                "a load thread was busy {:.0} % of the time, so the load generator may have been the bottleneck, and \
                 not the server. Give it more threads or cores",
                generator.busiest_thread * 100.0
            ),
            Rate::PerSecond(_) => format!(
                "1 in 100 messages was sent at least {} us late, and not because of the \
                 server. The corrected latency includes this delay. Give the load generator \
                 more threads, or cores of its own (`--pin`)",
                lag_p99_ns(results) / 1000
            ),
        }
    }

    fn warnings(&self, results: &[ThreadResult]) -> Vec<String> {
        let mut warnings = Vec::new();
        let Counts { unsent, early, .. } = self.recorder.counts();
        if unsent > 0 {
            warnings.push(format!(
                "{unsent} messages were never sent, because the server did not keep up with the \
                 rate. They are not included in the latency. Use a lower rate"
            ));
        }
        let on_time = results
            .iter()
            .map(|result| result.churn_on_time)
            .fold(1.0, f64::min);
        if on_time < CHURN_ON_TIME_MIN {
            warnings.push(format!(
                "only {:.0} % of the subscription changes were made, because the server did not keep up",
                on_time * 100.0
            ));
        }
        warnings.extend(self.stall_reason());
        if let Some(reason) = results
            .iter()
            .find_map(|entry| entry.first_disconnect.as_ref())
        {
            let count: u64 = results
                .iter()
                .map(|entry| entry.counters.counts.disconnects)
                .sum();
            warnings.push(format!("{count} connections failed. For example: {reason}"));
        }
        if early > 0 {
            warnings.push(format!(
                "the latency is unknown: {early} messages arrived before they were sent, so the \
                 publishers' clock is ahead of this machine's"
            ));
        }
        warnings
    }
}

/// Verifies the deliveries of a run whose publishers and subscribers were in separate processes,
/// given the records of both.
///
/// # Errors
/// If the evidence in a record cannot be read.
pub(crate) fn verify_split_run(
    scenario: &Scenario,
    publishers: &Part,
    subscribers: &Part,
    warnings: &mut Vec<String>,
) -> Result<Verdict, serde_json::Error> {
    let sent = Evidence::deserialize(&publishers.evidence)?;
    let evidence = sent.merge(Evidence::deserialize(&subscribers.evidence)?);
    Ok(evidence.delivery_verdict(scenario, warnings))
}

fn lag_p99_ns(results: &[ThreadResult]) -> u64 {
    let lag_p99 = |result: &ThreadResult| result.counters.lag.value_at_quantile(0.99);
    results.iter().map(lag_p99).max().unwrap_or(0)
}

/// Whether the generator's own lag affects the results. Tens of microseconds are normal: a thread
/// takes that long to wake up.
fn is_lag_significant(lag_ns: u64, latency: Option<&Histograms>) -> bool {
    let total_p99_ns = latency.map_or(0, |latency| latency.corrected.value_at_quantile(0.99));
    lag_ns > LAG_THRESHOLD_NS && lag_ns > total_p99_ns / 4
}

pub(crate) fn traffic(messages: u64, payload_bytes: u64, seconds: f64) -> Traffic {
    #[expect(clippy::cast_precision_loss, reason = "a rate to look at")]
    let messages_per_s = if seconds > 0.0 {
        messages as f64 / seconds
    } else {
        0.0
    };
    Traffic {
        messages,
        payload_bytes,
        messages_per_s,
    }
}

#[expect(clippy::cast_precision_loss, reason = "a day is exact")]
pub(super) fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

/// A thread that is busy for this share of the time may be the bottleneck.
const BUSY_THRESHOLD: f64 = 0.95;
/// A thread that is less busy than this is no bottleneck. If it is late, the machine has woken it
/// late, which delays the server too.
const IDLE_THRESHOLD: f64 = 0.25;
const CHURN_ON_TIME_MIN: f64 = 0.95;
const LAG_THRESHOLD_NS: u64 = 100_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::cost::CpuUsage;
    use crate::load::counters::Counters;

    #[test]
    fn an_aborted_run_does_not_blame_the_generator() {
        let scenario = Scenario {
            rate: Rate::Saturate,
            ..Scenario::default()
        };
        for (aborted, was_bottleneck) in [(None, true), (Some("closed".to_owned()), false)] {
            let summary = Summary {
                scenario: &scenario,
                role: None,
                started_at: SystemTime::UNIX_EPOCH,
                measured_s: 1.0,
                interrupted: false,
                aborted,
                stalled_ns: None,
                warm_up: Counts::default(),
                recorder: Recorder::new(1),
            };
            let busy_thread = ThreadResult {
                counters: Counters::new(false),
                publishers: Vec::new(),
                subscribers: Vec::new(),
                first_disconnect: None,
                cpu_time: CpuUsage::default(),
                busy_fraction: 1.0,
                churn_on_time: 1.0,
            };

            let measurement = summary.into_measurement(vec![busy_thread], None);
            assert_eq!(measurement.generator.was_bottleneck, was_bottleneck);
            assert_eq!(measurement.warnings.len(), usize::from(was_bottleneck));
        }
    }
}
