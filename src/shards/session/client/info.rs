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
    pub(super) fn renew_info(
        &self,
        info: &ServerInfo,
        occasion: InfoReason,
        context: &mut Context<'_>,
    ) {
        let how = Greeting {
            tls: self.tls_offer,
            ..Greeting::PLAIN
        };
        self.write_info(info, how, occasion, context);
    }

    pub(super) fn write_info(
        &self,
        info: &ServerInfo,
        how: Greeting,
        occasion: InfoReason,
        context: &mut Context<'_>,
    ) {
        let settings = context.settings;
        let address = &self.user.endpoint.address;
        let kind = self.user.endpoint.kind;
        let directory = settings.directory(kind);
        let mut info = Cow::Borrowed(info);
        if kind.as_named() == ConnectionType::Websocket {
            info = Cow::Owned(info.for_websocket(directory.wants_credentials()));
        }
        let mut nonce = None;
        if occasion == InfoReason::Greeting {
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
        let names_client = how.names_client && address.peer().is_none();
        let addressee = InfoRecipient {
            client_id: self.user.endpoint.number.0,
            address: names_client.then(|| address.address().ip()),
            nonce: nonce.as_ref().map(Nonce::as_str),
            account: settings.accounts.name(rules.account),
            is_system: rules.account == settings.accounts.system(),
            payload_max: rules.payload_max,
            tls_required: how.tls.is_required || how.insists_on_tls,
            tls_verify: how.tls.verifies,
            tls_available: how.tls.is_optional,
        };
        let slot = self.user.endpoint.id.slot;
        context.router.outboxes.write(slot, |into| {
            info.write_line(into, &addressee, occasion);
        });
    }
}
