//! The one world of all that stores: servers, clients, the model, and the tasks that act on them.

use super::app::App;
use super::clients::Clients;
use super::cluster::Cluster;
use super::faults::Fault;
use super::faults::Faults;
use super::model::{Context, Model};
use super::mutant::Mutant;
use super::plan::{Plan, SCARCE_BYTES, Weather};
use super::rules::{Broken, Checked, Rule};
use super::seen::Seen;
use super::tasks::{Inbox, Task, Tasks};
use super::verdicts::Verdicts;
use crate::chance::Rngs;
use std::cell::{Cell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::keyed;

pub(super) struct World {
    pub(super) app: App,
    tasks: Tasks,
}

/// The state that the tasks share. No task holds it while it waits.
pub(super) struct Stage {
    pub(super) plan: Rc<Plan>,
    pub(super) cluster: Cluster,
    pub(super) clients: Clients,
    pub(super) model: Model,
    pub(super) faults: Faults,
    pub(super) verdicts: Verdicts,
    pub(super) seen: Seen,
    pub(super) phase: Phase,
    /// How long anything may take in a calm.
    pub(super) patience: Duration,
    /// The streams that have stayed where they were created.
    pub(super) unmoved: BTreeSet<String>,
    /// The rules whose breach ends the run. `None`: all. A mutant must reach the rule that it is
    /// for, whatever else it breaks.
    pub(super) judged: Option<&'static [Rule]>,
    /// Tells the run of each workload that waits for the next storm, or has ended.
    pub(super) arrivals: Inbox<(usize, Option<Inbox<bool>>)>,
    pub(super) new_tasks: Vec<Task>,
    pub(super) timers: BTreeMap<MonoTime, Vec<Waker>>,
    /// The tasks that wait for the next step.
    pub(super) steppers: Vec<Waker>,
    /// The last start of a single server whose end the model knows of.
    ended_boot: u32,
    broken: Option<Broken>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Storm,
    /// The faults end, and the streams get their leaders back.
    Healing,
    /// Workloads finish what they have begun.
    Calm,
    /// No workload does anything.
    Rest,
}

impl World {
    /// `focus` changes the plan of the seed.
    pub(super) fn new(seed: u64, focus: impl FnOnce(Plan) -> Plan) -> World {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let plan = focus(Plan::any(&mut rngs.reloads)).settled();
        let context = Context {
            is_single: plan.is_single(),
            keeps_order: plan.is_single() || plan.weather == Weather::BriefPauses,
            disks_fail: plan.has(Fault::FailingDisk),
            may_skip: plan.is_written && plan.victim.is_some(),
            ..Context::default()
        };
        let stage = Stage {
            cluster: Cluster::new(&plan, rngs),
            clients: Clients::new(&plan),
            model: Model {
                streams: BTreeMap::new(),
                context,
            },
            faults: Faults::default(),
            verdicts: Verdicts::default(),
            seen: Seen::default(),
            phase: Phase::Calm,
            // After a fault of its disk, a stream waits longer before each attempt to load it.
            patience: Duration::from_secs(if context.disks_fail { 45 } else { 20 }),
            unmoved: BTreeSet::new(),
            judged: None,
            arrivals: Inbox::default(),
            new_tasks: Vec::new(),
            timers: BTreeMap::new(),
            steppers: Vec::new(),
            ended_boot: 0,
            broken: None,
            plan: Rc::new(plan),
        };
        World {
            app: App::new(stage),
            tasks: Tasks::new(),
        }
    }

    pub(super) fn stage(&self) -> RefMut<'_, Stage> {
        self.app.stage()
    }

    /// Runs the world until this task has ended, or a rule is broken.
    pub(super) fn block_on<T: 'static>(
        &mut self,
        task: impl Future<Output = Checked<T>> + 'static,
    ) -> Checked<T> {
        let outcome = Rc::new(Cell::new(None));
        let own = Rc::clone(&outcome);
        self.app.spawn(async move {
            own.set(Some(task.await));
            Ok(())
        });
        loop {
            let new = std::mem::take(&mut self.stage().new_tasks);
            new.into_iter().for_each(|task| self.tasks.add(task));
            let result = match self.tasks.run_next() {
                Some(result) => result,
                None => self.stage().step(),
            };

            let mut stage = self.stage();
            stage.report(result);
            if let Some(broken) = stage.broken.take() {
                return Err(broken);
            } else if let Some(outcome) = outcome.take() {
                return outcome;
            }
        }
    }

    /// All that the run has met.
    pub(super) fn seen(&self) -> Seen {
        let stage = self.stage();
        let mut seen = stage.seen.clone();
        seen.add(&stage.cluster.links.wiretap.seen);
        for server in &stage.cluster.servers {
            seen.add(&server.disks.seen);
        }
        seen
    }
}

impl Stage {
    /// Ends the run at the first broken rule that counts.
    pub(super) fn report(&mut self, checked: Checked) {
        if let Err(broken) = checked
            && self.judged.is_none_or(|rules| rules.contains(&broken.rule))
        {
            self.broken.get_or_insert(broken);
        }
    }

    /// The servers go on a little, and the clients read what has come.
    fn step(&mut self) -> Checked {
        if let [server] = &self.cluster.servers[..]
            && !server.is_up()
            && self.ended_boot < server.boot
        {
            self.ended_boot = server.boot;
            self.model.server_ended(self.phase == Phase::Rest);
        }

        let limit = self.timers.keys().next().copied();
        let stepped = self.cluster.step(limit.unwrap_or(MonoTime::NEVER));
        self.report(stepped);
        let now = self.cluster.now;
        self.model.context.now = now;
        let heard = self.clients.step(&mut self.cluster);
        self.report(heard);

        while let Some(due) = self.timers.first_entry().filter(|it| *it.key() <= now) {
            due.remove().into_iter().for_each(Waker::wake);
        }
        self.steppers.drain(..).for_each(Waker::wake);
        self.check_servers()?;
        self.check_verdicts()
    }

    fn check_servers(&mut self) -> Checked {
        // A client cannot be held before its messages have come. These count twice, as entries and
        // as bytes for the files. Quiet streams always go on, and so does one slice of a copy.
        let slack = (1 << 20) + 64 * u64::from(self.plan.payload_max);
        let is_scarce = self.plan.weather == Weather::LongPauses;
        // While the victim's replica is replaced, its group has two voters. If one of them goes, a
        // new group begins, and gives all a new copy.
        let victim = self.plan.victim;
        let has_new_group = victim.is_some() && self.cluster.links.wiretap.has_seen_restart();

        for (place, server) in self.cluster.servers.iter_mut().enumerate() {
            let used = server.capacity().replication.used();
            Rule::Budget.check(!is_scarce || used <= SCARCE_BYTES + slack, || {
                format!("n{place} holds {used} bytes")
            })?;
            for name in server.disks.removed.drain(..) {
                let may_go = victim == Some(place) || has_new_group;
                Rule::FilesStay.check(may_go || !self.unmoved.contains(&name), || {
                    format!("n{place} removes {name}")
                })?;
            }
            let is_excused = self.model.context.is_damaged || self.plan.mutant != Mutant::None;
            Rule::Changes.check(server.left_out.is_empty() || is_excused, || {
                server.left_out.concat()
            })?;
        }
        Ok(())
    }
}
