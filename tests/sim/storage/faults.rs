//! What goes wrong in a storm, for all workloads alike.
//!
//! Only the victim of a plan loses data, so every run must keep all rules. A server that holds a
//! stream in memory loses data with each end.

use super::disks::{Backup, Stall};
use super::mutant::Mutant;
use super::plan::Weather;
use super::seen::trace;
use super::server::End;
use super::workloads::Workload;
use super::world::Stage;
use crate::chance::{chance, pick, range};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::consensus::ABSENT_WAIT;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Stop,
    Kill,
    PowerCut,
    /// Bits change and files go, or an older copy of the store comes back.
    Damage,
    LostDisk,
    /// Index files and checkpoints are damaged or stale, which no client may notice.
    SpoiledIndex,
    /// The disk is full, or its orders fail.
    FailingDisk,
    StalledDisk,
    /// A majority reaches `max_file_store`.
    FullStore,
    Partition,
    BrokenLink,
    NarrowLink,
    Pause,
    /// All servers sleep for longer than their timeouts.
    Suspend,
    ClockStep,
    Stepdown,
    /// A stream gets another number of replicas, or one of them moves.
    Scaling,
    Reload,
    BadBucket,
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The workloads that have met a fault.
    pub(super) pairs: BTreeSet<(Workload, Fault)>,
    /// Damage may lie where only the background check finds it.
    pub(super) has_damaged: bool,
    /// The server that has got an old store. That may have replicas which have moved away since.
    pub(super) set_back: Option<usize>,
    /// When the last brief pause is over. Brief pauses do not join to a long one.
    pub(super) pauses_end: MonoTime,
    pub(super) bucket_fails_until: MonoTime,
    /// Of the servers' configuration.
    revision: usize,
    /// Of the victim, or of a mutant's server.
    backup: Option<Backup>,
}

const BRIEF_MILLIS: u32 = 3_000;
const LONG_MILLIS: u32 = 9_000;
const BETWEEN_PAUSES: Duration = Duration::from_millis(700);

impl Fault {
    pub(super) const ALL: [Fault; 19] = [
        Fault::Stop,
        Fault::Kill,
        Fault::PowerCut,
        Fault::Damage,
        Fault::LostDisk,
        Fault::SpoiledIndex,
        Fault::FailingDisk,
        Fault::StalledDisk,
        Fault::FullStore,
        Fault::Partition,
        Fault::BrokenLink,
        Fault::NarrowLink,
        Fault::Pause,
        Fault::Suspend,
        Fault::ClockStep,
        Fault::Stepdown,
        Fault::Scaling,
        Fault::Reload,
        Fault::BadBucket,
    ];

    pub(super) fn suits(self, is_single: bool, weather: Weather) -> bool {
        match self {
            Fault::SpoiledIndex | Fault::Reload | Fault::BadBucket => true,
            Fault::Pause | Fault::StalledDisk => weather != Weather::UnequalRoom,
            Fault::NarrowLink => !is_single && weather != Weather::UnequalRoom,
            Fault::FullStore => weather == Weather::UnequalRoom,
            // A stream that hands over its lead may have no responder for a moment.
            Fault::Stepdown => !is_single && weather != Weather::BriefPauses,
            Fault::Scaling => {
                !is_single && matches!(weather, Weather::Breakdowns | Weather::LongPauses)
            }
            Fault::LostDisk | Fault::Partition | Fault::BrokenLink if is_single => false,
            _ => weather == Weather::Breakdowns,
        }
    }

    pub(super) fn ends_a_server(self) -> bool {
        matches!(
            self,
            Fault::Stop | Fault::Kill | Fault::PowerCut | Fault::Damage
        )
    }

    /// How often it strikes, beside the other faults of its plan. 0: it has its own time.
    fn weight(self) -> usize {
        match self {
            Fault::Damage | Fault::FullStore => 0,
            Fault::Suspend | Fault::ClockStep | Fault::Stop | Fault::SpoiledIndex => 1,
            Fault::Kill | Fault::PowerCut | Fault::Partition => 4,
            _ => 2,
        }
    }
}

