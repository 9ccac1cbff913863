//! Chooses the shards' I/O driver. *At startup, and at a shard's first session.*
//!
//! A shard only learns whether there is enough lockable memory by building its ring. So with `io:
//! auto`, the shards that start active each try, wait for each other, and all fall back to epoll if
//! any failed. The other shards are on standby until their first session. They wait on epoll, which
//! takes almost no memory, and stay on it if they cannot get a ring later.
#![allow(
    clippy::disallowed_methods,
    reason = "a shard that has not begun may wait, and looks at the clock for that"
)]

use super::driver::Driver;
use super::engine::{Engine, awaiting_locked_memory, gets_ring_later, locked_memory_wait, remedy};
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
    wanted: Io,
    shards: u8,
    started: Instant,
    /// Set once a shard has left standby without a ring.
    lacks_rings: OnceLock<()>,
    /// Set once `auto` has fallen back to epoll.
    fallen_back: OnceLock<()>,
    all_have_tried: Barrier,
    logger: Logger,
}

impl DriverChoice {
    /// Probes the machine, for `shards` shards.
    ///
    /// # Errors
    /// If io_uring is required but unavailable.
    pub fn new(wanted: Io, shards: u8, logger: &Logger) -> Result<DriverChoice, String> {
        let choice = DriverChoice(Arc::new(Shared {
            wanted,
            shards,
            started: Instant::now(),
            lacks_rings: OnceLock::new(),
            fallen_back: OnceLock::new(),
            all_have_tried: Barrier::new(usize::from(shards)),
            logger: logger.clone(),
        }));
        // With `io: epoll`, do not even probe, because a system call filter may kill the process
        // for it.
        let obstacle = (wanted != Io::Epoll).then(probe::obstacle).flatten();
        if let Some(obstacle) = obstacle {
            let what = obstacle.what;
            let found = obstacle.found;
            let remedy = obstacle.remedy.unwrap_or_default();
            match wanted {
                Io::Auto => choice.fall_back(&format!("{what}: {found}"), &remedy),
                _ => return Err(format!("{what} cannot be used: {found}; {remedy}")),
            }
        }
        Ok(choice)
    }

    pub fn shards(&self) -> u8 {
        self.0.shards
    }

    /// The driver in use, once all shards are ready. Never [`Io::Auto`].
    pub fn chosen(&self) -> Io {
        if self.0.wanted == Io::Epoll || self.0.fallen_back.get().is_some() {
            Io::Epoll
        } else {
            Io::IoUring
        }
    }

    /// Builds the engine of a shard: its driver and, with io_uring, its executor. Each shard calls
    /// this once.
    pub(super) fn build(&self, shard: ShardId) -> Result<Engine, String> {
        let wanted = self.0.wanted;
        let deadline = Instant::now() + locked_memory_wait(wanted);
        let tries = self.chosen() == Io::IoUring && !gets_ring_later(shard, wanted);
        let tried = tries.then(|| Engine::on_io_uring(deadline, shard));
        if wanted == Io::Auto {
            if let Some(Err(error)) = &tried {
                self.fall_back(&format!("shard {shard}: {error}"), &remedy(error));
            }
            self.0.all_have_tried.wait();
        }
        match tried.filter(|_| self.chosen() == Io::IoUring) {
            Some(built) => {
                built.map_err(|error| format!("has no ring: {error}; {}", remedy(&error)))
            }
            None => Engine::on_epoll().map_err(|error| {
                format!("has no epoll: {error}; raise `ulimit -n`, or run fewer shards")
            }),
        }
    }

    /// Builds the ring for a shard that leaves standby. Logs the first failure.
    pub(super) fn later_ring(&self, shard: ShardId) -> Option<Driver> {
        let deadline = self.0.started + locked_memory_wait(self.0.wanted);
        let built = awaiting_locked_memory(deadline, Driver::on_io_uring);
        if let Err(error) = &built
            && self.0.lacks_rings.set(()).is_ok()
        {
            let text = format!(
                "Using epoll on shard {shard}, and possibly on others, because io_uring setup \
                 failed ({error}): {}",
                remedy(error)
            );
            self.0.logger.log(Record::new(Level::Warn, text));
        }
        built.ok()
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
