//! NATS Streaming options.
//!
//! *Control path.* No I/O.

pub(super) mod builder;

use std::path::PathBuf;
use std::time::Duration;
use trunkline_base::subject::matches;

/// The `streaming` block. Defaults match nats-streaming-server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Streaming {
    pub cluster_id: String,
    pub discover_prefix: String,
    /// The prefix of the subjects of the channels' streams.
    pub subject_prefix: String,
    /// The name of the account that streaming clients use.
    pub account: String,
    pub is_in_memory: bool,
    /// The `dir` setting, which may hold nats-streaming-server's files. Channels are stored in
    /// JetStream.
    pub directory: Option<PathBuf>,
    pub replicas: u8,
    pub heartbeat_interval: Duration,
    pub heartbeat_timeout: Duration,
    /// Maximum number of consecutive missed heartbeats. One more miss closes the client.
    pub heartbeat_failures_max: u32,
    /// Whether a duplicate durable replaces the earlier subscription instead of being rejected.
    pub replaces_durables: bool,
    /// Maximum number of channels. 0 means unlimited.
    pub max_channels: u64,
    pub limits: ChannelLimits,
    /// Per-pattern channel limits, with inheritance already applied. The last matching pattern
    /// wins.
    pub channels: Vec<(String, ChannelLimits)>,
}

/// The limits of a channel. 0 means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelLimits {
    pub max_subscriptions: u64,
    pub max_msgs: u64,
    pub max_bytes: u64,
    pub max_age: Duration,
    pub max_inactivity: Duration,
}

impl Default for Streaming {
    fn default() -> Streaming {
        Streaming {
            cluster_id: "test-cluster".into(),
            discover_prefix: "_STAN.discover".into(),
            subject_prefix: "STAN".into(),
            account: "$G".into(),
            is_in_memory: true,
            directory: None,
            replicas: 1,
            heartbeat_interval: Duration::from_secs(30),
            heartbeat_timeout: Duration::from_secs(10),
            heartbeat_failures_max: 10,
            replaces_durables: false,
            max_channels: 100,
            limits: ChannelLimits {
                max_subscriptions: 1000,
                max_msgs: 1_000_000,
                max_bytes: 1_024_000_000,
                max_age: Duration::ZERO,
                max_inactivity: Duration::ZERO,
            },
            channels: Vec::new(),
        }
    }
}

impl Streaming {
    pub fn limits_of(&self, channel: &str) -> ChannelLimits {
        let mut patterns = self.channels.iter().rev();
        patterns
            .find(|(pattern, _)| matches(pattern.as_bytes(), channel.as_bytes()))
            .map_or(self.limits, |(_, limits)| *limits)
    }
}
