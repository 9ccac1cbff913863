//! The JetStream settings of a scenario, and the names of its streams.

use super::subjects::{common_prefix, dealt_names};
use super::{API_PREFIX, Exchange, Scenario, is_zero};
use serde::{Deserialize, Serialize};
use std::io::Write;

/// Maximum replica count that the JetStream API allows.
pub const REPLICAS_MAX: u16 = 5;

/// A load on streams instead of plain messages.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JetStream {
    pub work: Work,
    pub storage: Storage,
    /// Number of streams that the subjects are spread over.
    pub streams: u32,
    /// Number of replicas of each stream.
    pub replicas: u32,
    /// Maximum number of unacknowledged publishes per publisher. With 1, a publisher waits for each
    /// ack.
    pub window: u32,
    /// Number of messages stored in the streams before they are read.
    pub stored: u32,
    /// Batch size of a pull request.
    pub batch: u32,
    pub ack: Ack,
    /// Number of filters that each stream's subjects are divided among. Each consumer has one
    /// filter. With 0, consumers are unfiltered.
    #[serde(skip_serializing_if = "is_zero")]
    pub filters: u32,
    /// The fraction of messages with a unique `Nats-Msg-Id`, 0 to 1.
    #[serde(skip_serializing_if = "is_zero")]
    pub id_share: f64,
    /// The `max_bytes` of each stream. 0: no limit, unless the account requires one.
    #[serde(skip_serializing_if = "is_zero")]
    pub max_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Work {
    /// Messages are published to streams, which acknowledge them.
    Publish,
    /// Subscribers read stored messages, and request the next batch when the previous one is
    /// complete.
    Fetch,
    /// Subscribers read stored messages, and always keep a pull request outstanding.
    Consume,
    /// Subscribers read messages while they are published. The stream keeps them.
    Live,
    /// Subscribers share the published messages and acknowledge each, which removes it from the
    /// stream.
    Queue,
    /// Values are put into key-value buckets. The keys are the subjects.
    Put,
    /// Values are read from key-value buckets, which hold one value per key.
    Get,
}

/// Whether subscribers acknowledge what they read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ack {
    None,
    Explicit,
}

/// Where the streams keep their messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Storage {
    File,
    Memory,
}

impl Default for JetStream {
    fn default() -> JetStream {
        JetStream {
            work: Work::Publish,
            storage: Storage::File,
            streams: 1,
            replicas: 1,
            window: 1,
            stored: 1_000_000,
            batch: 500,
            ack: Ack::None,
            filters: 0,
            id_share: 0.0,
            max_bytes: 0,
        }
    }
}

impl JetStream {
    /// [`Scenario::exchange`] for this load.
    pub fn exchange(&self) -> Exchange {
        if self.work.is_request_reply() {
            Exchange::Request {
                in_flight: self.window,
            }
        } else {
            Exchange::Publish
        }
    }

    /// Returns the number of subject classes (sets of subjects with the same subscribers): one per
    /// filter of each stream.
    pub fn classes(&self) -> u32 {
        self.streams * self.filters.max(1)
    }

    pub fn is_acknowledged(&self) -> bool {
        self.ack == Ack::Explicit || self.work == Work::Queue
    }
}

impl Scenario {
    /// Returns the streams' replica count, which is also the minimum cluster size. 1 without
    /// streams, and the highest count if there are several loads.
    pub fn replicas(&self) -> u16 {
        let streams = self.all_loads().iter().filter_map(|load| load.jetstream);
        let replicas = streams.map(|jetstream| jetstream.replicas).max();
        let replicas = replicas.unwrap_or(1);
        u16::try_from(replicas).unwrap_or(u16::MAX)
    }

    /// Whether any load has streams in files.
    pub fn has_file_streams(&self) -> bool {
        let mut streams = self.all_loads().iter().filter_map(|load| load.jetstream);
        streams.any(|jetstream| jetstream.storage == Storage::File)
    }

    /// The share of messages with a `Nats-Msg-Id`.
    pub fn id_share(&self) -> f64 {
        self.jetstream.map_or(0.0, |jetstream| jetstream.id_share)
    }

    /// Whether any message has NATS headers.
    pub fn has_headers(&self) -> bool {
        self.header_share > 0.0 || self.id_share() > 0.0
    }

    /// Returns the name, plus the replica count if above 1: `kv-put, 3 replicas`.
    pub(crate) fn title(&self) -> String {
        match self.replicas() {
            1 => self.name.clone(),
            replicas => format!("{}, {replicas} replicas", self.name),
        }
    }
}

impl Work {
    /// Whether each message only gets a response from the stream, with no subscribers involved.
    pub fn is_request_reply(self) -> bool {
        matches!(self, Work::Publish | Work::Put | Work::Get)
    }

    /// Whether the streams are key-value buckets.
    pub fn has_buckets(self) -> bool {
        matches!(self, Work::Put | Work::Get)
    }

    /// Whether the streams are filled before the run, and subscribers read them as fast as they
    /// can.
    pub fn reads_prefilled(self) -> bool {
        matches!(self, Work::Fetch | Work::Consume)
    }
}

impl Storage {
    /// The name in the JetStream API.
    pub fn name(self) -> &'static str {
        match self {
            Storage::File => "file",
            Storage::Memory => "memory",
        }
    }
}

