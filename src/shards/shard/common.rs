//! The state that a shard's connections and its storage both use: above all, the router. *Hot
//! path.*
//!
//! `Connections` and `Storage` do not refer to each other. They exchange messages through the
//! router, and leave requests here, which the shard handles after the call (`settling`).

use super::Effect;
use super::members::{Member, Members};
use super::scheduling::Scheduler;
use super::slots::{Owner, Slots};
use crate::session::role::{Context, Requests};
use crate::session::settings::{AffectedSessions, Settings};
use crate::session::status::ServerStatus;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::log::Log;
use trunkline_routing::auth::{Check, LookupPurpose};
use trunkline_routing::lanes::{ForwardedMessages, TraceReport, TraceTicket};
use trunkline_routing::router::{Router, standby};
use trunkline_routing::services::Services;
use trunkline_routing::tracing::Traces;

/// Number of slots visited in one slice of a job.
pub(super) const SLOTS_PER_SLICE: u32 = 64;

#[derive(Debug)]
pub(super) struct Common {
    pub(super) router: Router,
    pub(super) services: Services,
    pub(super) traces: Traces,
    pub(super) settings: Arc<Settings>,
    pub(super) status: ServerStatus,
    pub(super) log: Log,
    pub(super) now: MonoTime,
    pub(super) requests: Requests,
    /// Pending effects for the driver.
    pub(super) effects: Vec<Effect>,
    pub(super) slots: Slots,
    pub(super) members: Members,
    pub(super) scheduler: Scheduler,
}

impl Common {
    pub(super) fn new(
        settings: Arc<Settings>,
        mut router: Router,
        mut services: Services,
    ) -> Common {
        let options = &settings.options;
        super::routes::relay_if_needed(&settings, &mut router);
        if (options.cluster.is_some() || options.gateway.is_some()) && settings.system.is_some() {
            services.join_cluster(&settings.info.server_name);
        }

        Common {
            traces: Traces::new(router.lanes.shard()),
            router,
            services,
            status: ServerStatus::default(),
            log: Log::new(options.debug, options.trace),
            now: MonoTime::ZERO,
            requests: Requests::default(),
            effects: Vec::new(),
            slots: Slots::default(),
            members: Members::default(),
            scheduler: Scheduler::default(),
            settings,
        }
    }

    /// The part that a session, a host or the coordinator may use while it runs.
    #[inline]
    pub(super) fn context(&mut self) -> Context<'_> {
        Context {
            router: &mut self.router,
            services: &mut self.services,
            traces: &mut self.traces,
            settings: &self.settings,
            status: &self.status,
            log: &mut self.log,
            requests: &mut self.requests,
            now: self.now,
        }
    }

    /// Allocates a slot, and opens its outbox.
    pub(super) fn open_slot(&mut self, owner: Owner) -> ConnectionId {
        standby::leave(&mut self.router);
        let id = self.slots.allocate(owner);
        self.router.outboxes.open(id.slot);
        id
    }

    /// Calls `visit` for some members of `accounts`, starting at `from`. Returns the member to
    /// continue with, if there are more. If `visit` returns `false`, its member is not done, and
    /// iteration stops there.
    pub(super) fn visit_members(
        &mut self,
        accounts: &AffectedSessions,
        from: Member,
        mut visit: impl FnMut(&mut Common, ConnectionId) -> bool,
    ) -> Option<Member> {
        let mut next = from;
        for _ in 0..SLOTS_PER_SLICE {
            self.router.charge(cost::OPERATION);
            let member = self.members.first_from(next)?;
            next.account = accounts.first_from(member.account)?;
            if next.account != member.account {
                next.slot = Slot::default();
                continue;
            }

            self.router.charge(cost::LOOKUP);
            let id = self.slots.id_of(member.slot);
            if !visit(self, id) {
                return Some(member);
            }
            next.slot = Slot(member.slot.0 + 1);
        }
        Some(next)
    }

    /// Delivers a traced message from another shard.
    #[cold]
    pub(super) fn receive_traced(
        &mut self,
        ticket: TraceTicket,
        forwarded: &ForwardedMessages<'_>,
    ) {
        let origin = forwarded.publisher.shard;
        let mut journal = self.traces.journal_for(origin, ticket, self.now);
        self.services
            .receive_traced(&mut self.router, forwarded, &mut journal);
        self.traces.queue_journal(journal, &mut self.router);
    }

    /// Handles another shard's report on a traced message.
    #[cold]
    pub(super) fn handle_trace_report(&mut self, report: TraceReport<'_>) {
        let server = &self.settings.info;
        if let Some(event) = self.traces.handle_report(report, &self.router, server) {
            self.services.publish_trace_event(&mut self.router, &event);
        }
    }

    /// Takes the pending effects, oldest first, followed by the requests for the driver.
    pub(super) fn take_effects(&mut self, out: &mut Vec<Effect>) {
        let requests = &mut self.requests;
        out.append(&mut self.effects);

        for (id, check) in requests.checks.drain(..) {
            // The session waits for the result, unless the check only refreshes a cache.
            if !is_refresh(&check) {
                out.push(Effect::PauseReading(id));
            }
            out.push(Effect::Check(id, check));
        }
        out.extend(
            requests
                .account_changes
                .drain(..)
                .map(Effect::AccountChanged),
        );
        out.extend(requests.history.drain(..).map(Effect::History));
        out.extend(requests.accounts_to_load.drain(..).map(Effect::LoadAccount));

        for (number, event) in requests.links.drain(..) {
            out.push(Effect::Link(number, event));
        }
        for (id, is_on) in requests.compressions.drain(..) {
            out.push(Effect::Compress(id, is_on));
        }
        for (id, is_on) in requests.framings.drain(..) {
            out.push(Effect::StartFraming(id, is_on));
        }
        let probes = requests.send_queue_probes.drain(..);
        out.extend(probes.map(Effect::MeasureSendQueue));
    }

    /// Whether [`Common::take_effects`] has anything to return.
    pub(super) fn has_effects(&self) -> bool {
        let requests = &self.requests;
        !self.effects.is_empty()
            || !requests.checks.is_empty()
            || !requests.account_changes.is_empty()
            || !requests.history.is_empty()
            || !requests.accounts_to_load.is_empty()
            || !requests.links.is_empty()
            || !requests.compressions.is_empty()
            || !requests.framings.is_empty()
            || !requests.send_queue_probes.is_empty()
    }
}

fn is_refresh(check: &Check) -> bool {
    matches!(check, Check::GrantLookup(inquiry) if inquiry.purpose == LookupPurpose::Refresh)
}
