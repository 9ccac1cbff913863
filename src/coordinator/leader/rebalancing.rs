//! Executes plans that balance the servers, automatically or on request. *Control path.*
//!
//! A *run* executes one plan after another, until a new plan has no steps.
//!
//! Invariants
//! - A step is an ordinary move or leadership transfer, so a replica is removed only once its
//!   successor is a voter.
//! - Whatever was moved to a server stays there for [`MOVE_COOLDOWN`], so every run terminates.
//! - No step starts while a server is down.
//! - A stuck move delays the others only for a limited time, and its target server gets no more
//!   moves.

use super::rebalance_plan::{
    MoveKind, Plan, STEPS_MAX, ServerLoad, Step, UNEVEN_PERCENT, is_movable,
};
use super::round::RoundContext;
use crate::catalog::CatalogChangeSet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::json::is_default;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::Assignment;

#[derive(Debug, Default)]
pub(crate) struct Rebalancing {
    run: Option<Run>,
    /// Nothing is due before this time.
    next_check_at: Option<MonoTime>,
    /// Whether the last check found the servers unbalanced.
    was_uneven: bool,
    /// When a stream's replica or leadership was moved to a server.
    recent_moves: BTreeMap<(u64, MoveKind, Peer), MonoTime>,
    /// Leadership transfers that the coordinator has yet to send to the streams' leaders.
    pub(crate) leader_transfers: Vec<Step>,
}

