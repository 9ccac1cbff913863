//! Spreads (repartitions) an account's topics over more session stores (docs/decisions/0042). The
//! first store coordinates, and every store follows its plans. *Control path.*
//!
//! `count` is the number of stores that own topics, and `target` the number that will:
//!
//! ```text
//!                 the target is raised                    the count is raised
//! old store:  serving ─────────► paused ◄────► sending ─────────► serving, and removing
//!                                    one sender at a time         the topics that moved
//!
//! new store:  waiting ─────────► receiving from each sender ────► serving
//!             for a plan
//!
//!             count == target    count < target                   count == target
//! ```
//!
//! The first store raises the target once all new streams have reported, and the count once every
//! new store has received from every sender.
//!
//! `session_stores` takes effect at startup or on reload, once the account has a device on that
//! server. The number is then stored in the first stream, and all servers and leaf nodes follow it.
//!
//! | file | contents |
//! |---|---|
//! | `leader` | the first store has the streams created, and issues the plans |
//! | `transfer_sender` | an old store sends sessions, wills and retained messages |
//! | `transfer_receiver` | a new store receives them, and reports to the first store |
//!
//! Invariant: a store that is not serving changes no session or retained message on its own
//! initiative.

mod leader;
pub(crate) mod transfer_receiver;
mod transfer_sender;

use crate::call_context::Io;
use crate::connections::Connections;
use crate::core::Core;
use crate::inbound_copies::BufferedCopies;
use crate::owned_topics::Partition;
use crate::store_protocol::channel::{Channel, Frame, FrameKind, agent_subject};
use crate::store_protocol::peer_fragments::Reassembly;
use crate::store_protocol::records::{Layout, Part, PartitionState, Plan, Record, Sibling};
use leader::SpreadLeader;
use std::collections::BTreeMap;
use std::time::Duration;
use transfer_receiver::send_report;
use transfer_sender::Transfer;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::mqtt::SESSION_STORES_MAX;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::Sequence;

/// The sender index that means no store is sending.
const NO_SENDER: u8 = u8::MAX;
/// Retransmission interval of the stores' messages while an account is being spread.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const PLAN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An agent (a shard's relay to the stores) that ignores the layout (the division of topics among
/// the stores) for this long is assumed to run an earlier release.
const LAYOUT_GRACE_PERIOD: Duration = Duration::from_secs(3);
const WARN_INTERVAL: Duration = Duration::from_secs(60);
const STALE_AGENTS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Spreading {
    /// The latest plan received, pending until the store runs.
    plan: Option<Plan>,
    /// Whether a message has arrived that the next run must process.
    has_input: bool,
    pub(crate) retry_at: MonoTime,
    reassembly: Reassembly,
    /// The agents that were sent the layout, each with the time of the next warning about it.
    stale_agents: BTreeMap<u64, MonoTime>,
    /// Used only by the first store.
    pub(crate) leader: SpreadLeader,
    transfer: Option<Transfer>,
    transfers_started: u64,
    /// The cursor of the sweep that removes transferred retained messages.
    sweep_from: Option<Sequence>,
}

impl Spreading {
    pub(crate) fn new(partition: &Partition) -> Spreading {
        Spreading {
            has_input: true,
            retry_at: MonoTime::NEVER,
            sweep_from: (partition.state.since > 0).then_some(1),
            ..Spreading::default()
        }
    }

    /// Whether the store must subscribe to messages from the other stores of its account.
    pub(crate) fn has_siblings(&self, partition: &Partition) -> bool {
        partition.index > 0 || partition.state.target > 1 || self.leader.has_request()
    }

    /// Whether an agent may open a channel. If its layout is stale, the first store sends it the
    /// current one.
    pub(crate) fn admits_agent(
        &mut self,
        core: &mut Core,
        frame: &Frame<'_>,
        io: &mut Io<'_>,
    ) -> bool {
        let layout = core.partition.layout();
        let now = io.time.now;
        let agent_layout = match frame.kind {
            // A plain `Open` frame carries no layout, and so assumes a single store.
            FrameKind::Open => Some(Layout::ONE),
            _ => frame.record(),
        };

        if !core.partition.is_serving() || self.leader.blocks_agents(now) {
            return false;
        }
        if agent_layout == Some(layout) {
            self.stale_agents.remove(&frame.agent);
            return true;
        }
        if core.partition.index > 0 {
            return false;
        }

        let response = Channel::new(frame.agent, frame.generation)
            .control_frame_with(FrameKind::Layout, &layout);
        let to = agent_subject(frame.agent);
        (io.publish)(&io.log, [to.as_bytes(), b"", b"", &response]);

        // Warn about an agent that keeps ignoring the layout.
        let stale_agents = &mut self.stale_agents;
        if stale_agents.len() >= STALE_AGENTS_MAX {
            stale_agents.clear();
        }
        let warn_at = stale_agents
            .entry(frame.agent)
            .or_insert_with(|| now.after(LAYOUT_GRACE_PERIOD));
        if *warn_at <= now {
            *warn_at = now.after(WARN_INTERVAL);
            core.output.warn(format!(
                "rejects MQTT clients from a server that runs an earlier release, which cannot use \
                 {} session stores: upgrade that server",
                layout.count
            ));
        }
        false
    }

