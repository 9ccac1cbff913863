//! Responds to stream requests that were in flight to a server that was lost. *Control path.*
//!
//! Invariant: a publish is never reported as failed, and an ack is never confirmed, because the
//! outcome of a lost request is unknown. Clients treat any response but "no responders" as a
//! confirmation, and "not found" as a missing key.

use crate::session::port::is_for_session_stores;
use trunkline_base::budget::price;
use trunkline_jetstream::stream::{NO_RESPONDERS, answer_to_lost_publish};
use trunkline_protocols::events::client_info::FAST_BATCH_SUFFIX;
use trunkline_routing::router::{RequestKind, Router};
use trunkline_routing::services::Services;

/// Responds to the next few lost requests, if any are due.
pub(crate) fn answer_lost_requests(router: &mut Router, services: &mut Services) {
    let mut unknown = None;
    for lost in router.take_lost_requests() {
        router.charge(price::LOOK_UP);
        // Skip reply subjects on which an error could be mistaken for a request or an ack. Also
        // skip fast batches, in which most messages get no response of their own.
        let to = &*lost.reply;
        if to.starts_with(b"$JS.") || is_for_session_stores(to) || to.ends_with(FAST_BATCH_SUFFIX) {
            continue;
        }
        let (headers, payload): (&[u8], &[u8]) = match lost.kind {
            RequestKind::Publish => (b"", unknown.get_or_insert_with(answer_to_lost_publish)),
            RequestKind::Ack | RequestKind::DirectGet => (NO_RESPONDERS, b""),
        };
        services.say(router, lost.account, to, headers, payload);
    }
}
