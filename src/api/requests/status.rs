//! The status of Trunkline's own settings for a stream or a consumer. *Control path.*
//!
//! An info has it under `trunkline` if its request says `"trunkline": true`. New status goes only
//! here. Programs also read the keys under `_nats.trunkline.` in the metadata, and two fields of a
//! consumer's info. Answers have those unless the server has `strict_compatibility`.

use super::{ConsumerInfo, KeyOrder, StreamInfo};
use crate::config::{ArchivedPeriod, remove_status};
use serde::{Deserialize, Serialize};

/// The body of `CONSUMER.INFO`, which nats-server wants empty.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StatusRequest {
    pub trunkline: bool,
}

#[derive(Clone, Debug, Serialize)]
pub struct StreamStatus {
    /// The one in force. A stream in memory has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<&'static str>,
    /// Whether all its servers honour that setting.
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
    /// The info as a client gets it from a server with or without `strict_compatibility`.
    pub fn for_client(mut self, is_strict: bool) -> StreamInfo {
        if is_strict {
            remove_status(&mut self.config.metadata);
        }
        self
    }
}

impl ConsumerInfo {
    /// The info as a client gets it from a server with or without `strict_compatibility`.
    pub fn for_client(mut self, is_strict: bool) -> ConsumerInfo {
        if is_strict {
            remove_status(&mut self.config.metadata);
            self.num_deferred = 0;
            self.order_by = None;
        }
        self
    }
}
