//! The driver of one shard, and with io_uring its glommio executor. *Start-up.*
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
/// (docs/decisions/0002). The pump is the only task, so nothing needs to be preempted.
const PREEMPT_EVERY: Duration = Duration::from_secs(3600);
/// Memory that glommio registers for file I/O of its own; the broker has none yet.
const FILE_MEMORY: usize = 64 * 1024;
/// Lockable memory that must be available before the first executor is built. glommio probes the
/// kernel once per process with a small ring and caches a failure, so a temporary shortage of
/// locked memory would disable io_uring until the next restart.
const PROBE_MEMORY: usize = 32 * 1024;
/// How long a shard waits for memory that it may lock, and how often it tries. After the end of a
/// process the kernel counts its locked memory for a while, on a busy machine for seconds. A
/// restart comes sooner.
const LOCKED_MEMORY_WAIT_MAX: Duration = Duration::from_secs(10);
const LOCKED_MEMORY_EVERY: Duration = Duration::from_millis(20);
/// The same wait where epoll can take over. Each start with too low a limit takes so long.
const LOCKED_MEMORY_WAIT_AUTO: Duration = Duration::from_secs(3);

/// What a shard needs of the kernel. It stays on the thread that has built it.
pub(super) struct Engine {
    /// glommio needs io_uring.
    pub(super) executor: Option<LocalExecutor>,
    pub(super) driver: Driver,
}

/// How long a shard waits for memory that it may lock.
pub(super) fn locked_memory_wait(wanted: Io) -> Duration {
    match wanted {
        Io::IoUring => LOCKED_MEMORY_WAIT_MAX,
        Io::Auto | Io::Epoll => LOCKED_MEMORY_WAIT_AUTO,
    }
}

/// Whether a shard begins on epoll, and gets a ring with its first session. It gets no executor
/// then, because glommio panics where it cannot start a thread.
pub(super) fn gets_ring_later(shard: ShardId, wanted: Io) -> bool {
    wanted == Io::Auto && shard >= FIRST_STANDBY_SHARD
}

impl Engine {
    pub(super) fn on_epoll() -> io::Result<Engine> {
        let executor = None;
        let driver = Driver::on_epoll()?;
        Ok(Engine { executor, driver })
    }

    fn build(shard: ShardId, is_first: bool) -> io::Result<Engine> {
        // The ring comes first, because its errors say more than those of glommio.
        let mut driver = Driver::on_io_uring()?;
        if let Some(ring) = driver.ring().filter(|_| is_first) {
            ring.try_locking::<PROBE_MEMORY>()?;
        }
        let executor = LocalExecutorBuilder::new(Placement::Unbound)
            .name(&format!("shard-{shard}"))
            .io_memory(FILE_MEMORY)
            .preempt_timer(PREEMPT_EVERY)
            .make()
            .map_err(io::Error::from)?;
        let executor = Some(executor);
        Ok(Engine { executor, driver })
    }

    /// Builds an engine, for which it waits until `deadline` at most.
    ///
    /// The shards build one after another. glommio locks more memory than it needs if there is
    /// some. If shards built at the same time, their order would decide whether the memory
    /// suffices.
    pub(super) fn on_io_uring(deadline: Instant, shard: ShardId) -> io::Result<Engine> {
        #[allow(clippy::disallowed_types)] // There are no messages yet.
        static IS_FIRST: std::sync::Mutex<bool> = std::sync::Mutex::new(true);
        awaiting_locked_memory(deadline, || {
            let mut is_first = IS_FIRST.lock().unwrap_or_else(PoisonError::into_inner);
            Engine::build(shard, *is_first).inspect(|_| *is_first = false)
        })
    }
}

/// Tries again while there is no memory to lock, until `deadline`.
pub(super) fn awaiting_locked_memory<T>(
    deadline: Instant,
    build: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match build() {
            Err(error)
                if error.kind() == io::ErrorKind::OutOfMemory && Instant::now() < deadline =>
            {
                std::thread::sleep(LOCKED_MEMORY_EVERY);
            }
            done => return done,
        }
    }
}

/// Builds the engines of so many shards, and keeps all until the last one is built, as a start
/// does. Returns how many were built, and why the next one was not.
pub(super) fn rehearse(shards: u8, wanted: Io) -> (u8, Option<io::Error>) {
    let deadline = Instant::now() + locked_memory_wait(wanted);
    let mut holds = Vec::new();
    let mut threads = Vec::new();
    let mut failure = None;
    for number in 0..shards {
        let (tell, told) = channel();
        let (hold, held) = channel::<()>();
        let spawned = std::thread::Builder::new().spawn(move || {
            scheduler::ask_for_short_slices();
            let built = if gets_ring_later(ShardId(number), wanted) {
                Driver::on_io_uring().map(|driver| Engine {
                    executor: None,
                    driver,
                })
            } else {
                Engine::on_io_uring(deadline, ShardId(number))
            };
            let (engine, outcome) = match built {
                Ok(engine) => (Some(engine), Ok(())),
                Err(error) => (None, Err(error)),
            };
            // The receiver is there: it waits for this.
            let _ = tell.send(outcome);
            // The engine lives until the other end of this channel is dropped.
            let _ = held.recv();
            drop(engine);
        });
        let outcome = spawned.and_then(|thread| {
            threads.push(thread);
            let gone = || io::Error::other("the thread has ended");
            told.recv().unwrap_or_else(|_| Err(gone()))
        });
        holds.push(hold);
        if let Err(error) = outcome {
            failure = Some((number, error));
            break;
        }
    }
    drop(holds);
    for thread in threads {
        // A panic has been reported on the thread itself.
        let _ = thread.join();
    }
    match failure {
        Some((got, error)) => (got, Some(error)),
        None => (shards, None),
    }
}

/// What an operator can do about an error in setting up io_uring.
pub(super) fn remedy(error: &io::Error) -> String {
    match errno_of(error) {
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
        Some(libc::ENOMEM) => "no more memory may be locked: run fewer shards, or raise what this \
            user may lock, in all that it runs, with `ulimit -l`, in limits.conf, with systemd's \
            LimitMEMLOCK=, or with docker run --ulimit memlock=-1"
            .to_owned(),
        Some(libc::EMFILE | libc::ENFILE) => "out of file descriptors: raise `ulimit -n`".to_owned(),
        _ => "this error is not known here; please report it".to_owned(),
    }
}

/// glommio's errors have no `errno`. It survives only in their kind or in their text.
fn errno_of(error: &io::Error) -> Option<i32> {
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
