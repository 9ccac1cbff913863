//! A trial of per-key ordering: its cost, and the effect of a hot key on the other keys.
//!
//! A server that confirms `trunkline.order_by` gets one consumer for all workers. Any other server
//! gets the usual substitute: a fixed partition of the keys for each worker, whose consumer has
//! `max_ack_pending: 1`.
//!
//! | module | contents |
//! |---|---|
//! | `ledger` | the messages of a run, and the check of each key's order |
//! | `workers` | the connections that pull, handle and acknowledge them |

mod ledger;
mod workers;

use super::devices::timed;
use super::{Metric, Trial, TrialContext, Values};
use crate::load::jetstream::{Api, PubAck};
use crate::report::quantity::{count, pluralize, time};
use crate::rng::Rng;
use ledger::Ledger;
use serde_json::{Value, json};
use std::error::Error;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use workers::Workers;

const PLAIN_CPU: Metric = Metric::new("plain_cpu_ns", "CPU per message, without order");
const ORDERED_CPU: Metric = Metric::new("ordered_cpu_ns", "with order by key");
const CPU_RATIO: Metric = Metric::new("cpu_ratio", "as a multiple of that without");
const OTHERS_RATE: Metric = Metric::new("others_per_s", "beside a hot key, the other keys' rate");
const OTHERS_P99: Metric = Metric::new("others_p99_ns", "their p99, from publish until handled");
const HOT_RATE: Metric = Metric::new("hot_per_s", "the hot key's rate");

const STREAM: &str = "ORDERS";
/// Subjects are `orders.<partition>.<key>.placed`.
const PATTERN: &str = "orders.*.*.>";
/// The `max_ack_pending` of the shared consumer, equal to the server's default.
const MAX_ACK_PENDING: u32 = 1_000;
/// Maximum number of unacknowledged publishes while filling the stream.
const MAX_IN_FLIGHT: usize = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

type TrialResult<T> = Result<T, Box<dyn Error>>;

#[derive(Debug)]
pub struct KeyOrder {
    pub keys: u32,
    pub workers: u32,
    /// Number of stored messages for the CPU measurement.
    pub count: u32,
    /// The time that a worker needs for a message in the run with the hot key.
    pub handler_time: Duration,
    /// Messages per second in the hot key run. Half of them have the hot key.
    pub rate: u32,
    pub duration: Duration,
}

impl Trial for KeyOrder {
    fn description(&self) -> String {
        format!(
            "{} and {}. They read {}. Then each message takes {}, and a hot key has half of {} per \
             second. A server without order by key has a fixed partition for each worker.",
            pluralize(self.keys as usize, "key"),
            pluralize(self.workers as usize, "worker"),
            pluralize(self.count as usize, "stored message"),
            time(self.handler_time.as_secs_f64() * 1e9),
            count(self.rate.into()),
        )
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            PLAIN_CPU,
            ORDERED_CPU,
            CPU_RATIO,
            OTHERS_RATE,
            OTHERS_P99,
            HOT_RATE,
        ]
    }

    fn has_streams(&self) -> bool {
        true
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> TrialResult<Values> {
        let mut api = Api::open(&context.cluster.target)?;
        create_stream(&mut api)?;
        let info = create_consumer(&mut api, "shared", &shared_consumer_config(true))?;
        let supports_order_by = info["order_by"].is_object();
        delete(&mut api, &format!("CONSUMER.DELETE.{STREAM}.shared"))?;
        // Run the hot key test first, because deleting the CPU test's many messages would disturb
        // it.
        let mut values = self.measure_hot_key(context, &mut api, supports_order_by)?;
        if supports_order_by {
            delete(&mut api, &format!("STREAM.DELETE.{STREAM}"))?;
            create_stream(&mut api)?;
            values.extend(self.measure_cpu(context, &mut api)?);
        }
        Ok(values)
    }
}

