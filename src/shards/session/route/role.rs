//! The `Role` implementation of a link to another server: the shard's calls for input, timers,
//! reloads and closing.

use super::leaf::Leaf;
use super::listing::Listing;
use super::{Route, Stage};
use crate::session::carry;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::role::{Context, Ending, Handled, Role};
use crate::session::settings::Settings;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::links::LinkEvent;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::{Asked, link_directory};

impl Route {
    /// Sends a ping. Any byte from the remote server counts as a response, since a `PONG` may be
    /// queued behind many messages.
    fn ping(&mut self, context: &mut Context<'_>) -> Handled {
        let settings = context.settings.links(&self.facts);
        if self.pings.unheard > settings.ping_max {
            return Err(CloseReason::StaleConnection);
        }
        self.pings.unheard += 1;
        self.pings.next_at = context.now.after(settings.ping_interval);
        self.info_bytes = 0;
        self.send_ping(context);
        context.requests.measurements.push(self.endpoint.id);
        self.log_drops(context);
        Ok(())
    }

    fn log_drops(&mut self, context: &mut Context<'_>) {
        let link = context.router.links.get(self.endpoint.id.slot);
        let dropped = link.map_or(0, |link| link.dropped);
        let new = dropped.saturating_sub(std::mem::replace(&mut self.drops_logged, dropped));
        if new > 0 {
            let max = context.settings.links(&self.facts).terms.pending_max;
            let text = format!(
                "Slow {}: {new} messages dropped at a MaxPending of {max}",
                self.noun()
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
        self.pings.unheard = 0;
        self.watch.note_bytes(context.now);
        if self.has_early_bytes {
            self.ingest_early(context)?;
            if self.has_early_bytes {
                // The buffered input comes first, so none of the new bytes are consumed.
                return Ok(0);
            }
        }
        carry::ingest(self, bytes, context)
    }

    fn follow_clock(&mut self, context: &Context<'_>) {
        if let Some(leaf) = &mut self.leaf {
            leaf.client().follow_clock(context);
        }
    }

    fn deadline(&self) -> Now {
        // Only the login of a leaf node can expire.
        let ends_at = self.leaf.as_ref().map_or(Now::NEVER, |leaf| leaf.ends().0);
        if self.stage == Stage::Waiting {
            return ends_at;
        }
        let looks_at = self.pings.next_at.min(self.watch.look_at);
        looks_at.min(self.works_at).min(ends_at)
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        self.check()?;
        if let Some((_, reason)) = self
            .leaf
            .as_ref()
            .map(Leaf::ends)
            .filter(|(at, _)| *at <= context.now)
        {
            return Err(reason);
        }
        self.open_if_prepared(context)?;
        if self.stage == Stage::Waiting {
            return Ok(());
        }
        if self.has_early_bytes {
            self.ingest_early(context)?;
        }
        self.work(context);
        if self.has_early_bytes {
            self.work_soon(context);
        }
        if self.watch.expire(context.now) {
            context.requests.measurements.push(self.endpoint.id);
        }
        if let Some(is_down) = self.watch.take_verdict(context.now) {
            context.router.set_link_down(self.endpoint.id.slot, is_down);
        }
        if self.pings.next_at <= context.now {
            self.ping(context)
        } else {
            Ok(())
        }
    }

    fn write_deadline(&self, settings: &Settings) -> Option<Duration> {
        Some(settings.links(&self.facts).write_deadline)
    }

    fn reload(&mut self, before: &Settings, context: &mut Context<'_>) -> Handled {
        let settings = context.settings.links(&self.facts);
        self.remote_interest.bytes_max = settings.interest_max;
        self.pings.next_at = self
            .pings
            .next_at
            .min(context.now.after(settings.ping_interval));
        if self.kind.is_leaf() {
            return self.reload_leaf(before, context);
        }
        if let Some(link) = context.router.links.get_mut(self.endpoint.id.slot) {
            link.terms = settings.terms.clone();
        }
        link_directory::share_link(context.router, self.endpoint.id.slot);
        if before.options.is_replicated() != context.settings.options.is_replicated() {
            self.reapply_api_subscriptions(context);
        }
        if self.kind != LinkKind::Route {
            // When leaf nodes are first configured, the relay needs the interest of other clusters.
            if self.remote_interest.has_to_apply(context.router) {
                self.work_soon(context);
            }
            return Ok(());
        }
        if settings.import() != before.routes.import() {
            self.list_again(Listing::of_imports(before.routes.terms.clone()), context);
        }
        if settings.terms.export() != before.routes.terms.export() {
            self.remote_interest.check_again();
            self.work_soon(context);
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

    fn note_request(&mut self, asked: &Asked, context: &mut Context<'_>) {
        if let Some(leaf) = &mut self.leaf {
            leaf.client().note_request(asked, context);
        }
    }

    fn end(&mut self, ending: Ending<'_>, context: &mut Context<'_>) -> bool {
        let reason = ending.reason;
        if let Some(error_reply) = reason.error_reply() {
            let mut line = Vec::new();
            error_reply.write(&mut line);
            self.send(&line, context);
        }
        self.log_drops(context);
        if reason == CloseReason::DuplicateLeafnode && !self.facts.is_dialled {
            self.send(format!("-ERR '{reason}'\r\n").as_bytes(), context);
        }
        link_directory::close_link(context.router, self.endpoint.id.slot);
        self.end_leaf(ending, context);
        let remote = &self.facts.server_name;
        let text = match self.kind {
            LinkKind::Route => format!("Router connection closed: {reason} - Remote: {remote}"),
            _ => format!(
                "{} connection closed: {reason} - Remote: {remote:?}",
                self.noun()
            ),
        };
        self.log(Level::Info, &text, context);
        let was_silent = reason.is_silence();
        self.report(LinkEvent::Ended { was_silent }, context);
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        // The interest of a link that is still moving is frozen, and cannot be removed yet.
        self.stage != Stage::Arriving && self.remote_interest.end_some(context.router)
    }
}
