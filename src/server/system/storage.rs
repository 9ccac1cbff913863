//! The advisory that the streams' disk is full (nats-server `JSServerOutOfSpaceAdvisory`).

use super::envelope::{EnvelopeWriter, json};
use super::handler::{Publication, RequestHandler};
use serde::Serialize;
use trunkline_protocols::events::EventHeader;

const SUBJECT: &str = "$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE";

#[derive(Serialize)]
struct OutOfStorage<'a> {
    #[serde(flatten)]
    heading: EventHeader<'a>,
    server: &'a str,
    server_id: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    stream: &'a str,
    cluster: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
}

/// Waits until the disk becomes full, and returns the advisory. Never completes without JetStream.
pub(super) async fn advisory(handler: &RequestHandler) -> Publication {
    let state = handler.context.server_state();
    let Some(store) = &state.store else {
        return std::future::pending().await;
    };
    let directory = store.faults.wait_for_full_disk().await;
    let advisory = OutOfStorage {
        heading: EventHeader {
            kind: "io.nats.jetstream.advisory.v1.server_out_of_space",
            id: &handler.envelope.next_event_id(),
            timestamp: &EnvelopeWriter::timestamp(&handler.context),
        },
        server: &state.info.server_name,
        server_id: &state.info.server_id,
        stream: &directory.stream,
        cluster: &state.info.topology.cluster,
        domain: &state.info.domain,
    };
    Publication::plain(SUBJECT, json(&advisory))
}
