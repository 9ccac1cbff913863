//! Views of the cluster for clients, gateways and monitoring. *Control path.*

use super::{Departure, DuplicateName, Membership, Remote, RouteFailure, URL_BYTES_MAX, URLS_MAX};
use crate::links::gateways::Neighbours;
use crate::links::retries::DialStatus;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use trunkline_protocols::protocol::info::{Topology, Urls};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// How complete the mesh (the cluster's routes) is, as this server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshStatus {
    /// The IDs of the linked servers.
    pub server_ids: BTreeSet<String>,
    /// The IDs of the servers that configured routes lead to, whichever side dialled.
    pub configured_ids: BTreeSet<String>,
    pub links: usize,
    /// The number of links that are still missing on the routes to the linked servers.
    pub links_missing: usize,
    /// Configured routes that reach no server, as `host:port`.
    pub unreachable: Vec<String>,
    /// The routes in `unreachable`, each with the reason for its failure.
    pub route_failures: Vec<RouteFailure>,
    /// The servers that left and have not returned, oldest first.
    pub departures: Vec<Departure>,
    pub duplicate_names: Vec<DuplicateName>,
    /// Whether all configured routes reach servers, and all links have delivered their
    /// subscriptions.
    pub is_synced: bool,
    /// The remotes that this server dials as a leaf node, in the order of the options.
    pub leaf_remotes: Vec<DialStatus>,
    /// The other clusters, configured and discovered, sorted by name.
    pub gateways: Vec<DialStatus>,
    /// Where this server listens for leaf nodes and for gateways.
    pub leaf_address: Option<SocketAddr>,
    pub gateway_address: Option<SocketAddr>,
}

impl Membership {
    /// The cluster topology that is advertised to clients.
    pub fn topology(&self) -> Topology {
        let local = &self.setup.local_info;
        let mut seen = BTreeSet::new();
        let leafnode_urls = std::iter::once(local)
            .chain(self.remaining_infos())
            .filter_map(|info| info.leafnode_urls.first())
            .filter(|url| url.len() <= URL_BYTES_MAX && seen.insert(*url))
            .take(URLS_MAX);

        Topology {
            leafnode_urls: leafnode_urls.cloned().collect(),
            cluster: local.cluster.clone(),
            is_dynamic: local.cluster_dynamic,
            connect_urls: self.client_urls(|info| &info.connect_urls),
            websocket_urls: self.client_urls(|info| &info.ws_connect_urls),
            routed: self.routed_peers(),
        }
    }

    /// The distinct URLs that `select` finds in the servers' `INFO`s, this server's first.
    fn client_urls(&self, select: fn(&RouteInfo) -> &Vec<String>) -> Urls {
        // URLs are advertised only once this server has had a link.
        if self.setup.options.no_advertise || self.link_counter == 0 {
            return Urls::default();
        }

        let mut seen = BTreeSet::new();
        let mut unseen_urls = |info| -> Vec<String> {
            let urls = select(info).iter().take(URLS_MAX);
            urls.filter(|url| url.len() <= URL_BYTES_MAX && seen.insert(*url))
                .cloned()
                .collect()
        };
        let mut all = unseen_urls(&self.setup.local_info);
        let local_count = all.len();
        all.extend(self.remaining_infos().flat_map(unseen_urls));
        Urls { all, local_count }
    }

    /// The `INFO`s of the remotes that are not in lame duck mode.
    fn remaining_infos(&self) -> impl Iterator<Item = &RouteInfo> {
        self.remote_infos().filter(|info| !info.ldm)
    }

    pub fn status(&self) -> MeshStatus {
        let server_ids: BTreeSet<String> = self.remotes.keys().cloned().collect();
        let configured_ids = server_ids.iter().filter(|id| self.dials.is_configured(id));
        let missing_slots = self.remotes.values().flat_map(Remote::missing_slots);
        let mut status = MeshStatus {
            configured_ids: configured_ids.cloned().collect(),
            server_ids,
            links: self.links().count(),
            links_missing: missing_slots.count(),
            departures: self.history.departures.iter().cloned().collect(),
            duplicate_names: self.duplicate_names(),
            is_synced: self.links().all(|link| link.is_synced),
            ..MeshStatus::default()
        };

        // Add the configured routes that are incomplete.
        for target in self.dials.configured() {
            status.is_synced &= !target.is_pending();
            let server = target.server_id.as_ref();
            let is_linked = server.is_some_and(|server| self.remotes.contains_key(server));
            if target.is_failing() && !is_linked {
                status.unreachable.push(target.url.to_string());
                status.route_failures.push(self.route_failure(target));
            }
        }
        status
    }

    /// The remotes' names and gateway URLs, for the gateway state machine.
    pub fn neighbours(&self) -> Neighbours {
        let names = self.remote_infos().map(|info| info.server_name.clone());
        let urls = self
            .remaining_infos()
            .map(|info| &info.gateway_url)
            .filter(|url| (1..=URL_BYTES_MAX).contains(&url.len()));
        Neighbours {
            names: names.collect(),
            gateway_urls: urls.cloned().collect(),
        }
    }
}
