//! Establishes and closes this server's replica links. *Control path.*
//!
//! A replica link connects one shard of this server to one shard of a remote (another server of the
//! cluster), and carries stream replication. A shard requests such a link. Only the server that
//! dialled the route is sure to have a working address, so that server dials. If the other server
//! wants the link, it sends an `INFO` that asks for the dial.
//!
//! Between clusters, and after the warning `No replica link to "n2"`, replication uses the gateway
//! or the route. One cause of the warning is a load balancer that sends each connection to a
//! different server.
//!
//! Invariants
//! - A remote that has not advertised its shards is neither dialled nor asked.
//! - A pair of shards has at most one link and one dial in flight. A replica link closes with the
//!   remote's last route.
//! - Nothing is retried here. A shard repeats its request while it lacks a link.

use super::{Effect, Handshake, Membership, REPLACE_MIN_AGE, Rejection, Remote};
use crate::auth::ServerCredentials;
use crate::links::link::{Link, LinkCloseReason};
use std::net::SocketAddr;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::ids::{ClientNumber, ShardId};
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Compression, RouteUrl};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// The properties of a replica link, as established by its handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaLinkInfo {
    pub link: Link,
    pub address: SocketAddr,
    pub server_name: String,
    /// The shard at the other end. `remote_shard_count` is that server's shard count.
    pub remote_shard: ShardId,
    pub remote_shard_count: u8,
    pub round_trip: Duration,
}

/// A replica link to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaDial {
    pub server_id: String,
    /// The local and the remote shard.
    pub shards: [u8; 2],
    /// The URL, address and compression are copied from the route.
    pub url: RouteUrl,
    pub address: SocketAddr,
    pub compression: Compression,
}

impl ReplicaDial {
    fn is_for(&self, server_id: &str, shards: [u8; 2]) -> bool {
        self.server_id == server_id && self.shards == shards
    }
}

#[derive(Debug, Default)]
pub(super) struct ReplicaLinks {
    open: Vec<OpenLink>,
    due: Vec<ReplicaDial>,
    /// The dials that are due or in flight.
    dialling: Vec<ReplicaDial>,
}

#[derive(Debug)]
struct OpenLink {
    server_id: String,
    shards: [u8; 2],
    link: Link,
    since: MonoTime,
    credentials: ServerCredentials,
}

/// Maximum number of dials in flight. The other server limits its concurrent handshakes.
const DIALS_MAX: usize = 64;

impl ReplicaLinks {
    pub(super) fn credentials(&self) -> impl Iterator<Item = &ServerCredentials> {
        self.open.iter().map(|entry| &entry.credentials)
    }

    pub(super) fn remove(&mut self, number: ClientNumber) {
        self.open.retain(|entry| entry.link.number != number);
    }

    fn find(&self, server_id: &str, shards: [u8; 2]) -> Option<&OpenLink> {
        let mut links = self.open.iter();
        links.find(|entry| entry.server_id == server_id && entry.shards == shards)
    }
}

impl Membership {
    /// Takes a replica link dial that is due. The caller must follow up with
    /// [`Membership::handle_replica_dial_end`].
    pub fn next_replica_dial(&mut self) -> Option<ReplicaDial> {
        self.replica_links.due.pop()
    }

    /// Records the end of a dial. `failure` is the reason if it produced no link.
    pub fn handle_replica_dial_end(&mut self, dial: &ReplicaDial, failure: Option<&str>) {
        let dialling = &mut self.replica_links.dialling;
        dialling.retain(|other| !other.is_for(&dial.server_id, dial.shards));
        let Some(remote) = self.remotes.get_mut(&dial.server_id) else {
            return;
        };

        // Warn only about the first of consecutive failures.
        let is_expected = remote.has_failed_replica_dial || remote.info.ldm;
        let level = if is_expected {
            Level::Debug
        } else {
            Level::Warn
        };
        remote.has_failed_replica_dial = failure.is_some();
        if let Some(reason) = failure {
            let name = &remote.info.server_name;
            let url = &dial.url;
            let text = format!(
                "No replica link to {name:?} at {url}, so its streams are replicated over the \
                 route: {reason}"
            );
            self.log(level, text);
        }
    }

    /// Registers a replica link after its handshake. `shards` holds the local and the remote shard.
    ///
    /// # Errors
    /// If the other server has no route, or either server has no such shard.
    pub fn register_replica_link(
        &mut self,
        handshake: Handshake,
        shards: [u8; 2],
        now: MonoTime,
    ) -> Result<ReplicaLinkInfo, Rejection> {
        let server_id = handshake.info.server_id;
        let remote = self.remotes.get(&server_id).ok_or(Rejection::Duplicate)?;
        if !self.has_shards(remote, shards) {
            let text = "Replica link for a shard that does not exist";
            return Err(Rejection::Violation(text.to_owned()));
        }

        self.link_counter += 1;
        let info = ReplicaLinkInfo {
            link: Link {
                number: ClientNumber(self.link_counter),
                shard: ShardId(shards[0]),
            },
            address: handshake.address,
            server_name: remote.info.server_name.clone(),
            remote_shard: ShardId(shards[1]),
            remote_shard_count: remote.info.trunkline_shards,
            round_trip: handshake.round_trip,
        };

        self.close_replica_links(LinkCloseReason::Replaced, |_, old| {
            old.server_id == server_id && old.shards == shards
        });
        self.replica_links.open.push(OpenLink {
            server_id,
            shards,
            link: info.link,
            since: now,
            credentials: handshake.credentials,
        });
        Ok(info)
    }

