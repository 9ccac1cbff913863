//! Non-generic parsers for the two large configuration types. Their machine code is generated once,
//! in this crate, and shared by the crates that depend on it.

use crate::config::StreamConfig;
use crate::consumer_config::ConsumerConfig;
use crate::json::{UnknownFields, read};
use serde::de::DeserializeOwned;

/// A configuration that can be parsed from a client's JSON.
pub trait ReadConfig: DeserializeOwned {
    /// # Errors
    /// Returns Go's error text for the first mistake.
    fn read(body: &[u8], unknown_fields: UnknownFields) -> Result<Self, String>;
}

impl ReadConfig for StreamConfig {
    #[inline(never)]
    fn read(body: &[u8], unknown_fields: UnknownFields) -> Result<StreamConfig, String> {
        read(body, unknown_fields)
    }
}

impl ReadConfig for ConsumerConfig {
    #[inline(never)]
    fn read(body: &[u8], unknown_fields: UnknownFields) -> Result<ConsumerConfig, String> {
        read(body, unknown_fields)
    }
}
