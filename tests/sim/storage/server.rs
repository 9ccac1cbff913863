//! One server: a host with disks. It can end between any two turns, and begins again with its
//! files.

use super::disks::{Disks, Stall};
use super::mutant::Mutant;
use super::seen::trace;
use crate::chance::{Rngs, chance, pick, range};
use crate::host::Host;
use std::sync::Arc;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::clock::{MonoTime, WallClock};
use trunkline::base::rng::Rng;
use trunkline::config::language::ConfigEnv;
use trunkline::config::{FileRequest, Options};
use trunkline::jetstream::capacity::{Capacity, Tuning};
use trunkline::jetstream::host::StreamShards;
use trunkline::log::Log;
use trunkline::protocol::info::{RoutedPeers, ServerInfo, Topology};
use trunkline::session::settings::Settings;
use trunkline::shard::{Shard, distribute_streams};
use trunkline::wal::Suspicion;

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) name: String,
    /// Those of the next start or reload.
    pub(crate) options: Options,
    /// Those of the last start or reload.
    settings: Arc<Settings>,
    /// What its routes reach. A new JetStream cluster waits for these servers.
    routed: RoutedPeers,
    /// Without shards while the server is down.
    pub(crate) host: Host,
    pub(crate) disks: Disks,
    /// Counts its starts.
    pub(crate) boot: u32,
    /// Why the last start has left streams out.
    pub(crate) left_out: Vec<String>,
    /// The limit of the memory for its replicas, if that is not the usual one.
    pub(crate) replication_bytes: Option<u64>,
    /// The orders that its disks do in a hundred steps.
    pub(crate) disk_speed: u32,
    /// Otherwise a power cut only kills it.
    pub(crate) may_lose_power: bool,
    /// In so many percent of its starts, the power goes again.
    pub(crate) start_crashes: u32,
    /// Its last start could not prove that all its Raft logs are whole.
    pub(crate) is_suspect: bool,
    /// Its last start found a complete write with a wrong checksum, which may be corruption.
    pub(crate) has_torn_write: bool,
    /// Its sockets have gone without a word.
    pub(crate) is_dark: bool,
    /// How far its wall clock is ahead of the true time.
    clock_ahead: Duration,
    /// When each of its faults ends.
    pub(crate) down_until: MonoTime,
    pub(crate) paused_until: MonoTime,
    pub(crate) failing_until: MonoTime,
    stalled_until: MonoTime,
    /// The bytes that each of its links carries in a second, and until when.
    pub(crate) narrow: (u32, MonoTime),
    /// How long its packets take to any other server, and theirs to it.
    pub(crate) latency: Duration,
    /// Up to when its links have got their room.
    carried_at: MonoTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// It is told to stop, and writes what it has.
    Stopped,
    /// The process dies, and the kernel keeps what it has.
    Killed,
    /// What was not synced may be lost.
    PowerCut,
}

/// The true time of day when a run begins. The times in the fuzz target's words are near it.
pub(crate) const EPOCH: Duration = Duration::from_secs(1_700_000_000);
/// A start or a stop that takes more turns hangs.
const TURNS_MAX: u32 = 20_000;

/// The options of a configuration file.
pub(crate) fn options_of(text: String) -> Options {
    struct OneFile(String);

    impl ConfigEnv for OneFile {
        fn read(&self, _: &str) -> Result<Vec<u8>, String> {
            Ok(self.0.clone().into_bytes())
        }

        fn variable(&self, _: &str) -> Option<String> {
            None
        }
    }

    let configured = FileRequest::from_path("sim.conf").configure(&OneFile(text));
    configured.expect("a valid file").options
}