    /// Handles a message from another store of the account. The store must run afterwards.
    pub(crate) fn handle_sibling_message(
        &mut self,
        core: &mut Core,
        copies: &mut BufferedCopies,
        mut payload: &[u8],
        io: &mut Io<'_>,
    ) {
        let part = Part::read(&mut payload);
        let Some(bytes) = part.and_then(|part| self.reassembly.add(&part)) else {
            return;
        };
        io.count_with_copy(cost::LOOKUP, bytes.len());

        match Sibling::read(&mut &bytes[..]) {
            Some(Sibling::Plan { plan }) if core.partition.index > 0 => {
                self.plan = Some(plan);
                self.has_input = true;
            }
            Some(Sibling::Report { report }) if core.partition.index == 0 => {
                self.handle_report(core, report, io);
            }
            Some(Sibling::Copy { content }) => copies.buffer_copy(core, content),
            _ => {}
        }
    }

    /// Runs one slice of this store's part in a spreading.
    #[inline]
    pub(crate) fn run(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        io: &mut Io<'_>,
    ) -> SliceStatus {
        let is_retry = self.retry_at <= io.time.now;
        if std::mem::take(&mut self.has_input) || is_retry {
            let delay = match core.partition.index {
                0 => self.step_leader(core, connections, is_retry, io),
                _ => self.step_follower(core, connections, is_retry, io),
            };
            let next = delay.map_or(MonoTime::NEVER, |delay| io.time.now.after(delay));
            self.retry_at = if is_retry || delay.is_none() {
                next
            } else {
                next.min(self.retry_at)
            };
        }

        if self.transfer.is_some() {
            self.send_slice(core, is_retry, io)
        } else {
            SliceStatus::Idle
        }
    }

    /// Runs the next step of a store other than the first. Returns the delay until it should run
    /// again.
    fn step_follower(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        is_retry: bool,
        io: &mut Io<'_>,
    ) -> Option<Duration> {
        let is_first_run = self.retry_at == MonoTime::NEVER;
        let plan = self.plan.take();
        if let Some(plan) = &plan {
            self.apply_plan(core, connections, plan, io);
        }

        let is_serving = core.partition.is_serving();
        if plan.is_some_and(|plan| plan.wants_report) {
            send_report(core, false, io);
        } else if !is_serving && (is_retry || is_first_run) {
            // `true` asks the first store for its plan.
            send_report(core, true, io);
        }

        if core.partition.index < core.partition.state.target {
            (!is_serving).then_some(RETRY_INTERVAL)
        } else {
            Some(PLAN_POLL_INTERVAL)
        }
    }

    /// Adopts a plan unless it is invalid or outdated, and starts or stops this store's transfer.
    fn apply_plan(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        plan: &Plan,
        io: &mut Io<'_>,
    ) {
        let index = core.partition.index;
        if index >= plan.target || plan.count > plan.target || plan.target > SESSION_STORES_MAX {
            return;
        }
        if plan.family != core.partition.state.family {
            self.change_family(core, connections, plan.family, io);
        }

        // A higher target pauses the store, and a higher count lets it serve again.
        let previous = core.partition.state;
        if (plan.target, plan.count) > (previous.target, previous.count) {
            connections.drop_all_agents(core, io);
            self.transfer = None;
            let state = &mut core.partition.state;
            state.count = plan.count;
            state.target = plan.target;
            state.received = 0;
            if plan.count > previous.count && index < previous.count {
                state.since = io.log.next_sequence();
                self.sweep_from = Some(1);
            }
            core.partition.save(&mut io.log);
            if plan.count > previous.count && index < plan.count {
                finish_spreading(core, connections, io);
            }
        }

        let PartitionState { count, target, .. } = core.partition.state;
        if (plan.count, plan.target) != (count, target) {
            // A later plan has superseded this one.
            return;
        }
        if plan.sender != index || index >= count || count == target {
            self.transfer = None;
        } else if self.transfer.is_none() {
            self.start_transfer(core, io);
        }
    }

    /// Switches to another *family*, which identifies one incarnation of the first store's stream.
    /// That stream was recreated, so the sessions here are orphans and are ended. Retained messages
    /// are kept, because the family also changes when all streams are restored from their backups.
    fn change_family(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        family: u64,
        io: &mut Io<'_>,
    ) {
        connections.drop_all_agents(core, io);

        let mut keys = core.sessions.keys();
        // End members first, because a shared subscription usually ends with its last member.
        keys.sort_cold_by_key(|key| core.sessions[*key].as_group().is_some());
        for key in keys {
            if let Some(session) = core.sessions.get_mut(key) {
                session.will = None;
                connections.end_session(core, key, io);
            }
        }

        core.partition.state = PartitionState {
            family,
            ..PartitionState::default()
        };
        self.transfer = None;
        self.sweep_from = None;
        core.partition.adopt_id();
    }

    pub(crate) fn check_invariants(&self, partition: &Partition) {
        let Self {
            transfer,
            // No invariants to check.
            plan: _,
            has_input: _,
            retry_at: _,
            reassembly: _,
            stale_agents: _,
            leader: _,
            transfers_started: _,
            sweep_from: _,
        } = self;

        assert!(
            transfer.is_none() || !partition.is_serving(),
            "a store pauses while it transfers"
        );
    }
}

/// Resumes serving with a higher count. Drops the wills of moved topics, which their new stores now
/// have.
fn finish_spreading(core: &mut Core, connections: &mut Connections, io: &mut Io<'_>) {
    for key in core.sessions.keys() {
        io.log.meter.count(cost::LOOKUP);
        let will = core.sessions[key].will();
        if will.is_some_and(|will| !core.partition.owns(will.content.subject)) {
            core.sessions[key].will = None;
            core.sessions.save(key, &mut io.log);
        }
        connections.schedule_detached(core, key, io.time);
    }
}
