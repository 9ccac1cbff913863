//! Maps channels to streams, and subscriptions to consumers: their names and configurations.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};
use std::fmt::Write;
use std::time::Duration;
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::config::{Storage, StreamConfig};
use trunkline_jetstream::consumer::config::{AckPolicy, ConsumerConfig};
use trunkline_jetstream::json::Nanos;

pub use trunkline_jetstream::config::channel::{CHANNEL_KEY, channel_of, is_channel};

/// The stream that stores the clients and their subscriptions.
pub const CLIENTS_STREAM: &str = "$STAN_clients";

/// Metadata key for the configured limits that were last applied. While they are unchanged, startup
/// preserves a user's edits to the stream.
const LIMITS_KEY: &str = "stan.limits";
/// Like `LIMITS_KEY`, for the replica count.
const REPLICAS_KEY: &str = "stan.replicas";

/// Consumer metadata keys for the non-empty parts of an [`Identity`].
pub const CLIENT_KEY: &str = "stan.client";
pub const DURABLE_KEY: &str = "stan.durable";
pub const GROUP_KEY: &str = "stan.group";

/// The header that stores a message's reply subject. Few applications set a reply subject.
pub const REPLY_HEADER: &str = "Stan-Reply";

/// The bytes that a stream accounts per message, in addition to its subject, headers and payload.
const MESSAGE_OVERHEAD: usize = 34;
/// An upper bound on the message size, regardless of `max_payload`.
const PAYLOAD_MAX: u64 = 65 << 20;

/// Longer names are truncated, and suffixed with a hash.
const NAME_BYTES_MAX: usize = 200;

/// Determines which subscriptions share a consumer.
#[derive(Clone, Copy, Debug)]
pub struct Identity<'a> {
    /// Relevant only if `group` is empty.
    pub client: &'a str,
    pub durable: &'a str,
    pub group: &'a str,
}

pub fn stream_name(channel: &str) -> String {
    let tokens: Vec<_> = channel.split('.').map(escape).collect();
    shorten(format!("STAN_{}", tokens.join("~")))
}

pub fn channel_config(channel: &str, options: &Streaming) -> StreamConfig {
    let mut config = StreamConfig {
        name: stream_name(channel),
        subjects: vec![format!("{}.{channel}", options.subject_prefix)],
        metadata: [(CHANNEL_KEY.to_owned(), channel.to_owned())].into(),
        ..common_config(options)
    };
    apply_limits(&mut config, options);
    config
}

pub fn clients_config(options: &Streaming) -> StreamConfig {
    let mut config = StreamConfig {
        name: CLIENTS_STREAM.to_owned(),
        description: "Clients and subscriptions of NATS Streaming".to_owned(),
        subjects: vec!["$STAN.none".to_owned()],
        ..common_config(options)
    };
    apply_limits(&mut config, options);
    config
}

fn common_config(options: &Streaming) -> StreamConfig {
    StreamConfig {
        storage: if options.is_in_memory {
            Storage::Memory
        } else {
            Storage::File
        },
        max_consumers: -1,
        max_msgs: -1,
        max_bytes: -1,
        max_msgs_per_subject: -1,
        max_msg_size: -1,
        ..StreamConfig::default()
    }
}

/// Applies the configured replica count to a stream, and the limits to a channel, if they differ
/// from those last applied. Returns whether `config` changed.
pub(super) fn apply_limits(config: &mut StreamConfig, options: &Streaming) -> bool {
    let limits = channel_of(config).map(|channel| options.limits_of(channel));

    // Stores a metadata value, and returns whether it changed.
    let mut update_key = |key: &str, value: String| {
        config.metadata.insert(key.to_owned(), value.clone()) != Some(value)
    };
    let has_new_replicas = update_key(REPLICAS_KEY, options.replicas.to_string());
    let limits = limits.filter(|limits| {
        let age = limits.max_age.as_nanos();
        update_key(
            LIMITS_KEY,
            format!("{},{},{age}", limits.max_msgs, limits.max_bytes),
        )
    });

    if has_new_replicas {
        config.num_replicas = options.replicas.into();
    }
    if let Some(limits) = limits {
        let limit = |max: u64| i64::try_from(max).ok().filter(|max| *max > 0).unwrap_or(-1);
        config.max_msgs = limit(limits.max_msgs);
        config.max_bytes = limit(limits.max_bytes);

        // Cap the message size: the stream would acknowledge a message above `max_bytes`, and then
        // remove it along with all others.
        let overhead = MESSAGE_OVERHEAD + config.subjects.first().map_or(0, String::len);
        let size = limits.max_bytes.saturating_sub(overhead as u64).max(1);
        config.max_msg_size = match limits.max_bytes {
            1..=PAYLOAD_MAX => i32::try_from(size).expect("PAYLOAD_MAX fits in an i32"),
            _ => -1,
        };

        config.max_age = nanos(match limits.max_age {
            Duration::ZERO => Duration::ZERO,
            age => age.max(Duration::from_millis(100)),
        });
        if config.max_age.0 > 0 && config.duplicate_window.0 > config.max_age.0 {
            config.duplicate_window = config.max_age;
        }
    }
    has_new_replicas || limits.is_some()
}