impl Server {
    pub(crate) fn new(name: &str, options: Options, seed: u64) -> Server {
        Server {
            name: name.to_owned(),
            settings: Arc::new(settings_of(name, &options)),
            options,
            routed: RoutedPeers::default(),
            host: Host::default(),
            disks: Disks::new(seed),
            boot: 0,
            left_out: Vec::new(),
            replication_bytes: None,
            disk_speed: 200,
            may_lose_power: true,
            start_crashes: 0,
            is_suspect: false,
            has_torn_write: false,
            is_dark: false,
            clock_ahead: Duration::ZERO,
            down_until: MonoTime::ZERO,
            paused_until: MonoTime::ZERO,
            failing_until: MonoTime::ZERO,
            stalled_until: MonoTime::ZERO,
            narrow: (0, MonoTime::ZERO),
            latency: Duration::ZERO,
            carried_at: MonoTime::ZERO,
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        !self.host.shards.is_empty()
    }

    /// The budgets of its last start.
    pub(crate) fn capacity(&self) -> &Capacity {
        &self.settings.capacity
    }

    /// Begins anew, with another number of shards.
    pub(crate) fn begin(&mut self, now: MonoTime, rngs: &mut Rngs) {
        self.boot += 1;
        self.is_dark = false;
        self.settings = Arc::new(settings_of(&self.name, &self.options));
        self.update_topology();
        let capacity = self.capacity();
        if let Some(bytes) = self.replication_bytes {
            capacity.replication.set_limit(bytes);
            capacity.disk.set_pending_bytes_max(bytes / 3 * 2);
        }
        // The head of the next segment shows that one is cut.
        if chance(&mut rngs.faults, 90) && self.disks.mutant != Mutant::CutAtDamage {
            let tuned = capacity.tuning.set(tuning(&mut rngs.faults));
            tuned.expect("the capacity is new");
        }

        let is_single = !self.options.is_replicated();
        let counts: &[u8] = if is_single {
            &[1, 2, 2, 3, 4]
        } else {
            &[1, 2, 2, 3]
        };
        let shards = *pick(&mut rngs.faults, counts);
        trace(now, || format!("{} begins with {shards} shards", self.name));
        self.host = Host::default();
        self.host.log = Some(Vec::new());
        self.host.begin(&self.settings, shards, now, rngs);
        self.set_clock(self.clock_ahead, now);

        let (mut found, replay) = self.disks.recover(self.start_crashes);
        self.is_suspect = replay
            .members
            .values()
            .any(|it| it.state.suspicion != Suspicion::None);
        let mut members = replay.members.values();
        self.has_torn_write = members.any(|member| member.state.suspicion == Suspicion::Torn);
        self.disks.wal.open(&mut self.host, &replay);
        if !is_single {
            return self.host.shards[0].start_coordinator(found, replay);
        }
        self.disks.set_aside(&mut found);
        self.left_out.clear();
        for (shard, streams) in self.host.shards.iter_mut().zip(distribute_streams(
            found,
            StreamShards {
                count: shards.into(),
                is_packed: true,
            },
        )) {
            for inherited in streams {
                let name = inherited.directory.stream.clone();
                let why = shard.inherit(inherited).err();
                (self.left_out).extend(why.map(|why| format!("{name} is left out: {why}")));
            }
        }
        self.announce_streams(now, rngs);
    }

    /// A single server accepts clients when every shard has announced the subjects of its streams.
    fn announce_streams(&mut self, now: MonoTime, rngs: &mut Rngs) {
        let mut starting: Vec<usize> = (0..self.host.shards.len()).collect();
        for _ in 0..TURNS_MAX {
            for index in 0..self.host.shards.len() {
                self.host.turn(index, now, rngs);
                let shard = &self.host.shards[index];
                // The clock stands still here, and messages leave a lane only when it has moved.
                if (!shard.has_jobs() || shard.is_congested()) && shard.may_send() {
                    starting.retain(|other| *other != index);
                }
            }
            if starting.is_empty() {
                return self.disks.submit(&mut self.host);
            }
        }
        panic!("the shards {starting:?} never get ready");
    }

    /// Lets its shards take over [`Server::options`]. Returns whether they can at present.
    pub(crate) fn reload(&mut self) -> bool {
        if !self.is_up() || self.host.is_reloading() {
            return false;
        }
        let info = info_of(&self.name, &self.options);
        let renewed = (self.settings).reloaded(&self.options, info, NonceKey::new([0; 32]));
        self.settings = Arc::new(renewed.expect("valid accounts"));
        self.host.reload(&self.settings);
        true
    }

    /// Reports to its shards what its routes reach, as the supervisor does.
    pub(crate) fn set_routed(&mut self, routed: RoutedPeers) {
        self.routed = routed;
        if self.is_up() && !self.host.is_reloading() && self.update_topology() {
            self.host.reload(&self.settings);
        }
    }

    /// Returns whether the settings have changed.
    fn update_topology(&mut self) -> bool {
        let known = &self.settings.info.topology;
        if known.routed == self.routed {
            return false;
        }
        let topology = Topology {
            routed: self.routed.clone(),
            ..Topology::clone(known)
        };
        let settings = self.settings.with_topology(topology);
        self.settings = Arc::new(settings.expect("valid accounts"));
        true
    }

    pub(crate) fn end(&mut self, how: End, now: MonoTime, rngs: &mut Rngs) {
        if !self.is_up() {
            return;
        }
        trace(now, || format!("{} ends: {how:?}", self.name));
        if how == End::Stopped {
            self.stop(now, rngs);
        }
        self.host = Host::default();
        self.is_dark = how == End::PowerCut;
        self.paused_until = now;
        self.disks.end(how != End::PowerCut || !self.may_lose_power);
    }

    /// A shard ends after the first turn that leaves it without work on files.
    fn stop(&mut self, now: MonoTime, rngs: &mut Rngs) {
        self.disks.failures = 0;
        self.disks.stall(None);
        let shards = self.host.shards.iter_mut();
        shards.for_each(Shard::shut_down_streams);
        self.host.all_turns(now, rngs);
        self.host.shut_down(now);

        let mut running: Vec<usize> = (0..self.host.shards.len()).collect();
        for _ in 0..TURNS_MAX {
            running.retain(|index| {
                self.host.turn(*index, now, rngs);
                self.host.shards[*index].has_file_io_in_flight()
            });
            if running.is_empty() {
                return;
            }
            self.disks.submit(&mut self.host);
            self.disks.work(&mut self.host);
        }
        panic!("the shards {running:?} of {} never stop", self.name);
    }

    /// Lets its wall clock be ahead of the true time, also after a restart.
    pub(crate) fn set_clock(&mut self, ahead: Duration, now: MonoTime) {
        self.clock_ahead = ahead;
        let wall = WallClock::from_reading(self.time_of_day(now), now);
        self.host.set_wall_clock(wall);
    }

    pub(crate) fn time_of_day(&self, now: MonoTime) -> Duration {
        EPOCH + now.since(MonoTime::ZERO) + self.clock_ahead
    }

    pub(crate) fn stall(&mut self, stall: Stall, until: MonoTime) {
        self.disks.stall(Some(stall));
        self.stalled_until = self.stalled_until.max(until);
    }

    /// Ends all its faults.
    pub(crate) fn heal(&mut self) {
        self.down_until = MonoTime::ZERO;
        self.paused_until = MonoTime::ZERO;
        self.failing_until = MonoTime::ZERO;
        self.stalled_until = MonoTime::ZERO;
        self.narrow = (0, MonoTime::ZERO);
    }

    /// Gives its links the room for what they have carried since the last call.
    pub(crate) fn carry(&mut self, now: MonoTime) {
        let (bytes_a_second, until) = self.narrow;
        let time = now.since(std::mem::replace(&mut self.carried_at, now));
        let bytes = u128::from(bytes_a_second) * time.as_micros() / 1_000_000;
        let room = usize::try_from(bytes).ok().filter(|_| now < until);
        self.host.set_room_of_links(room.unwrap_or(usize::MAX));
    }

    /// Some shards take a turn, and the disks do some orders. Returns whether there was work.
    pub(crate) fn step(&mut self, now: MonoTime, rngs: &mut Rngs) -> bool {
        if self.stalled_until <= now {
            self.disks.stall(None);
        }
        if self.failing_until <= now {
            self.disks.failures = 0;
        }
        let has_orders = self.disks.can_work();
        if has_orders {
            let count = (rngs.schedule.below(2 * self.disk_speed) + rngs.schedule.below(100)) / 100;
            (0..count).for_each(|_| self.disks.work(&mut self.host));
        }

        if self.paused_until > now || self.host.is_quiet() && !self.host.is_due(now) {
            return has_orders;
        }
        for shard in 0..self.host.shards.len() {
            if chance(&mut rngs.schedule, 75) {
                self.host.turn(shard, now, rngs);
            }
        }
        self.disks.submit(&mut self.host);
        for line in self.host.log.iter_mut().flat_map(|log| log.drain(..)) {
            let seen = &mut self.disks.seen;
            seen.count_if(line == "Rebalancing started", "rebalancings");
            trace(now, || format!("{}: {line}", self.name));
        }
        true
    }

    /// Whether nothing is on its way. Only the time may bring something new.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.disks.can_work() && self.host.is_quiet()
    }

