//! Describes the server to the code that handles JetStream API requests.

use crate::capacity::Capacity;
use crate::config::ServerLimits;
use crate::consumer::AckFormat;
use crate::json::UnknownFields;
use std::sync::Arc;
use trunkline_configuration::config::streaming::Streaming;

pub use trunkline_api::requests::*;

/// The server's identity as shown in responses, and its settings for parsing requests.
#[derive(Clone, Debug)]
pub struct Server {
    pub name: String,
    pub version: String,
    /// Empty if the server has no domain.
    pub domain: String,
    pub ack_format: AckFormat,
    pub owners: crate::owners::AccountOwners,
    /// Distinguishes this JetStream from those behind its links. `None` for a server without
    /// routes, gateways or leaf nodes.
    pub site: Option<u32>,
    pub streaming: Option<Arc<Streaming>>,
    pub unknown_fields: UnknownFields,
    /// With `strict_compatibility`, a consumer's info has Trunkline's own fields only on request.
    pub is_strict: bool,
    pub limits: ServerLimits,
    /// Maximum size of a message from a client.
    pub max_payload: usize,
    /// A client with more pending bytes than this is a slow consumer.
    pub max_pending: usize,
    /// Shared by all accounts.
    pub capacity: Arc<Capacity>,
}
