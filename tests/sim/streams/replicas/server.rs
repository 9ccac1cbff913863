//! One server of the cluster. It can end between any two turns, and begins again with its files.

use super::plan::{Checked, Mutant, Plan, Rule, SMALL_STORE_BYTES, Weather, trace, trace_level};
use super::store::Store;
use crate::chance::{Rngs, chance, pick, range};
use crate::host::Host;
use std::sync::Arc;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::clock::{Now, WallClock};
use trunkline::config::language::Surroundings;
use trunkline::config::{FileRequest, Options};
use trunkline::jetstream::capacity::{Capacity, Tuning};
use trunkline::log::Log;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;

#[derive(Debug)]
pub(super) struct Server {
    pub(super) name: String,
    options: Options,
    capacity: Arc<Capacity>,
    /// The memory for its replicas, if that is scarce, and the limit that it is told.
    budget: Option<(u64, u64)>,
    /// Without shards while the server is down.
    pub(super) host: Host,
    pub(super) store: Store,
    /// Counts its starts.
    pub(super) boot: u32,
    /// Its sockets have gone without a word.
    pub(super) is_dark: bool,
    /// Otherwise a power cut only kills it.
    may_lose_power: bool,
    /// When each of its faults ends.
    pub(super) down_until: Now,
    pub(super) paused_until: Now,
    pub(super) stalled_until: Now,
    pub(super) failing_until: Now,
    /// The bytes that each of its links carries in a second, and until when.
    pub(super) narrow: (u32, Now),
    /// Up to when its links have got their room.
    carried_at: Now,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Stopped,
    Killed,
    PowerCut,
}

struct OneFile(String);

