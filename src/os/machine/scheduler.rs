//! Optional scheduler features: pinned threads, short time slices, and low priority for helper
//! threads. *Start-up, and `trunkline doctor`.*
//!
//! A seccomp filter may fail these system calls, or kill the process that makes them. A child
//! process therefore probes them first. If the filter kills the child, the broker does not make
//! that call.
//!
//! **Short time slices.** A pinned thread cannot migrate when a CPU-bound program occupies its
//! core. Since Linux 6.12, a thread can request the length of its time slices, and a waking thread
//! with a short slice preempts one with a long slice. A shard runs in short bursts, so it requests
//! short slices. It then gets the core immediately, but no larger share of it
//! (docs/decisions/0006).
//!
//! Why `unsafe`: neither the standard library nor rustix can fork without running a program, or set
//! the length of time slices.
#![allow(unsafe_code)]

use std::io;
use std::sync::OnceLock;

/// The shortest slice that the kernel supports (`kernel/sched/syscalls.c`).
const SLICE_NS: u64 = 100_000;

/// The scheduler features that this process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capabilities {
    /// The result of trying to pin a thread.
    pub(super) pinning: Result<(), Rejection>,
    pub(super) short_slices: bool,
    pub(super) niceness: bool,
}

/// Why a scheduler feature is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    Error(i32),
    /// The call would kill the process.
    Fatal,
}

/// Returns the available features. Only the first call probes.
pub(super) fn capabilities() -> Capabilities {
    static GRANTED: OnceLock<Capabilities> = OnceLock::new();
    *GRANTED.get_or_init(probe)
}

/// Requests short time slices for the calling thread. Has no effect before Linux 6.12, or under a
/// policy other than `SCHED_OTHER`.
pub fn request_short_slices() {
    if capabilities().short_slices {
        set_short_slices();
    }
}

/// Lowers the calling thread's priority, if the kernel allows it.
pub fn lower_priority(niceness: i32) {
    if capabilities().niceness {
        // On Linux, a thread id can be used as a process id here. On failure, the priority stays
        // unchanged.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), niceness);
    }
}

impl Rejection {
    /// The reason, for the log.
    pub(super) fn text(self) -> String {
        match self {
            Rejection::Error(errno) => io::Error::from_raw_os_error(errno).to_string(),
            Rejection::Fatal => "a seccomp filter ends processes that ask for it".to_owned(),
        }
    }
}

fn probe() -> Capabilities {
    let pin_result = run_in_child(|| {
        try_short_slices();
        try_niceness();
        try_pinning()
    });
    if pin_result != Err(Rejection::Fatal) {
        return Capabilities {
            pinning: pin_result,
            short_slices: true,
            niceness: true,
        };
    }

    // The filter killed the child. Probe each call separately, to find out which ones it forbids.
    let survives = |attempt: fn() -> i32| run_in_child(attempt) != Err(Rejection::Fatal);
    Capabilities {
        pinning: run_in_child(try_pinning),
        short_slices: survives(try_short_slices),
        niceness: survives(try_niceness),
    }
}

/// Runs `attempt` in a forked child. `attempt` returns an errno, or 0 for success. If the fork
/// fails, the attempt is assumed to succeed.
fn run_in_child(attempt: impl FnOnce() -> i32) -> Result<(), Rejection> {
    // SAFETY: the child only makes system calls and exits. It does not allocate, take a lock or
    // return.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: the arguments are integers. This keeps a killed child from dumping core.
        unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0) };
        let errno = attempt();
        // SAFETY: `_exit` ends the child without running any of the parent's exit handlers.
        unsafe { libc::_exit(errno) };
    }
    if child < 0 {
        return Ok(());
    }

    let mut status = 0;
    loop {
        // SAFETY: `status` is a valid local, and nothing else waits for this child.
        let pid = unsafe { libc::waitpid(child, &raw mut status, 0) };
        if pid == child {
            break;
        }
        if io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return Ok(());
        }
    }

    match (libc::WIFEXITED(status), libc::WEXITSTATUS(status)) {
        (true, 0) => Ok(()),
        (true, errno) => Err(Rejection::Error(errno)),
        (false, _) => Err(Rejection::Fatal),
    }
}

/// Sets the calling thread's affinity to its current value, to probe the system call.
fn try_pinning() -> i32 {
    // SAFETY: the set consists of integers, for which all zeros are valid.
    let mut cores: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::cpu_set_t>();
    // SAFETY: the kernel writes at most `size` bytes, which is the set's size.
    let result = unsafe { libc::sched_getaffinity(0, size, &raw mut cores) };
    // SAFETY: the kernel only reads the set.
    if result != 0 || unsafe { libc::sched_setaffinity(0, size, &raw const cores) } != 0 {
        return last_error();
    }
    0
}

fn try_short_slices() -> i32 {
    set_short_slices();
    0
}

fn set_short_slices() {
    let size = size_of::<libc::sched_attr>();
    // SAFETY: the structure consists of integers, for which all zeros are valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes at most `size` bytes, which is the structure's size.
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    if result != 0 || attributes.sched_policy != libc::SCHED_OTHER.cast_unsigned() {
        return;
    }
    attributes.sched_runtime = SLICE_NS;
    // SAFETY: the structure contains its own size, and the kernel only reads it. A failure is
    // harmless.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

fn try_niceness() -> i32 {
    // SAFETY: the arguments are integers. Only the child's priority is lowered.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 1) };
    0
}

fn last_error() -> i32 {
    io::Error::last_os_error()
        .raw_os_error()
        .unwrap_or(libc::EPERM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_is_allowed_rejected_or_fatal() {
        assert_eq!(run_in_child(|| 0), Ok(()));
        assert_eq!(
            run_in_child(|| libc::EPERM),
            Err(Rejection::Error(libc::EPERM)),
            "the number is the child's"
        );
        let fatal = run_in_child(|| {
            // SAFETY: this only kills the child.
            unsafe { libc::raise(libc::SIGKILL) };
            0
        });
        assert_eq!(fatal, Err(Rejection::Fatal));
        assert!(Rejection::Error(libc::EPERM).text().contains("permitted"));
    }
}
