//! Requests to the JetStream API: the account's streams learn which client asks, if another client
//! listens to their reports. *Control path.*
//!
//! The home of the streams may be on another shard, and gets a message without its publisher. So
//! this shard adds the header that services in other accounts get too. Without a subscriber to
//! [`AUDIT_SUBJECT`], it adds nothing.
//!
//! Invariant: a home can trust the header. A client's own is replaced.

use super::ConnectedUser;
use super::message_trace::may_be_traced_elsewhere;
use crate::session::role::Context;
use trunkline_jetstream::advisory::AUDIT_SUBJECT;
use trunkline_jetstream::api::{Call, may_be_audited};
use trunkline_jetstream::errors::NOT_ENABLED_FOR_ACCOUNT;
use trunkline_jetstream::stream::refusal;
use trunkline_protocols::events::client_info::{Detail, REQUEST_INFO};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::message::{Message, Run};
use trunkline_protocols::protocol::reply;
use trunkline_routing::tracing::request::{DESTINATION, DISABLED};

impl ConnectedUser {
    /// Publishes requests with a header that names this client, if the streams need it. Returns
    /// whether they are published.
    #[cold]
    pub(super) fn publish_with_name(&mut self, run: &Run<'_>, context: &mut Context<'_>) -> bool {
        let message = &run.first;
        let account = self.member.rules.account;
        let has_own = || headers::has(message.headers(), REQUEST_INFO);
        let is_needed = may_be_audited(message.subject)
            && (context.router.is_wanted(account, AUDIT_SUBJECT.as_bytes()) || has_own());
        if !is_needed {
            return false;
        }
        let info = self.info(Detail::Full, context.settings, context.status);
        let info = serde_json::to_vec(&info).unwrap_or_default();
        for (one, done) in run.singly().zip(1..) {
            if self.profile.options.verbose {
                self.endpoint.send(reply::OK, context);
            }
            let message = &one.first;
            let mut headers = headers::with(message.headers(), REQUEST_INFO, &info);
            if may_be_traced_elsewhere(&headers, context) {
                // The client's own line may have hidden a destination from the check.
                headers = headers::with(&headers, DESTINATION, DISABLED.as_bytes());
            }
            let (mut tail, payload) = (Vec::new(), message.payload());
            let named = Message::write(
                message.subject,
                message.reply(),
                &headers,
                payload,
                &mut tail,
            );
            if !self.publish_traced(&named, None, context) {
                self.answer_unheard(message, context);
            }
            if context.router.holds_back(run, done) {
                break;
            }
        }
        true
    }

    /// Answers a request to JetStream in an account that has none. Returns whether it was one.
    pub(super) fn refuse_without_jetstream(
        &self,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(call) = Call::of(message.subject) else {
            return false;
        };
        let account = self.member.rules.account;
        let accounts = &context.settings.accounts;
        let has_streams = accounts
            .get(account)
            .is_some_and(|account| account.jetstream.is_some() || account.imports_jetstream());
        if call.is_of_asset() || has_streams || context.settings.options.jetstream.is_none() {
            return false;
        }
        let answer = refusal(&call, NOT_ENABLED_FOR_ACCOUNT);
        let reply = message.reply();
        context
            .services
            .say(context.router, account, reply, b"", &answer);
        true
    }
}
