//! Authenticates servers on the route and gateway ports. *Control path.*
//!
//! A password may be a bcrypt hash, so passwords are checked on blocking threads.

use super::Shared;
use super::connection::Broken;
use std::rc::Rc;
use std::sync::Arc;
use tokio::task::{spawn_blocking, spawn_local};
use trunkline_configuration::config::Cluster;
use trunkline_routing::auth::{ServerCredentials, has_same_route_auth};
use trunkline_routing::links::{Family, LinkCloseReason};

/// The admission rules of the route port and the gateway port, where configured. Both are expressed
/// as `Cluster` options.
pub(super) type Rules = Vec<(Family, Cluster)>;

impl Shared {
    /// Checks a server's credentials, one password at a time across all connections.
    pub(super) async fn admits(&self, credentials: ServerCredentials, rules: Cluster) -> bool {
        let turn = Arc::clone(&self.passwords).acquire_owned().await;
        let is_admitted = spawn_blocking(move || {
            let _turn = turn;
            credentials.is_admitted(&rules)
        });
        is_admitted.await.unwrap_or(false)
    }

    /// Fails a handshake that started under outdated rules. The dialling server retries.
    pub(super) fn check_rules(&self, rules_number: u64) -> Result<(), Broken> {
        let text = "the configuration was reloaded during the handshake";
        if self.rules_number.get() == rules_number {
            Ok(())
        } else {
            Err(Broken::Failed(text.to_owned()))
        }
    }

    pub(super) fn rules(&self) -> Rules {
        let routes = self.membership.iter();
        let routes = routes.map(|all| (Family::Routes, all.borrow().setup().options.clone()));
        let gateways = self.gateways.iter();
        let gateways = gateways.map(|all| (Family::Gateways, all.borrow().options().admission()));
        routes.chain(gateways).collect()
    }

    pub(super) fn recheck_links_if_changed(self: &Rc<Self>, before: &Rules) {
        let rules = self.rules();
        let mut pairs = before.iter().zip(&rules);
        if pairs.all(|((_, old), (_, new))| has_same_route_auth(old, new)) {
            return;
        }
        self.rules_number.set(self.rules_number.get() + 1);
        let number = self.judgement_number.get() + 1;
        self.judgement_number.set(number);
        for (family, rules) in rules {
            spawn_local(Rc::clone(self).recheck_links(family, Arc::new(rules), number));
        }
    }

    /// Closes the links whose credentials are no longer valid. Stops if the rules change again,
    /// because another task then takes over.
    async fn recheck_links(self: Rc<Self>, family: Family, rules: Arc<Cluster>, number: u64) {
        let all = match family {
            Family::Routes => self.membership().borrow().credentials(),
            _ => self.gateways().borrow().credentials(),
        };
        for credentials in all {
            // A link whose certificate fails the `pinned_certs` check is closed without a password
            // check.
            let why = if credentials.is_pinned(&rules) {
                // Bypass the `passwords` semaphore, so that password guesses from unauthenticated
                // peers cannot delay this.
                let judged = credentials.clone();
                let rules = Arc::clone(&rules);
                let is_admitted = spawn_blocking(move || judged.is_admitted(&rules)).await;
                (!is_admitted.unwrap_or(false)).then_some(LinkCloseReason::Unauthorized)
            } else {
                Some(LinkCloseReason::Unpinned)
            };
            if self.judgement_number.get() != number {
                return;
            }
            let Some(why) = why else { continue };
            match family {
                Family::Routes => {
                    let now = self.clock.now();
                    self.membership()
                        .borrow_mut()
                        .lock_out(&credentials, why, now);
                }
                _ => self.gateways().borrow_mut().lock_out(&credentials, why),
            }
            self.settle();
        }
    }
}
