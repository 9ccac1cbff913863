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
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug, Default)]
pub(crate) struct Rebalancing {
    run: Option<Run>,
    /// Nothing is due before this time.
    next_check_at: Option<MonoTime>,
    /// Whether the last check found the servers unbalanced.
    was_uneven: bool,
    /// When a stream's replica or leadership was moved to a server.
    recent_moves: BTreeMap<(u64, MoveKind, Peer), MonoTime>,
    /// Leadership transfers, as `(from, stream number, to)`, that the coordinator has yet to send
    /// to the streams' leaders.
    pub(crate) leader_transfers: Vec<(Peer, u64, Peer)>,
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
        let check_interval = setup.peer_timeout * 5 / 2;
        if !setup.auto_rebalance && self.run.as_ref().is_none_or(|it| !it.is_requested) {
            return self.end_run("is switched off", round);
        }
        // A new meta leader has not yet received usage reports for all streams.
        if *self
            .next_check_at
            .get_or_insert_with(|| now.after(check_interval))
            > now
        {
            return;
        }

        if reason_to_pause(round).is_some() {
            self.was_uneven = false;
            self.next_check_at = Some(now.after(check_interval));
        } else if self.run.is_some() {
            self.advance_run(round, changes);
        } else {
            self.recent_moves
                .retain(|_, at| now.since(*at) < MOVE_COOLDOWN);
            let is_uneven = !self.plan(round, UNEVEN_PERCENT).steps.is_empty();
            // Start a run only after two consecutive checks have found the servers uneven.
            if std::mem::replace(&mut self.was_uneven, is_uneven) && is_uneven {
                self.start_run(false, round)
            } else {
                self.next_check_at = Some(now.after(check_interval));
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
        let load_json = |it: ServerLoad| LoadJson {
            memory: it.bytes[0],
            storage: it.bytes[1],
            leaders: it.leaders,
        };
        let server = |(peer, [now, planned]): &(Peer, [ServerLoad; 2])| ServerJson {
            name: peers.name(*peer),
            cluster: peers.cluster_of(&[*peer]).to_owned(),
            now: load_json(*now),
            planned: load_json(*planned),
        };
        let stream_json = |stream: &Assignment| StreamJson {
            account: stream.account.clone(),
            stream: stream.name().to_owned(),
        };
        let step = |step: &Step| StepJson {
            stream: stream_json(&round.catalog.streams[&step.number]),
            kind: step.move_kind,
            from: peers.name(step.from),
            to: peers.name(step.to),
            bytes: step.bytes,
        };
        let usage = round.view.usage;
        let streams = round.catalog.streams.values();
        let unsettled_streams = streams.filter(|it| {
            it.phase != Phase::Deleted && (!it.is_settled() || usage.get(it.number).is_none())
        });
        let waiting_for: Vec<_> = unsettled_streams
            .take(LISTED_STREAMS_MAX)
            .map(|it| stream_json(it))
            .collect();
        let paused = reason_to_pause(round);
        let is_idle = self.run.is_none() && paused.is_none() && waiting_for.is_empty();
        RebalanceResponse {
            done: is_idle && plan.steps.is_empty(),
            running: self.run.is_some(),
            moving: unsettled(round).count(),
            waiting_for,
            paused: paused.unwrap_or_default(),
            servers: plan.servers.iter().map(server).collect(),
            uneven: plan.uneven.iter().map(|peer| peers.name(*peer)).collect(),
            moves: plan.steps.iter().map(step).collect(),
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
        (round.context.outbox).log(Level::Info, "Rebalancing started".to_owned());
    }

    fn end_run(&mut self, outcome: &str, round: &mut RoundContext<'_>) {
        self.next_check_at = None;
        if let Some(Run {
            replicas_moved,
            leaders_moved,
            ..
        }) = self.run.take()
        {
            let text = format!(
                "Rebalancing {outcome}. Replicas moved: {replicas_moved}, leaders moved: {leaders_moved}"
            );
            round.context.outbox.log(Level::Info, text);
        }
    }

    fn advance_run(&mut self, round: &mut RoundContext<'_>, changes: &mut CatalogChangeSet) {
        let run = self.run.as_mut().expect("a run is active");
        let now = round.context.time.now;
        let streams = &round.catalog.streams;
        let is_moving = |number: &u64| {
            let stream = streams.get(number).filter(|it| it.phase != Phase::Deleted);
            stream.is_some_and(|it| !it.is_settled())
        };
        run.moving.retain(|number, _| is_moving(number));
        let stuck = run
            .moving
            .iter()
            .filter(|(_, move_deadline)| **move_deadline <= now);
        let stuck = Vec::from_iter(stuck.map(|(number, _)| &streams[number]));
        run.steps.retain(|step| {
            let is_stuck_on_target =
                |it: &Assignment| it.wanted.contains(&step.to) && !it.voters.contains(&step.to);
            let is_blocked =
                (stuck.iter()).any(|it| it.number == step.number || is_stuck_on_target(it));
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
            && let Some(index) =
                (run.steps.iter()).position(|it| !run.moving.contains_key(&it.number))
        {
            // A configuration reload may change the rate during a run.
            let rate = round.context.setup.rebalance_rate.max(1);
            let is_early = |(at, bytes)| now.since(at) < Duration::from_millis(bytes * 1000 / rate);
            if run.steps[index].move_kind == MoveKind::Replica
                && run.last_move.is_some_and(is_early)
            {
                return;
            }
            let step = run
                .steps
                .remove(index)
                .expect("the index comes from `position`");
            self.recent_moves
                .insert((step.number, step.move_kind, step.to), now);
            let Some(stream) = streams.get(&step.number).filter(|it| is_movable(it)) else {
                continue;
            };
            if step.move_kind == MoveKind::Leader {
                self.leader_transfers
                    .push((step.from, step.number, step.to));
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
        if !std::mem::replace(&mut run.has_settled, true) {
            return self.next_check_at = Some(round.context.time.now.after(REPLAN_DELAY));
        }

        let mut steps = self.plan(round, TARGET_PERCENT).steps;
        if steps.iter().any(|it| it.move_kind == MoveKind::Replica) {
            steps.retain(|it| it.move_kind == MoveKind::Replica);
        }
        if steps.is_empty() {
            let outcome = match unsettled(round).next() {
                Some(it) => format!(
                    "ended while stream {:?} of account {:?} is still moving",
                    it.name(),
                    it.account
                ),
                None => "found no further useful move".to_owned(),
            };
            return self.end_run(&outcome, round);
        }
        let run = self.run.as_mut().expect("a run is active");
        run.steps = steps.into();
        run.has_settled = false;
        for stream in unsettled(round) {
            let move_deadline = || move_deadline_for(stream.number, round);
            run.moving
                .entry(stream.number)
                .or_insert_with(move_deadline);
        }
    }
}

/// The time after which a move that starts now is considered stuck.
fn move_deadline_for(number: u64, round: &RoundContext<'_>) -> MonoTime {
    let bytes = round.view.usage.get(number).map_or(0, |(it, _)| it.bytes);
    let copy_time = Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
    let context = &round.context;
    context
        .time
        .now
        .after(context.setup.peer_timeout * MOVE_PEER_TIMEOUTS + copy_time)
}

fn unsettled<'a>(round: &'a RoundContext<'_>) -> impl Iterator<Item = &'a Arc<Assignment>> {
    let all = round.catalog.streams.values();
    all.filter(|it| it.phase != Phase::Deleted && !it.is_settled())
}

fn reason_to_pause(round: &RoundContext<'_>) -> Option<String> {
    let mut servers = round.catalog.servers.iter();
    let (_, down) = servers.find(|(peer, record)| {
        record.dismissed.is_none() && !round.context.known_peers.is_up(**peer)
    })?;
    Some(format!("server {:?} is down", down.name))
}
