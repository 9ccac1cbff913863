//! The status of the Trunkline-specific settings of a stream or consumer. *Control path.*
//!
//! An info response includes it under `trunkline` if the request has `"trunkline": true`. Add new
//! status fields only here, and never to the configuration. A consumer's info also has
//! `num_deferred` and `order_by`, unless the server has `strict_compatibility`.

use super::{ConsumerInfo, KeyOrder, StreamInfo};
use crate::config::{ArchivedPeriod, remove_private_keys};
use serde::{Deserialize, Serialize};

/// The body of `CONSUMER.INFO`, which nats-server requires to be empty.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StatusRequest {
    pub trunkline: bool,
}

#[derive(Clone, Debug, Serialize)]
pub struct StreamStatus {
    /// The effective durability. `None` for a memory stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<&'static str>,
    /// Whether consistent reads are enabled, and all of the stream's servers honour the setting.
    pub consistent_reads: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived: Option<ArchivedPeriod>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ConsumerStatus {
    pub num_deferred: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order_by: Option<Box<KeyOrder>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl StreamInfo {
    /// Removes the metadata that the server stores for itself.
    pub fn for_client(mut self) -> StreamInfo {
        remove_private_keys(&mut self.config.metadata);
        self
    }
}

impl ConsumerInfo {
    /// Removes the metadata that the server stores for itself. With `strict_compatibility`, it also
    /// removes the fields that nats-server lacks.
    pub fn for_client(mut self, is_strict: bool) -> ConsumerInfo {
        remove_private_keys(&mut self.config.metadata);
        if is_strict {
            self.num_deferred = 0;
            self.order_by = None;
        }
        self
    }
}
