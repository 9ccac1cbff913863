//! The place of a session store among those of its account, and how it follows the plans of the
//! first one. *Control path.*
//!
//! | its index, and its [`Standing`] | the store |
//! |---|---|
//! | below `count`, which is the `target` | serves |
//! | below `count`, which is below the `target` | pauses, and gives (`giving`) |
//! | from `count` on, and below the `target` | receives |
//! | from the `target` on | waits for a plan |
//!
//! Invariants
//! - Within a family, `target` and `count` only rise.
//! - A store that does not serve has no agents, and changes no session and no retained message of
//!   its own accord.

use super::channel::{Channel, Frame, Kind, agent_subject, siblings_subject};
use super::giving::Giving;
use super::growing::Growth;
use super::layout::{Stores, store_among};
use super::records::{Layout, Part, Plan, Record, Report, Sibling, Standing, packed};
use super::sharing::Unfinished;
use super::{Io, Key, SECOND, SessionStore, state_of};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_configuration::config::mqtt::SESSION_STORES_MAX;
use trunkline_jetstream::stream::Rest;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::{Log, SavedState, Sequence};

/// Begins the state with the [`Standing`]. No note of a session has this kind.
const STANDING_KIND: u8 = 0xff;
/// In place of the index of a giver.
pub(super) const NO_GIVER: u8 = u8::MAX;
/// While an account is being spread, its stores repeat their messages this often.
pub(super) const REPEAT_EVERY: Duration = Duration::from_millis(100);
const ASK_FOR_PLAN_EVERY: Duration = Duration::from_secs(1);
const PART_BYTES_MAX: usize = 64 << 10;
/// An agent that ignores the layout for so long is of an earlier release.
const IGNORED_FOR: Duration = Duration::from_secs(3);
const WARN_EVERY: Duration = Duration::from_secs(60);
const UNAWARE_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Place {
    pub(super) index: u8,
    pub(super) standing: Standing,
    /// The plan that has come last, until the store runs.
    plan: Option<Plan>,
    /// Whether something has come that the next run must look at.
    pub(super) has_news: bool,
    pub(super) repeat_at: Now,
    unfinished: Unfinished,
    /// The agents that were told the layout, each with the time of the next warning about it.
    unaware: BTreeMap<u64, Now>,
    /// Only the first store uses it.
    pub(super) growth: Growth,
    pub(super) giving: Option<Giving>,
    /// Where the removal of the retained messages that were given away goes on.
    pub(super) sweep_from: Option<Sequence>,
}

impl Standing {
    pub(super) fn of_state(saved: &SavedState) -> Option<Standing> {
        let standing = Standing::read(&mut saved.value.strip_prefix(&[STANDING_KIND])?)?;
        let is_valid = standing.count <= standing.target && standing.target <= SESSION_STORES_MAX;
        is_valid.then_some(standing)
    }

    pub(super) fn of_log(log: &Log) -> Option<Standing> {
        log.states()
            .get(&state_of(0)[..])
            .and_then(Standing::of_state)
    }
}

impl Place {
    /// `created` is the time of the stream.
    pub(super) fn new(index: u8, log: &Log, created: u64) -> Place {
        let alone = Standing {
            family: created,
            count: 1,
            target: 1,
            ..Standing::default()
        };
        let standing = Standing::of_log(log).or_else(|| (index == 0).then_some(alone));
        let standing = standing.unwrap_or_default();
        Place {
            index,
            standing,
            plan: None,
            has_news: true,
            repeat_at: Now::NEVER,
            unfinished: Unfinished::default(),
            unaware: BTreeMap::new(),
            growth: Growth::default(),
            giving: None,
            sweep_from: (standing.since > 0).then_some(1),
        }
    }

    #[inline]
    pub(super) fn layout(&self) -> Layout {
        match self.standing {
            Standing { count: ..=1, .. } => Layout::ONE,
            Standing { family, count, .. } => Layout { family, count },
        }
    }

    #[inline]
    pub(super) fn is_serving(&self) -> bool {
        self.standing.count == self.standing.target && self.index < self.standing.count
    }