/// The names of the streams of a run.
#[derive(Debug, Clone)]
pub struct StreamNames {
    streams: Vec<StreamName>,
    filters: u32,
    work: Work,
}

#[derive(Debug, Clone)]
pub struct StreamName {
    pub stream: String,
    /// The subjects in the stream's configuration: one wildcard, or those that the user has named.
    pub patterns: Vec<String>,
    /// The prefix of the stream's subjects. It is followed by one number, or two with filters.
    pub subject_prefix: Vec<u8>,
    /// The prefix for storing a message. It differs from `subject_prefix` only for a bucket in
    /// another domain.
    publish_prefix: Vec<u8>,
    /// The prefix of the subjects that the measured load sends to. It equals `publish_prefix`,
    /// except for gets, which use the direct get API.
    request_prefix: Vec<u8>,
}

impl StreamNames {
    /// `root` is the prefix of all subjects of the run.
    pub(super) fn new(scenario: &Scenario, jetstream: &JetStream, tag: &str, root: &str) -> Self {
        let name = |number: u32| {
            let stream = format!("BENCH_{tag}_{number}");
            if jetstream.work.has_buckets() {
                return StreamName::bucket(&stream, jetstream.work);
            }

            let named = dealt_names(&scenario.subjects.names, number, jetstream.streams);
            if !named.is_empty() {
                let prefix = common_prefix(&named);
                return StreamName::new(stream, named, prefix);
            }

            let prefix = format!("{root}.{number}.");
            let wildcard = if jetstream.filters > 0 { '>' } else { '*' };
            let patterns = vec![format!("{prefix}{wildcard}")];
            StreamName::new(stream, patterns, prefix.into_bytes())
        };
        StreamNames {
            streams: (0..jetstream.streams).map(name).collect(),
            filters: jetstream.filters,
            work: jetstream.work,
        }
    }

    /// Applies a JetStream API prefix. Only buckets are affected: clients reach a bucket in another
    /// domain through that domain's API prefix.
    pub(super) fn set_api_prefix(&mut self, prefix: &str) {
        if prefix == API_PREFIX || !self.work.has_buckets() {
            return;
        }
        for name in &mut self.streams {
            name.publish_prefix = [prefix.as_bytes(), b".", &name.subject_prefix].concat();
            name.request_prefix = match name.request_prefix.strip_prefix(API_PREFIX.as_bytes()) {
                Some(request) => [prefix.as_bytes(), request].concat(),
                None => name.publish_prefix.clone(),
            };
        }
    }

    pub fn streams(&self) -> &[StreamName] {
        &self.streams
    }

    /// Appends the name that publishers use for a subject. Subjects are assigned to the streams
    /// round-robin.
    pub(super) fn write(&self, subject: u32, out: &mut Vec<u8>) {
        let (stream, number) = self.locate(subject);
        out.extend_from_slice(&stream.request_prefix);
        self.write_number(number, out);
    }

    /// Appends the subject to which a message is published before the run.
    pub(super) fn write_stored(&self, subject: u32, out: &mut Vec<u8>) {
        let (stream, number) = self.locate(subject);
        out.extend_from_slice(&stream.publish_prefix);
        self.write_number(number, out);
    }

    /// The stream of a class of subjects.
    pub(super) fn stream_for_class(&self, class: u32) -> &StreamName {
        self.locate(class).0
    }

    /// The common prefix of a class's subjects.
    pub(super) fn prefix(&self, class: u32) -> Vec<u8> {
        let (stream, filter) = self.locate(class);
        match self.filters {
            0 => stream.subject_prefix.clone(),
            _ => [&stream.subject_prefix, format!("{filter}.").as_bytes()].concat(),
        }
    }

    /// Appends the numeric tokens of a subject. A stream's subjects are assigned to its filters
    /// round-robin.
    fn write_number(&self, number: u32, out: &mut Vec<u8>) {
        let result = match self.filters {
            0 => write!(out, "{number}"),
            filters => write!(out, "{}.{}", number % filters, number / filters),
        };
        result.expect("writing to a Vec cannot fail");
    }

    /// Returns the stream of a subject, and the subject's number within that stream.
    fn locate(&self, subject: u32) -> (&StreamName, u32) {
        let count = u32::try_from(self.streams.len()).unwrap_or(u32::MAX);
        (&self.streams[(subject % count) as usize], subject / count)
    }
}

impl StreamName {
    fn new(stream: String, patterns: Vec<String>, prefix: Vec<u8>) -> StreamName {
        StreamName {
            stream,
            patterns,
            request_prefix: prefix.clone(),
            publish_prefix: prefix.clone(),
            subject_prefix: prefix,
        }
    }

    /// Names a bucket's stream and subjects as client libraries do.
    fn bucket(bucket: &str, work: Work) -> StreamName {
        let stream = format!("KV_{bucket}");
        let prefix = format!("$KV.{bucket}.");
        let request_prefix = match work {
            Work::Get => format!("{API_PREFIX}.DIRECT.GET.{stream}.{prefix}"),
            _ => prefix.clone(),
        };
        StreamName {
            stream,
            patterns: vec![format!("{prefix}>")],
            publish_prefix: prefix.clone().into_bytes(),
            subject_prefix: prefix.into_bytes(),
            request_prefix: request_prefix.into_bytes(),
        }
    }
}