    /// When it has something to do by itself, or a fault ends.
    pub(crate) fn next_time(&self, now: MonoTime) -> MonoTime {
        let deadlines = self.host.shards.iter().filter_map(Shard::deadline);
        let own = deadlines
            .min()
            .unwrap_or(MonoTime::NEVER)
            .max(self.paused_until);
        let ends = [self.down_until, self.paused_until, self.stalled_until];
        ends.into_iter()
            .filter(|it| *it > now)
            .fold(own, MonoTime::min)
    }
}

fn info_of(name: &str, options: &Options) -> ServerInfo {
    ServerInfo::new(options, &format!("SIM{name}"))
}

fn settings_of(name: &str, options: &Options) -> Settings {
    let settings = Settings::new(options, info_of(name, options), NonceKey::new([0; 32]));
    settings.expect("valid accounts")
}

/// Segments so small that a run has many. Mostly they get index files and checkpoints at once.
fn tuning(rng: &mut Rng) -> Tuning {
    let prepare: fn(&mut Log) = match rng.below(8) {
        0 | 1 => |_| {},
        2 => |log| log.checkpointer().write_eagerly(),
        3 => |log| log.cache().evict_eagerly(),
        _ => |log| {
            log.checkpointer().write_eagerly();
            log.cache().evict_eagerly();
        },
    };
    let most = *pick(rng, &[2_000, 30_000, 30_000]);
    Tuning {
        segment_bytes_max: range(rng, 1_000, most) as usize,
        prepare,
    }
}
