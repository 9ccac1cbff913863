//! Sends a client its `INFO`, which describes the server and the client.

use super::Client;
use crate::session::role::Context;
use std::borrow::Cow;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::info::{InfoReason, InfoRecipient, ServerInfo};
use trunkline_protocols::wire::handshake::Greeting;
use trunkline_routing::auth::Nonce;

impl Client {
    /// Sends an `INFO` update.
    pub(super) fn send_info_update(
        &self,
        info: &ServerInfo,
        reason: InfoReason,
        context: &mut Context<'_>,
    ) {
        let greeting = Greeting {
            tls: self.tls_offer,
            ..Greeting::PLAIN
        };
        self.write_info(info, greeting, reason, context);
    }

    pub(super) fn write_info(
        &self,
        info: &ServerInfo,
        greeting: Greeting,
        reason: InfoReason,
        context: &mut Context<'_>,
    ) {
        let settings = context.settings;
        let address = &self.user.endpoint.address;
        let kind = self.user.endpoint.kind;
        let directory = settings.directory(kind);

        // Copy the server's `INFO` only if it differs for this client.
        let mut info = Cow::Borrowed(info);
        if kind.public_type() == ConnectionType::Websocket {
            info = Cow::Owned(info.for_websocket(directory.requires_credentials()));
        }
        let mut nonce = None;
        if reason == InfoReason::Greeting {
            nonce = directory.nonce(self.user.endpoint.number);
            if info.auth_required && !directory.announces_credentials() {
                info.to_mut().auth_required = false;
            }
        }
        if context.status.is_lame_duck && !info.ldm {
            info.to_mut().ldm = true;
        }

        let rules = &self.user.member.rules;
        // The client of a Unix socket has no IP address.
        let includes_client_ip = greeting.include_client_ip && address.credentials().is_none();
        let recipient = InfoRecipient {
            client_id: self.user.endpoint.number.0,
            address: includes_client_ip.then(|| address.address().ip()),
            nonce: nonce.as_ref().map(Nonce::as_str),
            account: settings.accounts.name(rules.account),
            is_system: rules.account == settings.accounts.system(),
            payload_max: rules.payload_max,
            tls_required: greeting.tls.is_required || greeting.force_tls_required,
            tls_verify: greeting.tls.verifies_clients,
            tls_available: greeting.tls.is_optional,
        };

        let slot = self.user.endpoint.id.slot;
        context.router.outboxes.write(slot, |out| {
            info.write_line(out, &recipient, reason);
        });
    }
}
