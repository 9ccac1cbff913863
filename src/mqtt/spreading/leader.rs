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
//! Invariant: only the target and the count are in the log. Everything else is rebuilt from the
//! reports.

use super::{NO_SENDER, REPEAT_EVERY, Spreading};
use crate::call_context::Io;
use crate::connections::Connections;
use crate::core::Core;
use crate::store_protocol::layout::{Stores, before, each};
use crate::store_protocol::records::{PartitionState, Plan, Report, Sibling};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_configuration::config::mqtt::SESSION_STORES_MAX;
use trunkline_jetstream::errors;

/// How long a request for more stores stays valid. An agent repeats it every second.
const SPREAD_REQUEST_TTL: Duration = Duration::from_secs(5);
/// If the requesting agent has no channel yet, new channels are held back for at most this long.
/// Otherwise the spreading would interrupt their devices right after they connect.
const HOLD_MAX: Duration = Duration::from_secs(3);
const CREATE_EVERY: Duration = Duration::from_secs(1);
/// If the account's limits are not reported within this time, the streams are created anyway.
const LIMITS_WAIT: Duration = Duration::from_secs(1);
const ACCOUNT_INFO: &str = "io.nats.jetstream.api.v1.account_info_response";
const REPORT_TTL: Duration = Duration::from_secs(2);
const PAUSE_AFTER_REJECTION: Duration = Duration::from_secs(15);
/// JetStream's error code while it has no leader.
const NOT_AVAILABLE: u16 = 10_008;

#[derive(Debug, Default)]
pub(crate) struct SpreadLeader {
    wish: Option<SpreadRequest>,
    /// Each store's last report, and when it arrived.
    reports: BTreeMap<u8, (Report, Now)>,
    sender: Option<u8>,
    may_create_at: Now,
    /// The streams that the service should create.
    to_create: Stores,
    /// Whether the service should request the account's limits.
    pub(crate) wants_limits: bool,
}

#[derive(Debug)]
struct SpreadRequest {
    count: u8,
    heard_at: Now,
    holds_until: Now,
    paused_until: Now,
    /// When stream creation may start. `None` until this attempt has requested the account's
    /// limits.
    creates_from: Option<Now>,
    /// JetStream has accepted an additional store's stream, so all its servers support them.
    is_allowed: bool,
}

impl SpreadLeader {
    pub(super) fn is_wished(&self) -> bool {
        self.wish.is_some()
    }

    pub(super) fn holds_agents(&self, now: Now) -> bool {
        self.wish.as_ref().is_some_and(|it| now < it.holds_until)
    }

    /// The additional stores below `count` that have not reported recently.
    fn silent(&self, count: u8, now: Now) -> Stores {
        let reports = self.reports.iter();
        let heard = reports.filter(|(_, (_, at))| now.since(*at) < REPORT_TTL);
        // A `StoreSet` is a bitmask. `& !1` excludes the first store.
        heard.fold(before(count) & !1, |rest, (index, _)| rest & !(1 << index))
    }

    /// The senders that some new store has yet to receive from. `None` until all have reported for
    /// this target.
    fn lacking(&self, own: &PartitionState) -> Option<Stores> {
        (own.count..own.target).try_fold(0, |lacking, index| {
            let (report, _) = self.reports.get(&index)?;
            let is_current = report.family == own.family && report.target == own.target;
            is_current.then(|| lacking | before(own.count) & !report.received)
        })
    }
}

impl Spreading {
    /// Handles an agent's request for `count` stores, which comes from its server's configuration.
    pub(crate) fn handle_spread_request(&mut self, core: &Core, agent: u64, count: u8, now: Now) {
        let place = &core.partition;
        let is_higher = (place.state.count + 1..=SESSION_STORES_MAX).contains(&count);
        if place.index > 0 || !place.is_serving() || !is_higher {
            return;
        }
        let wish = self.leader.wish.get_or_insert_with(|| SpreadRequest {
            count,
            heard_at: now,
            holds_until: if core.agents.by_id.contains_key(&agent) {
                now
            } else {
                now.after(HOLD_MAX)
            },
            paused_until: now,
            creates_from: None,
            is_allowed: false,
        });
        if count > wish.count {
            wish.creates_from = None;
        }
        if count >= wish.count {
            wish.count = count;
            wish.heard_at = now;
            self.has_news = true;
        }
    }

    /// Takes the set of additional streams that should be created now.
    pub(crate) fn take_streams_to_create(&mut self) -> Stores {
        std::mem::take(&mut self.leader.to_create)
    }

    /// Handles JetStream's response to an account info request, or to the creation of an additional
    /// stream.
    pub(crate) fn handle_api_response(
        &mut self,
        core: &mut Core,
        answer: &[u8],
        replicas: i64,
        now: Now,
    ) {
        let answer: Value = serde_json::from_slice(answer).unwrap_or_default();
        let error = &answer["error"];
        let code = &answer["error"]["err_code"];
        if answer["type"] == ACCOUNT_INFO {
            let tier = answer["tiers"].get(format!("R{replicas}"));
            self.take_limits(core, tier.unwrap_or(&answer), now);
        } else if answer["config"].is_object() || *code == errors::STREAM_NAME_IN_USE.err_code {
            let wish = self.leader.wish.iter_mut();
            wish.for_each(|wish| wish.is_allowed = true);
            self.has_news = true;
        } else if *code == errors::REQUIRED_API_LEVEL.err_code {
            self.postpone_spread(
                core,
                "a server of the cluster is down, or runs an earlier release",
                now,
            );
        } else if let Some(why) = error["description"]
            .as_str()
            .filter(|_| *code != NOT_AVAILABLE)
        {
            self.postpone_spread(core, why, now);
        }
    }

