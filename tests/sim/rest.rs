//! The end of a round: the run comes to rest, and then every message must be where it belongs.

use super::chance::chance;
use super::client::Client;
use super::driver::{Connection, Core};
use super::geography::ACCOUNTS;
use super::moves::Moving;
use super::oracle::{Fate, Totals};
use super::promise::{Checked, Promise, broken};
use super::sockets::Wire;
use super::work::Work;
use super::world::World;
use std::time::Duration;

/// If no byte moves between clients and kernel for so many steps, none will.
const IDLE_STEPS_MAX: u64 = 50_000;
const STEPS_MAX: u64 = 20_000_000;

impl World {
    /// Runs until nothing moves, and checks the round.
    pub(crate) fn come_to_rest(&mut self) -> Checked {
        for client in &mut self.clients {
            client.blocked_until = 0;
        }
        // A last `PING` of each client confirms everything that it has sent.
        for index in 0..self.clients.len() {
            if self.clients[index].fate == Fate::Here {
                let mut says = Vec::new();
                self.clients[index].ping(&mut says);
                self.wires[index].to_server.extend(says);
            }
        }
        let started = self.steps;
        while !(self.steps.is_multiple_of(32) && self.is_at_rest()) {
            self.tick();
            if chance(&mut self.rngs.schedule, 60) {
                self.run_some_core()?;
            } else {
                self.some_client_reads()?;
            }
            let idle = self.steps - started.max(self.moved_at);
            if idle > IDLE_STEPS_MAX || self.steps - started > STEPS_MAX {
                let steps = self.steps - started;
                let text = format!(
                    "still busy after {steps} steps, without a byte for {idle}{}",
                    self.describe()
                );
                return broken(Promise::ComesToRest, text);
            }
        }
        self.judge_round()
    }

    /// What each shard and connection is busy with.
    fn describe(&self) -> String {
        let mut text = String::new();
        for (index, core) in self.cores.iter().enumerate() {
            let shard = &core.shard;
            text += &format!(
                "\nshard {index} before {:?}: arrivals {}, open parcels {}, dirty {}, congested {}, may send {}, chores {}",
                core.next_step(),
                shard.has_arrivals(),
                shard.has_open_parcels(),
                shard.has_dirty(),
                shard.is_congested(),
                shard.may_send(),
                shard.has_jobs()
            );
            for connection in &core.connections {
                let wire = &self.wires[connection.client];
                text += &format!(
                    "\n  client {}: reaped {}, in flight {}, pending {}, reads {}, {:?}, closing {:?}, on the wire {} in, {} out",
                    connection.client,
                    connection.reaped.len(),
                    connection.in_flight.is_some(),
                    shard.pending(connection.id),
                    connection.is_reading,
                    connection.moving,
                    connection.closing_since,
                    wire.to_server.len(),
                    wire.to_client.len()
                );
            }
        }
        text
    }

    fn is_at_rest(&self) -> bool {
        let is_quiet = |core: &Core| {
            let shard = &core.shard;
            let is_open = |connection: &Connection| {
                !connection.reaped.is_empty()
                    || connection.in_flight.is_some()
                    || connection.closing_since.is_some()
                    || !connection.is_reading
                    || connection.moving != Moving::No
                    || (self.clients[connection.client].fate != Fate::Here && !connection.saw_end)
            };
            core.arrivals.is_empty()
                && core.mailbox.is_empty()
                && !shard.has_arrivals()
                && !shard.has_open_parcels()
                && !shard.has_dirty()
                && !shard.is_congested()
                && !shard.has_jobs()
                && !core.connections.iter().any(is_open)
        };
        // A client whose connection was closed must have noticed. The oracle does not expect
        // anything to reach it then.
        let is_drained = |(wire, client): (&Wire, &Client)| {
            let is_empty = wire.to_server.is_empty() && wire.to_client.is_empty();
            client.fate != Fate::Here || (is_empty && !wire.closed_by_server)
        };
        self.reloads.are_over()
            && self.cores.iter().all(is_quiet)
            && self.wires.iter().zip(&self.clients).all(is_drained)
    }

    fn judge_round(&mut self) -> Checked {
        for (client, put_in) in self.ended.drain(..) {
            self.totals.lost_with_connections += put_in - self.clients[client].received;
        }
        let mut totals = Totals {
            // These include the connections that have been released.
            into_outboxes: self.totals.into_outboxes,
            lost_with_connections: self.totals.lost_with_connections,
            ..Totals::default()
        };
        let mut pauses = 0;
        for core in &self.cores {
            let snapshot = core.shard.snapshot();
            let routed = snapshot.routed;
            totals.published += routed.published.messages;
            totals.delivered += routed.delivered.messages;
            totals.dropped_no_interest += routed.dropped_no_interest;
            totals.dropped_interest_gone += routed.dropped_interest_gone;
            totals.dropped_group_gone += routed.dropped_group_gone;
            totals.handed_on += routed.rerouted;
            if snapshot.traces_waiting > 0 {
                let text = format!("all has come to rest, traces wait: {snapshot:?}");
                return broken(Promise::ComesToRest, text);
            }
            let tally = snapshot.counters;
            totals.closed_by_server +=
                tally.slow_consumers_pending + tally.slow_consumers_deadline + tally.stale;
            pauses += tally.pauses;
            for connection in &core.connections {
                let traffic = core.shard.outboxes().traffic(connection.id.slot);
                totals.into_outboxes += traffic.messages;
            }
        }
        self.work = Work {
            steps: self.steps,
            messages: totals.published,
            deliveries: totals.delivered,
            handed_on: totals.handed_on,
            group_gone: totals.dropped_group_gone,
            slow_consumers: totals.closed_by_server,
            pauses,
            crossed_streams: self.oracle.crossed.streams,
            crossed_requests: self.oracle.crossed.requests,
            crossed_responses: self.oracle.crossed.responses,
            ..self.work
        };
        let cut = self.wires.iter().filter(|wire| wire.closed_by_server);
        let cut = cut.count() as u64;
        if cut > totals.closed_by_server || (cut > 0 && !self.knobs.is_slow) {
            let text = format!(
                "the server has closed {cut} connections, {} of them for a reason",
                totals.closed_by_server
            );
            return broken(Promise::Protocol, text);
        }
        self.oracle.end_round(totals)
    }

    pub(crate) fn check_nothing_leaks(&mut self) -> Checked {
        let much_later = self.now.after(Duration::from_secs(3600));
        let shards = self.cores.len();
        for (index, core) in self.cores.iter_mut().enumerate() {
            core.shard.set_now(much_later);
            core.shard.set_budget(u32::MAX);
            core.shard.run_timers();
            let snapshot = core.shard.snapshot();
            // A shard keeps the patterns under which other shards await responses.
            let patterns_max = if self.knobs.has_accounts {
                ACCOUNTS * (shards - 1)
            } else {
                0
            };
            let left = (
                snapshot.connections,
                snapshot.subscriptions,
                snapshot.responses_awaited,
            );
            if left != (0, 0, 0) || snapshot.patterns > patterns_max {
                let text = format!("all clients have left, shard {index} keeps {snapshot:?}");
                return broken(Promise::NothingLeaks, text);
            }
        }
        Ok(())
    }
}
