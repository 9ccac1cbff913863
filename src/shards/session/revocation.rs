//! Closes the connection of a client whose certificate is revoked. *Off the hot path: when a
//! session begins, and after a reload.*
//!
//! A handshake refuses such a certificate. But the list may be newer than the handshake, and one
//! HTTP connection may begin many sessions.

use super::close::CloseReason;
use super::connected_user::ConnectedUser;
use super::role::{Context, Handled};
use trunkline_base::log::Level;
use trunkline_protocols::wire::tls::revocation::DISCONNECTED;

impl ConnectedUser {
    /// Closes the connection if the lists of its listener revoke its certificate.
    pub(super) fn check_revocation(&self, context: &mut Context<'_>) -> Handled {
        let Some(revocations) = context.settings.revocations(self.endpoint.kind) else {
            return Ok(());
        };
        let own = self.profile.secured().and_then(|tls| tls.peer.first());
        if !own.is_some_and(|own| revocations.revokes(own)) {
            return Ok(());
        }
        let line = self.endpoint.line(DISCONNECTED);
        context.log.add(Level::Info, line);
        Err(CloseReason::TlsHandshakeFailure)
    }
}
