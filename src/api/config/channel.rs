//! The metadata key that marks a stream as a NATS Streaming channel. *Control path.*
//!
//! A channel is an ordinary stream, with two exceptions for which JetStream checks the key: its
//! `max_bytes` is not reserved, and it has no default consumer limit.

use super::StreamConfig;
use trunkline_base::subject::{Pattern, is_short_enough};

/// The stream metadata key that holds the channel's name.
pub const CHANNEL_KEY: &str = "stan.channel";

const CHANNEL_BYTES_MAX: usize = 1024;

pub fn is_channel(name: &str) -> bool {
    let is_forbidden = |byte: u8| matches!(byte, b'*' | b'>' | b'/' | ..=b' ' | 0x7f);
    name.len() <= CHANNEL_BYTES_MAX
        && !name.bytes().any(is_forbidden)
        && is_short_enough(name.as_bytes())
        && Pattern::new(name.as_bytes()).is_some()
}

/// Returns the channel name if the stream is a channel.
pub fn channel_of(config: &StreamConfig) -> Option<&str> {
    let name = config.metadata.get(CHANNEL_KEY)?;
    is_channel(name).then_some(name)
}
