//! Routes a *publish batch*: consecutive messages of one client, such as a window of pipelined
//! publishes or a worker's acks. *Hot path* of streams.
//!
//! Invariant: a publish batch ends before any message for which `publish` would do more than route
//! it, because both use the same [`Classifier`]. The router never batches a subject that is
//! reserved for the server, or that requires the publisher's identity.

use super::ConnectedUser;
use super::classify::Classifier;
use crate::session::member::publisher;
use crate::session::role::Context;
use trunkline_protocols::protocol::parser::Limits;
use trunkline_protocols::protocol::publish_batch::{ClientVerbs, PublishBatchReader};
use trunkline_routing::router::ConsumedBatch;

impl ConnectedUser {
    /// Publishes the batch at the start of `bytes`, if there is one. `subject` is that of its first
    /// message. The client must not be verbose or traced.
    #[inline]
    pub(in crate::session) fn publish_batch(
        &mut self,
        bytes: &[u8],
        subject: &[u8],
        limits: Limits,
        context: &mut Context<'_>,
    ) -> ConsumedBatch {
        if self.has_grants() {
            self.publish_qualified_batch(bytes, limits, context)
        } else {
            self.route_publish_batch(bytes, subject, limits, context)
        }
    }

    /// Routes a publish batch. The user's grants, if any, must allow all of `bytes`.
    #[inline(never)]
    pub(super) fn route_publish_batch(
        &mut self,
        bytes: &[u8],
        subject: &[u8],
        limits: Limits,
        context: &mut Context<'_>,
    ) -> ConsumedBatch {
        let rules = self.member.rules;
        let options = &self.profile.options;
        let mappings = match context.settings.accounts.get(rules.account) {
            Some(account) if rules.has_mappings => Some(&*account.mappings),
            _ => None,
        };
        // Only plain permissions are checked here. The caller has already checked any grants.
        let granted = if self.has_grants() {
            &mut None
        } else {
            &mut self.granted
        };
        let mut classifier = Classifier {
            rules: &rules,
            is_pedantic: options.pedantic,
            mappings,
            granted,
        };
        let has_subject_rules = classifier.has_subject_rules();

        let router = &mut *context.router;
        let cache_hint = &mut self.member.cache_hint;
        let publisher = publisher(
            &self.endpoint,
            rules.account,
            options.echo,
            cache_hint,
            router,
        );
        let reader = PublishBatchReader::new(bytes, ClientVerbs, limits);
        router.publish_batch(publisher, subject, reader, |message, budget| {
            classifier.is_batchable(message, has_subject_rules, budget)
        })
    }
}