impl KeyOrder {
    /// Measures the CPU cost with and without ordering. The same messages are read four times, so
    /// that neither kind of consumer is always first.
    fn measure_cpu(&self, context: &TrialContext<'_>, api: &mut Api) -> TrialResult<Values> {
        let mut rng = Rng::new(1);
        let keys: Vec<u32> = (0..self.count).map(|_| rng.below(self.keys)).collect();
        let ledger = Ledger::new(&keys, self.workers, true);
        publish(context, api, &ledger, |acknowledged| {
            acknowledged + MAX_IN_FLIGHT
        })?;
        // The total CPU time without ordering (index 0) and with it (index 1).
        let mut sums_ns = [0.0; 2];
        for (run, is_ordered) in [false, true, true, false].into_iter().enumerate() {
            let name = format!("run-{run}");
            create_consumer(api, &name, &shared_consumer_config(is_ordered))?;
            let consumers = vec![name.clone(); self.workers as usize];
            let batch = MAX_ACK_PENDING.div_ceil(self.workers);
            let mut workers = Workers::connect(context, &consumers, batch, Duration::ZERO)?;
            let ledger = Ledger::new(&keys, self.workers, is_ordered);
            let ((), _, cpu_ns) = timed(context, || {
                workers.run_while(&ledger, || await_all(context, &ledger))?;
                await_acks(api, &name)
            })?;
            sums_ns[usize::from(is_ordered)] += cpu_ns;
            delete(api, &format!("CONSUMER.DELETE.{STREAM}.{name}"))?;
        }
        let [plain_ns, ordered_ns] = sums_ns.map(|sum| sum / f64::from(self.count) / 2.0);
        let mut values = vec![(PLAIN_CPU, plain_ns), (ORDERED_CPU, ordered_ns)];
        // A very short run may measure zero CPU time.
        values.extend((plain_ns > 0.0).then(|| (CPU_RATIO, ordered_ns / plain_ns)));
        Ok(values)
    }

    /// Measures the hot key run. Every second message has the hot key. Its messages must be handled
    /// one at a time, so they fall behind on any server.
    fn measure_hot_key(
        &self,
        context: &TrialContext<'_>,
        api: &mut Api,
        supports_order_by: bool,
    ) -> TrialResult<Values> {
        let mut consumers = Vec::new();
        for worker in 0..self.workers {
            let partition = json!({
                "filter_subject": format!("orders.{worker}.>"), "max_ack_pending": 1,
            });
            let (name, config) = if supports_order_by {
                ("shared".to_owned(), shared_consumer_config(true))
            } else {
                (format!("partition-{worker}"), partition)
            };
            if !consumers.contains(&name) {
                create_consumer(api, &name, &config)?;
            }
            consumers.push(name);
        }
        let mut rng = Rng::new(2);
        let hot = self.keys;
        let key = |index: usize| match index % 2 {
            0 => rng.below(self.keys),
            _ => hot,
        };
        let keys: Vec<u32> = (0..self.due_after(self.duration)).map(key).collect();
        let mut workers = Workers::connect(context, &consumers, 1, self.handler_time)?;
        let ledger = Ledger::new(&keys, self.workers, true);
        workers.run_while(&ledger, || {
            publish(context, api, &ledger, |_| self.due_after(ledger.elapsed()))
        })?;

        // A message that is still unhandled at the end counts with the time it has waited so far.
        let mut handled = [0_u32; 2];
        let mut latencies = Vec::new();
        for (index, key) in (0..).zip(&keys) {
            let handled_at = ledger.finished_at(index as usize);
            let handled_at = handled_at.filter(|at| *at <= self.duration);
            handled[usize::from(*key == hot)] += u32::from(handled_at.is_some());
            if *key != hot {
                let intended = Duration::from_secs(1) * index / self.rate;
                latencies.push(handled_at.unwrap_or(self.duration).saturating_sub(intended));
            }
        }
        latencies.sort_unstable();
        let p99 = latencies[(latencies.len() * 99).div_ceil(100) - 1];
        let [others_rate, hot] =
            handled.map(|count| f64::from(count) / self.duration.as_secs_f64());
        Ok(vec![
            (OTHERS_RATE, others_rate),
            (OTHERS_P99, p99.as_secs_f64() * 1e9),
            (HOT_RATE, hot),
        ])
    }

    /// How many messages are due after this time. The first one is due at once.
    fn due_after(&self, time: Duration) -> usize {
        let due = time.as_nanos() * u128::from(self.rate) / 1_000_000_000;
        usize::try_from(due + 1).unwrap_or(usize::MAX)
    }
}

