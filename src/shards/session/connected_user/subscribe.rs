//! Handles a client's `SUB`: checks whether it is allowed, and logs rejections.

use super::ConnectedUser;
use crate::session::role::Context;
use crate::session::subscriptions::Subscribe;
use trunkline_base::subject;
use trunkline_configuration::config::mqtt::PRIVATE_PREFIX;
use trunkline_configuration::model::Grants;
use trunkline_protocols::protocol::reply::{self, ErrorReply, quoted};
use trunkline_routing::auth::Permissions;
use trunkline_routing::auth::grants::user_inbox;
use trunkline_routing::interest::{SYSTEM_QUEUE, SubscriptionId};

impl ConnectedUser {
    pub(in crate::session) fn subscribe(
        &mut self,
        subscribe: Subscribe<'_>,
        context: &mut Context<'_>,
    ) {
        let Subscribe { subject, queue, .. } = subscribe;
        let granted = self.granted.as_ref().map(|granted| granted.permissions());
        context
            .router
            .charge(granted.map_or(0, Permissions::subscribe_check_cost));
        if queue == SYSTEM_QUEUE
            || subject.starts_with(PRIVATE_PREFIX.as_bytes())
            || granted.is_some_and(|permissions| !permissions.may_subscribe(subject, queue))
        {
            return self.reject_subscription(subscribe, context);
        }

        let subscriptions = &mut self.member.subscriptions;
        subscriptions.end_if_exhausted(subscribe.sid, &self.endpoint, context);
        let mut added = self.try_subscribe(subscribe, context);
        let subscriptions = &mut self.member.subscriptions;
        // Subscriptions that have had their last delivery may still count against a limit. End
        // them, and retry.
        if added.is_err() && subscriptions.end_all_exhausted(&self.endpoint, context) {
            added = self.try_subscribe(subscribe, context);
        }

        if let Err(error) = added {
            self.log_rejected_subscription(&error, subscribe, context);
            return self.endpoint.send_error(&error, context);
        }
        if self.profile.options.verbose {
            self.endpoint.send(reply::OK, context);
        }
    }

    fn try_subscribe<'s>(
        &mut self,
        subscribe: Subscribe<'s>,
        context: &mut Context<'_>,
    ) -> Result<(), ErrorReply<'s>> {
        let inbox = self.qualified_inbox(subscribe.subject);
        let member = &mut self.member;
        let rules = &member.rules;
        let subscriptions = &mut member.subscriptions;

        let subject = subscribe.subject;
        if let Some(max) = context.settings.subscription_tokens_max
            && subject::tokens(subject).count() > max
        {
            return Err(ErrorReply::SubscriptionTooDeep(subject));
        }
        if let Some(max) = rules.subscriptions_max
            && subscriptions.len() >= max
        {
            return Err(ErrorReply::SubscriptionsExceeded);
        }
        subscriptions.check_memory(rules.account, &context.router.interest, context.settings)?;

        let slot = self.endpoint.id.slot;
        let subject = inbox.as_deref().unwrap_or(subject);
        let qualified = Subscribe {
            subject,
            ..subscribe
        };
        subscriptions.add(rules.account, slot, qualified, context.router)
    }

    /// Resubscribes an inbox subscription when the user gains its first `grants` or loses its last.
    /// The inboxes of a user with grants are qualified with the user's name, so their subjects
    /// change.
    pub(super) fn rename_inbox(
        &mut self,
        id: SubscriptionId,
        grants: Option<&Grants>,
        context: &mut Context<'_>,
    ) {
        let interest = &context.router.interest;
        let (account, pattern) = interest.pattern_of_subscription(id);
        let renamed = match grants {
            Some(grants) => user_inbox(grants).qualified(pattern),
            None => subject::user_inbox::unqualified(pattern),
        };
        let Some(subject) = renamed else {
            return;
        };
        if interest.is_exhausted(id) {
            return;
        }

        let queue = interest.queue_of(id).to_vec();
        let sid = interest.subscription(id).sid.clone();
        let remaining = interest.deliveries_left(id);
        let subscriptions = &mut self.member.subscriptions;
        let subscribe = Subscribe {
            subject: &subject,
            queue: &queue,
            sid: sid.as_slice(),
        };

        subscriptions.end(id, None, context);
        match subscriptions.add(account, self.endpoint.id.slot, subscribe, context.router) {
            Ok(()) if remaining.is_some() => {
                subscriptions.end_after(sid.as_slice(), remaining, None, context)
            }
            Ok(()) => {}
            Err(error) => self.endpoint.send_error(&error, context),
        }
    }

    #[cold]
    fn log_rejected_subscription(
        &self,
        error: &ErrorReply<'_>,
        subscribe: Subscribe<'_>,
        context: &mut Context<'_>,
    ) {
        match error {
            ErrorReply::SubscriptionTooDeep(subject) => {
                let subject = quoted(subject);
                let sid = String::from_utf8_lossy(subscribe.sid);
                let text = format!(
                    "Subscription Violation Too Many Tokens - Subject {subject}, SID {sid}"
                );
                self.endpoint.log_rate_limited(&text, context);
            }
            ErrorReply::InvalidSubject => {}
            _ => {
                let account = self.member.rules.account;
                self.endpoint
                    .log_once_for_account(&error.text(), account, context);
            }
        }
    }

    #[cold]
    pub(in crate::session) fn reject_subscription(
        &self,
        subscribe: Subscribe<'_>,
        context: &mut Context<'_>,
    ) {
        let Subscribe {
            subject,
            queue,
            sid,
        } = subscribe;
        let error = ErrorReply::SubscriptionRejected { subject, queue };
        self.endpoint.send_error(&error, context);

        let queue = match queue {
            b"" => String::new(),
            queue => format!(", Queue: {}", quoted(queue)),
        };
        let subject = quoted(subject);
        let sid = String::from_utf8_lossy(sid);
        let text = format!("Subscription Violation - Subject {subject}{queue}, SID {sid}");
        self.endpoint.log_rate_limited(&text, context);
    }
}
