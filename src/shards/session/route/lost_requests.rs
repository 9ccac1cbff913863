//! Responds to stream requests that were in flight to a server that was lost. *Control path.*
//!
//! Invariant: a publish is never reported as failed, and an ack is never confirmed, because the
//! outcome of a lost request is unknown. Clients treat any response but "no responders" as a
//! confirmation, and "not found" as a missing key.

use crate::session::port::is_for_session_stores;
use trunkline_base::budget::cost;
use trunkline_jetstream::stream::{NO_RESPONDERS, lost_publish_ack};
use trunkline_protocols::events::client_info::FAST_BATCH_SUFFIX;
use trunkline_routing::router::{RequestKind, Router};
use trunkline_routing::services::Services;

/// Responds to the next few lost requests, if any are due.
pub(crate) fn respond_to_lost_requests(router: &mut Router, services: &mut Services) {
    let mut publish_response = None;
    for lost in router.take_lost_requests() {
        router.charge(cost::LOOKUP);
        // Skip reply subjects on which an error could be mistaken for a request or an ack. Also
        // skip fast batches, in which most messages get no response of their own.
        let reply = &*lost.reply;
        if reply.starts_with(b"$JS.")
            || is_for_session_stores(reply)
            || reply.ends_with(FAST_BATCH_SUFFIX)
        {
            continue;
        }
        let (headers, payload): (&[u8], &[u8]) = match lost.kind {
            RequestKind::Publish => (b"", publish_response.get_or_insert_with(lost_publish_ack)),
            RequestKind::Ack | RequestKind::DirectGet => (NO_RESPONDERS, b""),
        };
        services.publish_server_message(router, lost.account, reply, headers, payload);
    }
}
