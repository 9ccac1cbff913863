//! Adds the `Nats-Sender` header (the *stamp*) to a client's messages. *Hot path* for accounts that
//! enable it.
//!
//! Invariant: a stamped message fits in `max_payload`, because the client's own limit is reduced by
//! the size of its stamp.

use super::ConnectedUser;
use super::classify::Step;
use crate::session::role::Context;
use crate::session::settings::Settings;
use trunkline_base::budget::cost;
use trunkline_configuration::model::Auth;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::sender;

/// Whether only JetStream reads this message, and it has no headers that could be mistaken for a
/// stamp. This keeps acks and pulls on their fast paths. Other `$JS.` subjects can end up in a
/// stream, such as a key-value put with a domain prefix.
#[inline]
pub(in crate::session) fn needs_no_stamp(message: &Message<'_>) -> bool {
    const NEVER_STORED: [&[u8]; 4] = [b"$JS.ACK.", b"$JS.API.", b"$JS.FC.", b"$JS.SNAPSHOT."];
    let is_never_stored = |prefix: &&[u8]| message.subject.starts_with(prefix);
    message.header_len.is_none() && NEVER_STORED.iter().any(is_never_stored)
}

impl ConnectedUser {
    /// Reduces the payload limit in the user's new rules by the size of the stamp.
    pub(super) fn reserve_stamp_bytes(&mut self, settings: &Settings) {
        let is_trusted = self.endpoint.kind.is_leaf() && self.is_configured_as_leaf(settings);
        let rules = &mut self.member.rules;
        rules.stamps_sender &= !is_trusted;
        if rules.stamps_sender {
            let stamp_len = sender::max_growth(self.profile.identity.verified_name());
            rules.payload_max = rules.payload_max.saturating_sub(stamp_len);
        }
    }

    /// Whether the operator explicitly configured this user as a leaf node, which may therefore
    /// name other senders. Any user can log in on a leaf node port that has no users of its own.
    fn is_configured_as_leaf(&self, settings: &Settings) -> bool {
        let leaf_options = settings.options.leafnodes.as_ref();
        let leaf_auth = leaf_options.and_then(|options| options.auth.as_ref());

        // If the user has a list of allowed connection types, it includes the leaf node type, or
        // the login would have failed.
        let is_listed = match self.profile.token_user() {
            Some(user) => user.has_connection_types,
            None => (settings.directory(self.endpoint.kind))
                .configured_user(self.profile.identity.verified_name())
                .is_some_and(|(user, _)| user.connection_types.is_some()),
        };
        is_listed
            || self.profile.is_dialled_remote
            || leaf_auth.is_some_and(|auth| *auth != Auth::None)
    }

    /// Adds the stamp to a header block, if the account enables it.
    #[inline]
    pub(in crate::session) fn stamp(&self, headers: &mut Vec<u8>) {
        if self.member.rules.stamps_sender {
            let unstamped = std::mem::take(headers);
            sender::stamp(&unstamped, self.profile.identity.verified_name(), headers);
        }
    }

    #[inline(never)]
    pub(super) fn publish_stamped(
        &mut self,
        uniform: &UniformBatch<'_>,
        context: &mut Context<'_>,
    ) {
        let mut headers = Vec::new();
        let mut tail = Vec::new();
        for (single, count) in uniform.iter_single().zip(1..) {
            let original = &single.first;
            headers.clear();
            tail.clear();
            let name = self.profile.identity.verified_name();
            sender::stamp(original.headers(), name, &mut headers);
            let steps =
                headers.len() / cost::HEADER_BYTES + original.size() / cost::COPIED_BYTES_PER_STEP;
            context.router.charge(cost::OPERATION + steps);

            let message = Message::write(
                original.subject,
                original.reply(),
                &headers,
                original.payload(),
                &mut tail,
            );
            let stamped = UniformBatch::single(message);
            self.publish_from::<false>(Step::PedanticError, &stamped, None, context);
            if context.router.defer_rest(uniform, count) {
                break;
            }
        }
    }
}
