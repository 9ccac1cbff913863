//! Prepares a leaf node's messages for routing. *Hot path.*
//!
//! In this order, a message is checked against the size limit, stamped with its sender if the user
//! requires it, checked against the link's permissions, and mapped.

use super::Route;
use crate::grants::{EffectCheck, NotAllowed, PublishAttempt, has_rollup_or_schedule};
use crate::session::connected_user::needs_no_stamp;
use crate::session::failures;
use crate::session::role::Context;
use crate::session::settings::Settings;
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::failures::Outcome;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Mapped;
use trunkline_configuration::config::mqtt::PRIVATE_PREFIX;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::{QueueGroups, parser::RouteError};
use trunkline_protocols::protocol::{reply::quoted, sender};
use trunkline_routing::auth::Permissions;
use trunkline_routing::router::relay::message_origin;
use trunkline_routing::router::{ApiRole, SystemApi};
use trunkline_routing::services::is_command;

impl Route {
    /// Publishes a leaf node's messages. Returns how many the budget sufficed for.
    #[inline]
    pub(super) fn publish_from_leaf(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        if let Some(limit) = self.local_size_limit()
            && !limit.allows(&uniform.first)
        {
            self.failure = Some(self.reject(&RouteError::PayloadTooLarge.to_string(), context));
            return 1;
        }

        if let Some(leaf) = &self.leaf
            && leaf.user().member.rules.stamps_sender
        {
            return self.stamp_and_publish(account, &uniform.first, groups, context);
        }
        self.publish_with_api_role(account, uniform, shared, groups, context)
    }

    /// Publishes one message from a leaf node that may not name any sender but its own user.
    #[inline(never)]
    fn stamp_and_publish(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        // These requests contain whole messages in their payloads, which cannot be stamped.
        if message.subject.starts_with(PRIVATE_PREFIX.as_bytes()) {
            let text = "A leaf node's request for MQTT sessions is dropped: with stamp_sender, its \
                        user needs allowed_connection_types: [LEAFNODE]";
            self.endpoint.log_rate_limited(text, context);
            self.endpoint
                .record_failure(failures::dropped("leaf_node_not_trusted", text), context);
            context.router.counters.dropped_no_interest += 1;
            return 1;
        }

        let payload = message.payload();
        let mut headers = message.headers().to_vec();
        let is_status = payload.is_empty() && sender::is_plain_status(&headers);
        if !is_status
            && !needs_no_stamp(message)
            && let Some(leaf) = &self.leaf
        {
            leaf.user().stamp(&mut headers);
        }
        context.router.charge(
            headers.len() / cost::HEADER_BYTES + message.size() / cost::COPIED_BYTES_PER_STEP,
        );

        let mut tail = Vec::new();
        let reply = message.reply();
        let stamped = Message::write(message.subject, reply, &headers, payload, &mut tail);
        let single = UniformBatch::single(stamped);
        self.publish_with_api_role(account, &single, None, groups, context)
    }

    /// Publishes the messages, and tells the router whether the hub chose this server to handle a
    /// JetStream request.
    #[inline]
    fn publish_with_api_role(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let local_group = self.leaf.as_ref().map_or(&[][..], |leaf| &leaf.api_group);
        if local_group.is_empty() {
            return self.admit_and_map(account, uniform, shared, groups, context);
        }

        let api_role = if groups.names().any(|name| name == local_group) {
            ApiRole::Chosen
        } else {
            ApiRole::NotChosen
        };
        message_origin::set_api_role(context.router, api_role);
        let count = self.admit_and_map(account, uniform, shared, groups, context);
        message_origin::set_api_role(context.router, ApiRole::SoleReceiver);
        count
    }

