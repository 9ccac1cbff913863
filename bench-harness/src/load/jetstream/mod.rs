//! Loads on streams: creates them before the run, and verifies them after it.
//!
//! | module | what is in it |
//! |---|---|
//! | `api` | one connection for requests to the JetStream API |
//! | `answer` | the answer to a publish |
//! | `asks` | the publishes of one connection that wait for their answers |
//! | `puller` | a connection that reads from a stream |
//! | `filling` | fills streams before they are read |
//! | `reading` | reads a whole stream |
//! | `replicas` | waits for the leaders and followers of replicated streams |
//! | `redis` | reads and deletes the streams of a Redis server |
//! | `audit` | compares what is stored with what was acknowledged |
//! | `values` | the same for key-value buckets |
//!
//! Each run has streams of its own, which are deleted at its end.

mod answer;
mod api;
mod asks;
mod audit;
mod filling;
mod puller;
mod reading;
mod redis;
pub(crate) mod replicas;
mod values;

use super::envelope::Envelopes;
use super::publisher::Sent;
use super::{LoadError, Protocol, Target, propagation};
use crate::record::Verdict;
use crate::scenario::jetstream::StreamName;
use crate::scenario::subjects::{Names, class_of_subscriber};
use crate::scenario::{JetStream, Scenario, Work};
pub(crate) use answer::Answer;
pub(crate) use api::Api;
pub(super) use asks::{Answered, Asks, Question};
use audit::Audit;
pub(super) use puller::Puller;
pub(crate) use reading::{Stored, read};
use redis::Redis;
use serde_json::{Value, json};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};
use values::Values;

/// The streams of a run. Dropping them deletes them on the server.
pub(super) struct Streams<'a> {
    scenario: &'a Scenario,
    jetstream: &'a JetStream,
    target: &'a Target,
    names: Names,
    /// Messages that were stored before the run, for each class of subjects.
    filled: Vec<u64>,
}

/// What the stored messages are like.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) verdict: Verdict,
    /// What is wrong, as sentences.
    pub(super) complaints: Vec<String>,
}