    pub(super) fn is_receiving(&self) -> bool {
        (self.standing.count..self.standing.target).contains(&self.index)
    }

    /// Whether it must listen to other stores of its account.
    pub(super) fn has_siblings(&self) -> bool {
        self.index > 0 || self.standing.target > 1 || self.growth.is_wished()
    }

    #[inline]
    pub(super) fn owns(&self, subject: &[u8]) -> bool {
        self.layout().store_of(subject) == self.index
    }

    /// The store that has a topic when the present spreading is over.
    pub(super) fn heir_of(&self, subject: &[u8]) -> u8 {
        store_among(self.standing.target, subject)
    }

    pub(super) fn save(&self, log: &mut ServiceLog<'_>) {
        let mut value = vec![STANDING_KIND];
        self.standing.write(&mut value);
        log.put_state(&state_of(0), &value);
    }
}

impl SessionStore {
    /// All stores of an account have the id of the first, so devices know their messages by it.
    pub(super) fn adopt_id(&mut self) {
        let own = self.place.standing.family % SECOND + 1;
        self.id = self.id & !u64::from(u32::MAX) | own;
    }

    /// Whether an agent that asks for a channel may have it. The first store tells it the layout.
    pub(super) fn admits(&mut self, frame: &Frame<'_>, io: &mut Io<'_>) -> bool {
        let (layout, now) = (self.place.layout(), io.time.now);
        let known = match frame.kind {
            Kind::Open => Some(Layout::ONE),
            _ => frame.record(),
        };
        if !self.place.is_serving() || self.place.growth.holds_agents(now) {
            return false;
        } else if known == Some(layout) {
            self.place.unaware.remove(&frame.agent);
            return true;
        } else if self.place.index > 0 {
            return false;
        }
        let answer = Channel::new(frame.agent, frame.generation).signal_with(Kind::Layout, &layout);
        let to = agent_subject(frame.agent);
        (io.say)(&io.log, [to.as_bytes(), b"", b"", &answer]);
        let unaware = &mut self.place.unaware;
        if unaware.len() >= UNAWARE_MAX {
            unaware.clear();
        }
        let warn_at = unaware
            .entry(frame.agent)
            .or_insert_with(|| now.after(IGNORED_FOR));
        if *warn_at <= now {
            *warn_at = now.after(WARN_EVERY);
            self.warn(format!(
                "refuses the MQTT clients of a server of an earlier release, which cannot use {} \
                 session stores: upgrade that server",
                layout.count
            ));
        }
        false
    }

    pub(super) fn tell_sibling(&mut self, index: u8, message: &Sibling<'_>, io: &Io<'_>) {
        let (from, part_bytes) = (self.place.index.into(), io.payload_max.min(PART_BYTES_MAX));
        self.send_parts(
            (from, &siblings_subject(index)),
            &packed(message),
            part_bytes,
            io,
        );
    }

    /// Takes a message of another store of the account. [`SessionStore::run`] must follow.
    pub fn take_from_sibling(&mut self, mut payload: &[u8], io: &mut Io<'_>) {
        let part = Part::read(&mut payload).filter(|_| self.is_loaded());
        let Some(bytes) = part.and_then(|part| self.place.unfinished.add(&part)) else {
            return;
        };
        io.log
            .meter
            .count(price::LOOK_UP + bytes.len() / price::COPIED);
        match Sibling::read(&mut &bytes[..]) {
            Some(Sibling::Plan { plan }) if self.place.index > 0 => {
                (self.place.plan, self.place.has_news) = (Some(plan), true);
            }
            Some(Sibling::Report { report }) if self.place.index == 0 => {
                self.take_report(report, io);
            }
            Some(Sibling::Copy { content }) => self.keep_copy(content),
            _ => {}
        }
    }

