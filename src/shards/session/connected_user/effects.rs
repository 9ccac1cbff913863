//! Enforces a user's `publish` and `subscribe` rules on what a message causes beyond its own
//! subject. [`EffectCheck`] has the rules. *Hot path* only for the test whether a message needs
//! them.

use super::ConnectedUser;
use super::classify::needs_effect_check;
use crate::grants::{EffectCheck, NotAllowed, PublishAttempt, ReadPass};
use crate::session::role::Context;
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_jetstream::errors::{ApiError, CLUSTER_NOT_AVAILABLE};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::reply::{ErrorReply, quoted};
use trunkline_routing::auth::LookupPurpose;

/// Maximum number of leading tokens of a reply subject that are tried as a stem.
const STEM_TOKENS_MAX: usize = 3;

impl ConnectedUser {
    /// Rejects messages whose reply subject or effects are forbidden. Returns whether it handled
    /// the batch.
    #[inline(always)]
    pub(super) fn enforce_effects(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        let granted = self.granted.as_deref().expect("the user has permissions");
        needs_effect_check(granted, uniform) && self.check_each(uniform, shared, context)
    }

    /// Like `enforce_effects`, for messages that are known to need the check.
    #[inline(never)]
    pub(super) fn check_each(
        &mut self,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> bool {
        if uniform.count > 1 {
            self.publish_one_by_one(uniform, shared, context);
            return true;
        }

        let attempt = PublishAttempt::from(&uniform.first);
        if !self.allows_reply(attempt.reply, context) {
            self.reject_reply(attempt.reply, context);
            return true;
        }
        match self.decide_effects(attempt, context) {
            Ok(()) => false,
            Err(error) => {
                self.reject_attempt(attempt, error, context);
                true
            }
        }
    }

    /// Like `enforce_effects`, but only returns whether the message is allowed.
    pub(super) fn allows_effects(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        self.granted.is_none()
            || self.allows_reply(attempt.reply, context)
                && self.decide_effects(attempt, context).is_ok()
    }

    fn decide_effects(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), ApiError> {
        self.check_effects(attempt, context)
            .map_err(|not_allowed| match not_allowed {
                NotAllowed::Reject(error) => error,
                // The message came by a path that cannot wait, such as a weighted mapping.
                NotAllowed::NeedsLookup(_) => CLUSTER_NOT_AVAILABLE,
            })
    }

    /// Checks the effects of a message, and caches any resulting pass.
    pub(super) fn check_effects(
        &mut self,
        attempt: PublishAttempt<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), NotAllowed> {
        let account = self.account();
        let granted = self.granted.as_deref().expect("the user has permissions");
        if !granted.may_have_effects(attempt) {
            return Ok(());
        }

        let check = EffectCheck {
            lookups: &granted.lookups.results,
            cache: Some((&context.requests.asset_info, account, context.now)),
            ..EffectCheck::new(granted.permissions(), account, &context.settings.accounts)
        };
        let result = check.check(attempt);
        context.router.charge(check.cost(attempt));
        let Some(ReadPass { pass, depends_on }) = result? else {
            return Ok(());
        };

        let granted = self
            .granted
            .as_deref_mut()
            .expect("the user has permissions");
        granted.read_passes.add(pass, context.now);
        for target in depends_on {
            if (context.requests.asset_info).claim_refresh(account, &target, context.now) {
                self.start_lookup(target, LookupPurpose::Refresh, context);
            }
        }
        Ok(())
    }

    fn allows_reply(&mut self, reply: &[u8], context: &mut Context<'_>) -> bool {
        let account = self.account();
        let granted = self
            .granted
            .as_deref_mut()
            .expect("the user has permissions");
        // A service may forward a request with its caller's reply subject.
        if !granted.may_forbid_reply(reply) || granted.has_received_request(reply) {
            return true;
        }

        // Each request has a new reply subject, so look for a stem that covers the next ones too.
        let check = EffectCheck::new(granted.permissions(), account, &context.settings.accounts);
        let dots = memchr::memchr_iter(b'.', reply).take(STEM_TOKENS_MAX);
        let stem = dots
            .map(|dot| &reply[..=dot])
            .find(|stem| check.allows_reply(&[stem, &b">"[..]].concat()));
        let is_allowed = stem.is_some() || check.allows_reply(reply);
        let steps = check.cost(PublishAttempt::default());
        context.router.charge(STEM_TOKENS_MAX * steps);

        if let Some(stem) = stem {
            stem.clone_into(&mut granted.reply_stem);
        }
        is_allowed
    }

    #[cold]
    pub(super) fn reject_reply(&self, reply: &[u8], context: &mut Context<'_>) {
        let text = format!("Publish Violation - Reply {}", quoted(reply));
        self.endpoint.log_rate_limited(&text, context);
        let error = ErrorReply::ReplyReserved(reply);
        context.traces.record_rejection(&error.text());
        self.endpoint.send_error(&error, context);
    }

    /// Tells the client that a consumer had a message for it, on a subject that it is denied. The
    /// error names the rule, because the subject may be a secret too.
    #[cold]
    pub(in crate::session) fn report_withheld(&self, subject: &[u8], context: &mut Context<'_>) {
        let Some(granted) = &self.granted else {
            return;
        };
        let permissions = granted.permissions();
        context
            .router
            .charge(cost::ERROR + permissions.overlap_check_cost());
        let subject = permissions
            .hidden_overlap(subject)
            .map_or(subject, str::as_bytes);

        let text = format!(
            "Subscription Violation - Subject {}: a consumer's message was withheld",
            quoted(subject)
        );
        self.endpoint.log_rate_limited(&text, context);
        let error = ErrorReply::SubscriptionRejected {
            subject,
            queue: b"",
        };
        self.endpoint.send_error(&error, context);
    }
}
