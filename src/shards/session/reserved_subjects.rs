//! The subjects whose receivers trust their messages, so that not every publisher may reach them.
//! *Hot path.*

use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, is_copy};
use trunkline_routing::services::is_for_jetstream;

/// Whether JetStream would treat the subject as a request, an ack or a flow control response. A
/// stream must not send to such subjects, because clients choose where responses and deliveries go,
/// and the system services cannot see a message's origin.
#[inline]
pub(crate) fn is_jetstream_control_subject(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.") && (is_for_jetstream(subject) || subject.starts_with(b"$JS.FC."))
}

/// Whether MQTT session stores or their agents trust messages on this subject. Over a link, they
/// cannot see whether a stream sent the message to a subject that a client chose.
#[inline]
pub(crate) fn is_for_session_stores(subject: &[u8]) -> bool {
    subject.starts_with(b"$M")
        && (subject.starts_with(PRIVATE_PREFIX.as_bytes()) || is_copy(subject))
}
