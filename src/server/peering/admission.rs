//! Authenticates servers on the route and gateway ports. *Control path.*
//!
//! A password may be a bcrypt hash, so passwords are checked on blocking threads.

use super::Shared;
use super::connection::HandshakeError;
use std::rc::Rc;
use std::sync::Arc;
use tokio::task::{spawn_blocking, spawn_local};
use trunkline_configuration::config::Cluster;
use trunkline_routing::auth::{ServerCredentials, has_same_route_auth};
use trunkline_routing::links::{LinkCloseReason, LinkFamily};

/// The admission rules of the route port or the gateway port. Both are expressed as `Cluster`
/// options.
pub(super) struct PortRules {
    family: LinkFamily,
    options: Cluster,
}

impl Shared {
    /// Checks a server's credentials, one password at a time across all connections.
    pub(super) async fn authenticate(
        &self,
        credentials: ServerCredentials,
        rules: Cluster,
    ) -> bool {
        let permit = Arc::clone(&self.password_permit).acquire_owned().await;
        let is_admitted = spawn_blocking(move || {
            let _turn = permit;
            credentials.is_admitted(&rules)
        });
        is_admitted.await.unwrap_or(false)
    }

    /// Fails a handshake that started under outdated rules. The dialling server retries.
    pub(super) fn check_rules_version(&self, rules_version: u64) -> Result<(), HandshakeError> {
        if self.rules_version.get() != rules_version {
            let text = "the configuration was reloaded during the handshake";
            return Err(HandshakeError::Failed(text.to_owned()));
        }
        Ok(())
    }

    /// The rules of each configured port.
    pub(super) fn rules(&self) -> Vec<PortRules> {
        let routes = self.membership.iter().map(|membership| PortRules {
            family: LinkFamily::Routes,
            options: membership.borrow().setup().options.clone(),
        });
        let gateways = self.gateways.iter().map(|gateways| PortRules {
            family: LinkFamily::Gateways,
            options: gateways.borrow().options().to_cluster_auth(),
        });
        routes.chain(gateways).collect()
    }

    pub(super) fn recheck_links_if_changed(self: &Rc<Self>, old_rules: &[PortRules]) {
        let rules = self.rules();
        let mut pairs = old_rules.iter().zip(&rules);
        if pairs.all(|(old, new)| has_same_route_auth(&old.options, &new.options)) {
            return;
        }

        self.rules_version.set(self.rules_version.get() + 1);
        let version = self.recheck_version.get() + 1;
        self.recheck_version.set(version);
        for PortRules { family, options } in rules {
            spawn_local(Rc::clone(self).recheck_links(family, Arc::new(options), version));
        }
    }

    /// Closes the links whose credentials are no longer valid. Stops if the rules change again,
    /// because another task then takes over.
    async fn recheck_links(self: Rc<Self>, family: LinkFamily, rules: Arc<Cluster>, version: u64) {
        let all_credentials = match family {
            LinkFamily::Routes => self.membership().borrow().distinct_credentials(),
            _ => self.gateways().borrow().credentials(),
        };

        for credentials in all_credentials {
            // A link whose certificate fails the `pinned_certs` check is closed without a password
            // check.
            let close_reason = if credentials.is_pinned(&rules) {
                // Bypass the `password_permit` semaphore, so that password guesses from
                // unauthenticated peers cannot delay this.
                let to_check = credentials.clone();
                let rules = Arc::clone(&rules);
                let is_admitted = spawn_blocking(move || to_check.is_admitted(&rules)).await;
                (!is_admitted.unwrap_or(false)).then_some(LinkCloseReason::Unauthorized)
            } else {
                Some(LinkCloseReason::Unpinned)
            };

            if self.recheck_version.get() != version {
                return;
            }
            let Some(close_reason) = close_reason else {
                continue;
            };

            if family == LinkFamily::Routes {
                let mut membership = self.membership().borrow_mut();
                membership.close_with_credentials(&credentials, close_reason, self.clock.now());
            } else {
                let mut gateways = self.gateways().borrow_mut();
                gateways.close_with_credentials(&credentials, close_reason);
            }
            self.settle();
        }
    }
}
