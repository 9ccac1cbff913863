//! Builds a shard's driver and, with io_uring, its glommio executor. *Start-up.*
#![allow(
    clippy::disallowed_methods,
    reason = "a shard that has not begun may wait, and looks at the clock for that"
)]

use super::driver::Driver;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use std::io;
use std::sync::PoisonError;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use trunkline_base::ids::ShardId;
use trunkline_configuration::config::Io;
use trunkline_os::machine::scheduler;
use trunkline_routing::router::standby::FIRST_STANDBY_SHARD;

/// Period of glommio's preemption timer, long enough to disable it. If the timer fires before the
/// executor polls its task queues, the executor parks with a runnable task and is never woken
/// (docs/decisions/0002). The shard's event loop is the only task, so nothing needs to be
/// preempted.
const PREEMPT_INTERVAL: Duration = Duration::from_secs(3600);
/// Memory that glommio registers for its own file I/O, which the broker does not use.
const FILE_MEMORY: usize = 64 * 1024;
/// Lockable memory that must be available before the first executor is built. glommio probes the
/// kernel once per process with a small ring and caches a failure, so a temporary shortage of
/// locked memory would disable io_uring until the next restart.
const PROBE_MEMORY: usize = 32 * 1024;
/// How long a shard waits for lockable memory. `LOCKED_MEMORY_RETRY_INTERVAL` is the retry
/// interval. After a process exits, the kernel keeps charging its locked memory for a while, for
/// seconds on a busy machine. A restarted broker may therefore find its predecessor's memory still
/// charged.
const LOCKED_MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
const LOCKED_MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout when epoll is available as a fallback. It is shorter, because it delays every start
/// on a machine whose limit is too low.
const LOCKED_MEMORY_TIMEOUT_AUTO: Duration = Duration::from_secs(3);

/// A shard's kernel resources. They stay on the thread that built them.
pub(super) struct Engine {
    /// `None` without io_uring, which glommio requires.
    pub(super) executor: Option<LocalExecutor>,
    pub(super) driver: Driver,
}

/// How long a shard waits for lockable memory.
pub(super) fn locked_memory_wait(requested: Io) -> Duration {
    match requested {
        Io::IoUring => LOCKED_MEMORY_TIMEOUT,
        Io::Auto | Io::Epoll => LOCKED_MEMORY_TIMEOUT_AUTO,
    }
}

/// Whether a shard starts on epoll and gets a ring with its first session. Such a shard gets no
/// executor, because glommio panics if it cannot start a thread.
pub(super) fn gets_ring_later(shard: ShardId, requested: Io) -> bool {
    requested == Io::Auto && shard >= FIRST_STANDBY_SHARD
}

impl Engine {
    pub(super) fn with_epoll() -> io::Result<Engine> {
        let executor = None;
        let driver = Driver::with_epoll()?;
        Ok(Engine { executor, driver })
    }

    fn build(shard: ShardId, is_first: bool) -> io::Result<Engine> {
        // Build the ring first, because its errors are more informative than glommio's.
        let mut driver = Driver::with_io_uring()?;
        if is_first && let Some(ring) = driver.ring() {
            ring.check_lockable_memory::<PROBE_MEMORY>()?;
        }

        let executor = LocalExecutorBuilder::new(Placement::Unbound)
            .name(&format!("shard-{shard}"))
            .io_memory(FILE_MEMORY)
            .preempt_timer(PREEMPT_INTERVAL)
            .make()
            .map_err(io::Error::from)?;
        let executor = Some(executor);
        Ok(Engine { executor, driver })
    }

    /// Builds an io_uring engine, waiting for lockable memory until `deadline`.
    ///
    /// Shards build one at a time. glommio locks more memory than it needs if it is available, so
    /// with concurrent builds, timing would decide whether the memory suffices.
    pub(super) fn with_io_uring(deadline: Instant, shard: ShardId) -> io::Result<Engine> {
        #[allow(clippy::disallowed_types)] // There are no messages yet.
        static IS_FIRST: std::sync::Mutex<bool> = std::sync::Mutex::new(true);
        retry_for_locked_memory(deadline, || {
            let mut is_first = IS_FIRST.lock().unwrap_or_else(PoisonError::into_inner);
            Engine::build(shard, *is_first).inspect(|_| *is_first = false)
        })
    }
}

