//! What kind of run a seed is, what it must keep to, and what it has met.

use crate::chance::{chance, pick, range};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline::base::rng::Rng;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) servers: usize,
    /// Of the stream `S` at its creation.
    pub(super) replicas: usize,
    pub(super) in_memory: bool,
    pub(super) is_work_queue: bool,
    /// The only server that may lose data. No stream then has fewer than three replicas.
    pub(super) victim: Option<usize>,
    /// Clients scale and move the stream `S`.
    pub(super) reshapes: bool,
    pub(super) erases: bool,
    /// The consumer has `max_deliver`, and the stream `D` stores its dead letters.
    pub(super) has_dead_letters: bool,
    /// Clients overfill the work queue `L`.
    pub(super) loses_jobs: bool,
    /// The direct gets of `S` and `K` must return all that was known when they began.
    pub(super) has_consistent_reads: bool,
    /// All streams have `durability: written`. To keep all rules, only a minority may lose power.
    pub(super) is_written: bool,
    pub(super) payload_max: u32,
    pub(super) rounds: u32,
    /// The mean time between two faults.
    pub(super) fault_millis: u32,
    pub(super) weather: Weather,
    pub(super) mutant: Mutant,
}

/// The kind of the storms of a run. Only the first one loses bytes, so in all others each request
/// must get an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weather {
    /// Servers end, links break and disks fail.
    Breakdowns,
    /// Processes and disks pause for up to 3 s, and links are narrow. The timeouts are the default.
    BriefPauses,
    /// These last longer, and overlap. Memory is scarce.
    LongPauses,
    /// Two of three servers have little room.
    UnequalRoom,
}

/// `max_file_store` of the servers with little room.
pub(super) const SMALL_STORE_BYTES: u64 = 1 << 20;

/// Deliberate mistakes. Each is made where it would show: on a disk, on a link, or in an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    None,
    /// No sync does anything.
    AckAtWritten,
    /// A Raft log does not keep what it has written about a vote.
    UnwrittenVote,
    /// The Raft log lets entries go that the stream has only written.
    EarlyCompaction,
    /// A copy has messages that are none of the committed ones.
    UncommittedCopy,
    /// A member loses its newest entries, and goes on under its id.
    OldId,
    /// A message that was rolled back counts as stored when it comes again.
    IdsSurvive,
    /// A leader that is cut off believes that the others confirm its reads.
    NoReadIndex,
    /// The replicas ignore the setting for consistent reads.
    OrdinaryGets,
    /// A follower that is cut off takes an old index for the answer of its leader.
    OwnReadIndex,
    /// The stream of the dead letters acknowledges them, and keeps only the last one.
    LostLetters,
    /// A leader that has lost its lead says nothing of the entries whose fate it does not know.
    SilentLeader,
    /// A leader says that a message is not stored when its commit takes long.
    FalseRefusal,
    /// A server counts as down after a silence of one second.
    HastyDetector,
    /// The servers have no limit for their memory.
    NoBudget,
    /// The servers with little room say that they have much.
    FalseRoom,
    /// Frames have no digest, and copies no checks.
    UncheckedHistory,
    /// The servers do not tell each other their clocks.
    OwnClock,
    /// A start takes a power cut for a kill.
    SamePageCache,
    /// No write of an early log reaches the kernel.
    AckInMemory,
    /// A start takes a damaged last write for one that was never finished.
    NoDoubt,
    /// A new leader forgets the lost work of consumers.
    ForgetLosses,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// A term has one leader.
    OneLeader,
    /// A member votes once in a term, and knows that after any crash.
    VotesStay,
    /// A committed entry never changes.
    CommittedStays,
    /// A sequence has one message for all who see it, direct gets too. An id has one sequence.
    OneHistory,
    /// What is acknowledged stays, and reaches the consumer.
    NothingLost,
    /// A stream reports a loss and skips sequences just when a majority cannot vouch for it.
    LossIsReported,
    /// A message that is given up or terminated has exactly one dead letter before it leaves.
    DeadLetters,
    /// A confirmed ack or removal holds.
    NothingComesBack,
    /// Compare-and-set, `MSG.GET` and the requests of the catalog.
    Linearizable,
    /// With that setting, a direct get returns what was known when it began, or gets an error.
    ConsistentReads,
    /// The files of a stream go only after its deletion, a move, damage, or for a new group.
    FilesStay,
    /// A majority serves soon after the faults have ended, and changes finish.
    Progress,
    /// Without clients, no frames are sent.
    Rest,
    ReplicasAgree,
    /// Where no bytes are lost, each request gets its result or an error.
    Answered,
    /// A publish that is refused is not stored.
    TrueRefusals,
    /// A pause of up to 3 s costs no error and no election.
    SlowIsNotDead,
    /// The entries, windows and copies of a server stay within its budget.
    Budget,
    /// A stream takes only what a majority has room for.
    Room,
    /// The leaders' ledgers agree with what clients know, and stored lost work stays.
    Accounted,
}

#[derive(Debug)]
pub(super) struct Broken {
    pub(super) rule: Rule,
    #[expect(dead_code, reason = "it is printed")]
    text: String,
}

pub(super) type Checked<T = ()> = Result<T, Broken>;

