//! This server's route login, and revalidation of the remotes' credentials after a reload. *Control
//! path.*
//!
//! A password may be a bcrypt hash, which is slow to check. So the caller checks the credentials,
//! and reports those that failed.

use super::Membership;
use crate::auth::ServerCredentials;
use crate::links::dials::Origin;
use crate::links::link::{LinkCloseReason, LinkCommand, LinkEvent};
use trunkline_base::clock::Now;
use trunkline_configuration::config::cluster::Login;

impl Membership {
    /// The distinct credentials that the remotes presented for their links.
    pub fn credentials(&self) -> Vec<ServerCredentials> {
        let mut all = Vec::new();
        let routes = self.remotes.values().flat_map(|one| one.links.values());
        let of_routes = routes.map(|one| &one.credentials);
        for shown in of_routes.chain(self.replica_links.credentials()) {
            if !all.contains(shown) {
                all.push(shown.clone());
            }
        }
        all
    }

    /// Closes the links that were established with these credentials. If this server knows a remote
    /// only because the remote dialled in, it also stops dialling that remote, and closes the links
    /// that it has dialled back.
    pub fn lock_out(&mut self, credentials: &ServerCredentials, why: LinkCloseReason, now: Now) {
        self.lock_out_replica_links(credentials, why);
        let mut closed = Vec::new();
        for (server, remote) in &self.remotes {
            let links = remote.links.values();
            if !links.clone().any(|one| one.credentials == *credentials) {
                continue;
            }
            for one in links {
                let target = one.dial.and_then(|dial| self.dials.get(dial));
                let is_dialled_back = target.is_some_and(|one| one.origin == Origin::Accepted);
                if is_dialled_back || one.credentials == *credentials {
                    closed.push(one.link);
                }
            }
            self.dials
                .forget(server, |origin| origin == Origin::Accepted);
        }
        for link in closed {
            self.order(link, LinkCommand::Close(why));
            self.hear(link.number, LinkEvent::Ended { was_silent: false }, now);
        }
    }

    /// The login to use for discovered servers. A bcrypt hash cannot be sent as a password, so in
    /// that case a configured route's login is used.
    pub(super) fn login(&self) -> Option<Login> {
        let options = &self.setup.options;
        let of_routes = options.routes.iter().filter_map(|url| url.login.as_ref());
        let mut all = options.login.iter().chain(of_routes);
        all.find(|one| !one.password.looks_like_bcrypt()).cloned()
    }
}
