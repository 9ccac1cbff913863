//! The first session store coordinates the *spreading* (repartitioning) of its account's topics
//! over more stores. `count` is the number of stores that own topics, and `target` the number that
//! will. *Control path.*
//!
//! 1. An agent (a shard's relay to the stores) requests more stores. If the account's limits allow
//!    that many streams, the first store has them created, and keeps serving until each has
//!    reported.
//! 2. The first store persists the target, which is the point of no return, and designates the
//!    senders one at a time.
//! 3. Once every new store has reported a transfer from every sender, the first store persists the
//!    count.
//!
//! The new streams get the first stream's current replica count and placement. Spreading is
//! postponed, and the reason logged, while a server of the cluster is down or runs an earlier
//! release, the account's stream limit is too low, or the first stream's remaining capacity is less
//! than its size.
//!
//! Invariant: only the target and the count are in the log. Everything else is rebuilt from the
//! reports.

use super::{NO_SENDER, RETRY_INTERVAL, Spreading};
use crate::call_context::Io;
use crate::connections::Connections;
use crate::core::Core;
use crate::store_protocol::layout::{StoreSet, store_indexes, stores_below};
use crate::store_protocol::records::{PartitionState, Plan, Report, Sibling};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::mqtt::SESSION_STORES_MAX;
use trunkline_jetstream::errors;

/// How long a request for more stores stays valid. An agent repeats it every second.
const SPREAD_REQUEST_TTL: Duration = Duration::from_secs(5);
/// If the requesting agent has no channel yet, new channels are held back for at most this long.
/// Otherwise the spreading would interrupt their devices right after they connect.
const CHANNEL_DELAY_MAX: Duration = Duration::from_secs(3);
const CREATE_INTERVAL: Duration = Duration::from_secs(1);
/// If the account's limits are not reported within this time, the streams are created anyway.
const LIMITS_TIMEOUT: Duration = Duration::from_secs(1);
const ACCOUNT_INFO: &str = "io.nats.jetstream.api.v1.account_info_response";
const REPORT_TTL: Duration = Duration::from_secs(2);
const REJECTION_BACKOFF: Duration = Duration::from_secs(15);
/// JetStream's error code while it has no leader.
const NOT_AVAILABLE: u16 = 10_008;

#[derive(Debug, Default)]
pub(crate) struct SpreadLeader {
    request: Option<SpreadRequest>,
    /// Each store's last report.
    reports: BTreeMap<u8, ReceivedReport>,
    sender: Option<u8>,
    may_create_at: MonoTime,
    /// The streams that the service should create.
    to_create: StoreSet,
    /// Whether the service should request the account's limits.
    pub(crate) wants_limits: bool,
}

#[derive(Debug)]
struct ReceivedReport {
    report: Report,
    at: MonoTime,
}

#[derive(Debug)]
struct SpreadRequest {
    count: u8,
    renewed_at: MonoTime,
    blocks_agents_until: MonoTime,
    paused_until: MonoTime,
    /// When stream creation may start. `None` until this attempt has requested the account's
    /// limits.
    create_at: Option<MonoTime>,
    /// JetStream has accepted an additional store's stream, so all its servers support them.
    is_allowed: bool,
}

impl SpreadLeader {
    pub(super) fn has_request(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn blocks_agents(&self, now: MonoTime) -> bool {
        self.request
            .as_ref()
            .is_some_and(|request| now < request.blocks_agents_until)
    }

    /// The additional stores below `count` that have not reported recently.
    fn silent_stores(&self, count: u8, now: MonoTime) -> StoreSet {
        // A `StoreSet` is a bitmask. `& !1` excludes the first store.
        let mut silent = stores_below(count) & !1;
        for (index, received) in &self.reports {
            if now.since(received.at) < REPORT_TTL {
                silent &= !(1 << index);
            }
        }
        silent
    }

    /// The senders that some new store has yet to receive from. `None` until all have reported for
    /// this target.
    fn pending_senders(&self, state: &PartitionState) -> Option<StoreSet> {
        (state.count..state.target).try_fold(0, |senders, index| {
            let report = &self.reports.get(&index)?.report;
            let is_current = report.family == state.family && report.target == state.target;
            is_current.then(|| senders | stores_below(state.count) & !report.received)
        })
    }
}

impl Spreading {
    /// Handles an agent's request for `count` stores, which comes from its server's configuration.
    pub(crate) fn handle_spread_request(
        &mut self,
        core: &Core,
        agent: u64,
        count: u8,
        now: MonoTime,
    ) {
        let partition = &core.partition;
        let is_increase = (partition.state.count + 1..=SESSION_STORES_MAX).contains(&count);
        if partition.index > 0 || !partition.is_serving() || !is_increase {
            return;
        }

        let request = self.leader.request.get_or_insert_with(|| SpreadRequest {
            count,
            renewed_at: now,
            blocks_agents_until: if core.agents.by_id.contains_key(&agent) {
                now
            } else {
                now.after(CHANNEL_DELAY_MAX)
            },
            paused_until: now,
            create_at: None,
            is_allowed: false,
        });

        if count > request.count {
            request.create_at = None;
        }
        if count >= request.count {
            request.count = count;
            request.renewed_at = now;
            self.has_input = true;
        }
    }

