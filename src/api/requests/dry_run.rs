//! Dry runs: what a change would remove, and whether a stream's definition would be accepted.
//! Specific to Trunkline.
//!
//! A server that does not know dry runs must not make the change instead. So the effect of a change
//! is an option of `STREAM.INFO`, and a definition is sent without its name.

use super::{Kind, PurgeRequest};
use crate::config::StreamConfig;
use crate::consumer_config::ConsumerConfig;
use crate::errors::{ApiError, BAD_REQUEST};
use serde::{Deserialize, Serialize};
use trunkline_protocols::protocol::headers;

pub const DRY_RUN_RESPONSE_TYPE: &str = "io.nats.jetstream.api.v1.stream_dry_run_response";

/// Makes `STREAM.CREATE` or `STREAM.UPDATE` only check its configuration.
const DRY_RUN_HEADER: &[u8] = b"Trunkline-Dry-Run";

/// The `dry_run` of `STREAM.INFO`. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename = "DryRun")]
pub struct DryRunRequest {
    pub update: Option<StreamConfig>,
    pub purge: Option<PurgeRequest>,
    pub delete: bool,
    /// The configuration of a new or an updated consumer.
    pub consumer: Option<ConsumerConfig>,
    pub delete_consumer: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DryRunResponse {
    /// The messages that the change would remove.
    pub removed: u64,
    /// How many of those still have to be processed.
    pub unfinished: u64,
    /// The messages that the stream has now.
    pub messages: u64,
}

impl DryRunRequest {
    /// The subject filters whose message counts the response reveals.
    pub fn filters(&self) -> impl Iterator<Item = &str> {
        let of_purge = self.purge.iter().map(|purge| purge.filter.as_str());
        let of_consumer = self.consumer.iter().flat_map(ConsumerConfig::filters);
        of_purge.chain(of_consumer)
    }
}

/// Rejects the header on a request that removes messages, and that would ignore it.
pub fn reject_dry_run(kind: Kind, header_block: &[u8]) -> Result<(), ApiError> {
    let removes = matches!(
        kind,
        Kind::StreamDelete
            | Kind::StreamPurge
            | Kind::MessageDelete
            | Kind::ConsumerCreate
            | Kind::DurableCreate
            | Kind::ConsumerDelete
            | Kind::ConsumerReset
            | Kind::Republish
    );
    if removes && is_dry_run(header_block) {
        let description = "this request has no dry run: use the dry_run of STREAM.INFO".into();
        return Err(ApiError {
            description,
            ..BAD_REQUEST
        });
    }
    Ok(())
}

pub fn is_dry_run(header_block: &[u8]) -> bool {
    headers::iter(header_block).any(|(name, _)| name.eq_ignore_ascii_case(DRY_RUN_HEADER))
}
