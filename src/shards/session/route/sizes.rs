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
use trunkline_base::budget::price;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::greeting::RouteInfo;
use trunkline_routing::links::SizeLimit;
use trunkline_routing::router::Oversized;

impl Route {
    /// This end's limit. `None` for a route or a gateway.
    #[inline]
    pub(super) fn own_size_limit(&self) -> Option<SizeLimit> {
        let payload_max = self.leaf.as_ref()?.user().member.rules.payload_max;
        let theirs = self.facts.edge.as_ref()?.size_limit;
        Some(SizeLimit {
            payload_max,
            has_room_to_grow: theirs.is_some_and(|theirs| theirs.has_room_to_grow),
        })
    }

    /// The remote end's limit. A nats-server leaf node does not report its limit, so this server's
    /// is assumed.
    pub(super) fn their_size_limit(&self, settings: &Settings) -> SizeLimit {
        let told = self.facts.edge.as_ref().and_then(|edge| edge.size_limit);
        told.unwrap_or_else(|| SizeLimit::strict(settings.payload_max))
    }

    /// Sends this end's limit to a Trunkline server, unless it equals `last_sent`.
    pub(super) fn send_size_limit(&mut self, told: usize, context: &mut Context<'_>) {
        let own = self.own_size_limit();
        // Only a Trunkline server allows header growth.
        let own = own.filter(|own| own.has_room_to_grow && own.payload_max != told);
        if let Some((own, leaf)) = own.zip(self.leaf.as_mut()) {
            let info = RouteInfo {
                trunkline_max_payload: own.payload_max,
                ..leaf.client().leaf_info(context)
            };
            self.send(&info.line(), context);
        }
    }

    /// Handles an `INFO` from [`Route::send_size_limit`].
    pub(super) fn handle_size_limit(&mut self, info: &RouteInfo, context: &mut Context<'_>) {
        let limit = SizeLimit::of_trunkline(info.trunkline_max_payload);
        let link = context.router.links.get_mut(self.endpoint.id.slot);
        let border = link.and_then(|link| link.terms.border.as_mut());
        if let (Some(limit), Some(border), Some(edge)) = (limit, border, &mut self.facts.edge) {
            border.size_limit = limit;
            edge.size_limit = Some(limit);
        }
    }

    pub fn log_oversized(&self, oversized: &Oversized, context: &mut Context<'_>) {
        context.router.charge(price::ERROR);
        let text = format!(
            "Dropped a message of {} bytes on {}: the max_payload of the other server is {}",
            oversized.size,
            quoted(&oversized.subject),
            oversized.payload_max
        );
        let why = "they exceed the max_payload of a leaf node or a hub";
        let detail = format!(
            "It has {} bytes, and {} accepts {}",
            oversized.size, self.facts.server_name, oversized.payload_max
        );
        let failure = failures::dropped("link_max_payload", why).times(oversized.count);
        let failure = failure
            .of_message(&oversized.subject, b"")
            .with_detail(&detail);
        self.endpoint.count(failure, context);
        let key = "Dropped a message for max_payload";
        let line = self.endpoint.line(&text);
        context
            .log
            .add_rate_limited(context.now, Level::Error, key, line);
    }
}