    /// Takes the set of additional streams that should be created now.
    pub(crate) fn take_streams_to_create(&mut self) -> StoreSet {
        std::mem::take(&mut self.leader.to_create)
    }

    /// Handles JetStream's response to an account info request, or to the creation of an additional
    /// stream.
    pub(crate) fn handle_api_response(
        &mut self,
        core: &mut Core,
        response: &[u8],
        replicas: i64,
        now: MonoTime,
    ) {
        let response: Value = serde_json::from_slice(response).unwrap_or_default();
        let error = &response["error"];
        let code = &error["err_code"];

        if response["type"] == ACCOUNT_INFO {
            let tier = response["tiers"].get(format!("R{replicas}"));
            self.check_limits(core, tier.unwrap_or(&response), now);
        } else if response["config"].is_object() || *code == errors::STREAM_NAME_IN_USE.err_code {
            if let Some(request) = &mut self.leader.request {
                request.is_allowed = true;
            }
            self.has_input = true;
        } else if *code == errors::REQUIRED_API_LEVEL.err_code {
            let reason = "a server of the cluster is down, or runs an earlier release";
            self.postpone_spread(core, reason, now);
        } else if *code != NOT_AVAILABLE
            && let Some(reason) = error["description"].as_str()
        {
            self.postpone_spread(core, reason, now);
        }
    }

    /// Checks the account's limits. No stream is created unless all fit, because a partial set
    /// would only waste quota.
    fn check_limits(&mut self, core: &mut Core, tier: &Value, now: MonoTime) {
        let count = core.partition.state.count;
        let leader = &mut self.leader;
        let request = leader.request.as_mut();
        let Some(request) = request.filter(|request| request.create_at.is_some()) else {
            return;
        };

        let missing = (count..request.count).filter(|index| !leader.reports.contains_key(index));
        let needed_streams = tier["streams"].as_u64().unwrap_or(0) + missing.count() as u64;
        let max_streams = tier["limits"]["max_streams"].as_u64();
        if max_streams.is_some_and(|max_streams| max_streams > 0 && needed_streams > max_streams) {
            self.postpone_spread(core, "maximum number of streams reached", now);
        } else {
            request.create_at = Some(now);
            self.has_input = true;
        }
    }

    fn postpone_spread(&mut self, core: &mut Core, reason: &str, now: MonoTime) {
        if let Some(request) = &mut self.leader.request
            && request.paused_until <= now
        {
            request.blocks_agents_until = now;
            request.paused_until = now.after(REJECTION_BACKOFF);
            request.create_at = None;
            let count = request.count;
            core.output.warn(format!(
                "cannot be spread over {count} session stores yet: {reason:.200}"
            ));
        }
    }

    pub(super) fn handle_report(&mut self, core: &mut Core, report: Report, io: &Io<'_>) {
        if !(1..SESSION_STORES_MAX).contains(&report.index) {
            return;
        }

        let at = io.time.now;
        self.leader
            .reports
            .insert(report.index, ReceivedReport { report, at });
        self.has_input = true;
        if report.wants_plan {
            self.send_plan(core, 1 << report.index, false, io);
        }
    }

    fn current_plan(&self, core: &Core, wants_report: bool) -> Plan {
        let state = core.partition.state;
        Plan {
            family: state.family,
            count: state.count,
            target: state.target,
            sender: self.leader.sender.unwrap_or(NO_SENDER),
            wants_report,
        }
    }

