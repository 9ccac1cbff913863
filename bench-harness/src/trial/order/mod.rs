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
use super::{Metric, Stage, Trial, Values};
use crate::load::jetstream::{Answer, Api};
use crate::report::quantity::{count, counted, time};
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
const WINDOW: usize = 1_000;
const TICK: Duration = Duration::from_millis(1);
const SILENCE_MAX: Duration = Duration::from_secs(30);

type Outcome<T> = Result<T, Box<dyn Error>>;

#[derive(Debug)]
pub struct KeyOrder {
    pub keys: u32,
    pub workers: u32,
    /// Number of stored messages for the CPU measurement.
    pub count: u32,
    /// The time that a worker needs for a message in the run with the hot key.
    pub handler: Duration,
    /// Messages per second in the hot key run. Half of them have the hot key.
    pub rate: u32,
    pub duration: Duration,
}

impl Trial for KeyOrder {
    fn about(&self) -> String {
        format!(
            "{} and {}. They read {}. Then each message takes {}, and a hot key has half of {} per \
             second. A server without order by key has a fixed partition for each worker.",
            counted(self.keys as usize, "key"),
            counted(self.workers as usize, "worker"),
            counted(self.count as usize, "stored message"),
            time(self.handler.as_secs_f64() * 1e9),
            count(self.rate.into()),
        )
    }

    fn figures(&self) -> &'static [Metric] {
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

    fn measure(&self, stage: &mut Stage<'_>) -> Outcome<Values> {
        let mut api = Api::open(&stage.cluster.target)?;
        create_stream(&mut api)?;
        let info = create_consumer(&mut api, "shared", &shared(true))?;
        let has_rollup_or_schedule =
            info["config"]["metadata"]["_nats.trunkline.order_by"].is_string();
        delete(&mut api, &format!("CONSUMER.DELETE.{STREAM}.shared"))?;
        // Run the hot key test first, because deleting the CPU test's many messages would disturb
        // it.
        let mut values = self.beside_a_hot_key(stage, &mut api, has_rollup_or_schedule)?;
        if has_rollup_or_schedule {
            delete(&mut api, &format!("STREAM.DELETE.{STREAM}"))?;
            create_stream(&mut api)?;
            values.extend(self.costs(stage, &mut api)?);
        }
        Ok(values)
    }
}

