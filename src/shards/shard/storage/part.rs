//! The interface that a host and the coordinator share. *Hot path.*
//!
//! A part has a [`Port`] instead of a socket, and keeps it until the process ends. It is not a
//! client: it has no limits, no pings and no row in the monitor. A slow receiver of its messages
//! pauses it, like any publisher.
//!
//! Most events only change a part's state, and mark its intake as behind. The shard then resumes it
//! among its jobs, so that all events of a turn share one run.

use super::port::Port;
use crate::session::role::Context;
use crate::shard::scheduling::Scheduler;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::file_work::{FileCompletion, WalEvent};
use trunkline_jetstream::ids::StreamId;

/// A part of storage: a host or the coordinator.
pub(in crate::shard) trait Part {
    fn port(&mut self) -> &mut Port;

    /// Reads the messages that have arrived in the port's sink, as far as the budget allows.
    fn read_sink(&mut self, context: &mut Context<'_>);

    /// Does the work that is due, and updates [`Port::wake_at`].
    fn run(&mut self, context: &mut Context<'_>);

    /// Like [`Part::run`], after the part was paused or behind.
    fn catch_up(&mut self, context: &mut Context<'_>) {
        self.run(context);
    }

    /// Called when clients of the part's account, on any shard, have subscribed to or unsubscribed
    /// from the patterns with these hashes.
    fn handle_interest_change(&mut self, patterns: &[u64]);

    fn handle_file_done(&mut self, done: FileCompletion);

    fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent);

    /// Writes out data that would otherwise wait to be batched, because the server is stopping.
    fn stop(&mut self, context: &mut Context<'_>);

    /// Handles an expired timer. A part that is paused or behind runs when it is resumed.
    fn tick(&mut self, context: &mut Context<'_>) {
        let port = self.port();
        port.wake_at = MonoTime::NEVER;
        if port.intake.is_open() {
            self.run(context);
        }
    }

    /// Runs the part, if it is paused or behind.
    fn resume(&mut self, context: &mut Context<'_>) {
        if self.port().intake.resume() {
            self.catch_up(context);
        }
    }

    /// Queues the part, so that it is resumed if it is behind.
    fn enqueue(&mut self, scheduler: &mut Scheduler) {
        let port = self.port();
        scheduler.enqueue(port.id, &mut port.intake);
    }
}
