//! Views of the cluster for clients, gateways and monitoring. *Control path.*

use super::{Departure, DuplicateName, Membership, Remote, RouteFailure, URL_BYTES_MAX, URLS_MAX};
use crate::links::dials::{Target, TargetOrigin};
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
        // URLs are advertised only once this server has had a link.
        let is_advertised = !self.setup.options.no_advertise && self.link_counter > 0;
        let urls = |select_urls: fn(&RouteInfo) -> &Vec<String>| {
            let mut seen = BTreeSet::new();
            let mut unseen_urls = |info| {
                let urls = select_urls(info)
                    .iter()
                    .take(URLS_MAX)
                    .filter(|_| is_advertised);
                let urls = urls.filter(|url| url.len() <= URL_BYTES_MAX && seen.insert(*url));
                urls.cloned().collect::<Vec<_>>()
            };
            let mut all = unseen_urls(local);
            let local = all.len();
            let others = self.remotes.values().map(|remote| &remote.info);
            all.extend(others.filter(|info| !info.ldm).flat_map(unseen_urls));
            Urls {
                all,
                local_count: local,
            }
        };
        let others = self.remotes.values().map(|remote| &remote.info);
        let infos = std::iter::once(local).chain(others.filter(|info| !info.ldm));
        let mut seen = BTreeSet::new();
        let leaf_urls = infos.filter_map(|info| info.leafnode_urls.first());
        let leaf_urls = leaf_urls.filter(|url| url.len() <= URL_BYTES_MAX && seen.insert(*url));
        Topology {
            leafnode_urls: leaf_urls.take(URLS_MAX).cloned().collect(),
            cluster: local.cluster.clone(),
            is_dynamic: local.cluster_dynamic,
            connect_urls: urls(|info| &info.connect_urls),
            websocket_urls: urls(|info| &info.ws_connect_urls),
            routed: self.routed_peers(),
        }
    }

    pub fn status(&self) -> MeshStatus {
        let targets = self.dials.targets.iter();
        let unreachable = targets.filter(|target| {
            let server = target.server_id.as_ref();
            let is_linked = server.is_some_and(|server| self.remotes.contains_key(server));
            target.origin == TargetOrigin::Configured && target.is_failing() && !is_linked
        });
        let links = || self.remotes.values().flat_map(|entry| entry.links.values());
        let is_pending =
            |entry: &Target| entry.origin == TargetOrigin::Configured && entry.is_pending();
        MeshStatus {
            is_synced: !self.dials.targets.iter().any(is_pending)
                && links().all(|entry| entry.is_synced),
            links: links().count(),
            server_ids: self.remotes.keys().cloned().collect(),
            configured_ids: (self.remotes.keys())
                .filter(|id| self.dials.is_configured(id))
                .cloned()
                .collect(),
            links_missing: self
                .remotes
                .values()
                .flat_map(Remote::missing_slots)
                .count(),
            route_failures: unreachable
                .clone()
                .map(|target| self.route_failure(target))
                .collect(),
            departures: self.history.departures.iter().cloned().collect(),
            duplicate_names: self.duplicate_names(),
            unreachable: unreachable.map(|target| target.url.to_string()).collect(),
            ..MeshStatus::default()
        }
    }

    /// The remotes' names and gateway URLs, for the gateway state machine.
    pub fn neighbours(&self) -> Neighbours {
        let infos = || self.remotes.values().map(|remote| &remote.info);
        let urls = infos()
            .filter(|info| !info.ldm)
            .map(|remote_info| &remote_info.gateway_url);
        let urls = urls.filter(|url| (1..=URL_BYTES_MAX).contains(&url.len()));
        Neighbours {
            names: infos().map(|info| info.server_name.clone()).collect(),
            gateway_urls: urls.cloned().collect(),
        }
    }
}
