//! Ensures that a retained message is only delivered while its publisher is still allowed to
//! publish it. *Hot path* of retained messages on a server with users.
//!
//! The stored message names the user, and the cluster whose configuration defines that user.
//! Servers of other clusters cannot check that user, so they deliver the message.
//!
//! The header is `Nmqtt-By`. If the user is removed or loses the permission, nats-server deletes
//! its retained messages, whereas Trunkline keeps them but no longer sends them.

use crate::session::connected_user::ConnectedUser;
use crate::session::role::Context;
use trunkline_base::fnv::fnv_1a_32;
use trunkline_mqtt::records::Content;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::sparkplug::CERTIFICATES;

const RETAINED_BY: &str = "Nmqtt-By";

/// Adds the user's name to the headers, if the user is defined in the configuration, and the result
/// fits in `max_payload` together with `other_bytes`.
pub(super) fn with_publisher_header(
    user: &ConnectedUser,
    block: &[u8],
    other_bytes: usize,
    context: &Context<'_>,
) -> Option<Vec<u8>> {
    let directory = context.settings.directory(user.endpoint.kind);
    let name = user.profile.user();
    let is_header_safe_name =
        user.profile.token_user().is_none() && !name.contains(char::is_control);
    if !is_header_safe_name || name.trim() != name || directory.configured_user(name).is_none() {
        return None;
    }

    let value = realm_prefix(user, context) + name;
    let block = headers::with(block, RETAINED_BY, value.as_bytes());
    (block.len() + other_bytes <= user.member.rules.payload_max).then_some(block)
}

/// Whether the publisher of a retained message was removed, or has lost its permission.
pub(super) fn is_publisher_revoked(
    user: &ConnectedUser,
    content: &Content<'_>,
    context: &Context<'_>,
) -> bool {
    let mut entries = headers::iter(content.headers);
    let value = entries.find(|(name, _)| *name == RETAINED_BY.as_bytes());
    let value = value.and_then(|(_, value)| std::str::from_utf8(value).ok());
    let Some(name) = value.and_then(|value| value.strip_prefix(&realm_prefix(user, context)))
    else {
        return false;
    };

    let directory = context.settings.directory(user.endpoint.kind);
    let Some((_, identity)) = directory.configured_user(name) else {
        return true;
    };
    let Some(permissions) = &identity.permissions else {
        return false;
    };

    // A grant may be for a whole stream, whose subjects are not known here. So for a user with
    // grants, only `publish.deny` counts.
    let subject = content.subject;
    let subject = subject.strip_prefix(CERTIFICATES).unwrap_or(subject);
    match permissions.grants() {
        Some(_) => permissions.denies_publish(subject),
        None => !permissions.may_publish(subject),
    }
}

/// A hash that identifies the cluster and the account.
fn realm_prefix(user: &ConnectedUser, context: &Context<'_>) -> String {
    let cluster = &context.settings.info.topology.cluster;
    let account = context.settings.accounts.name(user.account());
    format!(
        "{:x}:",
        fnv_1a_32(format!("{cluster} {account}").as_bytes())
    )
}