impl Stage {
    pub(super) fn note_fault(&mut self, fault: Fault) {
        trace(self.cluster.now, || format!("FAULT {fault:?}"));
        let workloads = self.plan.workloads.iter();
        self.faults.pairs.extend(workloads.map(|it| (*it, fault)));
    }

    /// Damages the victim while all replicas have everything. At any other time, the loss of the
    /// end of a log looks like a write that was never finished.
    pub(super) fn strike_at_rest(&mut self) {
        if self.plan.has(Fault::FullStore) {
            self.note_fault(Fault::FullStore);
        }
        let victim = self.plan.victim.filter(|_| self.plan.has(Fault::Damage));
        let Some(victim) = victim.filter(|_| chance(&mut self.cluster.rngs.faults, 80)) else {
            return;
        };
        self.note_fault(Fault::Damage);
        let how = *pick(&mut self.cluster.rngs.faults, &[End::Stopped, End::Killed]);
        self.end(victim, how);

        let now = self.cluster.now;
        let rng = &mut self.cluster.rngs.faults;
        let disks = &mut self.cluster.servers[victim].disks;
        if let Some(backup) = self.faults.backup.take().filter(|_| chance(rng, 40)) {
            trace(now, || format!("n{victim} gets an old store"));
            self.seen.count("old stores");
            disks.put_back(&backup);
            self.faults.set_back = Some(victim);
            return;
        }
        self.faults.backup = Some(disks.backup());
        for _ in 0..range(rng, 1, 4) {
            let what = disks.damage();
            trace(now, || format!("n{victim}: {what:?}"));
        }
        self.faults.has_damaged = true;
    }

    /// Lets one of the plan's faults strike. `spares_data` while the cluster is being founded.
    pub(super) fn strike(&mut self, spares_data: bool) {
        match self.plan.mutant {
            Mutant::NoReadIndex | Mutant::OrdinaryGets | Mutant::OwnReadIndex => {
                return self.cut_off(0, true, true, MonoTime::NEVER);
            }
            Mutant::OldId => return self.lose_newest(),
            _ => {}
        }
        let all = self.plan.faults.iter();
        let all = all.filter(|it| !spares_data || !matches!(it, Fault::LostDisk | Fault::Suspend));
        let all = all.flat_map(|it| std::iter::repeat_n(*it, it.weight()));
        let all: Vec<Fault> = all.collect();
        if all.is_empty() {
            return;
        }

        let fault = *pick(&mut self.cluster.rngs.faults, &all);
        let is_slowness = matches!(fault, Fault::Pause | Fault::StalledDisk | Fault::NarrowLink);
        let has_struck = if is_slowness && self.plan.weather != Weather::Breakdowns {
            self.slow_some_down(fault)
        } else {
            self.break_something(fault)
        };
        if has_struck {
            self.note_fault(fault);
        }
    }

