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
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::cluster::messages::HostCommand;

#[derive(Debug, Default)]
pub(super) struct LeaderBalancer {
    /// The time of each stream's last operator stepdown, and the local stepdowns not yet sent in a
    /// heartbeat.
    stepdowns: BTreeMap<u64, MonoTime>,
    unsent_stepdowns: Vec<u64>,
    /// Streams whose leadership was gained since the last balancing pass. They are not transferred
    /// yet, because the report of an operator's stepdown may still arrive.
    newly_led: BTreeSet<u64>,
    /// The time of the next balancing pass.
    next_balance_at: Option<MonoTime>,
}

/// Leadership is only transferred to a server whose uptime is in this range.
const BALANCE_UPTIME_WINDOW: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(120);
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);
const TRANSFERS_PER_PASS_MAX: usize = 128;

impl LeaderBalancer {
    pub(super) fn handle_became_leader(&mut self, number: u64) {
        self.newly_led.insert(number);
    }

    /// Handles an operator's stepdown request for a stream that this server leads.
    pub(super) fn handle_local_stepdown(
        &mut self,
        number: u64,
        catalog: Option<&Catalog>,
        context: &mut Context,
    ) {
        self.handle_stepdown(number, catalog, context.time.now);
        self.unsent_stepdowns.push(number);
        context.heartbeat_timer.send_soon();
    }

    /// Records an operator's stepdown request to a stream's leader on any server.
    pub(super) fn handle_stepdown(
        &mut self,
        number: u64,
        catalog: Option<&Catalog>,
        now: MonoTime,
    ) {
        if catalog.is_some_and(|catalog| catalog.streams.contains_key(&number)) {
            self.stepdowns.insert(number, now);
        }
    }

    /// Takes the stepdowns to send in the next heartbeat.
    pub(super) fn take_unsent_stepdowns(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unsent_stepdowns)
    }

    pub(super) fn run(
        &mut self,
        catalog: Option<&Catalog>,
        usage: &Usage,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        let now = context.time.now;
        if self.next_balance_at.is_none_or(|at| at <= now) {
            self.next_balance_at = Some(now.after(BALANCE_INTERVAL));
            self.stepdowns
                .retain(|_, at| now.since(*at) < BALANCE_UPTIME_WINDOW.end);
            if let Some(catalog) = catalog {
                self.balance(catalog, usage, detector, context);
            }
            self.newly_led.clear();
        }
    }

    fn balance(
        &self,
        catalog: &Catalog,
        usage: &Usage,
        detector: &FailureDetector,
        context: &mut Context,
    ) {
        let now = context.time.now;
        let local_leader_count = usage.replicated_leader_count();
        let candidates = detector.all().filter(|(peer, heartbeat, up_since)| {
            let is_recently_up =
                up_since.is_some_and(|since| BALANCE_UPTIME_WINDOW.contains(&now.since(since)));
            let can_lead =
                context.known_peers.can_lead(*peer) && !context.known_peers.is_slow(*peer, now);
            is_recently_up && can_lead && heartbeat.leads + 1 < local_leader_count
        });
        let Some((target_leader_count, target)) = candidates
            .map(|(peer, heartbeat, _)| (heartbeat.leads, peer))
            .min()
        else {
            return;
        };

        // Only transfer streams whose placement prefers that server. The other servers do the same.
        let transferable = usage.led_streams().filter(|(number, _)| {
            let is_pinned = self.stepdowns.contains_key(number) || self.newly_led.contains(number);
            !is_pinned
                && catalog.streams.get(number).is_some_and(|stream| {
                    stream.wanted.first() == Some(&target)
                        && stream.voters.contains(&target)
                        && stream.is_settled()
                })
        });

        // Transferring half of the difference makes the two counts equal.
        let count = (local_leader_count - target_leader_count) / 2;
        for (number, host) in transferable.take(count.min(TRANSFERS_PER_PASS_MAX)) {
            let command = HostCommand::TransferLeadership(number, target);
            context.outbox.send_to_host(host, command);
        }
    }
}
