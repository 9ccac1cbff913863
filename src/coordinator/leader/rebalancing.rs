//! Executes plans that balance the servers, automatically or on request. *Control path.*
//!
//! A *run* executes one plan after another, until a new plan has no steps.
//!
//! Invariants
//! - A step is an ordinary move or leadership transfer, so a replica is removed only once its
//!   successor is a voter.
//! - Whatever was moved to a server stays there for [`RESTS_FOR`], so every run terminates.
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
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug, Default)]
pub(crate) struct Rebalancing {
    run: Option<Run>,
    /// Nothing is due before this time.
    next_at: Option<Now>,
    /// Whether the last check found the servers unbalanced.
    was_uneven: bool,
    /// When a stream's replica or leadership was moved to a server.
    sent: BTreeMap<(u64, MoveKind, Peer), Now>,
    /// Leadership transfers, as `(from, stream number, to)`, that the coordinator has yet to send
    /// to the streams' leaders.
    pub(crate) handovers: Vec<(Peer, u64, Peer)>,
}

#[derive(Debug, Default)]
struct Run {
    is_requested: bool,
    steps: VecDeque<Step>,
    /// The streams whose replicas are moving, each with the time until which the run waits for it.
    moving: BTreeMap<u64, Now>,
    /// The start time and size of the last replica move.
    last_move: Option<(Now, u64)>,
    /// Whether the stream leaders have had time to report the results of the last steps.
    has_rested: bool,
    replicas: usize,
    leaders: usize,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RebalanceRequest {
    /// `true` starts a run, and `false` stops one.
    run: Option<bool>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct RebalanceAnswer {
    /// No run is active, nothing is pending or unknown, and no move would help.
    done: bool,
    running: bool,
    /// Number of streams whose replicas are being moved.
    moving: usize,
    /// The first few streams that are moving or whose size is unknown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waiting_for: Vec<ShownStream>,
    /// Why rebalancing is paused, if it is.
    #[serde(skip_serializing_if = "String::is_empty")]
    paused: String,
    servers: Vec<ShownServer>,
    /// The servers whose bytes remain far from the mean even after all of `moves`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    uneven: Vec<String>,
    moves: Vec<ShownStep>,
    /// More moves may follow those in `moves`.
    #[serde(skip_serializing_if = "is_default")]
    more: bool,
}

#[derive(Debug, Serialize)]
struct ShownServer {
    name: String,
    cluster: String,
    #[serde(flatten)]
    now: ShownHeld,
    planned: ShownHeld,
}

#[derive(Debug, Serialize)]
struct ShownHeld {
    memory: u64,
    storage: u64,
    leaders: u64,
}

#[derive(Debug, Serialize)]
struct ShownStream {
    account: String,
    stream: String,
}

#[derive(Debug, Serialize)]
struct ShownStep {
    #[serde(flatten)]
    stream: ShownStream,
    kind: MoveKind,
    from: String,
    to: String,
    bytes: u64,
}

/// A run starts automatically when a server is more than `UNEVEN_PERCENT` from the mean, and
/// continues until all servers are within this percentage of the mean.
const END_PERCENT: u64 = 5;
const MOVING_MAX: usize = 4;
const WAITING_SHOWN_MAX: usize = 16;
/// A run waits for a move for this many peer timeouts, plus the time to copy it at
/// `MIN_BYTES_PER_SECOND`.
const MOVE_TIMEOUTS: u32 = 15;
const SLOW_BYTES_A_SECOND: u64 = 1 << 20;
const RESTS_FOR: Duration = Duration::from_secs(3600);
/// Number of leadership transfers per batch. `TRANSFER_BATCH_DELAY` is the delay between batches,
/// and `REPLAN_DELAY` is the delay before a run's next plan.
const HANDOVERS_AT_ONCE: usize = 8;
const HANDOVER_REST: Duration = Duration::from_millis(200);
const PLAN_REST: Duration = Duration::from_secs(1);

impl Rebalancing {
    /// Adds the steps that are due to a round (the meta leader's next batch of changes) that is
    /// otherwise empty.
    pub(super) fn draft(&mut self, round: &mut RoundContext<'_>, draft: &mut CatalogChangeSet) {
        let setup = &round.context.setup;
        let now = round.context.time.now;
        let look_every = setup.peer_timeout * 5 / 2;
        if !setup.rebalances && self.run.as_ref().is_none_or(|it| !it.is_requested) {
            return self.end("is switched off", round);
        }
        // A new meta leader has not yet received usage reports for all streams.
        if *self.next_at.get_or_insert_with(|| now.after(look_every)) > now {
            return;
        }

        if reason_to_pause(round).is_some() {
            self.was_uneven = false;
            self.next_at = Some(now.after(look_every));
        } else if self.run.is_some() {
            self.go_on(round, draft);
        } else {
            self.sent.retain(|_, at| now.since(*at) < RESTS_FOR);
            let is_uneven = !self.plan(round, UNEVEN_PERCENT).steps.is_empty();
            // Start a run only after two consecutive checks have found the servers uneven.
            if std::mem::replace(&mut self.was_uneven, is_uneven) && is_uneven {
                self.begin(false, round)
            } else {
                self.next_at = Some(now.after(look_every));
            }
        }
    }

    pub(super) fn handle_request(
        &mut self,
        request: &RebalanceRequest,
        round: &mut RoundContext<'_>,
    ) -> RebalanceAnswer {
        match (request.run, &self.run) {
            (Some(true), None) => {
                self.sent.clear();
                self.begin(true, round);
            }
            (Some(false), Some(_)) => self.end("is stopped", round),
            _ => {}
        }
        // Without a run, the response shows what a requested run would do.
        let plan = match self.run {
            Some(_) => self.plan(round, END_PERCENT),
            None => Plan::new(&round.placer(), END_PERCENT, &|_, _, _| false),
        };

        let peers = &round.context.known_peers;
        let held = |it: ServerLoad| ShownHeld {
            memory: it.bytes[0],
            storage: it.bytes[1],
            leaders: it.leaders,
        };
        let server = |(peer, [now, planned]): &(Peer, [ServerLoad; 2])| ShownServer {
            name: peers.name(*peer),
            cluster: peers.cluster_of(&[*peer]).to_owned(),
            now: held(*now),
            planned: held(*planned),
        };
        let shown = |stream: &Assignment| ShownStream {
            account: stream.account.clone(),
            stream: stream.name().to_owned(),
        };
        let step = |step: &Step| ShownStep {
            stream: shown(&round.catalog.streams[&step.number]),
            kind: step.what,
            from: peers.name(step.from),
            to: peers.name(step.to),
            bytes: step.bytes,
        };
        let usage = round.view.usage;
        let streams = round.catalog.streams.values();
        let awaited = streams.filter(|it| {
            it.phase != Phase::Deleted && (!it.is_settled() || usage.of(it.number).is_none())
        });
        let waiting_for: Vec<_> = awaited
            .take(WAITING_SHOWN_MAX)
            .map(|it| shown(it))
            .collect();
        let paused = reason_to_pause(round);
        let is_at_rest = self.run.is_none() && paused.is_none() && waiting_for.is_empty();
        RebalanceAnswer {
            done: is_at_rest && plan.steps.is_empty(),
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
        let is_recent = |number, what, peer| self.sent.contains_key(&(number, what, peer));
        Plan::new(&round.placer(), percent, &is_recent)
    }

    fn begin(&mut self, is_requested: bool, round: &mut RoundContext<'_>) {
        self.run = Some(Run {
            is_requested,
            ..Run::default()
        });
        self.was_uneven = false;
        self.next_at = Some(round.context.time.now);
        (round.context.outbox).log(Level::Info, "Rebalancing started".to_owned());
    }

    fn end(&mut self, how: &str, round: &mut RoundContext<'_>) {
        self.next_at = None;
        if let Some(Run {
            replicas, leaders, ..
        }) = self.run.take()
        {
            let text = format!(
                "Rebalancing {how}, after moving {replicas} replicas and {leaders} leaders"
            );
            round.context.outbox.log(Level::Info, text);
        }
    }

    fn go_on(&mut self, round: &mut RoundContext<'_>, draft: &mut CatalogChangeSet) {
        let run = self.run.as_mut().expect("a run is active");
        let now = round.context.time.now;
        let streams = &round.catalog.streams;
        let is_moving = |number: &u64| {
            let stream = streams.get(number).filter(|it| it.phase != Phase::Deleted);
            stream.is_some_and(|it| !it.is_settled())
        };
        run.moving.retain(|number, _| is_moving(number));
        let hanging = run.moving.iter().filter(|(_, until)| **until <= now);
        let hanging = Vec::from_iter(hanging.map(|(number, _)| &streams[number]));
        run.steps.retain(|step| {
            let hangs_there =
                |it: &Assignment| it.wanted.contains(&step.to) && !it.voters.contains(&step.to);
            let is_blocked = (hanging.iter()).any(|it| it.number == step.number || hangs_there(it));
            if is_blocked {
                self.sent.insert((step.number, step.what, step.to), now);
            }
            !is_blocked
        });
        let under_way = run.moving.len() - hanging.len();
        if run.steps.is_empty() {
            if under_way == 0 {
                self.plan_next(round);
            }
            return;
        }

        // A step waits for any earlier step of the same stream.
        while under_way < MOVING_MAX
            && self.handovers.len() < HANDOVERS_AT_ONCE
            && let Some(place) =
                (run.steps.iter()).position(|it| !run.moving.contains_key(&it.number))
        {
            // A configuration reload may change the rate during a run.
            let rate = round.context.setup.rebalance_rate.max(1);
            let is_early = |(at, bytes)| now.since(at) < Duration::from_millis(bytes * 1000 / rate);
            if run.steps[place].what == MoveKind::Replica && run.last_move.is_some_and(is_early) {
                return;
            }
            let step = run.steps.remove(place).expect("the index comes from `position`");
            self.sent.insert((step.number, step.what, step.to), now);
            let Some(stream) = streams.get(&step.number).filter(|it| is_movable(it)) else {
                continue;
            };
            if step.what == MoveKind::Leader {
                self.handovers.push((step.from, step.number, step.to));
                self.next_at = Some(now.after(HANDOVER_REST));
                run.leaders += 1;
            } else if let Some(new) = round.placer().moved(stream, step.from, step.to) {
                draft.put(new);
                run.moving.insert(step.number, deadline(step.number, round));
                run.last_move = Some((now, step.bytes));
                run.replicas += 1;
                // The server loads include a move only once it is committed.
                return;
            }
        }
    }

    fn plan_next(&mut self, round: &mut RoundContext<'_>) {
        let run = self.run.as_mut().expect("a run is active");
        if !std::mem::replace(&mut run.has_rested, true) {
            return self.next_at = Some(round.context.time.now.after(PLAN_REST));
        }

        let mut steps = self.plan(round, END_PERCENT).steps;
        if steps.iter().any(|it| it.what == MoveKind::Replica) {
            steps.retain(|it| it.what == MoveKind::Replica);
        }
        if steps.is_empty() {
            let how = match unsettled(round).next() {
                Some(it) => format!(
                    "ended while stream {:?} of account {:?} is still moving",
                    it.name(),
                    it.account
                ),
                None => "found no further useful move".to_owned(),
            };
            return self.end(&how, round);
        }
        let run = self.run.as_mut().expect("a run is active");
        run.steps = steps.into();
        run.has_rested = false;
        for stream in unsettled(round) {
            let until = || deadline(stream.number, round);
            run.moving.entry(stream.number).or_insert_with(until);
        }
    }
}

/// The time after which a move that starts now is considered stuck.
fn deadline(number: u64, round: &RoundContext<'_>) -> Now {
    let bytes = round.view.usage.of(number).map_or(0, |(it, _)| it.bytes);
    let copy = Duration::from_secs(bytes / SLOW_BYTES_A_SECOND);
    let context = &round.context;
    context
        .time
        .now
        .after(context.setup.peer_timeout * MOVE_TIMEOUTS + copy)
}

fn unsettled<'a>(round: &'a RoundContext<'_>) -> impl Iterator<Item = &'a Arc<Assignment>> {
    let all = round.catalog.streams.values();
    all.filter(|it| it.phase != Phase::Deleted && !it.is_settled())
}

fn reason_to_pause(round: &RoundContext<'_>) -> Option<String> {
    let peers = &round.context.known_peers;
    let members = round.catalog.servers.iter();
    let mut members = members.filter(|(_, record)| record.dismissed.is_none());
    members.find_map(|(peer, record)| match peers.servers.get(peer) {
        Some(it) if it.is_up && it.lacks_repairs => {
            Some(format!("server {:?} runs an earlier release", record.name))
        }
        Some(it) if it.is_up => None,
        _ => Some(format!("server {:?} is down", record.name)),
    })
}