    fn send_plan(&mut self, core: &mut Core, to: StoreSet, wants_report: bool, io: &Io<'_>) {
        let plan = self.current_plan(core, wants_report);
        for index in store_indexes(to & !1) {
            core.send_to_sibling(index, &Sibling::Plan { plan }, io);
        }
    }

    /// Applies a new plan, and sends it to the other stores.
    fn publish_plan(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        plan: Plan,
        io: &mut Io<'_>,
    ) {
        let state = core.partition.state;
        let count = plan.target;
        if plan.target > state.target {
            (core.output.notices).push_back(format!("is being spread over {count} session stores"));
        } else if plan.count > state.count {
            (core.output.notices).push_back(format!("is now spread over {count} session stores"));
        }

        self.leader.sender = (plan.sender != NO_SENDER).then_some(plan.sender);
        self.apply_plan(core, connections, &plan, io);
        let wants_report = plan.count < plan.target;
        self.send_plan(core, stores_below(plan.target), wants_report, io);
    }

    /// Runs the first store's next step. Returns the delay until it should run again.
    pub(super) fn step_leader(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        is_retry: bool,
        io: &mut Io<'_>,
    ) -> Option<Duration> {
        let state = core.partition.state;
        let now = io.time.now;
        if state.count == state.target {
            return self.prepare_spreading(core, connections, is_retry, io);
        }

        let mut plan = self.current_plan(core, true);
        if let Some(senders) = self.leader.pending_senders(&state) {
            let Some(sender) = store_indexes(senders).next() else {
                // All transfers are complete.
                plan.count = plan.target;
                plan.sender = NO_SENDER;
                self.publish_plan(core, connections, plan, io);
                return None;
            };
            if sender != plan.sender {
                self.publish_plan(core, connections, Plan { sender, ..plan }, io);
                return Some(RETRY_INTERVAL);
            }
        }

        if is_retry {
            self.send_plan(core, stores_below(plan.target), true, io);
            // An operator may have deleted a stream whose server is permanently gone.
            self.schedule_creation(self.leader.silent_stores(plan.target, now), now);
        }
        Some(RETRY_INTERVAL)
    }

    /// Has the streams of a pending request created, and raises the target once all have reported.
    /// Returns the delay until it should run again, or `None` without a request.
    fn prepare_spreading(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        is_retry: bool,
        io: &mut Io<'_>,
    ) -> Option<Duration> {
        let leader = &mut self.leader;
        let now = io.time.now;
        leader
            .request
            .take_if(|request| now.since(request.renewed_at) > SPREAD_REQUEST_TTL);
        let silent = leader.silent_stores(leader.request.as_ref()?.count, now);
        let request = leader.request.as_mut()?;

        let target = request.count;
        let is_allowed = request.is_allowed;
        if now < request.paused_until {
            return Some(SPREAD_REQUEST_TTL);
        }

        if !io.may_grow || io.free_bytes < io.log.bytes() {
            // During the transfer, retained messages take up twice their space.
            self.postpone_spread(core, "it has less free space than it uses", now);
        } else if is_allowed && silent == 0 {
            leader.request = None;
            let plan = self.current_plan(core, true);
            self.publish_plan(core, connections, Plan { target, ..plan }, io);
        } else if request.create_at.is_none() {
            request.create_at = Some(now.after(LIMITS_TIMEOUT));
            leader.wants_limits = true;
            // Streams that already exist will report, and need no additional quota.
            self.send_plan(core, stores_below(target), true, io);
        } else {
            if request.create_at.is_some_and(|at| at <= now) {
                // Until JetStream has accepted a stream, also request that of store 1, to find out
                // whether it does.
                self.schedule_creation(silent | StoreSet::from(!is_allowed) << 1, now);
            }
            if is_retry {
                self.send_plan(core, stores_below(target), true, io);
            }
        }
        Some(RETRY_INTERVAL)
    }

    fn schedule_creation(&mut self, streams: StoreSet, now: MonoTime) {
        let leader = &mut self.leader;
        if streams != 0 && leader.may_create_at <= now {
            leader.to_create = streams;
            leader.may_create_at = now.after(CREATE_INTERVAL);
        }
    }
}
