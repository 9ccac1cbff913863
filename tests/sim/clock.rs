//! The steps of a driver that read the clock: the start of a turn, of a drain, and of a push. The
//! order of these readings is the order of messages.

use super::chance::chance;
use super::mutants::Mutant;
use super::world::World;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

impl World {
    pub(crate) fn begin_turn(&mut self, index: usize) {
        let core = &mut self.cores[index];
        core.was_draining = core.shard.is_draining();
        core.defers_input = core.shard.defers_input();
        core.turn_began = self.now;
        core.shard.set_now(self.now);
        let bytes = self.knobs.steps(&mut self.rngs.kernel);
        core.shard.set_send_budget(bytes as usize);
    }

    /// Begins a drain, unless the turn goes on with an earlier one.
    pub(crate) fn note_messages(&mut self, index: usize) {
        let began = self.cores[index].turn_began;
        let is_late = self.mutant != Mutant::DrainByTheTurnsClock;
        let now = if is_late { self.clock(index) } else { began };
        let may_note_all = !self.mutant.is_about_the_drain();
        let core = &mut self.cores[index];
        core.has_noted_all = may_note_all && chance(&mut self.rngs.schedule, 20);
        if core.has_noted_all {
            core.shard.start_drain(|| now);
        } else if !core.was_draining {
            core.shard.snapshot_messages(|| now);
        }
    }

    pub(crate) fn note_announcements(&mut self, index: usize) {
        let core = &mut self.cores[index];
        if !core.has_noted_all && !core.was_draining {
            core.shard.snapshot_announcements();
        }
    }

    pub(crate) fn push(&mut self, index: usize) {
        let now = self.clock(index);
        self.cores[index].shard.push_parcels(|| now);
    }

    /// Bytes take a tick to reach a client. That is all that the lanes ask of a coarse clock, so
    /// any number of turns and pushes may see the same time.
    pub(crate) fn pass_socket(&mut self) {
        if self.last_tick.is_some() && self.mutant != Mutant::ClockSlowerThanClients {
            self.tick_coarsely();
        }
    }

    fn tick_coarsely(&mut self) {
        self.now = self.now.after(Duration::from_micros(1));
        self.last_tick = Some(self.now);
    }

    fn clock(&mut self, index: usize) -> MonoTime {
        if let Some(reading) = self.last_tick {
            if chance(&mut self.rngs.clock, 5) {
                self.tick_coarsely();
            }
            return reading;
        }
        let now = read_clock(&mut self.now);
        let ahead = Duration::from_millis(2 * index as u64);
        let is_apart = self.mutant == Mutant::ClocksApart;
        if is_apart { now.after(ahead) } else { now }
    }
}

/// Reads the clock that all shards share. No two readings are equal.
pub(crate) fn read_clock(now: &mut MonoTime) -> MonoTime {
    *now = now.after(Duration::from_nanos(1));
    *now
}