/// The settings of a consumer that all workers share.
fn shared_consumer_config(is_ordered: bool) -> Value {
    let mut config = json!({ "max_ack_pending": MAX_ACK_PENDING });
    if is_ordered {
        config["metadata"] = json!({ "trunkline.order_by": PATTERN });
    }
    config
}

fn create_stream(api: &mut Api) -> TrialResult<()> {
    let config = json!({"name": STREAM, "subjects": ["orders.>"]});
    api.request(&format!("STREAM.CREATE.{STREAM}"), &config)?;
    Ok(())
}

/// Creates a consumer whose ack wait is long enough to prevent redeliveries.
fn create_consumer(api: &mut Api, name: &str, settings: &Value) -> TrialResult<Value> {
    let mut config = settings.clone();
    config["durable_name"] = name.into();
    config["ack_policy"] = "explicit".into();
    config["ack_wait"] = 3_600_000_000_000_u64.into();
    let request = json!({"stream_name": STREAM, "config": config});
    Ok(api.request(&format!("CONSUMER.CREATE.{STREAM}.{name}"), &request)?)
}

fn delete(api: &mut Api, request: &str) -> TrialResult<()> {
    api.request(request, &json!({}))?;
    Ok(())
}

/// Publishes all messages, and waits until they are stored. Given the number of acks received,
/// `due` returns how many messages may be sent in total so far.
fn publish(
    context: &TrialContext<'_>,
    api: &mut Api,
    ledger: &Ledger,
    due: impl Fn(usize) -> usize,
) -> TrialResult<()> {
    let mut sent = 0;
    let mut acknowledged = 0;
    let mut last_progress = Instant::now();
    while acknowledged < ledger.len() {
        let burst = sent..due(acknowledged).min(ledger.len());
        for index in burst {
            let (subject, payload) = ledger.message(index);
            api.publish_numbered(subject.as_bytes(), index as u64, None, &payload);
            sent += 1;
        }
        let mut rejection = None;
        api.poll_numbered(POLL_INTERVAL, &mut |_, response| {
            acknowledged += 1;
            last_progress = Instant::now();
            if let PubAck::Rejected(reason) = PubAck::parse(response.payload) {
                rejection = Some(reason);
            }
        })?;
        if let Some(reason) = rejection {
            return Err(format!("it rejected a message: {reason}").into());
        }
        check_progress(context, ledger, last_progress, "acknowledged no message")?;
    }
    Ok(())
}

/// Waits until the workers have handled all messages.
fn await_all(context: &TrialContext<'_>, ledger: &Ledger) -> TrialResult<()> {
    let mut finished_count = 0;
    let mut last_progress = Instant::now();
    while finished_count < ledger.len() {
        std::thread::sleep(10 * POLL_INTERVAL);
        if ledger.finished_count() > finished_count {
            finished_count = ledger.finished_count();
            last_progress = Instant::now();
        }
        check_progress(context, ledger, last_progress, "delivered no message")?;
    }
    Ok(())
}

/// Waits until the server has processed all acks, since that work is part of the cost.
fn await_acks(api: &mut Api, consumer: &str) -> TrialResult<()> {
    let request = format!("CONSUMER.INFO.{STREAM}.{consumer}");
    let start = Instant::now();
    loop {
        let info = api.request(&request, &json!({}))?;
        if info["num_ack_pending"] == 0 && info["num_pending"] == 0 {
            return Ok(());
        }
        if start.elapsed() > PROGRESS_TIMEOUT {
            return Err(format!("all messages are acknowledged, but it shows {info}").into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if a worker found an error, the server has been silent too long, or the user interrupted.
fn check_progress(
    context: &TrialContext<'_>,
    ledger: &Ledger,
    last_progress: Instant,
    symptom: &str,
) -> TrialResult<()> {
    ledger.verdict()?;
    if last_progress.elapsed() > PROGRESS_TIMEOUT {
        return Err(format!("it has {symptom} for {PROGRESS_TIMEOUT:?}").into());
    }
    if context.stop.load(Relaxed) {
        Err("interrupted".into())
    } else {
        Ok(())
    }
}
