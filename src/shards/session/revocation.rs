//! Closes the connection of a client whose certificate is revoked. *Off the hot path: when a
//! session starts, and after a reload.*
//!
//! The TLS handshake already rejects such a certificate, but the CRL may be newer than the
//! handshake, and one HTTP connection may start many sessions.

use super::close::CloseReason;
use super::connected_user::ConnectedUser;
use super::role::{Context, Handled};
use trunkline_base::log::Level;
use trunkline_protocols::wire::tls::revocation::DISCONNECTED;

impl ConnectedUser {
    /// Closes the connection if its listener's CRLs revoke its certificate.
    pub(super) fn check_revocation(&self, context: &mut Context<'_>) -> Handled {
        if let Some(revocations) = context.settings.revocations(self.endpoint.kind)
            && let Some(leaf_cert) = self.profile.tls().and_then(|tls| tls.peer.first())
            && revocations.is_revoked(leaf_cert)
        {
            let line = self.endpoint.log_line(DISCONNECTED);
            context.log.add(Level::Info, line);
            return Err(CloseReason::TlsHandshakeFailure);
        }
        Ok(())
    }
}
