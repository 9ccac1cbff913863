//! The JetStream API responses that a migration parses, from any version of nats-server or
//! Trunkline.

use data_encoding::BASE64;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;
use trunkline_api::config::{External, StreamConfig, SubjectTransform};
use trunkline_api::config_readers::ReadConfig;
use trunkline_api::consumer_config::{AckPolicy, ConsumerConfig};
use trunkline_api::json::{Time, UnknownFields};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamInfo {
    pub(crate) config: Config<StreamConfig>,
    pub(crate) created: Time,
    pub(crate) state: StreamState,
    pub(super) cluster: Option<Cluster>,
    pub(crate) mirror: Option<SourceInfo>,
    pub(crate) sources: Vec<SourceInfo>,
    /// Number of subjects that match the request's filter.
    pub(crate) total: usize,
    /// The server's wall-clock time.
    pub(crate) ts: Time,
}

/// A configuration, both as the server's raw JSON and as parsed by Trunkline.
#[derive(Clone, Debug, Default)]
pub(crate) struct Config<T> {
    /// The JSON as the server sent it. An update on that server must start from this value, so that
    /// it preserves unknown fields.
    pub(crate) raw: Value,
    pub(crate) parsed: T,
    /// The strict parse error, if `parsed` does not cover all of `raw`.
    pub(crate) strict_error: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamState {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) first_seq: u64,
    pub(crate) first_ts: Time,
    pub(crate) last_seq: u64,
    pub(crate) last_ts: Time,
    pub(crate) num_deleted: u64,
    pub(crate) deleted: Vec<u64>,
    pub(crate) subjects: BTreeMap<String, u64>,
    pub(crate) consumer_count: usize,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Cluster {
    pub(super) leader: String,
    replicas: Vec<serde::de::IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SourceInfo {
    pub(crate) name: String,
    pub(crate) external: Option<External>,
    pub(crate) filter_subject: String,
    pub(crate) subject_transforms: Vec<SubjectTransform>,
    pub(crate) lag: u64,
    /// The last sequence processed from the origin (the stream that is mirrored or sourced). Always
    /// 0 before nats-server 2.15.
    pub(crate) seq: u64,
    /// Nanoseconds since the last contact with the origin, or negative if there was none.
    pub(crate) active: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerInfo {
    pub(crate) name: String,
    pub(crate) created: Time,
    pub(crate) config: Config<ConsumerConfig>,
    pub(crate) delivered: Sequences,
    pub(crate) ack_floor: Sequences,
    pub(crate) num_ack_pending: u64,
    pub(crate) num_pending: u64,
    pub(crate) paused: bool,
    /// The server's wall-clock time.
    pub(crate) ts: Time,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Sequences {
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StoredMessage {
    pub(crate) subject: String,
    pub(crate) seq: u64,
    #[serde(deserialize_with = "base64")]
    pub(crate) hdrs: Vec<u8>,
    #[serde(deserialize_with = "base64")]
    pub(crate) data: Vec<u8>,
    pub(crate) time: Time,
}

impl<'de, T: ReadConfig + Default> Deserialize<'de> for Config<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Config<T>, D::Error> {
        let raw = Value::deserialize(deserializer)?;
        let text = raw.to_string();
        let (parsed, strict_error) = match T::read(text.as_bytes(), UnknownFields::Reject) {
            Ok(parsed) => (parsed, None),
            Err(error) => {
                let parsed = T::read(text.as_bytes(), UnknownFields::Ignore);
                (parsed.unwrap_or_default(), Some(error))
            }
        };
        Ok(Config {
            raw,
            parsed,
            strict_error,
        })
    }
}

impl StreamInfo {
    /// Returns the leader's name, or an empty string if the stream is not replicated.
    ///
    /// A standalone nats-server names itself as the leader in `STREAM.INFO`, but not in
    /// `STREAM.LIST`.
    pub(crate) fn leader(&self) -> &str {
        let is_replicated = |cluster: &&Cluster| {
            self.config.parsed.num_replicas > 1 || !cluster.replicas.is_empty()
        };
        (self.cluster.as_ref().filter(is_replicated)).map_or("", |cluster| &cluster.leader)
    }

    pub(crate) fn name(&self) -> &str {
        self.config.raw["name"].as_str().unwrap_or_default()
    }
}

impl ConsumerInfo {
    /// Whether the consumer is migrated. Ordered consumers and watchers are not, because clients
    /// recreate them.
    pub(crate) fn is_migrated(&self) -> bool {
        let config = &self.config.parsed;
        !config.direct && (config.is_durable() || config.ack_policy != AckPolicy::None)
    }
}

fn base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(deserializer)?;
    BASE64.decode(text.as_bytes()).map_err(D::Error::custom)
}