    fn break_something(&mut self, fault: Fault) -> bool {
        let one = self.some_server();
        let other = self.some_server();
        let now = self.cluster.now;
        let until = self.some_end();
        trace(now, || {
            format!("n{one} and n{other}, for {:?}", until.since(now))
        });
        let rng = &mut self.cluster.rngs.faults;
        let server = &mut self.cluster.servers[one];
        match fault {
            Fault::Stop => self.end_some(one, End::Stopped),
            Fault::Kill => self.end_some(one, End::Killed),
            Fault::PowerCut => self.end_some(one, End::PowerCut),
            Fault::LostDisk => {
                let victim = self.plan.victim.expect("the plan loses data");
                self.end(victim, End::PowerCut);
                let disks = &mut self.cluster.servers[victim].disks;
                disks.put_back(&Backup::default());
            }
            Fault::SpoiledIndex => server.disks.spoil_indexes(*pick(rng, &[20, 70])),
            Fault::FailingDisk => {
                server.failing_until = until;
                server.disks.failures = *pick(rng, &[1, 4, 20, 100]);
            }
            Fault::StalledDisk => server.stall(*pick(rng, &[Stall::Reads, Stall::All]), until),
            Fault::Partition => {
                let [sends, hears] =
                    *pick(rng, &[[true; 2], [true; 2], [true, false], [false, true]]);
                self.cut_off(one, sends, hears, until);
            }
            Fault::BrokenLink if chance(rng, 40) => self.cluster.links.stall(one, other, until),
            Fault::BrokenLink => {
                (self.cluster.links).cut(one, other, until, &mut self.cluster.rngs)
            }
            Fault::NarrowLink => server.narrow = (range(rng, 100_000, 900_000), until),
            Fault::Pause => server.paused_until = until,
            // MQTT agents give up after 6 seconds, and their session store after 10.
            Fault::Suspend => {
                let seconds = *pick(rng, &[7, 12]);
                self.suspend(Duration::from_secs(seconds));
            }
            Fault::ClockStep => {
                let most = if self.plan.is_single() { 600 } else { 30 };
                let ahead = Duration::from_secs(rng.below(most).into());
                server.set_clock(ahead, now);
                let error = &mut self.model.context.clock_error;
                *error = ahead.max(*error);
            }
            Fault::Stepdown | Fault::Scaling => return self.reshape(fault),
            Fault::Reload => {
                self.faults.revision += 1;
                server.options = self.plan.options(one, self.faults.revision);
                return server.reload();
            }
            Fault::BadBucket => self.faults.bucket_fails_until = until,
            Fault::Damage | Fault::FullStore => unreachable!("{fault:?} strikes at rest"),
        }
        true
    }

    /// Nothing ends and nothing is lost.
    fn slow_some_down(&mut self, fault: Fault) -> bool {
        let now = self.cluster.now;
        let rng = &mut self.cluster.rngs.faults;
        if now < self.faults.pauses_end {
            return false;
        }
        let is_brief = self.plan.weather == Weather::BriefPauses;
        let most = if is_brief { BRIEF_MILLIS } else { LONG_MILLIS };
        let until = now.after(Duration::from_millis(range(rng, most / 3, most).into()));
        if is_brief {
            self.faults.pauses_end = until.after(BETWEEN_PAUSES);
        }

        let percent = *pick(rng, &[35, 35, 100]);
        let bytes_a_second = range(rng, 100_000, 900_000);
        let mut has_struck = false;
        for server in self
            .cluster
            .servers
            .iter_mut()
            .filter(|_| chance(rng, percent))
        {
            trace(now, || {
                format!("{}, for {:?}", server.name, until.since(now))
            });
            match fault {
                Fault::Pause => server.paused_until = server.paused_until.max(until),
                Fault::StalledDisk => server.stall(Stall::All, until),
                _ => server.narrow = (bytes_a_second, until),
            }
            has_struck = true;
        }
        has_struck
    }

    /// An operator moves the lead or the replicas of some stream, and does not wait for the answer.
    fn reshape(&mut self, fault: Fault) -> bool {
        let place = self.some_server();
        let mut names = self.cluster.servers[place].disks.streams();
        names.extend(self.model.streams.keys().cloned());
        names.retain(|it| fault == Fault::Stepdown || self.model.streams.contains_key(it));
        let rng = &mut self.cluster.rngs.faults;
        let Some(name) = names.first().map(|_| pick(rng, &names)) else {
            return false;
        };

        let servers = u32::try_from(self.plan.servers).expect("few");
        let (call, body) = match fault {
            Fault::Stepdown => ("LEADER.STEPDOWN", String::new()),
            _ if servers > 3 && chance(rng, 35) => {
                let peer = json!({"peer": format!("n{}", rng.below(servers))});
                ("PEER.EVACUATE", peer.to_string())
            }
            _ => {
                let fewest = if self.plan.victim.is_some() { 3 } else { 1 };
                let mut config = self.model.stream(name).config.clone();
                config["num_replicas"] = json!(range(rng, fewest, servers + 1));
                ("UPDATE", config.to_string())
            }
        };
        if fault == Fault::Scaling {
            self.unmoved.remove(name);
        }
        let subject = format!("$JS.API.STREAM.{call}.{name}");
        (self.clients).request(&mut self.cluster, place, &subject, "", body.as_bytes());
        true
    }

