//! Sends message copies to the sessions of other JetStreams, behind leaf nodes or on nats-servers.
//!
//! Both the streams of those JetStreams and this session store subscribe to the subjects under
//! which nats-server stores MQTT messages. The copies carry nats-server's headers. With several
//! stores, only the first subscribes, and forwards each copy to the store that owns its topic.
//!
//! Invariant: a session store sends copies only of its own clients' messages, so copies never loop.

use super::shared_subscriptions::headers_with_groups;
use crate::call_context::{Io, fits_max_payload};
use crate::core::Core;
use crate::store_protocol::records::Content;
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::{envelope, topic};

/// The header with the `PUBLISH` flags in hexadecimal, prefixed with a minus sign for a deletion.
pub(crate) const FLAGS: &str = "Nmqtt-RFlags";
const TOPIC: &str = "Nmqtt-RTopic";

/// Sends copies of a client's message that this session store has just stored.
#[inline]
pub(crate) fn copy_to_peers(core: &mut Core, content: Content<'_>, io: &Io<'_>) {
    if !core.partition.has_peers() {
        return;
    }

    let Content {
        subject, payload, ..
    } = content;
    let envelope = Envelope::read(content.headers);
    if envelope.qos > 0 {
        let with_groups = headers_with_groups(core, content.headers, payload, io);
        let block = with_groups.as_deref().unwrap_or(content.headers);
        core.output
            .publish(&[QUEUED, subject].concat(), block, payload);
    }

    let mut topic = Vec::new();
    if envelope.is_retained
        && !core.retained.is_outdated(subject, io)
        && topic::to_topic(subject, &mut topic)
        && !topic.iter().any(u8::is_ascii_control)
    {
        let sign = if payload.is_empty() { "-" } else { "" };
        // The QoS is in bits 1 and 2, and bit 0 is the retain flag.
        let flags = format!("{sign}{}", envelope.qos << 1 | 1);
        let mut block = headers::with(content.headers, TOPIC, &topic);
        block = headers::with(&block, FLAGS, flags.as_bytes());
        let store_id = core.partition.id.to_string();
        block = headers::with(&block, envelope::STORED, store_id.as_bytes());

        if fits_max_payload(&block, payload, io) {
            core.output
                .publish(&[RETAINED, subject].concat(), &block, payload);
        } else if envelope.qos == 0 {
            // The extra headers do not fit, so send a plain copy. Other session stores retain it
            // too, because only nats-server needs those headers.
            core.output
                .publish(&[QUEUED, subject].concat(), content.headers, payload);
        }
    }
}