impl KeyOrder {
    /// Measures the CPU cost with and without ordering. The same messages are read four times, so
    /// that neither kind of consumer is always first.
    fn costs(&self, stage: &Stage<'_>, api: &mut Api) -> Outcome<Values> {
        let mut rng = Rng::new(1);
        let keys: Vec<u32> = (0..self.count).map(|_| rng.below(self.keys)).collect();
        let ledger = Ledger::new(&keys, self.workers, true);
        publish(stage, api, &ledger, |acknowledged| acknowledged + WINDOW)?;
        // The total CPU time without ordering (index 0) and with it (index 1).
        let mut sums_ns = [0.0; 2];
        for (run, is_ordered) in [false, true, true, false].into_iter().enumerate() {
            let name = format!("run-{run}");
            create_consumer(api, &name, &shared(is_ordered))?;
            let consumers = vec![name.clone(); self.workers as usize];
            let batch = MAX_ACK_PENDING.div_ceil(self.workers);
            let mut workers = Workers::connect(stage, &consumers, batch, Duration::ZERO)?;
            let ledger = Ledger::new(&keys, self.workers, is_ordered);
            let ((), _, cpu_ns) = timed(stage, || {
                workers.run_while(&ledger, || await_all(stage, &ledger))?;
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
    fn beside_a_hot_key(
        &self,
        stage: &Stage<'_>,
        api: &mut Api,
        has_rollup_or_schedule: bool,
    ) -> Outcome<Values> {
        let mut consumers = Vec::new();
        for worker in 0..self.workers {
            let partition = json!({
                "filter_subject": format!("orders.{worker}.>"), "max_ack_pending": 1,
            });
            let (name, config) = if has_rollup_or_schedule {
                ("shared".to_owned(), shared(true))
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
        let mut workers = Workers::connect(stage, &consumers, 1, self.handler)?;
        let ledger = Ledger::new(&keys, self.workers, true);
        workers.run_while(&ledger, || {
            publish(stage, api, &ledger, |_| self.due_after(ledger.age()))
        })?;

        // A message that is still unhandled at the end counts with the time it has waited so far.
        let mut handled = [0_u32; 2];
        let mut latencies = Vec::new();
        for (index, key) in (0..).zip(&keys) {
            let handled_at = ledger.handled_at(index as usize);
            let handled_at = handled_at.filter(|at| *at <= self.duration);
            handled[usize::from(*key == hot)] += u32::from(handled_at.is_some());
            if *key != hot {
                let intended = Duration::from_secs(1) * index / self.rate;
                latencies.push(handled_at.unwrap_or(self.duration).saturating_sub(intended));
            }
        }
        latencies.sort_unstable();
        let p99 = latencies[(latencies.len() * 99).div_ceil(100) - 1];
        let [others, hot] = handled.map(|count| f64::from(count) / self.duration.as_secs_f64());
        Ok(vec![
            (OTHERS_RATE, others),
            (OTHERS_P99, p99.as_secs_f64() * 1e9),
            (HOT_RATE, hot),
        ])
    }

    /// How many messages are due after this time. The first one is due at once.
    fn due_after(&self, time: Duration) -> usize {
        let later = time.as_nanos() * u128::from(self.rate) / 1_000_000_000;
        usize::try_from(later + 1).unwrap_or(usize::MAX)
    }
}

/// The settings of a consumer that all workers share.
fn shared(is_ordered: bool) -> Value {
    let mut config = json!({ "max_ack_pending": MAX_ACK_PENDING });
    if is_ordered {
        config["metadata"] = json!({ "trunkline.order_by": PATTERN });
    }
    config
}

fn create_stream(api: &mut Api) -> Outcome<()> {
    let config = json!({"name": STREAM, "subjects": ["orders.>"]});
    api.request(&format!("STREAM.CREATE.{STREAM}"), &config)?;
    Ok(())
}

/// Creates a consumer whose ack wait is long enough to prevent redeliveries.
fn create_consumer(api: &mut Api, name: &str, settings: &Value) -> Outcome<Value> {
    let mut config = settings.clone();
    config["durable_name"] = name.into();
    config["ack_policy"] = "explicit".into();
    config["ack_wait"] = 3_600_000_000_000_u64.into();
    let request = json!({"stream_name": STREAM, "config": config});
    Ok(api.request(&format!("CONSUMER.CREATE.{STREAM}.{name}"), &request)?)
}

fn delete(api: &mut Api, request: &str) -> Outcome<()> {
    api.request(request, &json!({}))?;
    Ok(())
}

/// Publishes all messages, and waits until they are stored. Given the number of acks received,
/// `due` returns how many messages may be sent in total so far.
fn publish(
    stage: &Stage<'_>,
    api: &mut Api,
    ledger: &Ledger,
    due: impl Fn(usize) -> usize,
) -> Outcome<()> {
    let mut sent = 0;
    let mut acknowledged = 0;
    let mut heard = Instant::now();
    while acknowledged < ledger.len() {
        let burst = sent..due(acknowledged).min(ledger.len());
        for index in burst {
            let (subject, payload) = ledger.message(index);
            api.publish_numbered(subject.as_bytes(), index as u64, None, &payload);
            sent += 1;
        }
        let mut refusal = None;
        api.turn_numbered(TICK, &mut |_, answer| {
            acknowledged += 1;
            heard = Instant::now();
            if let Answer::Refused(reason) = Answer::read(answer.payload) {
                refusal = Some(reason);
            }
        })?;
        if let Some(reason) = refusal {
            return Err(format!("it rejected a message: {reason}").into());
        }
        check_progress(stage, ledger, heard, "acknowledged no message")?;
    }
    Ok(())
}

/// Waits until the workers have handled all messages.
fn await_all(stage: &Stage<'_>, ledger: &Ledger) -> Outcome<()> {
    let mut handled = 0;
    let mut heard = Instant::now();
    while handled < ledger.len() {
        std::thread::sleep(10 * TICK);
        if ledger.handled() > handled {
            handled = ledger.handled();
            heard = Instant::now();
        }
        check_progress(stage, ledger, heard, "delivered no message")?;
    }
    Ok(())
}

/// Waits until the server has processed all acks, since that work is part of the cost.
fn await_acks(api: &mut Api, consumer: &str) -> Outcome<()> {
    let request = format!("CONSUMER.INFO.{STREAM}.{consumer}");
    let begun = Instant::now();
    loop {
        let info = api.request(&request, &json!({}))?;
        if info["num_ack_pending"] == 0 && info["num_pending"] == 0 {
            return Ok(());
        }
        if begun.elapsed() > SILENCE_MAX {
            return Err(format!("all messages are acknowledged, but it shows {info}").into());
        }
        std::thread::sleep(TICK);
    }
}

/// Fails if a worker found an error, the server has been silent too long, or the user interrupted.
fn check_progress(stage: &Stage<'_>, ledger: &Ledger, heard: Instant, lack: &str) -> Outcome<()> {
    ledger.verdict()?;
    if heard.elapsed() > SILENCE_MAX {
        return Err(format!("it has {lack} for {SILENCE_MAX:?}").into());
    }
    if stage.stop.load(Relaxed) {
        Err("interrupted".into())
    } else {
        Ok(())
    }
}
