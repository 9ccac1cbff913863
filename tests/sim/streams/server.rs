//! The server in the simulator: a host with disks. It can die between any two turns, and begins
//! again with what is on its disks.

use super::disks::{Disks, End, Found};
use super::mutant::Mutant;
use crate::chance::{Rngs, chance, pick, range};
use crate::host::Host;
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::clock::{Now, WallClock};
use trunkline::base::ids::ShardId;
use trunkline::base::rng::Rng;
use trunkline::config::Options;
use trunkline::jetstream::capacity::Tuning;
use trunkline::jetstream::host::superseded;
use trunkline::log::Log;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;
use trunkline::shard::{Shard, place};

#[derive(Debug)]
pub(super) struct Server {
    /// Its sockets are in the order of the clients.
    pub(super) host: Host,
    pub(super) disks: Disks,
    settings: Settings,
    mutant: Mutant,
    /// The numbers of the streams whose directories a start has set aside.
    set_aside: BTreeSet<u64>,
    /// Chooses the streams that move.
    moves: Rng,
}

/// What all clients send first.
const CONNECT: &str =
    "CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true,\"protocol\":1}\r\n";

/// A start or a stop that takes more turns hangs.
const TURNS_MAX: u32 = 20_000;

impl Server {
    pub(super) fn new(seed: u64, mutant: Mutant, options: &Options) -> Server {
        Server {
            host: Host::default(),
            disks: Disks::new(seed, mutant),
            settings: settings_of(options),
            mutant,
            set_aside: BTreeSet::new(),
            moves: Rng::from_seed(seed),
        }
    }

    /// For a server that has ended: its next start has these options.
    pub(super) fn set_options(&mut self, options: &Options) {
        self.settings = settings_of(options);
    }

    /// Ends the server. What the kernel has of its sockets stays.
    pub(super) fn end(&mut self, how: End, now: Now, rngs: &mut Rngs) {
        if how == End::Stopped {
            self.stop(now, rngs);
        }
        self.host.shards.clear();
        self.disks.crash(how);
    }

    /// A shard ends after the first turn that leaves it without work on files.
    fn stop(&mut self, now: Now, rngs: &mut Rngs) {
        self.disks.stall(None);
        self.host
            .shards
            .iter_mut()
            .for_each(Shard::shut_down_streams);
        self.all_turns(now, rngs);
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
        panic!("the shards {running:?} never stop");
    }

    /// Begins anew, with another number of shards. Returns why streams are left out.
    pub(super) fn begin(
        &mut self,
        wall: WallClock,
        now: Now,
        crashes: u32,
        rngs: &mut Rngs,
    ) -> Vec<String> {
        let replay = self.disks.replay(crashes);
        let (mut found, mut refused) = self.disks.recover(crashes);
        self.set_aside(&mut found);
        let count = *pick(&mut rngs.faults, &[1, 2, 2, 3, 4]);
        self.settings = settings_of(&self.settings.options);
        // The head of the next segment shows that one is cut.
        if chance(&mut rngs.faults, 90) && self.mutant != Mutant::CutAtDamage {
            let tuned = self.settings.capacity.tuning.set(tuning(&mut rngs.faults));
            tuned.expect("the capacity is new");
        }
        self.host.begin(&self.settings, count, now, rngs);
        self.host.set_wall_clock(wall);
        self.disks.wal.open(&mut self.host, &replay);
        refused.extend(self.restore(found));
        // The server accepts clients when every shard has announced the subjects of its streams.
        let mut starting: Vec<usize> = (0..self.host.shards.len()).collect();
        for turns in 0.. {
            for index in 0..self.host.shards.len() {
                self.host.turn(index, now, rngs);
                let shard = &self.host.shards[index];
                // The clock stands still here, and messages leave a lane only when it has moved.
                if (!shard.has_chores() || shard.is_congested()) && shard.may_send() {
                    starting.retain(|other| *other != index);
                }
            }
            if starting.is_empty() {
                break;
            }
            assert!(turns < TURNS_MAX, "the shards {starting:?} never get ready");
        }
        self.submit_files();
        refused
    }