    /// Checks the messages against the link's permissions, and applies the account's mappings.
    #[inline]
    fn admit_and_map(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let subject = uniform.first.subject;
        let link = context.router.links.get(self.endpoint.id.slot);
        let policy = link.map(|link| &link.policy);
        let permissions = policy.and_then(|policy| policy.permissions.as_ref());
        let mut steps = permissions.map_or(0, |permissions| permissions.publish_check_cost());
        let is_allowed = policy.is_some_and(|policy| policy.imports(account, subject));
        let leaf_policy = policy.and_then(|policy| policy.leaf.as_ref());
        let is_for_hub =
            leaf_policy.is_some_and(|policy| policy.carries(SystemApi::Serves, subject));

        // The reply subject and the headers can have effects that need permission too.
        let permissions = permissions.map(Arc::as_ref);
        let mut is_harmless =
            has_allowed_effects(permissions, account, &uniform.first, context.settings);
        // Each message has its own headers and body.
        let mut is_checked_alone = permissions.is_some() && uniform.first.header_len.is_some();
        if subject.starts_with(b"$JS.")
            && !subject.starts_with(b"$JS.ACK.")
            && let Some(of_user) = leaf_policy.and_then(|policy| policy.user_permissions.as_ref())
        {
            let check = EffectCheck::new(of_user, account, &context.settings.accounts);
            let attempt = PublishAttempt::from(&uniform.first);
            is_harmless &= check.check_request_of_link(attempt).is_ok();
            is_checked_alone = true;
            steps += check.cost(attempt);
        }
        context.router.charge(steps);

        if !is_harmless {
            context.router.charge(cost::ERROR);
            let text = format!(
                "Publish Violation - Subject {}: its reply subject or its effect is not allowed",
                quoted(subject)
            );
            self.endpoint.log_rate_limited(&text, context);
            return 1;
        }

        // If the verdict holds only for the first message, handle just that one.
        let single = uniform.take(1);
        let uniform = if is_allowed && !is_checked_alone {
            uniform
        } else if is_allowed || self.admit_response(subject, context) {
            &single
        } else {
            return 1;
        };

        if is_for_hub {
            self.handle_system_request(&uniform.first, groups, context);
            return 1;
        }

        let config = context.settings.accounts.get(account);
        let Some(config) = config.filter(|config| !config.mappings.is_empty()) else {
            return self.dispatch(account, uniform, shared, groups, context);
        };
        context.router.charge(config.mappings.cost(subject));
        let Some(mapping) = config.mappings.find(subject) else {
            return self.dispatch(account, uniform, shared, groups, context);
        };

        // The servers of a JetStream cluster receive the requests to their domain in a queue group.
        // Each gets a copy for the mapping, and only one copy names that group.
        let is_group_picked = context.router.links.api_role() != ApiRole::SoleReceiver
            && is_request_to_domain(subject, &context.settings.info.domain);
        if let Mapped::To(subject) =
            mapping.map(subject, &mut |bound| context.router.random_below(bound))
        {
            let message = Message {
                subject: &subject,
                ..uniform.first
            };
            // The remote server cannot know the queue groups of the mapped subject.
            if groups.is_empty() && !is_group_picked {
                self.publish_mapped(account, uniform.first.subject, &message, context);
            } else {
                let single = UniformBatch::single(message);
                self.dispatch(account, &single, shared, groups, context);
            }
        }
        1
    }

    /// Whether a message outside the permissions is an allowed response. Otherwise the message is
    /// dropped. If the leaf node was sent its permissions and so should have known them, its link
    /// is closed too.
    #[cold]
    fn admit_response(&mut self, subject: &[u8], context: &mut Context<'_>) -> bool {
        context.router.charge(cost::ERROR);
        let link = context.router.links.get(self.endpoint.id.slot);
        let leaf_policy = link.and_then(|link| link.policy.leaf.as_ref());
        let is_withheld = leaf_policy.is_none_or(|leaf_policy| leaf_policy.blocks_import(subject));
        let granted = match &mut self.leaf {
            Some(leaf) if !is_withheld => leaf.client().user_mut().granted.as_mut(),
            _ => None,
        };
        let Some(cache) = granted else {
            let failure = failures::filtered_by_link(Outcome::Dropped, subject);
            self.endpoint.record_failure(failure, context);
            context.router.counters.dropped_no_interest += 1;
            return false;
        };

        if cache.admit_publish(subject, context.now) {
            return true;
        }

        let knows_permissions = !cache.may_respond()
            && cache.permissions().definition().publish.allow != Some(Vec::new());
        let text = format!("Permissions Violation for Publish to {}", quoted(subject));
        let failure = failures::forbidden(Outcome::RejectedPublish, subject);
        self.endpoint.record_failure(failure, context);
        if knows_permissions {
            self.failure = Some(self.reject(&text, context));
        } else {
            self.endpoint.log_rate_limited(&text, context)
        }
        false
    }
}

/// Whether a leaf node's message stays within its link's permissions, also through its reply
/// subject and its headers. The leaf node has subscribers of its own, so any ordinary reply subject
/// is allowed. A link cannot wait for a lookup, so a check that needs one passes.
#[inline]
fn has_allowed_effects(
    permissions: Option<&Permissions>,
    account: AccountId,
    message: &Message<'_>,
    settings: &Settings,
) -> bool {
    let reply = message.reply();
    if is_command(reply) {
        return false;
    }
    let Some(permissions) = permissions else {
        return true;
    };

    let is_put = reply.starts_with(b"$KV.") || reply.starts_with(b"$O.");
    if is_put && !permissions.may_publish_all(reply) {
        return false;
    }
    if message.header_len.is_none() || !has_rollup_or_schedule(message.headers()) {
        return true;
    }
    // A delivery carries the headers of a stored message, on which no stream acts again.
    if reply.starts_with(b"$JS.ACK.") && !message.subject.starts_with(b"$KV.") {
        return true;
    }
    let check = EffectCheck::new(permissions, account, &settings.accounts);
    !matches!(
        check.check_headers(message.subject, message.headers()),
        Err(NotAllowed::Reject(_))
    )
}

/// Whether `subject` is an API request to `domain`, as opposed to a key or an object.
fn is_request_to_domain(subject: &[u8], domain: &str) -> bool {
    subject
        .strip_prefix(b"$JS.")
        .and_then(|rest| rest.strip_prefix(domain.as_bytes()))
        .and_then(|rest| rest.strip_prefix(b".API."))
        .is_some_and(|call| !call.starts_with(b"$"))
}
