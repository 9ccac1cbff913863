//! Stores a published message, as a retained message and in the queues of sessions. *Hot path.*

use crate::call_context::{Io, fits};
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::federation::outbound_copies::copy_to_peers;
use crate::sessions::Key;
use crate::store_protocol::layout::stream_of;
use crate::store_protocol::records::{Content, Note};
use crate::store_protocol::share_header::GROUPS;
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use trunkline_base::budget::price;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{MESSAGE_BYTES_MAX, Sequence};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::{Reason, envelope, sparkplug};
use trunkline_protocols::protocol::reply::no_responders_headers;

/// Error responses for a NATS client whose message is rejected.
const NO_ROOM: &str =
    r#"{"error":{"code":503,"err_code":10023,"description":"insufficient resources"}}"#;

const TOO_LARGE: &str = concat!(
    r#"{"error":{"code":400,"err_code":10054,"#,
    r#""description":"message size exceeds maximum allowed"}}"#
);

/// Stores an MQTT client's message. For `id`, see [`crate::records::Request::Publish`].
#[inline]
pub(crate) fn publish(
    core: &mut Core,
    key: Key,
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
    let reason = store(core, content, io);
    if reason == Reason::SUCCESS {
        copy_to_peers(core, content, io);
    }
    if id != 0 && reason == Reason::SUCCESS {
        core.sessions.note(key, Note::Accepted { id });
        core.output.publish_with_reply(as_reply(reply), content);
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
    is_unheard: bool,
    io: &mut Io<'_>,
) {
    let reply = as_reply(reply);
    let envelope = Envelope::read(content.headers);
    let marked = (envelope.qos > 0 || envelope.is_retained)
        .then(|| envelope::stored_by(content.headers, core.partition.id, content.subject))
        .map(|block| {
            if headers::has(&block, GROUPS) {
                // Clear the header that selects shared subscriptions, because only a session store
                // may set it.
                headers::with(&block, GROUPS, b"")
            } else {
                block
            }
        });
    let headers = marked.as_deref().unwrap_or(content.headers);
    let stored = Content { headers, ..content };
    let next = io.log.next_sequence();
    let refusal = if marked.is_some() && !fits(headers, content.payload, io) {
        core.output
            .warn("cannot store a message that exceeds max_payload with its headers".to_owned());
        core.output.count(StoreFailure::TooLarge, content.subject);
        TOO_LARGE
    } else {
        match store(core, stored, io) {
            Reason::SUCCESS => "",
            Reason::INVALID_TOPIC => return,
            _ => NO_ROOM,
        }
    };
    if !refusal.is_empty() {
        // Without a reply subject, the sender cannot be notified, so still deliver to online
        // subscribers.
        return match reply {
            b"" => core.output.publish_unstored(content, io),
            _ => core.output.publish(reply, b"", refusal.as_bytes()),
        };
    }
    copy_to_peers(core, stored, io);
    core.output.publish_with_reply(reply, stored);
    if reply.is_empty() {
        return;
    }
    if envelope.is_retained || io.log.next_sequence() > next {
        let stream = stream_of(core.partition.index);
        let last = io.log.state().last;
        let answer = format!(r#"{{"stream":"{stream}","seq":{last}}}"#);
        core.output.publish(reply, b"", answer.as_bytes());
    } else if is_unheard {
        core.output
            .publish(reply, &no_responders_headers(content.subject), b"");
    }
}

/// Stores a retained QoS 0 message, for which no connection awaits a response.
pub(crate) fn store_unanswered(core: &mut Core, content: Content<'_>, io: &mut Io<'_>) {
    if store(core, content, io) == Reason::SUCCESS {
        copy_to_peers(core, content, io);
    }
}

#[inline]
pub(crate) fn store(core: &mut Core, content: Content<'_>, io: &mut Io<'_>) -> Reason {
    let subject = content.subject;
    core.matched_groups.clear();
    if Subject::new(subject).is_none() || has_white_space(subject) {
        core.output.count(StoreFailure::InvalidTopic, subject);
        return Reason::INVALID_TOPIC;
    }
    let envelope = Envelope::read(content.headers);
    let mut takers = Vec::new();
    if envelope.qos > 0 && !core.patterns.is_empty() {
        takers = core.patterns.matching(subject, &io.log.meter);
        takers.retain(|key| core.sessions.takes_messages(*key));
        if subject.starts_with(b"$") {
            takers.retain(|key| core.sessions.wants(*key, subject, Sequence::MAX));
        }
        if core.partition.has_peers() && !takers.is_empty() {
            // The id of a shared subscription starts with a null byte.
            let is_shared = |key: &&Key| core.sessions[**key].id.starts_with(b"\0");
            core.matched_groups.extend(takers.iter().filter(is_shared));
            let addressees = core.partition.addressees(content.headers);
            takers.retain(|key| addressees.include(&core.sessions[*key].id));
        }
    }
    // A Sparkplug birth certificate is also retained under a subject of its own.
    let certificate = sparkplug::certificate_of(subject);
    let is_deletion = envelope.is_retained && content.payload.is_empty();
    let copies = [
        !takers.is_empty(),
        envelope.is_retained && !is_deletion,
        certificate.is_some(),
    ];
    let bytes = RETAINED.len() + 2 * subject.len() + content.headers.len() + content.payload.len();
    let growth = (bytes * copies.into_iter().filter(|it| *it).count()) as u64;
    if growth > io.room || bytes > MESSAGE_BYTES_MAX / 2 {
        core.output.warn(
            "is rejecting MQTT messages: the disk, the account or the index is full".to_owned(),
        );
        core.output.count(StoreFailure::NoRoom, subject);
        return Reason::QUOTA_EXCEEDED;
    }
    io.room -= growth;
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
            .publish(subject, envelope::OF_QOS_0, content.payload);
    }
    if !takers.is_empty() {
        let before = io.log.bytes();
        let sequence =
            core.messages
                .append(&[QUEUED, subject].concat(), content, envelope.expiry, io);
        core.messages.enqueue(
            &mut core.sessions,
            &takers,
            sequence,
            io.log.bytes() - before,
        );
        io.log.meter.count(takers.len() * price::NODE);
        takers.into_iter().for_each(|key| core.trim(key));
    }
    Reason::SUCCESS
}

/// Drops a reply subject that contains white space, which would corrupt the protocol line.
fn as_reply(reply: &[u8]) -> &[u8] {
    if has_white_space(reply) { b"" } else { reply }
}
