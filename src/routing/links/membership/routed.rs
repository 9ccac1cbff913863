//! Summarizes which servers the routes reach, for bootstrapping a JetStream cluster. *Control
//! path.*

use super::Membership;
use crate::links::dials::{Target, TargetOrigin};
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_protocols::protocol::info::RoutedPeers;
use trunkline_protocols::protocol::route::greeting::RouteInfo;

impl Membership {
    /// Lists the linked servers and the configured routes, by whether they have JetStream. The
    /// result is empty if this server has no JetStream.
    pub(super) fn routed_peers(&self) -> RoutedPeers {
        let mut routed = RoutedPeers::default();
        // A "plain" server is one without JetStream.
        if self.setup.local_info.trunkline_plain {
            return routed;
        }
        for info in self.remotes.values().map(|remote| &remote.info) {
            if lacks_jetstream(info) {
                routed.servers_without_jetstream += 1;
            } else {
                routed.with_jetstream.push(info.server_name.clone())
            }
        }
        let targets = self.dials.targets.iter();
        for target in targets
            .filter(|candidate| candidate.origin == TargetOrigin::Configured && !candidate.is_self)
        {
            match self.server_at(target) {
                Some(info) => routed.routes_without_jetstream += usize::from(lacks_jetstream(info)),
                None => routed.unreachable_routes.push(target.url.to_string()),
            }
        }
        routed
    }

    /// The linked server that responded at a target (a dialled address), or that dialled in from
    /// its address.
    fn server_at(&self, target: &Target) -> Option<&RouteInfo> {
        let has_address =
            |url: RouteUrl| (&url.host, url.port) == (&target.url.host, target.url.port);
        let mut infos = self.remotes.values().map(|remote| &remote.info);
        let responder = target
            .server_id
            .as_ref()
            .and_then(|id| self.remotes.get(id));
        responder
            .map(|remote| &remote.info)
            .or_else(|| infos.find(|info| RouteUrl::parse(&info.ip).is_ok_and(has_address)))
    }
}

/// Whether a server is known to have no JetStream.
fn lacks_jetstream(info: &RouteInfo) -> bool {
    if info.trunkline.is_empty() {
        !info.jetstream
    } else {
        info.trunkline_plain
    }
}
