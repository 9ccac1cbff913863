//! Stores a published message, as a retained message and in the queues of sessions. *Hot path.*

use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::federation::outbound_copies::copy_to_peers;
use crate::sessions::SessionKey;
use crate::store_protocol::layout::stream_name;
use crate::store_protocol::records::{Content, Note};
use crate::store_protocol::share_header::GROUPS_HEADER;
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use trunkline_base::budget::cost;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{MESSAGE_BYTES_MAX, Sequence};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::{Reason, copies, envelope, sparkplug};
use trunkline_protocols::protocol::reply::no_responders_headers;

/// Error responses for a NATS client whose message is rejected.
const INSUFFICIENT_RESOURCES: &str =
    r#"{"error":{"code":503,"err_code":10023,"description":"insufficient resources"}}"#;

const TOO_LARGE: &str = concat!(
    r#"{"error":{"code":400,"err_code":10054,"#,
    r#""description":"message size exceeds maximum allowed"}}"#
);

/// Stores an MQTT client's message. For `id`, see [`crate::records::Request::Publish`].
#[inline]
pub(crate) fn publish(
    core: &mut Core,
    key: SessionKey,
    id: u16,
    reply: &[u8],
    content: Content<'_>,
    io: &mut Io<'_>,
) -> Reason {
    let durable = core.sessions[key].durable.as_ref();
    // A repeated QoS 2 publish is acknowledged without being stored again.
    if id != 0 && durable.is_some_and(|durable| durable.accepted.contains(&id)) {
        return Reason::SUCCESS;
    }
    let reason = store_message(core, content, io);
    if reason == Reason::SUCCESS {
        copy_to_peers(core, content, io);
    }
    if id != 0 && reason == Reason::SUCCESS {
        core.sessions.record(key, Note::Accepted { id });
        core.output
            .publish_with_reply(sanitize_reply(reply), content);
    }
    reason
}

