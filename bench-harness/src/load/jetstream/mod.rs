//! JetStream loads: creates the streams before the run, and verifies them afterwards.
//!
//! | module | contents |
//! |---|---|
//! | `api` | a blocking client for the JetStream API |
//! | `pub_ack` | parses publish acks |
//! | `pending` | one connection's publishes that are waiting for a response |
//! | `config` | the configurations of streams and consumers |
//! | `backlog` | the messages that consumers have not finished |
//! | `puller` | a pull consumer client |
//! | `prefill` | fills streams before they are read |
//! | `reader` | reads a whole stream |
//! | `replicas` | waits for the leaders and followers of replicated streams |
//! | `redis` | reads and deletes the streams of a Redis server |
//! | `audit` | compares the stored messages with the acks |
//! | `values` | the same for key-value buckets |
//!
//! Each run creates its own streams, and deletes them at the end.

mod api;
mod audit;
mod backlog;
mod config;
mod pending;
mod prefill;
mod pub_ack;
mod puller;
mod reader;
mod redis;
pub(crate) mod replicas;
mod values;

use super::envelope::Envelopes;
use super::publisher::PublisherResult;
use super::subject_digest::SubjectDigest;
use super::verdict::Evidence;
use super::{LoadError, Protocol, Role, Settings, Target, propagation, random_tag};
use crate::record::{self, Verdict};
use crate::report::quantity;
use crate::scenario::jetstream::StreamName;
use crate::scenario::subjects::{SubjectNames, class_of_subscriber};
use crate::scenario::{JetStream, Scenario, Work};
use crate::verification;
pub(crate) use api::Api;
use audit::Audit;
use backlog::Backlog;
use config::{consumer_config, consumer_name};
pub(super) use pending::{AckSummary, InFlightPublish, PendingPublishes};
pub(crate) use pub_ack::PubAck;
pub(super) use puller::Puller;
pub(crate) use reader::{StoredMessage, read};
use redis::Redis;
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{mem, thread};
use values::KvAudit;

/// The streams of a run. Dropping them deletes them on the server.
pub(super) struct Streams<'a> {
    scenario: &'a Scenario,
    jetstream: &'a JetStream,
    names: SubjectNames,
    /// The servers through which the streams are verified and deleted.
    pool: Vec<Target>,
    role: Option<Role>,
    /// How long to retry a failed request after the load, since a server may be restarting.
    retry_timeout: Duration,
    stop: &'a AtomicBool,
    /// The number of streams that may exist on the server, counted from the first.
    created_count: usize,
    /// Messages that were stored before the run, for each class (a group of subjects whose messages
    /// are numbered consecutively).
    prefilled: Vec<SubjectDigest>,
    /// Whether filling completed without being interrupted.
    is_prepared: bool,
    warnings: Vec<String>,
}

/// The result of verifying the streams.
#[derive(Debug, Default)]
pub(super) struct AuditReport {
    pub(super) verdict: Verdict,
    /// Descriptions of the problems found.
    pub(super) problems: Vec<String>,
    pub(super) stored: Option<record::Stored>,
    /// Why the streams could not be verified.
    pub(super) unverified: Option<String>,
}