    fn some_server(&mut self) -> usize {
        let count = u32::try_from(self.plan.servers).expect("few");
        self.cluster.rngs.faults.below(count) as usize
    }

    /// When a fault ends: in a cluster, too soon for an election or late enough.
    fn some_end(&mut self) -> MonoTime {
        let rng = &mut self.cluster.rngs.faults;
        let most = *pick(rng, &[3, 30, 150]);
        let paces = range(rng, most / 3, most);
        self.cluster.now.after(self.plan.pace * paces)
    }

    /// Ends one server, or now and then all.
    fn end_some(&mut self, one: usize, how: End) {
        let is_about_power = self.plan.mutant != Mutant::None && how == End::PowerCut;
        let ends_all = chance(
            &mut self.cluster.rngs.faults,
            if is_about_power { 50 } else { 18 },
        );
        match self.plan.streams.in_memory {
            true => self.end(self.plan.victim.expect("it may lose the stream"), how),
            false if ends_all => (0..self.plan.servers).for_each(|place| self.end(place, how)),
            false => self.end(one, how),
        }
    }

    /// Ends a server for a while. It comes back with the newest configuration.
    pub(super) fn end(&mut self, place: usize, how: End) {
        let until = if self.plan.is_single() {
            MonoTime::ZERO
        } else {
            self.some_end()
        };
        self.cluster.end(place, how, until);

        self.faults.revision += 1;
        let server = &mut self.cluster.servers[place];
        server.options = self.plan.options(place, self.faults.revision);
        if self.plan.has(Fault::SpoiledIndex) {
            let percent = *pick(&mut self.cluster.rngs.faults, &[20, 70]);
            server.disks.spoil_indexes(percent);
            server.disks.spoil_checkpoints(percent);
        }
    }

    /// If the victim has lost its log and another server doubts its own, an election waits for
    /// long, and may end with the report of a loss.
    pub(super) fn excuse_doubts(&mut self) {
        let mut servers = self.cluster.servers.iter().enumerate();
        if let Some(victim) = self.plan.victim
            && servers.any(|(place, server)| place != victim && server.is_suspect)
        {
            self.model.context.may_skip = true;
            self.patience = 3 * ABSENT_WAIT;
        }
    }

    /// Holds up what a server sends, what it hears, or both.
    fn cut_off(&mut self, one: usize, sends: bool, hears: bool, until: MonoTime) {
        let now = self.cluster.now;
        let links = &mut self.cluster.links;
        for other in (0..self.plan.servers).filter(|other| *other != one) {
            links.stall(one, other, if sends { until } else { now });
            links.stall(other, one, if hears { until } else { now });
        }
    }

    /// The time passes for all at once.
    pub(super) fn suspend(&mut self, time: Duration) {
        self.cluster.now = self.cluster.now.after(time);
        self.model.context.now = self.cluster.now;
    }

    /// [`Mutant::OldId`]: while `n0` hears nothing, a server loses all that it has acknowledged.
    fn lose_newest(&mut self) {
        let Some(backup) = self.faults.backup.take() else {
            self.cluster.servers[0].paused_until = MonoTime::NEVER;
            self.faults.backup = Some(self.cluster.servers[1].disks.backup());
            return;
        };
        if self.some_server() == 0 {
            self.faults.backup = Some(backup);
            return;
        }
        (0..3).for_each(|place| self.end(place, End::Killed));
        self.cluster.servers[1].disks.put_back(&backup);
        self.cluster.servers[2].down_until = self.cluster.now.after(Duration::from_secs(3));
    }
}
