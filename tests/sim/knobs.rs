//! What kind of run a seed is: how many shards and clients, how small the limits, what goes wrong.

use super::chance::{chance, pick, range};
use super::mutants::Mutant;
use trunkline::base::rng::Rng;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Knobs {
    pub(crate) shards: u8,
    pub(crate) lane_parcels: usize,
    pub(crate) clients: u32,
    pub(crate) rounds: u32,
    pub(crate) operations: u32,
    /// Whether clients stop reading for a while and outboxes are small.
    pub(crate) is_slow: bool,
    pub(crate) pending_max: usize,
    pub(crate) closes: Closes,
    /// In percent.
    pub(crate) queues: u32,
    pub(crate) unsubscribes: u32,
    pub(crate) large_payloads: u32,
    pub(crate) stall_steps: u32,
    /// How often the first shard stalls in the middle of a drain, in percent.
    pub(crate) drain_stalls: u32,
    /// Whether messages ask for traces. They are delivered like others, and the traces have no
    /// subscribers.
    pub(crate) traces: bool,
    /// Whether clients are in several accounts, which import streams and services of each other.
    pub(crate) has_accounts: bool,
    /// Whether the configuration is reloaded during the run.
    pub(crate) reloads: bool,
    /// How often a connection begins to move to another shard, in percent of the steps.
    pub(crate) moves: u32,
    /// Whether all clients are members of queue groups that have few members.
    pub(crate) has_small_groups: bool,
    /// The largest budget of one step, and of the sends of a turn in bytes.
    pub(crate) steps_max: u32,
}

/// How clients leave before the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closes {
    Never,
    /// After they have sent everything.
    Leave,
    /// Also in the middle of an operation.
    CutOff,
}

impl Knobs {
    pub(crate) fn new(rng: &mut Rng, mutant: Mutant) -> Knobs {
        let is_slow = chance(rng, 30) || matches!(mutant, Mutant::NoLimit | Mutant::ForgetResume);
        let knobs = Knobs {
            shards: *pick(rng, &[1, 2, 2, 3, 3, 4]),
            lane_parcels: range(rng, 1, 5) as usize,
            clients: range(rng, 2, 9),
            rounds: range(rng, 1, 4),
            operations: range(rng, 20, 120),
            is_slow,
            pending_max: if is_slow { 48 << 10 } else { 64 << 20 },
            closes: *pick(rng, &[Closes::Never, Closes::Leave, Closes::CutOff]),
            queues: *pick(rng, &[0, 30, 60]),
            unsubscribes: *pick(rng, &[0, 50, 100]),
            large_payloads: if is_slow {
                40
            } else {
                *pick(rng, &[0, 10, 40])
            },
            stall_steps: *pick(rng, &[2, 100, 1_000]),
            drain_stalls: 2,
            traces: mutant == Mutant::None && chance(rng, 30),
            // Clients of different accounts meet less often, and most mutants need many meetings.
            has_accounts: match mutant {
                Mutant::None => chance(rng, 40),
                mutant => mutant.is_about_accounts(),
            },
            reloads: match mutant {
                Mutant::None => chance(rng, 40),
                mutant => mutant == Mutant::ForgetImports,
            },
            moves: match mutant {
                Mutant::None => *pick(rng, &[0, 0, 3, 20]),
                mutant if mutant.is_about_moves() => 10,
                _ => 0,
            },
            has_small_groups: match mutant {
                Mutant::None => chance(rng, 10),
                mutant => mutant.is_about_the_drain(),
            },
            steps_max: match mutant {
                Mutant::HearPutAsideLater | Mutant::ReapWhileDraining => 50,
                Mutant::None => *pick(rng, &[u32::MAX, 5_000, 300, 50, 1]),
                _ => u32::MAX,
            },
        };
        if mutant.is_about_the_drain() {
            // The order of a drain matters if a message has to be handed on to a third shard. While
            // one shard stalls, the others go on only as long as their lanes have room. Rounds are
            // short, because a group may miss one message for each hundred that are handed on.
            return Knobs {
                shards: 3,
                lane_parcels: 64,
                clients: 5,
                closes: Closes::Never,
                rounds: 6,
                operations: 60,
                stall_steps: 300,
                drain_stalls: 20,
                ..knobs
            };
        }
        knobs
    }

    /// The budget of the next step, which is often smaller than the work.
    pub(crate) fn steps(&self, rng: &mut Rng) -> u32 {
        match self.steps_max {
            u32::MAX => u32::MAX,
            most => 1 + rng.below(most),
        }
    }
}
