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
        self.rules_version.set(self.rules_version.get() + 1);

        if let Some(membership) = &self.membership {
            let connector = tls.routes.as_ref().map(|endpoints| &endpoints.connector);
            let mut membership = membership.borrow_mut();
            let mut revoked = membership.distinct_credentials();
            revoked.retain(|credentials| is_revoked(connector, credentials));
            for credentials in revoked {
                let now = self.clock.now();
                membership.close_with_credentials(&credentials, LinkCloseReason::Revoked, now);
            }
        }

        if let Some(gateways) = &self.gateways {
            let default_connector = tls.gateways.as_ref().map(|endpoints| &endpoints.connector);
            gateways.borrow_mut().close_revoked(|dialled, credentials| {
                let cluster_connector = dialled.and_then(|name| tls.by_cluster.get(name));
                is_revoked(cluster_connector.or(default_connector), credentials)
            });
        }

        self.close_revoked_hubs();
    }

    /// Checks the links to leaf node remotes. [`Shared::settle`] must be called afterwards.
    pub(super) fn close_revoked_hubs(&self) {
        let tls = self.tls.borrow();
        self.hubs.borrow_mut().close_revoked(|index, credentials| {
            let connector = tls
                .remotes
                .get(index)
                .and_then(|remote| remote.hub.as_ref());
            is_revoked(connector, credentials)
        });
    }
}

fn is_revoked(connector: Option<&Arc<Connector>>, credentials: &ServerCredentials) -> bool {
    let revocations = connector.and_then(|connector| connector.revocations.as_ref());
    let pair = revocations.zip(credentials.certificate.as_ref());
    pair.is_some_and(|(revocations, certificate)| revocations.is_revoked(certificate))
}