    /// Checks the account's limits. No stream is created unless all fit, because a partial set
    /// would only waste quota.
    fn take_limits(&mut self, core: &mut Core, tier: &Value, now: Now) {
        let count = core.partition.state.count;
        let leader = &mut self.leader;
        let Some(wish) = leader.wish.as_mut().filter(|it| it.creates_from.is_some()) else {
            return;
        };
        let missing = (count..wish.count).filter(|it| !leader.reports.contains_key(it));
        let needed = tier["streams"].as_u64().unwrap_or(0) + missing.count() as u64;
        let max = tier["limits"]["max_streams"].as_u64();
        if max.is_some_and(|max| max > 0 && needed > max) {
            self.postpone_spread(core, "maximum number of streams reached", now);
        } else {
            wish.creates_from = Some(now);
            self.has_news = true;
        }
    }

    fn postpone_spread(&mut self, core: &mut Core, why: &str, now: Now) {
        let wish = self.leader.wish.as_mut();
        if let Some(wish) = wish.filter(|it| it.paused_until <= now) {
            wish.holds_until = now;
            wish.paused_until = now.after(PAUSE_AFTER_REJECTION);
            wish.creates_from = None;
            let count = wish.count;
            core.output.warn(format!(
                "cannot be spread over {count} session stores yet: {why:.200}"
            ));
        }
    }

    pub(super) fn handle_report(&mut self, core: &mut Core, report: Report, io: &Io<'_>) {
        if !(1..SESSION_STORES_MAX).contains(&report.index) {
            return;
        }
        (self.leader.reports).insert(report.index, (report, io.time.now));
        self.has_news = true;
        if report.wants_plan {
            self.send_plan(core, 1 << report.index, false, io);
        }
    }

    fn plan(&self, core: &Core, wants_report: bool) -> Plan {
        let state = core.partition.state;
        Plan {
            family: state.family,
            count: state.count,
            target: state.target,
            sender: self.leader.sender.unwrap_or(NO_SENDER),
            wants_report,
        }
    }

    fn send_plan(&mut self, core: &mut Core, to: Stores, wants_report: bool, io: &Io<'_>) {
        let plan = self.plan(core, wants_report);
        for index in each(to & !1) {
            core.send_to_sibling(index, &Sibling::Plan { plan }, io);
        }
    }

    /// Applies a new plan, and sends it to the other stores.
    fn decide(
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
        self.leader.sender = Some(plan.sender).filter(|it| *it != NO_SENDER);
        self.apply_plan(core, connections, &plan, io);
        self.send_plan(core, before(plan.target), plan.count < plan.target, io);
    }

    /// Runs the first store's next step. Returns the delay until it should run again.
    pub(super) fn lead(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        is_repeat: bool,
        io: &mut Io<'_>,
    ) -> Option<Duration> {
        let state = core.partition.state;
        let now = io.time.now;
        if state.count == state.target {
            return self.prepare(core, connections, is_repeat, io);
        }
        let plan = self.plan(core, true);
        let leader = &self.leader;
        // `Some(None)` means that all transfers are complete, and `None` that some report is
        // missing.
        match leader.lacking(&state).map(|it| each(it).next()) {
            Some(None) => {
                let count = plan.target;
                let sender = NO_SENDER;
                self.decide(
                    core,
                    connections,
                    Plan {
                        count,
                        sender,
                        ..plan
                    },
                    io,
                );
                return None;
            }
            Some(Some(sender)) if sender != plan.sender => {
                self.decide(core, connections, Plan { sender, ..plan }, io)
            }
            _ if is_repeat => {
                self.send_plan(core, before(plan.target), true, io);
                // An operator may have deleted a stream whose server is permanently gone.
                self.create(self.leader.silent(plan.target, now), now);
            }
            _ => {}
        }
        Some(REPEAT_EVERY)
    }

    fn prepare(
        &mut self,
        core: &mut Core,
        connections: &mut Connections,
        is_repeat: bool,
        io: &mut Io<'_>,
    ) -> Option<Duration> {
        let leader = &mut self.leader;
        let now = io.time.now;
        leader
            .wish
            .take_if(|it| now.since(it.heard_at) > SPREAD_REQUEST_TTL);
        let silent = leader.silent(leader.wish.as_ref()?.count, now);
        let wish = leader.wish.as_mut()?;
        let target = wish.count;
        let is_allowed = wish.is_allowed;
        if now < wish.paused_until {
            return Some(SPREAD_REQUEST_TTL);
        } else if !io.may_grow || io.room < io.log.bytes() {
            // During the transfer, retained messages take up twice their space.
            self.postpone_spread(core, "it has less free space than it uses", now);
        } else if is_allowed && silent == 0 {
            leader.wish = None;
            self.decide(
                core,
                connections,
                Plan {
                    target,
                    ..self.plan(core, true)
                },
                io,
            );
        } else if wish.creates_from.is_none() {
            wish.creates_from = Some(now.after(LIMITS_WAIT));
            leader.wants_limits = true;
            // Streams that already exist will report, and need no additional quota.
            self.send_plan(core, before(target), true, io);
        } else {
            if wish.creates_from.is_some_and(|at| at <= now) {
                // Until JetStream has accepted a stream, also request that of store 1, to find out
                // whether it does.
                self.create(silent | Stores::from(!is_allowed) << 1, now);
            }
            if is_repeat {
                self.send_plan(core, before(target), true, io);
            }
        }
        Some(REPEAT_EVERY)
    }

    fn create(&mut self, streams: Stores, now: Now) {
        let leader = &mut self.leader;
        if streams != 0 && leader.may_create_at <= now {
            leader.to_create = streams;
            leader.may_create_at = now.after(CREATE_EVERY);
        }
    }
}
