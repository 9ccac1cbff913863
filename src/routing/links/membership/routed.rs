//! Summarizes which servers the routes reach, for bootstrapping a JetStream cluster. *Control
//! path.*

use super::Membership;
use crate::links::dials::{Origin, Target};
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_protocols::protocol::info::Routed;
use trunkline_protocols::protocol::route::greeting::RouteInfo;

impl Membership {
    /// Lists the linked servers and the configured routes, by whether they have JetStream. The
    /// result is empty if this server has no JetStream.
    pub(super) fn routed(&self) -> Routed {
        let mut routed = Routed::default();
        // A "plain" server is one without JetStream.
        if self.setup.own.trunkline_plain {
            return routed;
        }
        for info in self.remotes.values().map(|remote| &remote.info) {
            if is_plain(info) {
                routed.plain_servers += 1;
            } else {
                routed.with_jetstream.push(info.server_name.clone())
            }
        }
        let targets = self.dials.targets.iter();
        for target in targets.filter(|it| it.origin == Origin::Configured && !it.leads_here) {
            match self.server_at(target) {
                Some(info) => routed.plain_routes += usize::from(is_plain(info)),
                None => routed.unanswered.push(target.url.to_string()),
            }
        }
        routed
    }

    /// The linked server that responded at a target (a dialled address), or that dialled in from
    /// its address.
    fn server_at(&self, target: &Target) -> Option<&RouteInfo> {
        let is_at = |url: RouteUrl| (&url.host, url.port) == (&target.url.host, target.url.port);
        let mut infos = self.remotes.values().map(|remote| &remote.info);
        let answered = target.server.as_ref().and_then(|id| self.remotes.get(id));
        answered
            .map(|remote| &remote.info)
            .or_else(|| infos.find(|info| RouteUrl::parse(&info.ip).is_ok_and(is_at)))
    }
}

/// Whether a server is known to have no JetStream.
fn is_plain(info: &RouteInfo) -> bool {
    if info.trunkline.is_empty() {
        !info.jetstream
    } else {
        info.trunkline_plain
    }
}
