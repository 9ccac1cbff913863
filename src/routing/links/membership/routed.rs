//! Summarizes which servers the routes reach, for bootstrapping a JetStream cluster. *Control
//! path.*

use super::Membership;
use crate::links::dials::{Target, has_same_address};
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

        for info in self.remote_infos() {
            if lacks_jetstream(info) {
                routed.servers_without_jetstream += 1;
            } else {
                routed.with_jetstream.push(info.server_name.clone())
            }
        }

        for target in self
            .dials
            .targets
            .iter()
            .filter(|target| target.is_configured() && !target.is_self)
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
        if let Some(id) = &target.server_id
            && let Some(responder) = self.remotes.get(id)
        {
            return Some(&responder.info);
        }
        self.remote_infos().find(|info| {
            RouteUrl::parse(&info.ip).is_ok_and(|url| has_same_address(&url, &target.url))
        })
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