impl Streams<'_> {
    pub(super) fn create<'a>(
        scenario: &'a Scenario,
        jetstream: &'a JetStream,
        target: &'a Target,
        names: &Names,
        stop: &AtomicBool,
    ) -> Result<Streams<'a>, LoadError> {
        if target.protocol == Protocol::Resp && jetstream.replicas > 1 {
            return Err(LoadError::Unsupported {
                protocol: target.protocol,
                what: "replicas",
            });
        }
        let mut streams = Streams {
            scenario,
            jetstream,
            target,
            names: names.clone(),
            filled: Vec::new(),
        };
        if target.protocol == Protocol::Resp {
            return Ok(streams);
        }
        let mut api = Api::open(target)?;
        for name in names.streams() {
            let config = match jetstream.work.has_buckets() {
                true => bucket_config(jetstream, name),
                false => config(jetstream, name),
            };
            api.request(&format!("STREAM.CREATE.{}", name.stream), &config)?;
        }
        // The first server must know the subjects of streams on the others.
        let marker = names.silent("streams", 0);
        propagation::wait(target, &marker, propagation::WITHIN, stop)?;
        if jetstream.work.has_buckets() {
            let keys = u64::from(scenario.subjects.count);
            filling::fill(&mut api, scenario, names, keys)?;
        }
        if jetstream.work.is_reading() {
            let count = u64::from(jetstream.stored);
            streams.filled = filling::fill(&mut api, scenario, names, count)?;
        }
        for (stream, consumer, class) in streams.consumers() {
            let create = format!("CONSUMER.CREATE.{stream}.{consumer}");
            let mut config = consumer_config(jetstream, &stream, &consumer);
            if jetstream.filters > 0 {
                let filter = format!("{}*", String::from_utf8_lossy(&names.prefix(class)));
                config["config"]["filter_subject"] = filter.into();
            }
            api.request(&create, &config)?;
        }
        Ok(streams)
    }

    /// Waits for all replicas. Returns the servers with the leader of the first stream
    /// in front, where the publishers connect. Otherwise, chance would decide in each run whether
    /// their messages cross a route.
    pub(super) fn leader_first(&self, stop: &AtomicBool) -> Result<Target, LoadError> {
        let count = self.scenario.replicas();
        if count == 1 && self.target.others.is_empty() {
            return Ok(self.target.clone());
        }
        let wait = |name: &StreamName| {
            replicas::wait_until_current(self.target, &name.stream, count, stop)
        };
        let leaders = self.names.streams().iter().map(wait);
        let leaders = leaders.collect::<Result<Vec<_>, _>>()?;
        replicas::with_first(self.target, &leaders[0])
    }

    /// The messages that were stored before the run, as if a publisher had sent them.
    pub(super) fn filled(&self) -> Option<Sent> {
        (!self.filled.is_empty()).then(|| Sent {
            publisher: 0,
            of_class: self.filled.clone(),
            verdict: Verdict::default(),
            answered: Answered::default(),
        })
    }

    /// The stream, the name and the class of subjects of each consumer.
    fn consumers(&self) -> Vec<(String, String, u32)> {
        let mut consumers = Vec::new();
        for subscriber in 0..self.scenario.subscribers {
            let class = class_of_subscriber(self.scenario, subscriber);
            let consumer = (
                self.names.stream_of(class).stream.clone(),
                consumer_name(self.jetstream, subscriber),
                class,
            );
            if !consumers.contains(&consumer) {
                consumers.push(consumer);
            }
        }
        consumers
    }

    /// Reads all streams, and compares them with what the publishers sent and what the server
    /// acknowledged. `is_complete`: the publishers had the time to get all answers.
    pub(super) fn audit(&self, sent: &[&Sent], is_complete: bool) -> Result<Findings, LoadError> {
        let mut findings = Findings::default();
        let refusal = sent.iter().find_map(|sent| sent.answered.refusal.as_ref());
        if let Some(refusal) = refusal {
            let said = format!("the server refused to store messages: {refusal}");
            findings.complaints.push(said);
        }
        if !self.scenario.verify {
            return Ok(findings);
        }
        match self.jetstream.work {
            Work::Publish => self.audit_messages(sent, is_complete, &mut findings)?,
            Work::Put => self.audit_values(sent, is_complete, &mut findings)?,
            Work::Fetch | Work::Consume | Work::Live | Work::Queue => {
                if is_complete && self.jetstream.is_acknowledged() {
                    self.audit_acks(&mut Api::open(self.target)?, &mut findings)?;
                }
            }
            Work::Get => {}
        }
        Ok(findings)
    }

    fn audit_values(
        &self,
        sent: &[&Sent],
        is_complete: bool,
        findings: &mut Findings,
    ) -> Result<(), LoadError> {
        let api = &mut Api::open(self.target)?;
        let mut values = Values::new(self.scenario, self.jetstream, sent, is_complete);
        for (stream, name) in self.names.streams().iter().enumerate() {
            values.begin(stream, &name.front);
            read(api, &name.stream, &mut |stored| values.note(stored))?;
        }
        values.finish(findings);
        Ok(())
    }

    fn audit_messages(
        &self,
        sent: &[&Sent],
        is_complete: bool,
        findings: &mut Findings,
    ) -> Result<(), LoadError> {
        let mut audit = Audit::new(sent, Envelopes::new(self.scenario, &self.names));
        let mut keeper = Keeper::open(self.target)?;
        for (stream, name) in self.names.streams().iter().enumerate() {
            audit.begin(stream);
            keeper.read(name, &mut |stored| audit.note(stored))?;
        }
        audit.finish(is_complete, findings);
        Ok(())
    }

    /// Each message was acknowledged, so no consumer may wait for an acknowledgement, and no work
    /// item may be left. The server may still be handling the last acknowledgements.
    fn audit_acks(&self, api: &mut Api, findings: &mut Findings) -> Result<(), LoadError> {
        let begun = Instant::now();
        let mut left = self.left(api)?;
        while left > 0 && begun.elapsed() < ACKS_WITHIN {
            thread::sleep(LOOK_EVERY);
            left = self.left(api)?;
        }
        if left > 0 {
            findings.verdict.unexpected += left;
            findings.complaints.push(format!(
                "{left} messages are not done for the server, although all were acknowledged"
            ));
        }
        Ok(())
    }

    /// Messages that are not done, as the server sees it.
    fn left(&self, api: &mut Api) -> Result<u64, LoadError> {
        let mut left = 0;
        for (stream, consumer, _) in self.consumers() {
            let info = api.request(&format!("CONSUMER.INFO.{stream}.{consumer}"), &json!({}))?;
            let count = |field: &str| info[field].as_u64().unwrap_or(0);
            left += count("num_ack_pending") + count("num_pending");
            if self.jetstream.work == Work::Queue {
                let info = api.request(&format!("STREAM.INFO.{stream}"), &json!({}))?;
                left += info["state"]["messages"].as_u64().unwrap_or(0);
            }
        }
        Ok(left)
    }
}