#[derive(Debug, Default)]
struct Run {
    is_requested: bool,
    steps: VecDeque<Step>,
    /// The streams whose replicas are moving, each with the time until which the run waits for it.
    moving: BTreeMap<u64, MonoTime>,
    /// The start time and size of the last replica move.
    last_move: Option<(MonoTime, u64)>,
    /// Whether the stream leaders have had time to report the results of the last steps.
    has_settled: bool,
    replicas_moved: usize,
    leaders_moved: usize,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RebalanceRequest {
    /// `true` starts a run, and `false` stops one.
    run: Option<bool>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct RebalanceResponse {
    /// No run is active, nothing is pending or unknown, and no move would help.
    done: bool,
    running: bool,
    /// Number of streams whose replicas are being moved.
    moving: usize,
    /// The first few streams that are moving or whose size is unknown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waiting_for: Vec<StreamJson>,
    /// Why rebalancing is paused, if it is.
    #[serde(skip_serializing_if = "String::is_empty")]
    paused: String,
    servers: Vec<ServerJson>,
    /// The servers whose bytes remain far from the mean even after all of `moves`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    uneven: Vec<String>,
    moves: Vec<StepJson>,
    /// More moves may follow those in `moves`.
    #[serde(skip_serializing_if = "is_default")]
    more: bool,
}

#[derive(Debug, Serialize)]
struct ServerJson {
    name: String,
    cluster: String,
    #[serde(flatten)]
    now: LoadJson,
    planned: LoadJson,
}

#[derive(Debug, Serialize)]
struct LoadJson {
    memory: u64,
    storage: u64,
    leaders: u64,
}

#[derive(Debug, Serialize)]
struct StreamJson {
    account: String,
    stream: String,
}

#[derive(Debug, Serialize)]
struct StepJson {
    #[serde(flatten)]
    stream: StreamJson,
    kind: MoveKind,
    from: String,
    to: String,
    bytes: u64,
}

impl LoadJson {
    fn new(load: ServerLoad) -> LoadJson {
        let [memory, storage] = load.bytes;
        LoadJson {
            memory,
            storage,
            leaders: load.leaders,
        }
    }
}

impl StreamJson {
    fn new(stream: &Assignment) -> StreamJson {
        StreamJson {
            account: stream.account.clone(),
            stream: stream.name().to_owned(),
        }
    }
}

/// A run starts automatically when a server is more than `UNEVEN_PERCENT` from the mean, and
/// continues until all servers are within this percentage of the mean.
const TARGET_PERCENT: u64 = 5;
const CONCURRENT_MOVES_MAX: usize = 4;
const LISTED_STREAMS_MAX: usize = 16;
/// A run waits for a move for this many peer timeouts, plus the time to copy it at
/// `MIN_BYTES_PER_SECOND`.
const MOVE_PEER_TIMEOUTS: u32 = 15;
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;
const MOVE_COOLDOWN: Duration = Duration::from_secs(3600);
/// Number of leadership transfers per batch. `TRANSFER_BATCH_DELAY` is the delay between batches,
/// and `REPLAN_DELAY` is the delay before a run's next plan.
const TRANSFER_BATCH_SIZE: usize = 8;
const TRANSFER_BATCH_DELAY: Duration = Duration::from_millis(200);
const REPLAN_DELAY: Duration = Duration::from_secs(1);

impl Rebalancing {
    /// Adds the steps that are due to a round (the meta leader's next batch of changes) that is
    /// otherwise empty.
    pub(super) fn add_due_steps(
        &mut self,
        round: &mut RoundContext<'_>,
        changes: &mut CatalogChangeSet,
    ) {
        let setup = &round.context.setup;
        let now = round.context.time.now;
        let after_interval = now.after(setup.peer_timeout * 5 / 2);
        if !setup.auto_rebalance && self.run.as_ref().is_none_or(|run| !run.is_requested) {
            return self.end_run("is switched off", round);
        }

        // A new meta leader has not yet received usage reports for all streams.
        if *self.next_check_at.get_or_insert(after_interval) > now {
            return;
        }

        if reason_to_pause(round).is_some() {
            self.was_uneven = false;
            self.next_check_at = Some(after_interval);
        } else if self.run.is_some() {
            self.advance_run(round, changes);
        } else {
            self.recent_moves
                .retain(|_, at| now.since(*at) < MOVE_COOLDOWN);
            let is_uneven = !self.plan(round, UNEVEN_PERCENT).steps.is_empty();
            // Start a run only after two consecutive checks have found the servers uneven.
            let was_uneven = std::mem::replace(&mut self.was_uneven, is_uneven);
            if was_uneven && is_uneven {
                self.start_run(false, round);
            } else {
                self.next_check_at = Some(after_interval);
            }
        }
    }

    pub(super) fn handle_request(
        &mut self,
        request: &RebalanceRequest,
        round: &mut RoundContext<'_>,
    ) -> RebalanceResponse {
        match (request.run, &self.run) {
            (Some(true), None) => {
                self.recent_moves.clear();
                self.start_run(true, round);
            }
            (Some(false), Some(_)) => self.end_run("is stopped", round),
            _ => {}
        }

        // Without a run, the response shows what a requested run would do.
        let plan = match self.run {
            Some(_) => self.plan(round, TARGET_PERCENT),
            None => Plan::new(&round.placer(), TARGET_PERCENT, &|_, _, _| false),
        };

        let peers = &round.context.known_peers;
        let servers = plan.servers.iter().map(|server| ServerJson {
            name: peers.name(server.peer),
            cluster: peers.cluster_of(&[server.peer]).to_owned(),
            now: LoadJson::new(server.now),
            planned: LoadJson::new(server.planned),
        });
        let moves = plan.steps.iter().map(|step| StepJson {
            stream: StreamJson::new(&round.catalog.streams[&step.number]),
            kind: step.move_kind,
            from: peers.name(step.from),
            to: peers.name(step.to),
            bytes: step.bytes,
        });
        let waiting_for: Vec<_> = round
            .catalog
            .existing_streams()
            .filter(|stream| !stream.is_settled() || round.view.usage.get(stream.number).is_none())
            .take(LISTED_STREAMS_MAX)
            .map(|stream| StreamJson::new(stream))
            .collect();

        let paused = reason_to_pause(round);
        let is_idle = self.run.is_none() && paused.is_none() && waiting_for.is_empty();
        RebalanceResponse {
            done: is_idle && plan.steps.is_empty(),
            running: self.run.is_some(),
            moving: unsettled(round).count(),
            waiting_for,
            paused: paused.unwrap_or_default(),
            servers: servers.collect(),
            uneven: plan.uneven.iter().map(|peer| peers.name(*peer)).collect(),
            moves: moves.collect(),
            more: plan.steps.len() == STEPS_MAX,
        }
    }

    fn plan(&self, round: &RoundContext<'_>, percent: u64) -> Plan {
        let is_recent = |number, kind, peer| self.recent_moves.contains_key(&(number, kind, peer));
        Plan::new(&round.placer(), percent, &is_recent)
    }

    fn start_run(&mut self, is_requested: bool, round: &mut RoundContext<'_>) {
        self.run = Some(Run {
            is_requested,
            ..Run::default()
        });
        self.was_uneven = false;
        self.next_check_at = Some(round.context.time.now);
        let text = "Rebalancing started";
        round.context.outbox.log(Level::Info, text.to_owned());
    }

    fn end_run(&mut self, outcome: &str, round: &mut RoundContext<'_>) {
        self.next_check_at = None;
        if let Some(run) = self.run.take() {
            let text = format!(
                "Rebalancing {outcome}. Replicas moved: {}, leaders moved: {}",
                run.replicas_moved, run.leaders_moved
            );
            round.context.outbox.log(Level::Info, text);
        }
    }

    fn advance_run(&mut self, round: &mut RoundContext<'_>, changes: &mut CatalogChangeSet) {
        let run = self.run.as_mut().expect("a run is active");
        let now = round.context.time.now;
        let catalog = &*round.catalog;
        run.moving.retain(|number, _| {
            catalog
                .existing_stream(*number)
                .is_some_and(|stream| !stream.is_settled())
        });

        // Drop the steps of stuck streams, and those to the servers on which they are stuck.
        let stuck: Vec<_> = run
            .moving
            .iter()
            .filter(|(_, deadline)| **deadline <= now)
            .map(|(number, _)| &catalog.streams[number])
            .collect();
        run.steps.retain(|step| {
            let is_blocked = stuck.iter().any(|stream| {
                stream.number == step.number
                    || stream.wanted.contains(&step.to) && !stream.voters.contains(&step.to)
            });
            if is_blocked {
                self.recent_moves
                    .insert((step.number, step.move_kind, step.to), now);
            }
            !is_blocked
        });

        let active_moves = run.moving.len() - stuck.len();
        if run.steps.is_empty() {
            if active_moves == 0 {
                self.plan_next(round);
            }
            return;
        }

        // A step waits for any earlier step of the same stream.
        while active_moves < CONCURRENT_MOVES_MAX
            && self.leader_transfers.len() < TRANSFER_BATCH_SIZE
            && let Some(index) = run
                .steps
                .iter()
                .position(|step| !run.moving.contains_key(&step.number))
        {
            // A configuration reload may change the rate during a run.
            let rate = round.context.setup.rebalance_rate.max(1);
            if run.steps[index].move_kind == MoveKind::Replica
                && let Some((started_at, bytes)) = run.last_move
                && now.since(started_at) < Duration::from_millis(bytes * 1000 / rate)
            {
                return;
            }

            let step = run
                .steps
                .remove(index)
                .expect("the index comes from `position`");
            self.recent_moves
                .insert((step.number, step.move_kind, step.to), now);
            let Some(stream) = catalog
                .streams
                .get(&step.number)
                .filter(|stream| is_movable(stream))
            else {
                continue;
            };

            if step.move_kind == MoveKind::Leader {
                self.leader_transfers.push(step);
                self.next_check_at = Some(now.after(TRANSFER_BATCH_DELAY));
                run.leaders_moved += 1;
            } else if let Some(new) = round.placer().move_replica(stream, step.from, step.to) {
                changes.put(new);
                run.moving
                    .insert(step.number, move_deadline_for(step.number, round));
                run.last_move = Some((now, step.bytes));
                run.replicas_moved += 1;
                // The server loads include a move only once it is committed.
                return;
            }
        }
    }

    fn plan_next(&mut self, round: &mut RoundContext<'_>) {
        let run = self.run.as_mut().expect("a run is active");
        if !run.has_settled {
            run.has_settled = true;
            self.next_check_at = Some(round.context.time.now.after(REPLAN_DELAY));
            return;
        }

        // Leaders are moved only once no replica is left to move.
        let mut steps = self.plan(round, TARGET_PERCENT).steps;
        if steps.iter().any(|step| step.move_kind == MoveKind::Replica) {
            steps.retain(|step| step.move_kind == MoveKind::Replica);
        }
        if steps.is_empty() {
            let outcome = match unsettled(round).next() {
                Some(stream) => format!(
                    "ended while stream {:?} of account {:?} is still moving",
                    stream.name(),
                    stream.account
                ),
                None => "found no further useful move".to_owned(),
            };
            return self.end_run(&outcome, round);
        }

        let run = self.run.as_mut().expect("a run is active");
        run.steps = steps.into();
        run.has_settled = false;
        for stream in unsettled(round) {
            let deadline = move_deadline_for(stream.number, round);
            run.moving.entry(stream.number).or_insert(deadline);
        }
    }
}

/// The time after which a move that starts now is considered stuck.
fn move_deadline_for(number: u64, round: &RoundContext<'_>) -> MonoTime {
    let bytes = round
        .view
        .usage
        .get(number)
        .map_or(0, |(usage, _)| usage.bytes);
    let copy_time = Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
    let timeout = round.context.setup.peer_timeout * MOVE_PEER_TIMEOUTS + copy_time;
    round.context.time.now.after(timeout)
}

fn unsettled<'a>(round: &'a RoundContext<'_>) -> impl Iterator<Item = &'a Arc<Assignment>> {
    round
        .catalog
        .existing_streams()
        .filter(|stream| !stream.is_settled())
}

fn reason_to_pause(round: &RoundContext<'_>) -> Option<String> {
    let mut servers = round.catalog.servers.iter();
    let (_, down) = servers.find(|(peer, record)| {
        record.dismissed.is_none() && !round.context.known_peers.is_up(**peer)
    })?;
    Some(format!("server {:?} is down", down.name))
}
