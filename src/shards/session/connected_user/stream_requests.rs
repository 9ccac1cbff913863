//! Requests to the JetStream API: passes the requesting client's identity to the account's streams,
//! for their history and for audit advisories. *Control path.*

use super::ConnectedUser;
use crate::session::role::Context;
use trunkline_base::failures::Outcome;
use trunkline_jetstream::advisory::AUDIT_SUBJECT;
use trunkline_jetstream::api::{Call, may_be_audited, may_enter_history};
use trunkline_jetstream::errors::NOT_ENABLED_FOR_ACCOUNT;
use trunkline_jetstream::failures;
use trunkline_jetstream::stream::refusal;
use trunkline_protocols::events::client_info::Detail;
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::router::Sender;
use trunkline_routing::services::Requester;

impl ConnectedUser {
    /// Describes this client to the streams, if its request to `subject` will appear in their
    /// history or in an audit advisory.
    pub(super) fn identify_requester(&self, subject: &[u8], context: &mut Context<'_>) {
        let account = self.member.rules.account;
        let router = &mut *context.router;
        if may_be_audited(subject)
            && (may_enter_history(subject) || router.is_wanted(account, AUDIT_SUBJECT.as_bytes()))
        {
            let requester = Requester {
                sender: Sender::new(router.lanes.shard(), self.endpoint.id),
                info: self.info(Detail::Full, context.settings, context.status),
            };
            let services = &mut *context.services;
            services.introduce_requester(router, account, subject, requester);
        }
    }

    /// Responds with an error to a JetStream request in an account without JetStream. Returns
    /// whether it did.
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
        let failure = failures::of_error(Outcome::RefusedRequest, &NOT_ENABLED_FOR_ACCOUNT);
        self.endpoint
            .count(failure.of_message(message.subject, b""), context);
        let answer = refusal(&call, NOT_ENABLED_FOR_ACCOUNT);
        let reply = message.reply();
        context
            .services
            .say(context.router, account, reply, b"", &answer);
        true
    }
}