impl Identity<'_> {
    /// The name of the consumer, or `None` unless the subscription is durable.
    pub fn consumer_name(&self) -> Option<String> {
        let client = escape(self.client);
        let durable = escape(self.durable);
        (!durable.is_empty()).then(|| match self.group {
            "" => shorten(format!("d~{client}~{durable}")),
            group => shorten(format!("q~{durable}~{}", escape(group))),
        })
    }

    /// The configuration of a new consumer called `name`, which starts at the first message.
    pub fn consumer_config(&self, name: &str, window: u32, ack_wait: Duration) -> ConsumerConfig {
        let client = if self.group.is_empty() {
            self.client
        } else {
            ""
        };
        let keys = [
            (CLIENT_KEY, client),
            (DURABLE_KEY, self.durable),
            (GROUP_KEY, self.group),
        ];
        let keys = keys.into_iter().filter(|(_, value)| !value.is_empty());

        let mut config = ConsumerConfig {
            name: name.to_owned(),
            ack_policy: AckPolicy::Explicit,
            max_deliver: -1,
            max_ack_pending: -1,
            metadata: keys
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
            ..ConsumerConfig::default()
        };

        match self.durable {
            // Cleans up the consumer if a crash keeps the server from deleting it.
            "" => config.inactive_threshold = Nanos::from_secs(3600),
            _ => config.durable = name.to_owned(),
        }
        self.apply_member_options(&mut config, window, ack_wait);
        config
    }

    /// Applies a member's window and ack wait. In a group, each member has its own window, which
    /// the consumer does not enforce.
    pub(super) fn apply_member_options(
        &self,
        config: &mut ConsumerConfig,
        window: u32,
        ack_wait: Duration,
    ) {
        config.ack_wait = nanos(ack_wait);
        if self.group.is_empty() {
            config.max_ack_pending = window.into();
        }
    }
}

fn nanos(duration: Duration) -> Nanos {
    Nanos(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

/// Percent-encodes `text` to the ASCII characters allowed in stream and consumer names, excluding
/// `~`.
fn escape(text: &str) -> String {
    let mut name = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_graphic() && !br".*>/\~%".contains(&byte) {
            name.push(byte.into())
        } else {
            _ = write!(name, "%{byte:02X}");
        }
    }
    name
}

fn shorten(mut name: String) -> String {
    if name.len() > NAME_BYTES_MAX {
        let hash = HEXLOWER.encode(&Sha256::digest(&name)[..16]);
        name.truncate(NAME_BYTES_MAX - hash.len());
        // The result is one byte longer than any name that is not shortened, so they cannot
        // collide.
        name = format!("{name}~{hash}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_channels_have_different_streams() {
        assert_eq!(stream_name("orders.eu"), "STAN_orders~eu");
        assert_eq!(stream_name("orders~eu"), "STAN_orders%7Eeu");
        assert_eq!(stream_name("gr\u{fc}n\\"), "STAN_gr%C3%BCn%5C");
        let long = |end: &str| stream_name(&("x".repeat(300) + end));
        assert_ne!(long("a"), long("b"));
        assert_eq!(long("a").len(), NAME_BYTES_MAX + 1);
    }

    #[test]
    fn a_channel_is_a_subject_without_wildcards_and_slashes() {
        assert!(["a", "a.b-c_d", "$x.\u{fc}"].into_iter().all(is_channel));
        assert!(
            !["", ".", "a..b", "a.", "a*", "a.>", "a/b", "a b", "a\n"]
                .into_iter()
                .any(is_channel)
        );
    }

    #[test]
    fn a_users_limits_stay_until_the_configured_ones_change() {
        let mut options = Streaming::default();
        let mut config = channel_config("a", &options);
        config.max_msgs = 5_000_000;
        assert!(!apply_limits(&mut config, &options));
        options.replicas = 3;
        assert!(apply_limits(&mut config, &options));
        assert_eq!((config.max_msgs, config.num_replicas), (5_000_000, 3));
        options.limits.max_msgs = 0;
        assert!(apply_limits(&mut config, &options));
        assert_eq!(config.max_msgs, -1);
    }
}
