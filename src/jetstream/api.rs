//! The requests of the JetStream API, and the server that answers them.

use crate::capacity::Capacity;
use crate::config::ServerLimits;
use crate::consumer::AckForm;
use crate::json::UnknownFields;
use std::sync::Arc;
use trunkline_configuration::config::streaming::Streaming;

pub use trunkline_api::requests::*;

/// What answers tell of the server, and how it reads requests.
#[derive(Clone, Debug)]
pub struct Server {
    pub name: String,
    pub version: String,
    /// Empty: none.
    pub domain: String,
    pub ack_form: AckForm,
    pub owners: crate::owners::AccountOwners,
    /// Tells this JetStream from those behind its links. `None` without links.
    pub site: Option<u32>,
    pub streaming: Option<Arc<Streaming>>,
    pub unknown_fields: UnknownFields,
    /// With `strict_compatibility`, answers have Trunkline's own fields only on request.
    pub is_strict: bool,
    pub limits: ServerLimits,
    /// Bytes of the largest message that a client can send.
    pub max_payload: usize,
    /// With more bytes waiting for it, a client is a slow consumer.
    pub max_pending: usize,
    /// All accounts share it.
    pub capacity: Arc<Capacity>,
}