impl Drop for Streams<'_> {
    fn drop(&mut self) {
        // If the server is gone, nothing can be deleted.
        let Ok(mut keeper) = Keeper::open(self.target) else {
            return;
        };
        for name in self.names.streams() {
            let _ = keeper.delete(name);
        }
    }
}

/// A connection to the server that keeps the streams.
enum Keeper {
    JetStream(Box<Api>),
    Redis(Box<Redis>),
}

impl Keeper {
    fn open(target: &Target) -> Result<Keeper, LoadError> {
        match target.protocol {
            Protocol::Resp => Redis::open(target).map(Box::new).map(Keeper::Redis),
            _ => Api::open(target).map(Box::new).map(Keeper::JetStream),
        }
    }

    fn read(
        &mut self,
        name: &StreamName,
        each: &mut dyn FnMut(&Stored<'_>),
    ) -> Result<(), LoadError> {
        match self {
            Keeper::JetStream(api) => read(api, &name.stream, each),
            Keeper::Redis(redis) => redis.read(name, each),
        }
    }

    fn delete(&mut self, name: &StreamName) -> Result<(), LoadError> {
        match self {
            Keeper::JetStream(api) => {
                let delete = format!("STREAM.DELETE.{}", name.stream);
                api.request(&delete, &json!({})).map(drop)
            }
            Keeper::Redis(redis) => redis.delete(name),
        }
    }
}

/// The workers of a queue share a consumer, or one for each filter. Every other subscriber has
/// its own.
fn consumer_name(jetstream: &JetStream, subscriber: u32) -> String {
    match jetstream.work {
        Work::Queue if jetstream.filters > 0 => {
            format!("workers-{}", subscriber % jetstream.classes())
        }
        Work::Queue => "workers".to_owned(),
        _ => format!("reader-{subscriber}"),
    }
}

/// As client libraries create a durable consumer.
fn consumer_config(jetstream: &JetStream, stream: &str, consumer: &str) -> Value {
    let ack = match jetstream.is_acknowledged() {
        true => "explicit",
        false => "none",
    };
    json!({
        "stream_name": stream,
        "action": "create",
        "config": {
            "name": consumer,
            "durable_name": consumer,
            "deliver_policy": "all",
            "ack_policy": ack,
            "replay_policy": "instant",
        },
    })
}

/// As client libraries create a bucket without limits, with one value for each key.
fn bucket_config(jetstream: &JetStream, name: &StreamName) -> Value {
    json!({
        "name": name.stream,
        "subjects": [name.pattern],
        "storage": jetstream.storage.name(),
        "retention": "limits",
        "discard": "new",
        "num_replicas": jetstream.replicas,
        "max_consumers": -1,
        "max_msgs": -1,
        "max_msgs_per_subject": 1,
        "max_bytes": -1,
        "max_msg_size": -1,
        "max_age": 0,
        "duplicate_window": 120_000_000_000_u64,
        "allow_rollup_hdrs": true,
        "deny_delete": true,
        "allow_direct": true,
    })
}

/// As client libraries create a stream without limits.
fn config(jetstream: &JetStream, name: &StreamName) -> Value {
    let retention = match jetstream.work {
        Work::Queue => "workqueue",
        _ => "limits",
    };
    json!({
        "name": name.stream,
        "subjects": [name.pattern],
        "storage": jetstream.storage.name(),
        "retention": retention,
        "discard": "old",
        "num_replicas": jetstream.replicas,
        "max_consumers": -1,
        "max_msgs": -1,
        "max_msgs_per_subject": -1,
        "max_bytes": -1,
        "max_msg_size": -1,
        "max_age": 0,
    })
}

/// Limits what a connection asks for or stores at once. nats-server closes a connection for which
/// 64 MiB wait, and drops publishes if 128 MiB wait for a stream.
const IN_FLIGHT_BYTES_MAX: u64 = 32 << 20;
const ACKS_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(20);
