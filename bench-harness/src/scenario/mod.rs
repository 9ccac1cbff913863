//! A scenario describes a load. [`Scenario::check`] must accept it before use.
//!
//! It does not say which server or machine to use, so one scenario can be used to compare many
//! servers.

mod check;
pub mod file;
pub mod form;
pub mod jetstream;
mod loads;
pub mod mqtt;
mod one_or_many;
pub mod quantity;
pub mod size;
pub mod subjects;

use crate::thresholds::Thresholds;
use serde::{Deserialize, Serialize};

pub use check::ScenarioError;
pub use jetstream::{Ack, JetStream, Storage, Work};
pub use mqtt::Mqtt;

/// The default prefix of reply subjects.
pub const INBOX_PREFIX: &str = "_INBOX";
/// The prefix of the JetStream API without a domain.
pub const API_PREFIX: &str = "$JS.API";

/// A description of a load. Every field has a default, so a file only needs the fields that differ.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// A short name for files and tables, such as `fan-out-8`.
    pub name: String,
    /// What the load is an example of, in one sentence.
    pub about: String,
    /// Connections that publish. With [`Exchange::Request`], they send requests. 1 to 65,535.
    pub publishers: u32,
    /// Connections that subscribe. With [`Exchange::Request`], they answer. 0: messages have no
    /// subscriber.
    pub subscribers: u32,
    /// Which subscribers get a message.
    pub sharing: Sharing,
    pub exchange: Exchange,
    /// `None` for core messages, which are not stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jetstream: Option<JetStream>,
    /// With `None`, any protocol can be used. MQTT then uses version 3.1.1, QoS 0 and clean
    /// sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mqtt: Option<Mqtt>,
    pub subjects: Subjects,
    pub size: Size,
    /// The share of messages with headers, 0 to 1: a trace id and a content type.
    #[serde(skip_serializing_if = "is_zero")]
    pub header_share: f64,
    /// The share of messages with a reply subject of their own, 0 to 1. No client answers them.
    #[serde(skip_serializing_if = "is_zero")]
    pub reply_share: f64,
    pub rate: Rate,
    /// The length of the measurement, after the warm-up.
    pub length: Length,
    /// Seconds of load before the measurement.
    pub warm_up_s: f64,
    /// Pairs of SUB and UNSUB per second, on another connection, to subjects without messages.
    pub churn_per_s: f64,
    /// Connections with one subscription each, which get no messages.
    pub idle_connections: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow: Option<Slow>,
    /// Verify the order and the checksum of each delivery. Without it, deliveries are only counted.
    pub verify: bool,
    /// Record the latency of each delivery.
    pub latency: bool,
    /// The loads of a combined scenario, which run at the same time. Empty for a single load.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loads: Vec<Scenario>,
    /// The limits for `run`. A record has them in its judgement.
    #[serde(skip)]
    pub thresholds: Thresholds,
}

/// Additional subscribers that get all messages, but read them at a limited rate. They do not count
/// in the load's deliveries, latencies and verdict.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slow {
    pub subscribers: u32,
    /// The rate of each of them.
    pub rate: ReadRate,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadRate {
    MessagesPerS(f64),
    /// Payload bytes, without the protocol's framing.
    BytesPerS(f64),
}

/// Which subscribers get a message.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sharing {
    /// Each subscriber gets all messages.
    All,
    /// Each subscriber has its own subjects: subscriber `i` of `n` gets the subjects `i`, `i + n`,
    /// and so on, like dealt cards. With as many subjects as publishers and subscribers, and
    /// [`Pick::Own`], there are `n` independent publisher-subscriber pairs.
    Dealt,
    /// The number of queue groups. Each group gets every message once.
    Groups(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Exchange {
    /// One-way messages.
    Publish,
    /// Each message is a request, which one subscriber answers with the same payload. At
    /// saturation, each publisher has at most `in_flight` outstanding requests. At a fixed rate,
    /// the limit does not apply. With [`Scenario::jetstream`], a stream responds instead of a
    /// subscriber, and the limit always applies.
    Request { in_flight: u32 },
}

/// The subjects of the messages.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Subjects {
    /// The number of subjects, 1 to 10,000,000.
    pub count: u32,
    /// Tokens after the prefix, 1 to 16.
    pub depth: u32,
    /// The prefix of all subjects, such as `orders.eu`, for users with limited permissions. May be
    /// empty.
    pub prefix: String,
    /// The subjects that the user has named, `count` of them. If empty, names are generated.
    #[serde(rename = "name", with = "one_or_many")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The prefix of the reply subjects of requests.
    pub inbox_prefix: String,
    /// The share of subscriptions with wildcards, 0 to 1. The others have one subject each.
    pub wildcard_share: f64,
    pub pick: Pick,
}

/// The order in which a publisher uses the subjects.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Pick {
    /// Round-robin over all subjects.
    InTurn,
    /// Publisher `i` of `n` takes the subjects `i`, `i + n`, and so on, in turn.
    Own,
    /// At random, with equal probability.
    Uniform,
    /// At random: the probability of the `k`-th subject is proportional to `1 / k^exponent`.
    Zipf { exponent: f64 },
}

/// The length of payloads in bytes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Size {
    Fixed(u32),
    /// Uniformly random within this inclusive range.
    Between(u32, u32),
    /// At random, with weights.
    Mix(Vec<Share>),
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Share {
    pub bytes: u32,
    pub weight: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rate {
    /// As fast as the server accepts messages. Measures throughput; messages wait in full buffers.
    Saturate,
    /// Total messages per second of all publishers, sent on a fixed schedule.
    PerSecond(f64),
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Length {
    Seconds(f64),
    /// Total messages of all publishers, excluding the warm-up.
    Messages(u64),
}

impl Default for Scenario {
    fn default() -> Scenario {
        Scenario {
            name: "one-to-one".to_owned(),
            about: String::new(),
            publishers: 1,
            subscribers: 1,
            sharing: Sharing::All,
            exchange: Exchange::Publish,
            jetstream: None,
            mqtt: None,
            subjects: Subjects::default(),
            size: Size::Fixed(128),
            header_share: 0.0,
            reply_share: 0.0,
            rate: Rate::Saturate,
            length: Length::Seconds(10.0),
            warm_up_s: 1.0,
            churn_per_s: 0.0,
            idle_connections: 0,
            slow: None,
            verify: true,
            latency: true,
            loads: Vec::new(),
            thresholds: Thresholds::default(),
        }
    }
}

impl Default for Subjects {
    fn default() -> Subjects {
        Subjects {
            count: 1,
            depth: 2,
            prefix: String::new(),
            names: Vec::new(),
            inbox_prefix: INBOX_PREFIX.to_owned(),
            wildcard_share: 0.0,
            pick: Pick::InTurn,
        }
    }
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