/// Stores and publishes a will, or a NATS client's message. The message keeps its reply subject, so
/// streams and services respond themselves. The session store responds only for messages that it
/// stores.
pub(crate) fn inject(
    core: &mut Core,
    reply: &[u8],
    content: Content<'_>,
    has_no_subscribers: bool,
    io: &mut Io<'_>,
) {
    let reply = sanitize_reply(reply);
    let envelope = Envelope::read(content.headers);
    let marked_headers = (envelope.qos > 0 || envelope.is_retained)
        .then(|| envelope::mark_stored(content.headers, core.partition.id, content.subject))
        .map(|block| {
            if headers::has(&block, GROUPS_HEADER) {
                // Clear the header that selects shared subscriptions, because only a session store
                // may set it.
                headers::with(&block, GROUPS_HEADER, b"")
            } else {
                block
            }
        });
    let headers = marked_headers.as_deref().unwrap_or(content.headers);
    let stored = Content { headers, ..content };
    let next_seq = io.log.next_sequence();
    let mut stored_bytes = headers.len() + content.payload.len();
    if envelope.qos > 0 {
        stored_bytes += copies::reserved_bytes(core.partition.id);
    }
    let error_response = if marked_headers.is_some() && stored_bytes > io.payload_max {
        core.output
            .warn("cannot store a message that exceeds max_payload with its headers".to_owned());
        core.output
            .count_failure(StoreFailure::TooLarge, content.subject);
        TOO_LARGE
    } else {
        match store_message(core, stored, io) {
            Reason::SUCCESS => "",
            Reason::INVALID_TOPIC => return,
            _ => INSUFFICIENT_RESOURCES,
        }
    };
    if !error_response.is_empty() {
        // Without a reply subject, the sender cannot be notified, so still deliver to online
        // subscribers.
        return match reply {
            b"" => core.output.publish_unstored(content, io),
            _ => core.output.publish(reply, b"", error_response.as_bytes()),
        };
    }
    copy_to_peers(core, stored, io);
    core.output.publish_with_reply(reply, stored);
    if reply.is_empty() {
        return;
    }
    if envelope.is_retained || io.log.next_sequence() > next_seq {
        let stream = stream_name(core.partition.index);
        let last_seq = io.log.state().last;
        let response = format!(r#"{{"stream":"{stream}","seq":{last_seq}}}"#);
        core.output.publish(reply, b"", response.as_bytes());
    } else if has_no_subscribers {
        core.output
            .publish(reply, &no_responders_headers(content.subject), b"");
    }
}

/// Stores a retained QoS 0 message, for which no connection awaits a response.
pub(crate) fn store_without_ack(core: &mut Core, content: Content<'_>, io: &mut Io<'_>) {
    if store_message(core, content, io) == Reason::SUCCESS {
        copy_to_peers(core, content, io);
    }
}

#[inline]
pub(crate) fn store_message(core: &mut Core, content: Content<'_>, io: &mut Io<'_>) -> Reason {
    let subject = content.subject;
    core.matched_groups.clear();
    if Subject::new(subject).is_none() || has_white_space(subject) {
        core.output
            .count_failure(StoreFailure::InvalidTopic, subject);
        return Reason::INVALID_TOPIC;
    }
    let envelope = Envelope::read(content.headers);
    let mut recipients = Vec::new();
    if envelope.qos > 0 && !core.patterns.is_empty() {
        recipients = core.patterns.matching(subject, &io.log.meter);
        recipients.retain(|key| core.sessions.accepts_messages(*key));
        if subject.starts_with(b"$") {
            recipients.retain(|key| core.sessions.wants(*key, subject, Sequence::MAX));
        }
        if core.partition.has_peers() && !recipients.is_empty() {
            // The id of a shared subscription starts with a null byte.
            let is_shared = |key: &&SessionKey| core.sessions[**key].id.starts_with(b"\0");
            core.matched_groups
                .extend(recipients.iter().filter(is_shared));
            let addressees = core.partition.addressees(content.headers);
            recipients.retain(|key| addressees.includes(&core.sessions[*key].id));
        }
    }
    // A Sparkplug birth certificate is also retained under a subject of its own.
    let certificate = sparkplug::certificate_subject(subject);
    let is_deletion = envelope.is_retained && content.payload.is_empty();
    let is_stored_as = [
        !recipients.is_empty(),
        envelope.is_retained && !is_deletion,
        certificate.is_some(),
    ];
    let bytes = RETAINED.len() + 2 * subject.len() + content.headers.len() + content.payload.len();
    let growth = (bytes * is_stored_as.into_iter().filter(|it| *it).count()) as u64;
    if growth > io.free_bytes || bytes > MESSAGE_BYTES_MAX / 2 {
        core.output.warn(
            "is rejecting MQTT messages: the disk, the account or the index is full".to_owned(),
        );
        core.output.count_failure(StoreFailure::NoCapacity, subject);
        return Reason::QUOTA_EXCEEDED;
    }
    io.free_bytes -= growth;
    if envelope.is_retained {
        core.retained
            .retain(&mut core.messages, content, envelope.expiry, io);
    }
    if let Some(subject) = &certificate {
        core.retained.retain(
            &mut core.messages,
            Content { subject, ..content },
            envelope.expiry,
            io,
        );
        core.output
            .publish(subject, envelope::QOS_0_HEADERS, content.payload);
    }
    if !recipients.is_empty() {
        let bytes_before = io.log.bytes();
        let sequence =
            core.messages
                .append(&[QUEUED, subject].concat(), content, envelope.expiry, io);
        core.messages.enqueue(
            &mut core.sessions,
            &recipients,
            sequence,
            io.log.bytes() - bytes_before,
        );
        io.log.meter.count(recipients.len() * cost::NODE);
        recipients.into_iter().for_each(|key| core.trim_queue(key));
    }
    Reason::SUCCESS
}

/// Drops a reply subject that contains white space, which would corrupt the protocol line.
fn sanitize_reply(reply: &[u8]) -> &[u8] {
    if has_white_space(reply) { b"" } else { reply }
}
