//! A trial with many retained MQTT messages: the time to store them, and the time for a subscriber
//! to get one or all of them. Each must arrive once and unchanged.

use super::devices::{MEMORY, connect_one, options, resident_memory_bytes, timed};
use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::report::quantity::pluralize;
use crate::scenario::mqtt::Version;
use crate::wire::Wire;
use crate::wire::mqtt::Options;
use std::error::Error;
use std::time::Instant;

const STORED: Metric = Metric::new("stored_ns", "until all are acknowledged");
const ONE_P50: Metric = Metric::new("one_p50_ns", "from SUBSCRIBE to one message, p50");
const ONE_P99: Metric = Metric::new("one_p99_ns", "the same, p99");
const ALL: Metric = Metric::new("all_ns", "from SUBSCRIBE with # to the last message");
const ALL_CPU: Metric = Metric::new("all_cpu_ns", "CPU for that");

/// Number of sequential single-topic subscriptions to time.
const SAMPLES: usize = 1000;

#[derive(Debug)]
pub struct Retained {
    pub count: u32,
    pub version: Version,
}

impl Trial for Retained {
    fn description(&self) -> String {
        let messages = pluralize(self.count as usize, "retained message");
        format!("{messages}, published with QoS 1 and read with QoS 0.")
    }

    fn metrics(&self) -> &'static [Metric] {
        &[STORED, MEMORY, ONE_P50, ONE_P99, ALL, ALL_CPU]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let count = self.count as usize;
        let retain_options = Options {
            retain: true,
            ..options("sender", self.version, 1)
        };
        let mut sender = connect_one(context, &retain_options)?;
        let ((), stored_ns, _) = timed(context, || sender.publish_all((0..count).map(subject)))?;
        let mut values = vec![
            (STORED, stored_ns),
            (MEMORY, resident_memory_bytes(context)?),
        ];

        let mut reader = connect_one(context, &options("one", self.version, 0))?;
        let mut times_ns = Vec::new();
        for number in (0..count).step_by(count.div_ceil(SAMPLES)) {
            let topic = subject(number);
            let start = Instant::now();
            reader.send(0, |wire, out| wire.subscribe(out, 1, &topic, None))?;
            reader.expect_messages(1, |_, received| (received == topic).then_some(0))?;
            times_ns.push(ns_between(start, Instant::now()));
        }
        times_ns.sort_by(f64::total_cmp);
        let percentile = |percent: usize| times_ns[(times_ns.len() * percent).div_ceil(100) - 1];
        values.extend([(ONE_P50, percentile(50)), (ONE_P99, percentile(99))]);

        let mut reader = connect_one(context, &options("all", self.version, 0))?;
        let ((), all_ns, cpu_ns) = timed(context, || {
            reader.send(0, |wire, out| wire.subscribe(out, 1, ">", None))?;
            reader.expect_messages(count, |_, received| {
                received.split('.').nth(1)?.parse().ok()
            })
        })?;
        values.extend([(ALL, all_ns), (ALL_CPU, cpu_ns)]);
        context.cluster.kill(&[0]);
        Ok(values)
    }
}

fn subject(number: usize) -> String {
    format!("devices.{number}.state")
}
