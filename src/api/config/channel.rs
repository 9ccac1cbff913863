//! The mark of a stream that is a channel of NATS Streaming. *Control path.*
//!
//! A channel is an ordinary stream without a service. JetStream reads the mark because a channel
//! reserves no bytes and has no default limit of consumers.

use super::StreamConfig;
use trunkline_base::subject::{Pattern, is_short_enough};

/// In the metadata of a stream: the channel that it is.
pub const CHANNEL_KEY: &str = "stan.channel";

const CHANNEL_BYTES_MAX: usize = 1024;

pub fn is_channel(name: &str) -> bool {
    let is_forbidden = |byte: u8| matches!(byte, b'*' | b'>' | b'/' | ..=b' ' | 0x7f);
    name.len() <= CHANNEL_BYTES_MAX
        && !name.bytes().any(is_forbidden)
        && is_short_enough(name.as_bytes())
        && Pattern::new(name.as_bytes()).is_some()
}

/// The channel that a stream is.
pub fn channel_of(config: &StreamConfig) -> Option<&str> {
    let name = config.metadata.get(CHANNEL_KEY)?;
    is_channel(name).then_some(name)
}
