//! The `Role` implementation of a link to another server: the shard's calls for input, timers,
//! reloads and closing.

use super::leaf::Leaf;
use super::listing::Listing;
use super::{LinkState, Route};
use crate::session::carry;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::role::{CloseInfo, Context, Handled, Role};
use crate::session::settings::Settings;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::links::{LinkEvent, LinkKind};
use trunkline_routing::router::{DeliveredRequest, link_directory};

impl Route {
    /// Sends a ping. Any byte from the remote server counts as a response, since a `PONG` may be
    /// queued behind many messages.
    fn ping(&mut self, context: &mut Context<'_>) -> Handled {
        let settings = context.settings.link_settings(&self.info);
        if self.pings.pings_out > settings.ping_max {
            return Err(CloseReason::StaleConnection);
        }

        self.pings.pings_out += 1;
        self.pings.next_at = context.now.after(settings.ping_interval);
        self.info_bytes = 0;
        self.send_ping(context);
        context.requests.send_queue_probes.push(self.endpoint.id);
        self.log_drops(context);
        Ok(())
    }

    fn log_drops(&mut self, context: &mut Context<'_>) {
        let link = context.router.links.get(self.endpoint.id.slot);
        let dropped = link.map_or(0, |link| link.dropped);
        let newly_dropped = dropped.saturating_sub(self.drops_logged);
        self.drops_logged = dropped;

        if newly_dropped > 0 {
            let max = self.pending_max(context);
            let text = format!(
                "Slow {}: {newly_dropped} messages dropped at a MaxPending of {max}",
                self.kind_name()
            );
            self.log(Level::Warn, &text, context);
        }
    }
}

impl Role for Route {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    /// Routes and gateways name an account in each line, and count towards no account's limits.
    fn account(&self) -> AccountId {
        self.leaf.as_ref().map_or(AccountId::GLOBAL, Leaf::account)
    }

    #[inline]
    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason> {
        self.pings.pings_out = 0;
        self.monitor.record_bytes(context.now);
        if self.has_early_bytes {
            self.ingest_early(context)?;
            if self.has_early_bytes {
                // The buffered input comes first, so none of the new bytes are consumed.
                return Ok(0);
            }
        }
        carry::ingest(self, bytes, context)
    }

    fn handle_clock_step(&mut self, context: &Context<'_>) {
        if let Some(leaf) = &mut self.leaf {
            leaf.client().handle_clock_step(context);
        }
    }

    fn deadline(&self) -> MonoTime {
        // Only the login of a leaf node can expire.
        let expires_at = self
            .leaf
            .as_ref()
            .map_or(MonoTime::NEVER, |leaf| leaf.login_expiry().0);
        if self.state == LinkState::Waiting {
            return expires_at;
        }
        let check_at = self.pings.next_at.min(self.monitor.check_at);
        check_at.min(self.work_at).min(expires_at)
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        self.take_failure()?;
        if let Some((expires_at, reason)) = self.leaf.as_ref().map(Leaf::login_expiry)
            && expires_at <= context.now
        {
            return Err(reason);
        }

        self.open_if_prepared(context)?;
        if self.state == LinkState::Waiting {
            return Ok(());
        }

        if self.has_early_bytes {
            self.ingest_early(context)?;
        }
        self.run_pending_work(context);
        if self.has_early_bytes {
            self.schedule_work(context);
        }

        if self.monitor.poll_probe(context.now) {
            context.requests.send_queue_probes.push(self.endpoint.id);
        }
        if let Some(is_down) = self.monitor.poll_down_change(context.now) {
            context.router.set_link_down(self.endpoint.id.slot, is_down);
        }

        if self.pings.next_at <= context.now {
            self.ping(context)?;
        }
        Ok(())
    }

    fn write_deadline(&self, settings: &Settings) -> Option<Duration> {
        Some(settings.link_settings(&self.info).write_deadline)
    }

    fn reload(&mut self, old_settings: &Settings, context: &mut Context<'_>) -> Handled {
        let settings = context.settings.link_settings(&self.info);
        self.remote_interest.max_bytes = settings.interest_max;
        let next_ping_at = context.now.after(settings.ping_interval);
        self.pings.next_at = self.pings.next_at.min(next_ping_at);

        if self.kind.is_leaf() {
            return self.reload_leaf(old_settings, context);
        }

        if let Some(link) = context.router.links.get_mut(self.endpoint.id.slot) {
            link.policy = settings.policy.clone();
        }
        link_directory::publish_link(context.router, self.endpoint.id.slot);

        if old_settings.options.is_replicated() != context.settings.options.is_replicated() {
            self.reapply_api_subscriptions(context);
        }

        if self.kind != LinkKind::Route {
            // When leaf nodes are first configured, the relay needs the interest of other clusters.
            if self.remote_interest.has_pending_work(context.router) {
                self.schedule_work(context);
            }
            return Ok(());
        }

        if settings.import() != old_settings.routes.import() {
            let listing = Listing::for_import_change(old_settings.routes.policy.clone());
            self.restart_listing(listing, context);
        }
        if settings.policy.export_rules() != old_settings.routes.policy.export_rules() {
            self.remote_interest.schedule_export_check();
            self.schedule_work(context);
        }
        Ok(())
    }

    fn enforce_limits(&mut self, context: &mut Context<'_>) -> Result<bool, CloseReason> {
        let leaf = self.leaf.as_mut();
        leaf.map_or(Ok(true), |leaf| leaf.client().enforce_limits(context))
    }

    fn send_info(&self, _: &ServerInfo, context: &mut Context<'_>) -> bool {
        self.send_leaf_info_update(context)
    }

    fn record_delivered_request(&mut self, request: &DeliveredRequest, context: &mut Context<'_>) {
        if let Some(leaf) = &mut self.leaf {
            leaf.client().record_delivered_request(request, context);
        }
    }

    fn end(&mut self, close_info: CloseInfo<'_>, context: &mut Context<'_>) -> bool {
        let reason = close_info.reason;
        if let Some(error_reply) = reason.error_reply() {
            let mut line = Vec::new();
            error_reply.write(&mut line);
            self.send(&line, context);
        }
        self.log_drops(context);
        if reason == CloseReason::DuplicateLeafnode && !self.info.is_dialled {
            self.send(format!("-ERR '{reason}'\r\n").as_bytes(), context);
        }

        link_directory::close_link(context.router, self.endpoint.id.slot);
        self.end_leaf(close_info, context);

        let remote = &self.info.server_name;
        let text = match self.kind {
            LinkKind::Route => format!("Router connection closed: {reason} - Remote: {remote}"),
            _ => format!(
                "{} connection closed: {reason} - Remote: {remote:?}",
                self.kind_name()
            ),
        };
        self.log(Level::Info, &text, context);
        let was_silent = reason.is_unresponsive();
        self.report(LinkEvent::Ended { was_silent }, context);
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        // The interest of a link that is still moving is frozen, and cannot be removed yet.
        self.state != LinkState::Arriving && self.remote_interest.end_some(context.router)
    }
}
