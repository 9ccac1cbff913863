//! Route gossip: announces servers to the remotes (the other servers of the cluster), and discovers
//! servers from them. *Control path.*

use super::{Effect, Membership};
use crate::links::dials::Origin;
use crate::links::link::{LinkCommand, RouteSlot};
use trunkline_base::clock::Now;
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_protocols::protocol::route::greeting::{GossipMode, RouteInfo};

impl Membership {
    /// Announces a server to the other remotes. nats-server dials the dedicated route of a pinned
    /// account only after gossip that names that account, so the announcement includes the `slot`.
    pub(super) fn gossip(&mut self, about: &RouteInfo, slot: &RouteSlot, origin: Origin) {
        let is_old_news = matches!(origin, Origin::Gossip(mode) if mode != GossipMode::Override);
        if is_old_news || about.gossip_mode == GossipMode::Disabled {
            return;
        }
        let mut news = about.clone();
        news.route_acc_add_reqid.clear();
        news.route_account = match slot {
            RouteSlot::Pinned(account) => account.clone(),
            RouteSlot::Pooled(_) => String::new(),
        };
        for (server, remote) in &self.remotes {
            let has_pool = self.pool_size(&remote.info).is_some();
            let is_told = *server != about.server_id && (has_pool || news.route_account.is_empty());
            let Some(first) = remote.links.values().next().filter(|_| is_told) else {
                continue;
            };
            // The mode controls whether the connection that the remote then makes to the announced
            // server is gossiped in turn.
            news.gossip_mode = match origin {
                Origin::Configured => GossipMode::Override,
                Origin::Accepted if self.dials.is_configured(server) => GossipMode::Override,
                Origin::Accepted => GossipMode::Disabled,
                Origin::Gossip(_) => GossipMode::Default,
            };
            let order = LinkCommand::Send(news.line());
            self.effects.push(Effect::Order(first.link, order));
        }
    }

    pub(super) fn learn(&mut self, info: &RouteInfo, origin: Origin, now: Now) {
        let url = RouteUrl::parse(&info.ip).ok();
        if let Some(url) = url.filter(|_| info.server_id != self.setup.own.server_id) {
            let login = self.login().filter(|_| info.auth_required);
            let url = RouteUrl { login, ..url };
            self.dials.learn(&info.server_id, url, origin, now);
        }
    }
}
