//! Stores a published message, as a retained message and in the queues of sessions. *Hot path.*

use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::federation::outbound_copies::copy_to_peers;
use crate::sessions::SessionKey;
use crate::store_protocol::layout::stream_name;
use crate::store_protocol::records::{Content, Note};
use crate::store_protocol::share_header::GROUPS_HEADER;
use crate::store_protocol::stream_schema::RETAINED;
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

    let reason = store_and_copy(core, content, io);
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
        .then(|| mark_injected(content, core.partition.id));
    let headers = marked_headers.as_deref().unwrap_or(content.headers);
    let stored = Content { headers, ..content };

    let next_seq = io.log.next_sequence();
    let mut stored_bytes = headers.len() + content.payload.len();
    if envelope.qos > 0 {
        stored_bytes += copies::reserved_bytes(core.partition.id);
    }
    if marked_headers.is_some() && stored_bytes > io.payload_max {
        core.output
            .warn("cannot store a message that exceeds max_payload with its headers");
        core.output
            .count_failure(StoreFailure::TooLarge, content.subject);
        return reject_injected(core, reply, content, TOO_LARGE, io);
    }
    match store_message(core, stored, io) {
        Reason::SUCCESS => {}
        Reason::INVALID_TOPIC => return,
        _ => return reject_injected(core, reply, content, INSUFFICIENT_RESOURCES, io),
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

/// Returns the headers with which the store `store_id` stores an injected message.
fn mark_injected(content: Content<'_>, store_id: u64) -> Vec<u8> {
    let block = envelope::mark_stored(content.headers, store_id, content.subject);
    if headers::has(&block, GROUPS_HEADER) {
        // Only a session store may set the header that selects shared subscriptions.
        return headers::with(&block, GROUPS_HEADER, b"");
    }
    block
}

/// Responds with `error`. Without a reply subject, the sender cannot be notified, so the message is
/// still delivered to online subscribers.
fn reject_injected(core: &mut Core, reply: &[u8], content: Content<'_>, error: &str, io: &Io<'_>) {
    match reply {
        b"" => core.output.publish_unstored(content, io),
        _ => core.output.publish(reply, b"", error.as_bytes()),
    }
}

/// Stores a client's message and, if that succeeds, copies it to the other JetStreams.
#[inline]
pub(crate) fn store_and_copy(core: &mut Core, content: Content<'_>, io: &mut Io<'_>) -> Reason {
    let reason = store_message(core, content, io);
    if reason == Reason::SUCCESS {
        copy_to_peers(core, content, io);
    }
    reason
}

/// Retains a message and queues it, as far as its headers and the subscriptions require.
#[inline]
pub(crate) fn store_message(core: &mut Core, content: Content<'_>, io: &mut Io<'_>) -> Reason {
    let subject = content.subject;
    core.matched_groups.clear();
    if !is_valid_topic(subject) {
        core.output
            .count_failure(StoreFailure::InvalidTopic, subject);
        return Reason::INVALID_TOPIC;
    }

    let envelope = Envelope::read(content.headers);
    let mut recipients = Vec::new();
    if envelope.qos > 0 && !core.patterns.is_empty() {
        recipients = find_recipients(core, content, io);
    }

    // A Sparkplug birth certificate is also retained under a subject of its own.
    let certificate = sparkplug::certificate_subject(subject);
    let is_deletion = envelope.is_retained && content.payload.is_empty();
    let copy_count = usize::from(!recipients.is_empty())
        + usize::from(envelope.is_retained && !is_deletion)
        + usize::from(certificate.is_some());
    let bytes = RETAINED.len() + 2 * subject.len() + content.headers.len() + content.payload.len();
    let growth = (bytes * copy_count) as u64;
    if growth > io.free_bytes || bytes > MESSAGE_BYTES_MAX / 2 {
        core.output
            .warn("is rejecting MQTT messages: the disk, the account or the index is full");
        core.output.count_failure(StoreFailure::NoCapacity, subject);
        return Reason::QUOTA_EXCEEDED;
    }

    io.free_bytes -= growth;
    if envelope.is_retained {
        core.retain(content, envelope.expiry, io);
    }
    if let Some(subject) = &certificate {
        core.retain(Content { subject, ..content }, envelope.expiry, io);
        core.output
            .publish(subject, envelope::QOS_0_HEADERS, content.payload);
    }

    if !recipients.is_empty() {
        core.messages.append_queued(
            &mut core.sessions,
            &recipients,
            content,
            envelope.expiry,
            io,
        );
        io.log.meter.count(recipients.len() * cost::NODE);
        for key in recipients {
            core.trim_queue(key);
        }
    }
    Reason::SUCCESS
}

/// Returns the sessions whose queues get a message. On a server with links, also records the
/// matching shared subscriptions in `Core::matched_groups`.
#[inline]
fn find_recipients(core: &mut Core, content: Content<'_>, io: &Io<'_>) -> Vec<SessionKey> {
    let subject = content.subject;
    let mut recipients = core.patterns.matching(subject, &io.log.meter);
    recipients.retain(|key| core.sessions.accepts_messages(*key));
    // In MQTT, a leading wildcard does not match a topic that starts with `$`.
    if subject.starts_with(b"$") {
        recipients.retain(|key| core.sessions.wants(*key, subject, Sequence::MAX));
    }

    if core.partition.has_peers() && !recipients.is_empty() {
        // The id of a shared subscription starts with a null byte.
        let groups = recipients
            .iter()
            .filter(|key| core.sessions[**key].id.starts_with(b"\0"));
        core.matched_groups.extend(groups);
        let addressees = core.partition.addressees(content.headers);
        recipients.retain(|key| addressees.includes(&core.sessions[*key].id));
    }
    recipients
}

/// Whether a message may be stored under this subject, the NATS form of its topic.
#[inline]
pub(crate) fn is_valid_topic(subject: &[u8]) -> bool {
    Subject::new(subject).is_some() && !has_white_space(subject)
}

/// Drops a reply subject that contains white space, which would corrupt the protocol line.
fn sanitize_reply(reply: &[u8]) -> &[u8] {
    if has_white_space(reply) { b"" } else { reply }
}
