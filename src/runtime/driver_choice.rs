//! Chooses the shards' I/O driver. *At startup, and at a shard's first session.*
//!
//! A shard only learns whether there is enough lockable memory by building its ring. So with `io:
//! auto`, the shards that start active each try, wait for each other, and all fall back to epoll if
//! any failed. The other shards are on standby until their first session. They wait on epoll, which
//! takes almost no memory, and stay on it if they cannot get a ring later.
//!
//! `/varz` therefore shows the driver of the shards that start active. With `io: io_uring`, all
//! shards build their rings at startup, so 8 MiB of locked memory may be enough for only ten
//! shards.
#![allow(
    clippy::disallowed_methods,
    reason = "a shard that has not begun may wait, and looks at the clock for that"
)]

use super::driver::Driver;
use super::engine::{Engine, gets_ring_later, locked_memory_wait, remedy, retry_for_locked_memory};
use super::probe;
use std::sync::{Arc, Barrier, OnceLock};
use std::time::Instant;
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::Io;
use trunkline_os::logger::Logger;

/// The driver decision shared by all shards.
#[derive(Clone, Debug)]
pub struct DriverChoice(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    requested: Io,
    shards: u8,
    started_at: Instant,
    /// Set once a shard has left standby without a ring.
    logged_missing_ring: OnceLock<()>,
    /// Set once `auto` has fallen back to epoll.
    fallen_back: OnceLock<()>,
    attempt_barrier: Barrier,
    logger: Logger,
}

impl DriverChoice {
    /// Probes the machine, for `shards` shards.
    ///
    /// # Errors
    /// If io_uring is required but unavailable.
    pub fn new(requested: Io, shards: u8, logger: &Logger) -> Result<DriverChoice, String> {
        let choice = DriverChoice(Arc::new(Shared {
            requested,
            shards,
            started_at: Instant::now(),
            logged_missing_ring: OnceLock::new(),
            fallen_back: OnceLock::new(),
            attempt_barrier: Barrier::new(usize::from(shards)),
            logger: logger.clone(),
        }));

        // With `io: epoll`, do not even probe, because a system call filter may kill the process
        // for it.
        if requested != Io::Epoll
            && let Some(obstacle) = probe::find_obstacle()
        {
            let name = obstacle.name;
            let detail = obstacle.detail;
            let remedy = obstacle.remedy.unwrap_or_default();
            match requested {
                Io::Auto => choice.fall_back(&format!("{name}: {detail}"), &remedy),
                _ => return Err(format!("{name} cannot be used: {detail}; {remedy}")),
            }
        }
        Ok(choice)
    }

    pub fn shards(&self) -> u8 {
        self.0.shards
    }

    /// The driver in use, once all shards are ready. Never [`Io::Auto`].
    pub fn chosen(&self) -> Io {
        if self.0.requested == Io::Epoll || self.0.fallen_back.get().is_some() {
            Io::Epoll
        } else {
            Io::IoUring
        }
    }

    /// Builds the engine of a shard: its driver and, with io_uring, its executor. Each shard calls
    /// this once.
    pub(super) fn build(&self, shard: ShardId) -> Result<Engine, String> {
        let requested = self.0.requested;
        let deadline = Instant::now() + locked_memory_wait(requested);
        let should_try = self.chosen() == Io::IoUring && !gets_ring_later(shard, requested);
        let attempt = should_try.then(|| Engine::with_io_uring(deadline, shard));

        if requested == Io::Auto {
            if let Some(Err(error)) = &attempt {
                self.fall_back(&format!("shard {shard}: {error}"), &remedy(error));
            }
            self.0.attempt_barrier.wait();
        }

        // Another shard may have fallen back to epoll in the meantime.
        if self.chosen() == Io::IoUring
            && let Some(result) = attempt
        {
            return result.map_err(|error| format!("has no ring: {error}; {}", remedy(&error)));
        }

        // Release an unused ring first, because epoll may need its descriptors.
        drop(attempt);
        Engine::with_epoll().map_err(|error| {
            format!("has no epoll: {error}; raise `ulimit -n`, or run fewer shards")
        })
    }

    /// Builds the ring for a shard that leaves standby. Logs the first failure.
    pub(super) fn build_deferred_ring(&self, shard: ShardId) -> Option<Driver> {
        let deadline = self.0.started_at + locked_memory_wait(self.0.requested);
        let result = retry_for_locked_memory(deadline, Driver::with_io_uring);
        if let Err(error) = &result
            && self.0.logged_missing_ring.set(()).is_ok()
        {
            let text = format!(
                "Using epoll on shard {shard}, and possibly on others, because io_uring setup \
                 failed ({error}): {}",
                remedy(error)
            );
            self.0.logger.log(Record::new(Level::Warn, text));
        }
        result.ok()
    }

    /// Falls back to epoll. Logs the first cause.
    fn fall_back(&self, cause: &str, remedy: &str) {
        if self.0.fallen_back.set(()).is_ok() {
            let text = format!(
                "Using epoll, which uses more CPU time, because io_uring cannot be used ({cause}): \
                 {remedy}. Set `io: epoll` to silence this warning"
            );
            self.0.logger.log(Record::new(Level::Warn, text));
        }
    }
}