impl Surroundings for OneFile {
    fn read(&self, _: &str) -> Result<Vec<u8>, String> {
        Ok(self.0.clone().into_bytes())
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// A stop that takes more turns hangs.
const TURNS_MAX: u32 = 20_000;
const SCARCE_BYTES: u64 = 128 << 10;

impl Server {
    pub(super) fn new(place: usize, plan: &Plan, seed: u64) -> Server {
        let name = format!("n{place}");
        let is_small = plan.weather == Weather::UnequalRoom && place > 0;
        let room = match is_small && plan.mutant != Mutant::FalseRoom {
            true => SMALL_STORE_BYTES,
            false => 1 << 30,
        };
        let timeout = match (plan.mutant, plan.weather) {
            (Mutant::HastyDetector, _) => "peer_timeout: \"1s\"",
            // The faults of these runs are short.
            (_, Weather::Breakdowns) => "peer_timeout: \"1500ms\"",
            _ => "",
        };
        let told = match plan.mutant {
            Mutant::NoBudget => u64::MAX / 8,
            _ => SCARCE_BYTES,
        };
        let routes: Vec<_> = (0..plan.servers)
            .map(|other| format!("\"nats://n{other}:6222\""))
            .collect();
        let durability = if plan.is_written {
            "written"
        } else {
            "flushed"
        };
        let mut store = Store::new(seed);
        store.wal.hides_power_cuts = plan.mutant == Mutant::SamePageCache;
        store.wal.hides_damage = plan.mutant == Mutant::NoDoubt;
        store.wal.drops_early_writes = plan.mutant == Mutant::AckInMemory;
        // Routes are laid to any shard, as with `spread`.
        let file = OneFile(format!(
            "server_name: {name}\nping_interval: \"1h\"\nplacement: spread\n\
             jetstream {{ store_dir: \"/sim\", max_memory_store: 1G, max_file_store: {room}\n\
             durability: {durability}\n{timeout}\n}}\n\
             cluster {{ name: sim, port: 6222, routes: [{}] }}\n",
            routes.join(", ")
        ));
        let configured = FileRequest::of("sim.conf")
            .configure(&file)
            .expect("a valid file");
        Server {
            name,
            options: configured.options,
            capacity: Arc::default(),
            budget: (plan.weather == Weather::LongPauses).then_some((SCARCE_BYTES, told)),
            host: Host::default(),
            store,
            boot: 0,
            is_dark: false,
            may_lose_power: plan.may_lose_power(place),
            down_until: Now::ZERO,
            paused_until: Now::ZERO,
            stalled_until: Now::ZERO,
            failing_until: Now::ZERO,
            narrow: (0, Now::ZERO),
            carried_at: Now::ZERO,
        }
    }

    pub(super) fn continue_without_majority(&mut self) {
        let jetstream = self.options.jetstream.as_mut().expect("it is configured");
        jetstream.continues_without_majority = true;
    }

    pub(super) fn is_up(&self) -> bool {
        !self.host.shards.is_empty()
    }

    pub(super) fn begin(&mut self, now: Now, rngs: &mut Rngs) {
        trace(now, || format!("{} begins", self.name));
        (self.boot, self.is_dark) = (self.boot + 1, false);
        let info = ServerInfo::new(&self.options, &format!("SIM{}", self.name));
        let settings =
            Settings::new(&self.options, info, NonceKey::new([0; 32])).expect("valid accounts");
        self.capacity = Arc::clone(&settings.capacity);
        if let Some((_, told)) = self.budget {
            self.capacity.replication.set_limit(told);
            self.capacity.disk.set_waiting_max(told / 3 * 2);
        }
        let prepare: fn(&mut Log) = match rngs.faults.below(3) {
            0 => |_| {},
            1 => |log| log.checkpointer().write_eagerly(),
            _ => |log| {
                log.checkpointer().write_eagerly();
                log.cache().evict_eagerly();
            },
        };
        let segment_bytes_max = range(&mut rngs.faults, 2_000, 30_000) as usize;
        settings
            .capacity
            .tuning
            .set(Tuning {
                segment_bytes_max,
                prepare,
            })
            .expect("the capacity is new");
        self.host = Host::default();
        self.host.log = (trace_level() > 0).then(Vec::new);
        self.host
            .begin(&settings, *pick(&mut rngs.faults, &[1, 2, 2, 3]), now, rngs);
        self.set_clock(0, now);
        let (found, replay) = self.store.recover();
        self.store.wal.open(&mut self.host, &replay);
        self.host.shards[0].coordinate(found, replay);
    }

    /// A client cannot be held before its message has come, and quiet streams always go on. So
    /// `slack` comes on top of the budget.
    pub(super) fn check_budget(&self, slack: u64) -> Checked {
        let used = self.capacity.replication.used();
        let holds = self.budget.is_none_or(|(most, _)| used <= most + slack);
        Rule::Budget.check(holds, || format!("{} holds {used} bytes", self.name))
    }

    /// Gives its links the room for what they have carried since the last call.
    pub(super) fn carry(&mut self, now: Now) {
        let ((bytes_a_second, until), before) = (self.narrow, self.carried_at);
        self.carried_at = now;
        let bytes = u128::from(bytes_a_second) * now.since(before).as_micros() / 1_000_000;
        let room = usize::try_from(bytes).ok().filter(|_| now < until);
        self.host.set_room_of_links(room.unwrap_or(usize::MAX));
    }

    /// Lets its wall clock be ahead of the true time.
    pub(super) fn set_clock(&mut self, seconds: u32, now: Now) {
        let shown = EPOCH + now.since(Now::ZERO) + Duration::from_secs(seconds.into());
        self.host.set_wall_clock(WallClock::showing(shown, now));
    }

    pub(super) fn end(&mut self, how: End, now: Now, rngs: &mut Rngs) {
        if !self.is_up() {
            return;
        }
        trace(now, || format!("{} ends: {how:?}", self.name));
        if how == End::Stopped {
            self.stop(now, rngs);
        }
        (self.host, self.is_dark, self.paused_until) = (Host::default(), how == End::PowerCut, now);
        self.store.end(how != End::PowerCut || !self.may_lose_power);
    }

    /// A shard ends after the first turn that leaves it without work on files.
    fn stop(&mut self, now: Now, rngs: &mut Rngs) {
        self.store.failures = 0;
        self.host
            .shards
            .iter_mut()
            .for_each(Shard::shut_down_streams);
        self.host.all_turns(now, rngs);
        self.host.shut_down(now);
        let mut running: Vec<usize> = (0..self.host.shards.len()).collect();
        for _ in 0..TURNS_MAX {
            running.retain(|index| {
                self.host.turn(*index, now, rngs);
                self.host.shards[*index].has_files_out()
            });
            if running.is_empty() {
                return;
            }
            self.submit_files();
            self.work_on_disk();
        }
        panic!("the shards {running:?} of {} never stop", self.name);
    }

    fn submit_files(&mut self) {
        for (shard, work) in self.host.files.drain(..) {
            self.store.submit(shard, work);
        }
        self.store.wal.submit(&mut self.host);
    }

    fn work_on_disk(&mut self) {
        self.store.work(&mut self.host);
    }

    /// Some shards take a turn, and the disk does some orders. Returns whether there was work.
    pub(super) fn step(&mut self, now: Now, rngs: &mut Rngs) -> bool {
        let has_orders = self.stalled_until <= now && self.store.is_busy();
        if self.failing_until <= now {
            self.store.failures = 0;
        }
        if has_orders {
            (0..rngs.schedule.below(5)).for_each(|_| self.work_on_disk());
        }
        if self.paused_until > now || self.host.is_quiet() && !self.host.is_due(now) {
            return has_orders;
        }
        for shard in 0..self.host.shards.len() {
            if chance(&mut rngs.schedule, 75) {
                self.host.turn(shard, now, rngs);
            }
        }
        self.submit_files();
        for line in self.host.log.iter_mut().flat_map(|log| log.drain(..)) {
            trace(now, || format!("{}: {line}", self.name));
        }
        true
    }

    /// When it has something to do by itself.
    pub(super) fn next_time(&self) -> Now {
        let deadlines = self.host.shards.iter().filter_map(Shard::deadline);
        deadlines.min().unwrap_or(Now::NEVER).max(self.paused_until)
    }
}