    /// Does one slice of this store's part in a spreading.
    #[inline]
    pub(super) fn run_spreading(&mut self, io: &mut Io<'_>) -> Rest {
        let is_repeat = self.place.repeat_at <= io.time.now;
        if std::mem::take(&mut self.place.has_news) || is_repeat {
            let pause = match self.place.index {
                0 => self.lead(is_repeat, io),
                _ => self.follow_lead(is_repeat, io),
            };
            let next = pause.map_or(Now::NEVER, |pause| io.time.now.after(pause));
            self.place.repeat_at = match is_repeat || pause.is_none() {
                true => next,
                false => next.min(self.place.repeat_at),
            };
        }
        match self.place.giving.is_some() {
            true => self.give_some(is_repeat, io),
            false => Rest::Idle,
        }
    }

    /// Returns after which time it has more to do.
    fn follow_lead(&mut self, is_repeat: bool, io: &mut Io<'_>) -> Option<Duration> {
        let is_first_run = self.place.repeat_at == Now::NEVER;
        let plan = self.place.plan.take();
        if let Some(plan) = &plan {
            self.follow_plan(plan, io);
        }
        let is_serving = self.place.is_serving();
        if plan.is_some_and(|it| it.wants_report) {
            self.report(false, io);
        } else if !is_serving && (is_repeat || is_first_run) {
            self.report(true, io);
        }
        match self.place.index < self.place.standing.target {
            true => (!is_serving).then_some(REPEAT_EVERY),
            false => Some(ASK_FOR_PLAN_EVERY),
        }
    }

    pub(super) fn report(&mut self, wants_plan: bool, io: &Io<'_>) {
        let (index, standing) = (self.place.index, self.place.standing);
        let report = Report {
            index,
            family: standing.family,
            target: standing.target,
            received: match index < standing.count {
                true => Stores::MAX,
                false => standing.received,
            },
            wants_plan,
        };
        self.tell_sibling(0, &Sibling::Report { report }, io);
    }

    pub(super) fn follow_plan(&mut self, plan: &Plan, io: &mut Io<'_>) {
        let index = self.place.index;
        if index >= plan.target || plan.count > plan.target || plan.target > SESSION_STORES_MAX {
            return;
        } else if plan.family != self.place.standing.family {
            self.change_family(plan.family, io);
        }
        let before = self.place.standing;
        if (plan.target, plan.count) > (before.target, before.count) {
            self.lose_all_agents(io);
            self.place.giving = None;
            let standing = &mut self.place.standing;
            (standing.count, standing.target, standing.received) = (plan.count, plan.target, 0);
            if plan.count > before.count && index < before.count {
                (standing.since, self.place.sweep_from) = (io.log.next_sequence(), Some(1));
            }
            self.place.save(&mut io.log);
            if plan.count > before.count && index < plan.count {
                self.settle(io);
            }
        }
        let Standing { count, target, .. } = self.place.standing;
        if (plan.count, plan.target) != (count, target) {
            // A later plan has overtaken it.
        } else if plan.giver != index || index >= count || count == target {
            self.place.giving = None;
        } else if self.place.giving.is_none() {
            self.begin_giving(io);
        }
    }

    /// The first stream is a new one, so the sessions here are parts of none. Retained messages
    /// stay, as after the restore of all streams from their backups.
    fn change_family(&mut self, family: u64, io: &mut Io<'_>) {
        self.lose_all_agents(io);
        let mut keys = self.keys();
        // A shared subscription usually ends with its last member.
        keys.sort_by_key(|key| self.sessions[*key].as_group().is_some());
        for key in keys {
            if let Some(session) = self.sessions.get_mut(key) {
                session.will = None;
                self.end(key, io);
            }
        }
        self.place.standing = Standing {
            family,
            ..Standing::default()
        };
        (self.place.giving, self.place.sweep_from) = (None, None);
        self.adopt_id();
    }

    /// Goes on with a higher count. The wills of topics that have moved are with their new stores.
    fn settle(&mut self, io: &mut Io<'_>) {
        for key in self.keys() {
            io.log.meter.count(price::LOOK_UP);
            let will = self.sessions[key].will();
            if will.is_some_and(|will| !self.place.owns(will.content.subject)) {
                self.sessions[key].will = None;
                self.save(key, &mut io.log);
            }
            self.plan_without_connection(key, io.time);
        }
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.sessions.iter().map(|(key, _)| key).collect()
    }
}
