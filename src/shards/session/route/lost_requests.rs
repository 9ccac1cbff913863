//! Answers the requests for streams that a lost server has taken with it. *Control path.*
//!
//! Invariant: a publish is never said to have failed, and an ack is never confirmed. Clients take
//! any answer but "no responders" for a confirmation, and "not found" for a missing key.

use crate::session::port::is_for_session_stores;
use trunkline_base::budget::price;
use trunkline_jetstream::stream::{NO_RESPONDERS, answer_to_lost_publish};
use trunkline_protocols::events::client_info::FAST_BATCH_SUFFIX;
use trunkline_routing::router::{RequestKind, Router};
use trunkline_routing::services::Services;

/// Does one slice of answering, if it is time.
pub(crate) fn answer_lost_requests(router: &mut Router, services: &mut Services) {
    let mut unknown = None;
    for lost in router.take_lost_requests() {
        router.charge(price::LOOK_UP);
        // An error must not count as a request or an ack. Most messages of a fast batch get no
        // answer of their own.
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
