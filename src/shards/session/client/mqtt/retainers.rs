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
    directory
        .configured_user(name)
        .filter(|_| is_header_safe_name && name.trim() == name)?;
    let value = realm_prefix(user, context) + name;
    let block = headers::with(block, RETAINED_BY, value.as_bytes());
    Some(block).filter(|it| it.len() + other_bytes <= user.member.rules.payload_max)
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
    let Some(name) = value.and_then(|it| it.strip_prefix(&realm_prefix(user, context))) else {
        return false;
    };
    let subject = content
        .subject
        .strip_prefix(CERTIFICATES)
        .unwrap_or(content.subject);
    let directory = context.settings.directory(user.endpoint.kind);
    directory.configured_user(name).is_none_or(|(_, identity)| {
        // A grant may be for a whole stream, whose subjects are not known here. So for a user with
        // grants, only `publish.deny` counts.
        identity
            .permissions
            .as_ref()
            .is_some_and(|it| match it.grants() {
                Some(_) => it.denies_publish(subject),
                None => !it.may_publish(subject),
            })
    })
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