/// Retries `build` while there is no lockable memory, until `deadline`.
pub(super) fn retry_for_locked_memory<T>(
    deadline: Instant,
    build: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match build() {
            Err(error)
                if error.kind() == io::ErrorKind::OutOfMemory && Instant::now() < deadline =>
            {
                std::thread::sleep(LOCKED_MEMORY_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// A dry run of startup: builds the engines for `shards` shards, and keeps them all until the last
/// is built. Returns how many were built, and why the next one failed.
pub(super) fn dry_run(shards: u8, requested: Io) -> (u8, Option<io::Error>) {
    let deadline = Instant::now() + locked_memory_wait(requested);
    let mut keepalives = Vec::new();
    let mut threads = Vec::new();
    let mut failure = None;

    // Build the engines one after another, each on its own thread, and keep them all alive.
    for shard_index in 0..shards {
        let (result_tx, result_rx) = channel();
        let (keepalive_tx, keepalive_rx) = channel::<()>();
        let spawned = std::thread::Builder::new().spawn(move || {
            scheduler::request_short_slices();
            let result = if gets_ring_later(ShardId(shard_index), requested) {
                Driver::with_io_uring().map(|driver| Engine {
                    executor: None,
                    driver,
                })
            } else {
                Engine::with_io_uring(deadline, ShardId(shard_index))
            };

            let (engine, outcome) = match result {
                Ok(engine) => (Some(engine), Ok(())),
                Err(error) => (None, Err(error)),
            };
            // This cannot fail, because the receiver is waiting for it.
            let _ = result_tx.send(outcome);
            // The engine lives until the other end of this channel is dropped.
            let _ = keepalive_rx.recv();
            drop(engine);
        });

        let outcome = spawned.and_then(|thread| {
            threads.push(thread);
            result_rx
                .recv()
                .unwrap_or_else(|_| Err(io::Error::other("the thread has ended")))
        });
        keepalives.push(keepalive_tx);
        if let Err(error) = outcome {
            failure = Some((shard_index, error));
            break;
        }
    }

    drop(keepalives);
    for thread in threads {
        // A panic has already been reported on the thread itself.
        let _ = thread.join();
    }

    match failure {
        Some((built_count, error)) => (built_count, Some(error)),
        None => (shards, None),
    }
}

/// Advice for the operator on an error in setting up io_uring.
pub(super) fn remedy(error: &io::Error) -> String {
    match recover_errno(error) {
        Some(libc::ENOSYS) => "this kernel has no io_uring, or a seccomp filter hides it: use Linux \
            6.1 or newer; in a container allow io_uring_setup, io_uring_enter and \
            io_uring_register in the seccomp profile (podman run --security-opt \
            seccomp=PROFILE.json; docs/operating/containers.md says how to make one)"
            .to_owned(),
        Some(libc::EPERM | libc::EACCES) => match disabled_by_sysctl() {
            Some(level) => format!(
                "io_uring is switched off: kernel.io_uring_disabled is {level}. Set it to 0 with \
                 `sysctl kernel.io_uring_disabled=0`, or, at 1, run as a member of \
                 kernel.io_uring_group"
            ),
            None => "a seccomp filter or security module forbids io_uring: in a container, allow \
                io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile (docker \
                run --security-opt seccomp=PROFILE.json; \
                docs/operating/containers.md says how to make one)"
                .to_owned(),
        },
        Some(libc::EINVAL) => "this kernel's io_uring lacks SINGLE_ISSUER, DEFER_TASKRUN or provided \
            buffer rings: use Linux 6.1 or newer"
            .to_owned(),
        Some(libc::ENOMEM) => "no more memory may be locked: run fewer shards, or raise this \
            user's locked memory limit, which all of its processes share, with `ulimit -l`, in \
            limits.conf, with systemd's LimitMEMLOCK=, or with docker run --ulimit memlock=-1"
            .to_owned(),
        Some(libc::EMFILE | libc::ENFILE) => "out of file descriptors: raise `ulimit -n`".to_owned(),
        _ => "unexpected error; please report it".to_owned(),
    }
}

/// Recovers the `errno` from an error's kind or text, because glommio's errors do not keep it.
fn recover_errno(error: &io::Error) -> Option<i32> {
    if error.kind() == io::ErrorKind::OutOfMemory {
        return Some(libc::ENOMEM);
    }
    let text = error.to_string();
    let (_, rest) = text.split_once("(os error ")?;
    rest.split_once(')')?.0.parse().ok()
}

fn disabled_by_sysctl() -> Option<u32> {
    let text = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok()?;
    text.trim().parse().ok().filter(|level| *level > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_has_a_remedy_that_names_its_cause() {
        for (code, word) in [
            (libc::ENOSYS, "6.1"),
            (libc::EPERM, "io_uring"),
            (libc::EINVAL, "DEFER_TASKRUN"),
            (libc::ENOMEM, "MEMLOCK"),
            (libc::EMFILE, "ulimit -n"),
        ] {
            let error = io::Error::from_raw_os_error(code);
            assert!(remedy(&error).contains(word));
            let wrapped = io::Error::other(format!("failed to create an io_uring: {error}"));
            assert!(remedy(&wrapped).contains(word));
        }
    }
}
