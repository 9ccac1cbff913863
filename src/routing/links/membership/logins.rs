//! This server's route login, and revalidation of the remotes' credentials after a reload. *Control
//! path.*
//!
//! A password may be a bcrypt hash, which is slow to check. So the caller checks the credentials,
//! and reports those that failed.
//!
//! A reload of the route credentials closes the links that other servers opened with the old ones.
//! Unless both passwords are listed, the mesh is then incomplete until all servers have reloaded.

use super::{Effect, Membership};
use crate::auth::ServerCredentials;
use crate::links::dials::TargetOrigin;
use crate::links::link::{LinkCloseReason, LinkEvent};
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::cluster::Login;

impl Membership {
    /// The distinct credentials that the remotes presented for their links.
    pub fn distinct_credentials(&self) -> Vec<ServerCredentials> {
        let from_routes = self.links().map(|entry| &entry.credentials);
        distinct(from_routes.chain(self.replica_links.credentials()))
    }

    /// Closes the links that were established with these credentials. If this server knows a remote
    /// only because the remote dialled in, it also stops dialling that remote, and closes the links
    /// that it has dialled back.
    pub fn close_with_credentials(
        &mut self,
        credentials: &ServerCredentials,
        reason: LinkCloseReason,
        now: MonoTime,
    ) {
        self.close_replica_links_with(credentials, reason);

        let mut closed = Vec::new();
        for (server, remote) in &self.remotes {
            let links = remote.links.values();
            if !links.clone().any(|entry| entry.credentials == *credentials) {
                continue;
            }

            for entry in links {
                let target = entry.dial.and_then(|dial| self.dials.get_mut(dial));
                let is_dialled_back =
                    target.is_some_and(|target| target.origin == TargetOrigin::Inbound);
                if is_dialled_back || entry.credentials == *credentials {
                    closed.push(entry.link);
                }
            }
            self.dials
                .remove_learnt(server, |origin| origin == TargetOrigin::Inbound);
        }

        for link in closed {
            self.effects.push(Effect::close(link, reason));
            self.handle_link_event(link.number, LinkEvent::Ended { was_silent: false }, now);
        }
    }

    /// The login to use for discovered servers. A bcrypt hash cannot be sent as a password, so in
    /// that case a configured route's login is used.
    pub(super) fn login(&self) -> Option<Login> {
        let options = &self.setup.options;
        let from_routes = options.routes.iter().filter_map(|url| url.login.as_ref());
        let mut logins = options.login.iter().chain(from_routes);
        logins
            .find(|login| !login.password.looks_like_bcrypt())
            .cloned()
    }
}

/// Copies the credentials, without repetitions.
pub(in crate::links) fn distinct<'a>(
    all: impl Iterator<Item = &'a ServerCredentials>,
) -> Vec<ServerCredentials> {
    let mut distinct = Vec::new();
    for credentials in all {
        if !distinct.contains(credentials) {
            distinct.push(credentials.clone());
        }
    }
    distinct
}
