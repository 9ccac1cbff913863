//! Balances stream leaders across servers. *Control path.*
//!
//! A server that has recently come up takes over some streams from servers that lead more, except
//! streams whose leader an operator has recently chosen.
//!
//! Invariant: leadership is only transferred to the first server in the stream's placement.

use super::catalog::Catalog;
use super::context::Context;
use super::detector::FailureDetector;
use super::usage::Usage;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::cluster::messages::HostCommand;

#[derive(Debug, Default)]
pub(super) struct LeadBalancer {
    /// The time of each stream's last operator stepdown, and the local stepdowns not yet sent in a
    /// heartbeat.
    stepdowns: BTreeMap<u64, Now>,
    untold_stepdowns: Vec<u64>,
    /// Streams whose leadership was gained since the last balancing pass. They are not transferred
    /// yet, because the report of an operator's stepdown may still arrive.
    new_leads: BTreeSet<u64>,
    /// The time of the next balancing pass.
    spread_at: Option<Now>,
}

/// Leadership is only transferred to a server whose uptime is in this range.
const SPREAD_WHILE: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(120);
const SPREAD_EVERY: Duration = Duration::from_secs(1);
const SPREAD_AT_ONCE: usize = 128;

impl LeadBalancer {
    pub(super) fn handle_new_lead(&mut self, number: u64) {
        self.new_leads.insert(number);
    }

    /// Handles an operator's stepdown request for a stream that this server leads.
    pub(super) fn handle_own_stepdown(
        &mut self,
        number: u64,
        catalog: Option<&Catalog>,
        context: &mut Context,
    ) {
        self.handle_stepdown(number, catalog, context.time.now);
        self.untold_stepdowns.push(number);
        context.beat_timer.send_soon();
    }

    /// Records an operator's stepdown request to a stream's leader on any server.
    pub(super) fn handle_stepdown(&mut self, number: u64, catalog: Option<&Catalog>, now: Now) {
        if catalog.is_some_and(|it| it.streams.contains_key(&number)) {
            self.stepdowns.insert(number, now);
        }
    }

    /// Takes the stepdowns to send in the next heartbeat.
    pub(super) fn take_untold_stepdowns(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.untold_stepdowns)
    }

    pub(super) fn run(
        &mut self,
        catalog: Option<&Catalog>,
        usage: &Usage,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        let now = context.time.now;
        if self.spread_at.is_none_or(|at| at <= now) {
            self.spread_at = Some(now.after(SPREAD_EVERY));
            self.stepdowns
                .retain(|_, at| now.since(*at) < SPREAD_WHILE.end);
            if let Some(catalog) = catalog {
                self.spread(catalog, usage, detector, context);
            }
            self.new_leads.clear();
        }
    }

    fn spread(
        &self,
        catalog: &Catalog,
        usage: &Usage,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        let now = context.time.now;
        let own = usage.replicated_leads();
        let fresh = detector.all().filter(|(peer, beat, up_since)| {
            let is_fresh = up_since.is_some_and(|since| SPREAD_WHILE.contains(&now.since(since)));
            let is_able =
                context.known_peers.can_lead(*peer) && !context.known_peers.is_slow(*peer, now);
            is_fresh && is_able && beat.leads + 1 < own
        });
        let Some((leads, to)) = fresh.map(|(peer, beat, _)| (beat.leads, peer)).min() else {
            return;
        };
        // Only transfer streams whose placement prefers that server. The other servers do the same.
        let suits = |number: &u64| {
            let is_chosen = self.stepdowns.contains_key(number) || self.new_leads.contains(number);
            let stream = catalog.streams.get(number).filter(|_| !is_chosen);
            stream.is_some_and(|it| {
                it.wanted.first() == Some(&to) && it.voters.contains(&to) && it.is_settled()
            })
        };
        let chosen = usage.led().filter(|(number, _)| suits(number));
        // Transferring half of the difference makes the two counts equal.
        for (number, host) in chosen.take(((own - leads) / 2).min(SPREAD_AT_ONCE)) {
            context
                .outbox
                .send_to_host(host, HostCommand::HandOver(number, to));
        }
    }
}
