//! The readers of the two large configurations. They are not generic, so their machine code is made
//! in this crate, and the crates above share it.

use crate::config::StreamConfig;
use crate::consumer_config::ConsumerConfig;
use crate::json::{UnknownFields, read};
use serde::de::DeserializeOwned;

/// A configuration as a client writes it.
pub trait ReadConfig: DeserializeOwned {
    /// # Errors
    /// Go's text for the first mistake.
    fn read(body: &[u8], unknown: UnknownFields) -> Result<Self, String>;
}

impl ReadConfig for StreamConfig {
    #[inline(never)]
    fn read(body: &[u8], unknown: UnknownFields) -> Result<StreamConfig, String> {
        read(body, unknown)
    }
}

impl ReadConfig for ConsumerConfig {
    #[inline(never)]
    fn read(body: &[u8], unknown: UnknownFields) -> Result<ConsumerConfig, String> {
        read(body, unknown)
    }
}