    /// Leaves out the second directories of streams, as `disk::recovery` does.
    fn set_aside(&mut self, found: &mut Vec<Found>) {
        found.retain(|(directory, _)| !self.set_aside.contains(&directory.number));
        let all = found
            .iter()
            .map(|(directory, restored)| (&**directory, restored));
        for place in superseded(all).into_iter().rev() {
            self.set_aside.insert(found.remove(place).0.number);
        }
    }

    fn restore(&mut self, found: Vec<Found>) -> Vec<String> {
        let (placed, mut refused) = (place(found, self.host.shards.len()), Vec::new());
        for (shard, streams) in self.host.shards.iter_mut().zip(placed) {
            for inherited in streams {
                let name = inherited.directory.stream.clone();
                let why = shard.inherit(inherited).err();
                refused.extend(why.map(|why| format!("{name} is left out: {why}")));
            }
        }
        refused
    }

    /// Connects a client, or connects it again. `says` are its first words.
    pub(super) fn connect(&mut self, client: usize, says: &str, rngs: &mut Rngs) {
        self.host.connect(client, &[CONNECT, says].concat(), rngs);
    }

    pub(super) fn some_turn(&mut self, now: Now, rngs: &mut Rngs) {
        self.move_streams();
        self.host.some_turn(now, rngs);
        self.submit_files();
    }

    /// Now and then a shard gives its active streams to other shards.
    fn move_streams(&mut self) {
        let count = u32::try_from(self.host.shards.len()).expect("few");
        let rng = &mut self.moves;
        if count > 1 && chance(rng, 2) {
            let shard = &mut self.host.shards[rng.below(count) as usize];
            for (stream, _) in shard.take_stream_work() {
                let to = u8::try_from(rng.below(count)).expect("few");
                shard.move_stream(stream, ShardId(to));
            }
        }
    }

    pub(super) fn all_turns(&mut self, now: Now, rngs: &mut Rngs) {
        self.host.all_turns(now, rngs);
        self.submit_files();
    }

    fn submit_files(&mut self) {
        for (shard, work) in self.host.files.drain(..) {
            self.disks.submit(shard, work);
        }
        self.disks.wal.submit(&mut self.host);
    }

    /// A disk does one order.
    pub(super) fn work_on_disk(&mut self) {
        self.disks.work(&mut self.host);
    }

    pub(super) fn has_chores(&self) -> bool {
        self.host.shards.iter().any(Shard::has_chores)
    }

    /// Says how many bytes may wait for the disks.
    pub(super) fn limit_waiting(&self, bytes: u64) {
        self.settings.capacity.disk.set_waiting_max(bytes);
    }

    pub(super) fn cache_bytes(&self) -> u64 {
        self.settings.capacity.cache.used()
    }

    /// Whether nothing is on its way. Only the time may bring something new.
    pub(super) fn is_quiet(&self) -> bool {
        !self.disks.are_busy() && self.host.is_quiet()
    }
}

fn settings_of(options: &Options) -> Settings {
    // Two servers with one id would take their link for a loop.
    let domain = options.jetstream.as_ref().map_or("", |it| &it.domain);
    let info = ServerInfo::new(options, &format!("SIM{domain}"));
    Settings::new(options, info, NonceKey::new([0; 32])).expect("valid accounts")
}

/// Segments so small that a run has many. Mostly they get index files and checkpoints at once.
fn tuning(rng: &mut Rng) -> Tuning {
    let prepare: fn(&mut Log) = match rng.below(8) {
        0 => |_| {},
        1 => |log| log.checkpointer().write_eagerly(),
        2 => |log| log.cache().evict_eagerly(),
        _ => |log| {
            log.checkpointer().write_eagerly();
            log.cache().evict_eagerly();
        },
    };
    let most = *pick(rng, &[2_000, 30_000]);
    Tuning {
        segment_bytes_max: range(rng, 1_000, most) as usize,
        prepare,
    }
}

/// The time that the clients' watches show.
pub(super) fn wall_clock(seconds: u64, now: Now) -> WallClock {
    WallClock::showing(Duration::from_secs(seconds), now)
}
