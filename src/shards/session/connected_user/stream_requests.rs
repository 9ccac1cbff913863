//! Requests to the JetStream API: passes the requesting client's identity to the account's streams,
//! for their history and for audit advisories. *Control path.*

use super::ConnectedUser;
use crate::session::role::Context;
use trunkline_base::failures::Outcome;
use trunkline_jetstream::advisory::AUDIT_SUBJECT;
use trunkline_jetstream::api::{Call, may_add_history, may_be_audited};
use trunkline_jetstream::errors::NOT_ENABLED_FOR_ACCOUNT;
use trunkline_jetstream::failures;
use trunkline_jetstream::stream::error_response;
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
            && (may_add_history(subject) || router.has_interest(account, AUDIT_SUBJECT.as_bytes()))
        {
            let requester = Requester {
                sender: Sender::new(router.lanes.shard(), self.endpoint.id),
                info: self.info(Detail::Full, context.settings, context.status),
            };
            let services = &mut *context.services;
            services.broadcast_requester(router, account, subject, requester);
        }
    }

    /// Responds with an error to a JetStream request in an account without JetStream. Returns
    /// whether it did.
    pub(super) fn reject_without_jetstream(
        &self,
        message: &Message<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(call) = Call::parse(message.subject) else {
            return false;
        };

        let account = self.member.rules.account;
        let accounts = &context.settings.accounts;
        let has_jetstream = accounts
            .get(account)
            .is_some_and(|account| account.jetstream.is_some() || account.imports_jetstream());
        if call.is_served_by_asset()
            || has_jetstream
            || context.settings.options.jetstream.is_none()
        {
            return false;
        }

        let failure = failures::from_error(Outcome::RejectedRequest, &NOT_ENABLED_FOR_ACCOUNT);
        self.endpoint
            .record_failure(failure.with_message(message.subject, b""), context);

        let response = error_response(&call, NOT_ENABLED_FOR_ACCOUNT);
        let reply = message.reply();
        context
            .services
            .publish_server_message(context.router, account, reply, b"", &response);
        true
    }
}
