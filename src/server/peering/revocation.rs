//! Closes the links to servers whose certificates are revoked. *Runs after a reload, and when
//! certificate files change.*
//!
//! A link is checked against the revocation lists of the `tls` block that it was established with.
//! The shards check inbound leaf nodes, in the same way as clients.

use super::Shared;
use std::sync::Arc;
use trunkline_protocols::wire::tls::Connector;
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::LinkCloseReason;

impl Shared {
    /// Checks all links. [`Shared::settle`] must be called afterwards.
    pub(super) fn close_revoked_links(&self) {
        let tls = self.tls.borrow();
        if !tls.has_revocations() {
            return;
        }
        // Invalidate the handshakes in progress, which use the old lists.
        self.rules_number.set(self.rules_number.get() + 1);
        if let Some(membership) = &self.membership {
            let connector = tls.routes.as_ref().map(|both| &both.connector);
            let mut membership = membership.borrow_mut();
            let mut all = membership.credentials();
            all.retain(|shown| is_revoked(connector, shown));
            for shown in all {
                membership.lock_out(&shown, LinkCloseReason::Revoked, self.clock.now());
            }
        }
        if let Some(gateways) = &self.gateways {
            let usual = tls.gateways.as_ref().map(|both| &both.connector);
            gateways.borrow_mut().close_revoked(|dialled, shown| {
                let own = dialled.and_then(|name| tls.of_clusters.get(name));
                is_revoked(own.or(usual), shown)
            });
        }
        self.close_revoked_hubs();
    }

    /// Checks the links to leaf node remotes. [`Shared::settle`] must be called afterwards.
    pub(super) fn close_revoked_hubs(&self) {
        let tls = self.tls.borrow();
        self.hubs.borrow_mut().close_revoked(|index, shown| {
            let connector = tls.of_remotes.get(index).and_then(|one| one.hub.as_ref());
            is_revoked(connector, shown)
        });
    }
}

fn is_revoked(connector: Option<&Arc<Connector>>, shown: &ServerCredentials) -> bool {
    let revocations = connector.and_then(|connector| connector.revocations.as_ref());
    let both = revocations.zip(shown.certificate.as_ref());
    both.is_some_and(|(revocations, own)| revocations.revokes(own))
}