impl<'a> Streams<'a> {
    pub(super) fn new(
        scenario: &'a Scenario,
        jetstream: &'a JetStream,
        names: &SubjectNames,
        pool: Vec<Target>,
        settings: &Settings,
        stop: &'a AtomicBool,
    ) -> Streams<'a> {
        Streams {
            scenario,
            jetstream,
            names: names.clone(),
            pool,
            role: settings.role,
            retry_timeout: settings.reconnect_timeout.unwrap_or_default(),
            stop,
            created_count: 0,
            prefilled: Vec::new(),
            is_prepared: true,
            warnings: Vec::new(),
        }
    }

    /// Creates the streams and consumers, and fills the streams if the scenario reads them. In a
    /// split run (publishers and subscribers in separate processes), both processes do this. That
    /// is safe, because creation with the same configuration is idempotent.
    pub(super) fn create(mut self, target: &Target) -> Result<Streams<'a>, LoadError> {
        let Streams {
            scenario,
            jetstream,
            ..
        } = self;
        if target.protocol == Protocol::Resp {
            if jetstream.replicas > 1 {
                return Err(LoadError::Unsupported {
                    protocol: target.protocol,
                    what: "replicas",
                });
            }
            self.created_count = self.names.streams().len();
            return Ok(self);
        }
        let mut api = Api::open(target)?;
        self.create_empty_streams(&mut api, target)?;
        let names = &self.names;
        // Wait until the first server has learned the subjects of the streams on the other servers.
        let probe_subject = names.unused_subject(&format!("streams-{}", random_tag()), 0);
        propagation::wait(target, &probe_subject, propagation::TIMEOUT, self.stop)?;
        if jetstream.work.has_buckets() {
            let keys = u64::from(scenario.subjects.count);
            prefill::fill(&mut api, scenario, names, keys, self.stop)?;
        }
        if jetstream.work.reads_prefilled() {
            let count = u64::from(jetstream.stored);
            self.prefilled = prefill::fill(&mut api, scenario, names, count, self.stop)?;
        }
        self.is_prepared = !self.stop.load(Relaxed);
        for (stream, consumer, class) in self.consumers() {
            let create = format!("CONSUMER.CREATE.{stream}.{consumer}");
            let mut config = consumer_config(jetstream, &stream, &consumer);
            if jetstream.filters > 0 {
                let filter = format!("{}*", String::from_utf8_lossy(&names.prefix(class)));
                config["config"]["filter_subject"] = filter.into();
            }
            api.request(&create, &config)?;
        }
        Ok(self)
    }

    fn create_empty_streams(&mut self, api: &mut Api, target: &Target) -> Result<(), LoadError> {
        let mut max_bytes = self.jetstream.max_bytes;
        for name in self.names.streams() {
            self.created_count += 1;
            match config::create_stream(api, self.jetstream, name, max_bytes) {
                // Two processes would not choose the same limit.
                Err(error) if config::requires_max_bytes(&error) && self.role.is_some() => {
                    return Err(LoadError::Settings(format!("{error}. Set --max-bytes")));
                }
                Err(error) if config::requires_max_bytes(&error) && max_bytes == 0 => {
                    // A restricted user may not be allowed to request the account info.
                    let account = Api::open(target)?.request("INFO", &json!({}));
                    let account = account.unwrap_or_default();
                    max_bytes = config::choose_max_bytes(&account, self.jetstream);
                    self.warnings.push(format!(
                        "the account requires a size limit, so each stream was limited to {}. \
                         --max-bytes sets another one",
                        quantity::bytes(max_bytes as f64)
                    ));
                    config::create_stream(api, self.jetstream, name, max_bytes)?;
                }
                other => other?,
            }
        }
        Ok(())
    }

    /// Waits for all replicas, and moves the first stream's leader to the front of the servers,
    /// where the publishers connect. Otherwise their messages would cross a route in some runs and
    /// not in others.
    pub(super) fn leader_first(&self, target: &Target) -> Result<Target, LoadError> {
        let count = self.scenario.replicas();
        if count == 1 && target.peers.is_empty() {
            return Ok(target.clone());
        }
        replicas::require_online(target, &self.names.streams()[0].stream, self.stop)?;

        let wait = |name: &StreamName| {
            replicas::wait_until_current(target, &name.stream, count, self.stop)
        };
        let leaders = self.names.streams().iter().map(wait);
        let leaders = leaders.collect::<Result<Vec<_>, _>>()?;
        replicas::move_to_front(target, &leaders[0])
    }

    /// The messages that were stored before the run, as if a publisher had sent them.
    pub(super) fn prefilled_as_sent(&self) -> Option<PublisherResult> {
        (!self.prefilled.is_empty()).then(|| PublisherResult::new(0, self.prefilled.clone()))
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

    /// Returns the backlog of the consumers that this process reads from, if any.
    pub(super) fn backlog(&self) -> Option<Backlog> {
        let consumers = self.consumers();
        let is_reading = !consumers.is_empty() && self.role != Some(Role::Publishers);
        let is_queue = self.jetstream.work == Work::Queue;
        is_reading.then(|| Backlog::new(self.pool.clone(), consumers, is_queue))
    }

    /// Compares the streams with what the server acknowledged, and deletes them. If the run has
    /// already lost its server, each request is tried only once on each server.
    pub(super) fn finish(mut self, evidence: &Evidence, is_aborted: bool) -> AuditReport {
        if is_aborted {
            self.retry_timeout = Duration::ZERO;
        }

        let mut audited = Ok(());
        if is_aborted || evidence.counts.has_failed_requests() {
            audited = self.check_existence();
        }
        let mut report = match audited.and_then(|()| self.audit(evidence)) {
            Ok(report) => report,
            Err(error) => AuditReport {
                unverified: Some(format!("the streams could not be verified: {error}")),
                ..AuditReport::default()
            },
        };

        let mut rejections = evidence.sent.iter().map(|sent| &sent.answered.refusal);
        if let Some(rejection) = rejections.find_map(Option::as_ref) {
            let message = format!("the server rejected messages: {rejection}");
            report.problems.insert(0, message);
        }
        // The subscribers of a split run finish last, so they delete the streams.
        if self.role == Some(Role::Publishers) {
            self.created_count = 0;
        }
        report.problems.extend(self.delete().err());
        report.problems.append(&mut self.warnings);
        report
    }

    /// Fails if a stream or a consumer of the run is gone. Its clients then get "no responders",
    /// just as in a failover.
    fn check_existence(&self) -> Result<(), LoadError> {
        // The subscribers of a split run delete the streams when they finish.
        if self.role == Some(Role::Publishers) || self.pool[0].protocol != Protocol::Nats {
            return Ok(());
        }

        let mut lookups = Vec::new();
        for name in self.names.streams() {
            let stream = &name.stream;
            lookups.push((format!("STREAM.INFO.{stream}"), format!("stream {stream}")));
        }
        for (stream, consumer, _) in self.consumers() {
            let request = format!("CONSUMER.INFO.{stream}.{consumer}");
            lookups.push((request, format!("consumer {consumer} of {stream}")));
        }

        // Any other error is left to the audit. A server that has just started may not know a
        // stream yet, so it is asked again.
        let checked = self.with_retries(|server| {
            let mut api = Api::open(server)?;
            for (request, what) in &lookups {
                match api.request(request, &json!({})) {
                    Ok(_) => {}
                    Err(error) if error.is_not_found() => {
                        return Err(LoadError::Deleted(what.clone()));
                    }
                    Err(_) => break,
                }
            }
            Ok(())
        });
        match checked {
            Err(error @ LoadError::Deleted(_)) => Err(error),
            _ => Ok(()),
        }
    }

    fn audit(&self, evidence: &Evidence) -> Result<AuditReport, LoadError> {
        let sent = &evidence.sent;
        match self.jetstream.work {
            _ if !self.scenario.verify || !self.is_prepared => Ok(AuditReport::default()),
            Work::Publish => self.with_retries(|server| self.audit_messages(server, sent)),
            Work::Put => self.with_retries(|server| self.audit_values(server, sent)),
            Work::Get => Ok(AuditReport::default()),
            // In a split run, only the consumers are audited: the subscribers' process may delete
            // the streams while this one reads them.
            Work::Live if self.role.is_none() => {
                let ack_report = self.audit_consumers(evidence)?;
                let mut report = self.with_retries(|server| self.audit_messages(server, sent))?;
                verification::add(&mut report.verdict, &ack_report.verdict);
                report.problems.extend(ack_report.problems);
                Ok(report)
            }
            Work::Fetch | Work::Consume | Work::Live | Work::Queue => {
                self.audit_consumers(evidence)
            }
        }
    }

    fn audit_consumers(&self, evidence: &Evidence) -> Result<AuditReport, LoadError> {
        match self.backlog() {
            Some(backlog) if evidence.is_complete && self.jetstream.is_acknowledged() => {
                self.with_retries(|server| audit_acks(server, &backlog))
            }
            _ => Ok(AuditReport::default()),
        }
    }

    fn audit_values(
        &self,
        server: &Target,
        sent: &[PublisherResult],
    ) -> Result<AuditReport, LoadError> {
        let api = &mut Api::open(server)?;
        let mut values = KvAudit::new(self.scenario, self.jetstream, sent);
        for (stream, name) in self.names.streams().iter().enumerate() {
            values.start_bucket(stream, &name.subject_prefix);
            read(api, &name.stream, &mut |stored| values.check(stored))?;
        }
        Ok(values.finish())
    }

    fn audit_messages(
        &self,
        server: &Target,
        sent: &[PublisherResult],
    ) -> Result<AuditReport, LoadError> {
        let mut audit = Audit::new(sent, Envelopes::new(self.scenario, &self.names));
        let mut client = StreamClient::open(server)?;
        // Publishers number their messages for each class, and each filter of a stream is a class.
        for class in 0..self.jetstream.classes() {
            let prefix = self.names.prefix(class);
            audit.start_class(class % self.jetstream.streams, class);
            client.read(self.names.stream_of(class), &mut |stored| {
                if self.jetstream.filters == 0 || stored.subject.starts_with(&prefix) {
                    audit.check(stored);
                }
            })?;
        }
        Ok(audit.finish())
    }

    /// Deletes the streams. The error message names the streams that remain.
    fn delete(&mut self) -> Result<(), String> {
        let created = mem::take(&mut self.created_count);
        let mut remaining = &self.names.streams()[..created];
        if remaining.is_empty() {
            return Ok(());
        }
        let result = self.with_retries(|server| {
            let mut client = StreamClient::open(server)?;
            while let [name, rest @ ..] = remaining {
                client.delete(name)?;
                remaining = rest;
            }
            Ok(())
        });
        result.map_err(|error| {
            let names: Vec<&str> = remaining.iter().map(|name| name.stream.as_str()).collect();
            let names = names.join(", ");
            format!(
                "these streams remain on the server and must be deleted manually: {names}. Cause: \
                 {error}"
            )
        })
    }

    /// Calls `request` with each server of the pool in turn, until it succeeds or `retry_timeout`
    /// elapses. Returns the last error from a server that was reachable.
    fn with_retries<T>(
        &self,
        mut request: impl FnMut(&Target) -> Result<T, LoadError>,
    ) -> Result<T, LoadError> {
        let start = Instant::now();
        let mut failure = None;
        loop {
            for server in &self.pool {
                match request(server) {
                    Ok(value) => return Ok(value),
                    // A permissions violation, which every other server would report too.
                    Err(error @ LoadError::ServerError { .. }) if !error.is_disconnect() => {
                        return Err(error);
                    }
                    Err(LoadError::Unreachable { .. }) if failure.is_some() => {}
                    Err(error) => failure = Some(error),
                }
            }

            let timeout = match failure {
                Some(LoadError::Deleted(_)) => self.retry_timeout.min(MISSING_TIMEOUT),
                _ => self.retry_timeout,
            };
            if start.elapsed() >= timeout || self.stop.load(Relaxed) {
                return Err(failure.expect("the pool has a server"));
            }
            thread::sleep(RETRY_DELAY);
        }
    }
}

