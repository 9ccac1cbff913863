//! Message size limits on a leaf node link. *Control path.*
//!
//! Each end closes the link for a message above its own `max_payload`. A message can exceed that
//! limit even though its publisher respected the limit of its own server, because the two ends may
//! have different limits, and servers add headers. Trunkline servers therefore exchange their
//! limits, and allow extra space for headers.
//!
//! Invariant: this server sends no message for which the remote server is known to close the link.

use super::Route;
use crate::session::failures;
use crate::session::role::Context;
use crate::session::settings::Settings;
use trunkline_base::budget::cost;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::greeting::RouteInfo;
use trunkline_routing::links::SizeLimit;
use trunkline_routing::router::Oversized;

impl Route {
    /// This end's limit. `None` for a route or a gateway.
    #[inline]
    pub(super) fn local_size_limit(&self) -> Option<SizeLimit> {
        let payload_max = self.leaf.as_ref()?.user().member.rules.payload_max;
        let remote = self.info.edge.as_ref()?.size_limit;
        Some(SizeLimit {
            payload_max,
            allows_header_growth: remote.is_some_and(|remote| remote.allows_header_growth),
        })
    }

    /// The remote end's limit. A nats-server leaf node does not report its limit, so this server's
    /// is assumed.
    pub(super) fn remote_size_limit(&self, settings: &Settings) -> SizeLimit {
        let reported = self.info.edge.as_ref().and_then(|edge| edge.size_limit);
        reported.unwrap_or_else(|| SizeLimit::strict(settings.payload_max))
    }

    /// Sends this end's limit to a Trunkline server, unless it equals `last_sent`.
    pub(super) fn send_size_limit(&mut self, last_sent: usize, context: &mut Context<'_>) {
        // Only a Trunkline server allows header growth.
        if let Some(local) = self.local_size_limit()
            && local.allows_header_growth
            && local.payload_max != last_sent
            && let Some(leaf) = &mut self.leaf
        {
            let info = RouteInfo {
                trunkline_max_payload: local.payload_max,
                ..leaf.client().leaf_info(context)
            };
            self.send(&info.line(), context);
        }
    }

    /// Handles an `INFO` from [`Route::send_size_limit`].
    pub(super) fn handle_size_limit(&mut self, info: &RouteInfo, context: &mut Context<'_>) {
        if let Some(limit) = SizeLimit::from_trunkline(info.trunkline_max_payload)
            && let Some(link) = context.router.links.get_mut(self.endpoint.id.slot)
            && let Some(leaf_policy) = &mut link.policy.leaf
            && let Some(edge) = &mut self.info.edge
        {
            leaf_policy.size_limit = limit;
            edge.size_limit = Some(limit);
        }
    }

    pub fn log_oversized(&self, oversized: &Oversized, context: &mut Context<'_>) {
        context.router.charge(cost::ERROR);
        let text = format!(
            "Dropped a message of {} bytes on {}: the max_payload of the other server is {}",
            oversized.size,
            quoted(&oversized.subject),
            oversized.payload_max
        );

        let reason = "they exceed the max_payload of a leaf node or a hub";
        let detail = format!(
            "It has {} bytes, and {} accepts {}",
            oversized.size, self.info.server_name, oversized.payload_max
        );
        let failure = failures::dropped("link_max_payload", reason)
            .with_count(oversized.count)
            .with_message(&oversized.subject, b"")
            .with_detail(&detail);
        self.endpoint.record_failure(failure, context);

        let key = "Dropped a message for max_payload";
        let line = self.endpoint.log_line(&text);
        context
            .log
            .add_rate_limited(context.now, Level::Error, key, line);
    }
}