/// How often the runs have met each kind of event.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen(BTreeMap<&'static str, u64>);

impl Plan {
    pub(super) fn new(mutant: Mutant, rng: &mut Rng) -> Plan {
        let is_plain = mutant != Mutant::None;
        let servers = if is_plain {
            3
        } else {
            *pick(rng, &[3, 3, 3, 4, 5])
        };
        let in_memory = !is_plain && chance(rng, 20);
        let has_victim =
            in_memory || mutant == Mutant::UncommittedCopy || !is_plain && chance(rng, 40);
        let reshapes = !is_plain && chance(rng, 50);
        let replicas = match rng.below(4) {
            0 if servers == 5 => 5,
            1 if reshapes && !has_victim => 1,
            _ => 3,
        };
        let is_large = mutant == Mutant::EarlyCompaction || chance(rng, 15);
        Plan {
            servers,
            replicas,
            in_memory,
            is_work_queue: !is_plain && chance(rng, 25),
            victim: has_victim.then(|| rng.below(3) as usize),
            reshapes,
            erases: !is_plain && chance(rng, 40),
            has_dead_letters: mutant == Mutant::LostLetters,
            loses_jobs: mutant == Mutant::ForgetLosses,
            has_consistent_reads: matches!(mutant, Mutant::OrdinaryGets | Mutant::OwnReadIndex),
            is_written: false,
            payload_max: if is_large { 30_000 } else { 300 },
            rounds: range(rng, 1, 3),
            fault_millis: *pick(rng, &[100, 300, 800]),
            weather: Weather::Breakdowns,
            mutant,
        }
    }

    /// Whether ledgers are compared. The other mutants must reach the rules that they are for.
    pub(super) fn is_accounted(&self) -> bool {
        matches!(self.mutant, Mutant::None | Mutant::ForgetLosses)
    }

    /// The only server that may lose power, if there is such a limit.
    pub(super) fn only_power_cut(&self) -> Option<usize> {
        self.is_written.then(|| self.victim.unwrap_or(0))
    }

    pub(super) fn may_lose_power(&self, place: usize) -> bool {
        // A single replica is its own majority.
        let has_three = self.victim.is_some() || !self.reshapes;
        self.only_power_cut()
            .is_none_or(|only| only == place && has_three)
    }

    /// The metadata of `S` and `K`.
    pub(super) fn metadata(&self) -> Value {
        match self.has_consistent_reads && self.mutant != Mutant::OrdinaryGets {
            true => json!({"trunkline.consistent_reads": "true"}),
            false => json!({}),
        }
    }

    /// Chooses the weather by the seed, and leaves out what does not suit it.
    pub(super) fn with_weather(mut self, seed: u64) -> Plan {
        self.weather = match (self.mutant, seed % 10) {
            (Mutant::HastyDetector, _) | (Mutant::None, 3) => Weather::BriefPauses,
            (Mutant::SilentLeader | Mutant::FalseRefusal | Mutant::NoBudget, _)
            | (Mutant::None, 4 | 8) => Weather::LongPauses,
            (Mutant::FalseRoom, _) | (Mutant::None, 9) => Weather::UnequalRoom,
            _ => return self,
        };
        self.victim = None;
        if self.weather != Weather::LongPauses {
            (self.reshapes, self.replicas) = (false, self.replicas.max(3));
        }
        if self.weather == Weather::UnequalRoom {
            (self.servers, self.replicas, self.in_memory) = (3, 3, false);
            self.has_dead_letters = false;
        }
        let is_heavy = self.mutant == Mutant::NoBudget || seed % 10 == 8;
        if self.weather == Weather::UnequalRoom || is_heavy {
            self.payload_max = 60_000;
        }
        self
    }
}

impl Rule {
    /// An error unless `holds`.
    pub(super) fn check(self, holds: bool, text: impl FnOnce() -> String) -> Checked {
        if holds {
            Ok(())
        } else {
            Err(self.broken(text()))
        }
    }

    pub(super) fn broken(self, text: String) -> Broken {
        Broken { rule: self, text }
    }
}

impl Seen {
    pub(super) fn count(&mut self, kind: &'static str) {
        *self.0.entry(kind).or_default() += 1;
    }

    pub(super) fn add(&mut self, other: &Seen) {
        for (kind, count) in &other.0 {
            *self.0.entry(kind).or_default() += count;
        }
    }

    pub(super) fn of(&self, kind: &str) -> u64 {
        self.0.get(kind).copied().unwrap_or(0)
    }

    pub(super) fn has(&self, kind: &str) -> bool {
        self.0.contains_key(kind)
    }
}

/// What `SIM_TRACE` says; 0 without it.
pub(super) fn trace_level() -> u8 {
    static LEVEL: std::sync::LazyLock<u8> = std::sync::LazyLock::new(|| {
        std::env::var("SIM_TRACE").map_or(0, |it| it.parse().unwrap_or(1))
    });
    *LEVEL
}

/// Prints a line, with `SIM_TRACE`.
pub(super) fn trace(now: trunkline::base::clock::Now, text: impl FnOnce() -> String) {
    if trace_level() > 0 {
        println!(
            "{:9.4} {:.400}",
            now.since(trunkline::base::clock::Now::ZERO).as_secs_f64(),
            text()
        );
    }
}
