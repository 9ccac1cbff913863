//! Route gossip: announces servers to the remotes (the other servers of the cluster), and discovers
//! servers from them. *Control path.*

use super::{Effect, Membership};
use crate::links::dials::TargetOrigin;
use crate::links::link::RouteSlot;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_protocols::protocol::route::greeting::{GossipMode, RouteInfo};

impl Membership {
    /// Announces a server to the other remotes. nats-server dials the dedicated route of a pinned
    /// account only after gossip that names that account, so the announcement includes the `slot`.
    pub(super) fn gossip(
        &mut self,
        server_info: &RouteInfo,
        slot: &RouteSlot,
        origin: TargetOrigin,
    ) {
        let is_already_gossiped =
            matches!(origin, TargetOrigin::Gossip(mode) if mode != GossipMode::Override);
        if is_already_gossiped || server_info.gossip_mode == GossipMode::Disabled {
            return;
        }

        let mut announcement = server_info.clone();
        announcement.route_acc_add_reqid.clear();
        announcement.route_account = match slot {
            RouteSlot::Pinned(account) => account.clone(),
            RouteSlot::Pooled(_) => String::new(),
        };

        for (remote_id, remote) in &self.remotes {
            // A remote without a pool has no dedicated routes either.
            let has_pool = self.pool_size(&remote.info).is_some();
            let should_notify = *remote_id != server_info.server_id
                && (has_pool || announcement.route_account.is_empty());
            if !should_notify {
                continue;
            }

            // The mode controls whether the connection that the remote then makes to the announced
            // server is gossiped in turn.
            announcement.gossip_mode = match origin {
                TargetOrigin::Configured => GossipMode::Override,
                TargetOrigin::Inbound if self.dials.is_configured(remote_id) => {
                    GossipMode::Override
                }
                TargetOrigin::Inbound => GossipMode::Disabled,
                TargetOrigin::Gossip(_) => GossipMode::Default,
            };
            if let Some(link) = remote.first_link() {
                self.effects.push(Effect::send(link, announcement.line()));
            }
        }
    }

    /// Makes a server a dial target, at the URL in its `INFO`.
    pub(super) fn learn(&mut self, info: &RouteInfo, origin: TargetOrigin, now: MonoTime) {
        if info.server_id != self.setup.local_info.server_id
            && let Ok(mut url) = RouteUrl::parse(&info.ip)
        {
            url.login = if info.auth_required {
                self.login()
            } else {
                None
            };
            self.dials.learn(&info.server_id, url, origin, now);
        }
    }
}