    /// Handles a shard's request for a link to a shard of the server whose name has this hash.
    pub(super) fn request_replica_link(
        &mut self,
        name_hash: u64,
        local_shard: ShardId,
        remote_shard: ShardId,
    ) {
        // A route from before the server's restart may still linger, so pick the newest.
        let newest = self
            .remotes
            .values()
            .filter(|remote| remote.info.trunkline_shards > 0)
            .filter(|remote| fnv_1a_64(remote.info.server_name.as_bytes()) == name_hash)
            .max_by_key(|remote| remote.links.values().map(|link| link.since).max());
        let Some(remote) = newest else {
            return;
        };

        let server_id = remote.info.server_id.clone();
        let shards = [local_shard.0, remote_shard.0 % remote.info.trunkline_shards];
        if self.replica_links.find(&server_id, shards).is_some() {
            return;
        }

        // The server that dialled the route's first link dials the replica link too. Both servers
        // see the same first link, so only one of them dials.
        match remote.links.values().next() {
            Some(first) if first.dial.is_none() => {
                let request = RouteInfo {
                    trunkline_replica_link: Some(shards),
                    ..self.local_info()
                };
                self.effects.push(Effect::send(first.link, request.line()));
            }
            Some(_) => self.dial_replica_link(server_id, shards),
            None => {}
        }
    }

    /// Handles a remote's request that this server dial. If a link already exists and is not
    /// recent, the remote has lost it.
    pub(super) fn handle_replica_request(
        &mut self,
        server_id: String,
        requested: [u8; 2],
        now: MonoTime,
    ) {
        // The remote lists its own shard first, so swap the two.
        let shards = [requested[1], requested[0]];
        let existing = self.replica_links.find(&server_id, shards);
        if existing.is_none_or(|entry| now.since(entry.since) >= REPLACE_MIN_AGE) {
            self.dial_replica_link(server_id, shards);
        }
    }

    fn dial_replica_link(&mut self, server_id: String, shards: [u8; 2]) {
        let dialling = &self.replica_links.dialling;
        if dialling.len() >= DIALS_MAX
            || dialling.iter().any(|dial| dial.is_for(&server_id, shards))
        {
            return;
        }

        // Use the address of a link that this server has dialled.
        let remote = self.remotes.get(&server_id);
        let Some(route) = remote
            .filter(|remote| self.has_shards(remote, shards))
            .and_then(|remote| remote.links.values().find(|link| link.dial.is_some()))
        else {
            return;
        };

        // Fall back to any target for this server, because a reload of the login replaces the
        // route's original dial target.
        let targets = || self.dials.targets.iter();
        let original = targets().find(|target| Some(target.id) == route.dial);
        if let Some(target) =
            original.or_else(|| targets().find(|target| target.is_for(&server_id)))
        {
            let dial = ReplicaDial {
                server_id,
                shards,
                url: target.url.clone(),
                address: route.address,
                compression: route.compression,
            };
            self.replica_links.dialling.push(dial.clone());
            self.replica_links.due.push(dial);
        }
    }

    fn has_shards(&self, remote: &Remote, shards: [u8; 2]) -> bool {
        let [local_shard, remote_shard] = shards;
        local_shard < self.setup.local_info.trunkline_shards
            && remote_shard < remote.info.trunkline_shards
    }

    /// Closes the replica links to servers that no longer have a route.
    pub(super) fn close_orphaned_replica_links(&mut self) {
        self.close_replica_links(LinkCloseReason::Removed, |has_route, _| !has_route);
    }

    pub(super) fn close_replica_links_with(
        &mut self,
        credentials: &ServerCredentials,
        reason: LinkCloseReason,
    ) {
        self.close_replica_links(reason, |_, entry| entry.credentials == *credentials);
    }

    /// Closes the links selected by `should_close`, which also receives whether the link's server
    /// has a route.
    fn close_replica_links(
        &mut self,
        reason: LinkCloseReason,
        should_close: impl Fn(bool, &OpenLink) -> bool,
    ) {
        let closing = self.replica_links.open.extract_if(.., |entry| {
            should_close(self.remotes.contains_key(&entry.server_id), entry)
        });
        for entry in closing {
            self.effects.push(Effect::close(entry.link, reason));
        }
    }
}