/// Checks that no consumer has pending messages and that no work item remains, since the clients
/// acknowledged everything. Retries briefly, because the server may still be processing the last
/// acks.
fn audit_acks(server: &Target, backlog: &Backlog) -> Result<AuditReport, LoadError> {
    let api = &mut Api::open(server)?;
    let start = Instant::now();
    let mut remaining = backlog.count(api)?;
    while remaining > 0 && start.elapsed() < ACK_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
        remaining = backlog.count(api)?;
    }
    let mut report = AuditReport::default();
    if remaining > 0 {
        report.verdict.unexpected += remaining;
        report.problems.push(format!(
            "{remaining} messages are still pending on the server, although all were acknowledged"
        ));
    }
    Ok(report)
}

/// Streams remain at this point only if the run failed. The run's error matters more, so a deletion
/// error is ignored.
impl Drop for Streams<'_> {
    fn drop(&mut self) {
        self.retry_timeout = Duration::ZERO;
        let _ = self.delete();
    }
}

/// A connection to the server that stores the streams.
enum StreamClient {
    JetStream(Box<Api>),
    Redis(Box<Redis>),
}

impl StreamClient {
    fn open(target: &Target) -> Result<StreamClient, LoadError> {
        match target.protocol {
            Protocol::Resp => Redis::open(target).map(Box::new).map(StreamClient::Redis),
            _ => Api::open(target).map(Box::new).map(StreamClient::JetStream),
        }
    }

    fn read(
        &mut self,
        name: &StreamName,
        on_message: &mut dyn FnMut(&StoredMessage<'_>),
    ) -> Result<(), LoadError> {
        match self {
            StreamClient::JetStream(api) => read(api, &name.stream, on_message),
            StreamClient::Redis(redis) => redis.read(name, on_message),
        }
    }

    fn delete(&mut self, name: &StreamName) -> Result<(), LoadError> {
        match self {
            StreamClient::JetStream(api) => {
                match api.request(&format!("STREAM.DELETE.{}", name.stream), &json!({})) {
                    Err(error) if replicas::is_stream_not_found(&error) => Ok(()),
                    other => other.map(drop),
                }
            }
            StreamClient::Redis(redis) => redis.delete(name),
        }
    }
}

/// Maximum number of bytes that a connection requests or publishes at once. nats-server closes a
/// connection with 64 MiB pending, and drops publishes if a stream has 128 MiB pending.
const IN_FLIGHT_BYTES_MAX: u64 = 32 << 20;
/// A stream or a consumer that no server finds for this long has been deleted.
const MISSING_TIMEOUT: Duration = Duration::from_secs(5);
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
