//! Responds to stream requests that were in flight to a server that was lost. *Control path.*
//!
//! For a publish with a message ID, the stream's next leader receives an *inquiry*, and responds
//! with the ack or with "no responders". Only if that is not possible is the outcome unknown.
//!
//! Invariant: a publish is never reported as failed, and an ack is never confirmed, because the
//! outcome of a lost request is unknown. Clients treat any response but "no responders" as a
//! confirmation, and "not found" as a missing key.

use crate::session::reserved_subjects::is_for_session_stores;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::subject::inquiries;
use trunkline_jetstream::cluster::messages::{self, Base64Bytes, Inquiry, ToReplica};
use trunkline_jetstream::stream::{NO_RESPONDERS, idempotency_id, lost_publish_ack};
use trunkline_protocols::events::client_info::FAST_BATCH_SUFFIX;
use trunkline_routing::router::{LostRequest, RequestKind, Router};
use trunkline_routing::services::Services;

/// A publish of this age no longer waits for a leader, because clients time out after five seconds.
const INQUIRY_AGE_MAX: Duration = Duration::from_secs(4);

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

        let Some(lost) = inquire(lost, router, services) else {
            continue;
        };

        let (headers, payload): (&[u8], &[u8]) = match lost.kind {
            RequestKind::Publish => (b"", publish_response.get_or_insert_with(lost_publish_ack)),
            RequestKind::Ack | RequestKind::DirectGet => (NO_RESPONDERS, b""),
        };
        services.publish_server_message(router, lost.account, &lost.reply, headers, payload);
    }
}

/// Sends the inquiry about a lost publish with an ID, or postpones it until there is a leader.
/// Returns the request if no leader can respond to it.
fn inquire(lost: LostRequest, router: &mut Router, services: &mut Services) -> Option<LostRequest> {
    let Some(publish) = &lost.publish else {
        return Some(lost);
    };
    let Some(id) = idempotency_id(&publish.headers) else {
        return Some(lost);
    };

    // A leader cannot rule out that a message is stored later, while the server that it was sent to
    // can still read it and lead the stream.
    if (publish.closed_server).is_none_or(|server| router.links.has_route_to(server)) {
        return Some(lost);
    }

    let accounts = router.interest.accounts();
    let system = accounts.system();
    let account = accounts.name(lost.account).to_owned();
    let subject = [inquiries::prefix(&account).as_bytes(), &publish.subject].concat();
    let age = router.now().since(publish.sent_at);
    if !router.has_interest(system, &subject) {
        if age >= INQUIRY_AGE_MAX {
            return Some(lost);
        }
        return router.postpone_lost_request(lost);
    }

    let payload = messages::encode(&ToReplica::Inquiry(Inquiry {
        account,
        reply: Base64Bytes(lost.reply.to_vec()),
        id: Base64Bytes(id.to_vec()),
        age,
    }));
    router.charge(payload.len() * cost::JSON_BYTE);
    services.publish_server_message(router, system, &subject, b"", &payload);
    None
}
