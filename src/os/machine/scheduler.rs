//! What the broker would like of the kernel's scheduler and can do without: pinned threads, short
//! time slices, and low priority for helper threads. *Start-up, and `trunkline doctor`.*
//!
//! A seccomp filter may answer such a call with an error, or end the process for it. So a child
//! process tries the calls first. If the filter ends the child, the broker does not make the call.
//!
//! **Short time slices.** A pinned thread cannot move to another core when a program that computes
//! has its core. From Linux 6.12 on, a thread may say how long its turns on the core are. A thread
//! with short turns interrupts one with long turns when it wakes. The turns of a shard are short,
//! so it says so. It gets the core at once, but no more of it (docs/decisions/0006).
//!
//! Why `unsafe`: neither the standard library nor rustix makes a child process without running a
//! program, nor sets the length of time slices.
#![allow(unsafe_code)]

use std::io;
use std::sync::OnceLock;

/// The shortest slice the kernel knows (`kernel/sched/syscalls.c`).
const SLICE_NS: u64 = 100_000;

/// What the kernel grants to this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Granted {
    /// The error number that pinning a thread gives.
    pub(super) pinning: Result<(), Refusal>,
    pub(super) short_slices: bool,
    pub(super) niceness: bool,
}

/// Why something is not granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Error(i32),
    /// The process would be ended.
    Fatal,
}

/// What the kernel grants. Only the first call asks.
pub(super) fn granted() -> Granted {
    static GRANTED: OnceLock<Granted> = OnceLock::new();
    *GRANTED.get_or_init(ask)
}

/// Asks for short time slices for the calling thread. Has no effect before Linux 6.12, nor under
/// another scheduling policy than the normal one.
pub fn ask_for_short_slices() {
    if granted().short_slices {
        set_slices();
    }
}

/// Lowers the priority of the calling thread, where the kernel grants that.
pub fn be_polite(niceness: i32) {
    if granted().niceness {
        // A thread's number is a process's for the scheduler. Where it may not be changed, it stays
        // as it is.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), niceness);
    }
}

impl Refusal {
    /// The reason, for the log.
    pub(super) fn text(self) -> String {
        match self {
            Refusal::Error(number) => io::Error::from_raw_os_error(number).to_string(),
            Refusal::Fatal => "a seccomp filter ends processes that ask for it".to_owned(),
        }
    }
}

fn ask() -> Granted {
    let all = || {
        try_short_slices();
        try_niceness();
        try_pinning()
    };
    let pinned = in_child(all);
    if pinned != Err(Refusal::Fatal) {
        return Granted {
            pinning: pinned,
            short_slices: true,
            niceness: true,
        };
    }
    let survives = |attempt: fn() -> i32| in_child(attempt) != Err(Refusal::Fatal);
    Granted {
        pinning: in_child(try_pinning),
        short_slices: survives(try_short_slices),
        niceness: survives(try_niceness),
    }
}

/// Makes an attempt in a child process. `attempt` returns an error number, 0 for success. Where no
/// child can be made, the attempt counts as granted.
fn in_child(attempt: impl FnOnce() -> i32) -> Result<(), Refusal> {
    // SAFETY: the child makes system calls and ends; it allocates nothing, takes no lock and does
    // not return.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: plain numbers; a child that is killed leaves no core file behind.
        unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0) };
        let number = attempt();
        // SAFETY: ends the child without running anything that belongs to the parent.
        unsafe { libc::_exit(number) };
    }
    if child < 0 {
        return Ok(());
    }
    let mut status = 0;
    loop {
        // SAFETY: `status` is ours, and the child is waited for nowhere else.
        let waited = unsafe { libc::waitpid(child, &raw mut status, 0) };
        if waited == child {
            break;
        }
        if io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return Ok(());
        }
    }
    match (libc::WIFEXITED(status), libc::WEXITSTATUS(status)) {
        (true, 0) => Ok(()),
        (true, number) => Err(Refusal::Error(number)),
        (false, _) => Err(Refusal::Fatal),
    }
}

/// Pins the calling thread to the cores that it has already.
fn try_pinning() -> i32 {
    // SAFETY: the set is plain numbers, for which zeros are valid.
    let mut cores: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::cpu_set_t>();
    // SAFETY: the kernel writes at most `size` bytes, which is the set's size.
    let got = unsafe { libc::sched_getaffinity(0, size, &raw mut cores) };
    // SAFETY: the kernel only reads the set.
    if got != 0 || unsafe { libc::sched_setaffinity(0, size, &raw const cores) } != 0 {
        return last_error();
    }
    0
}

fn try_short_slices() -> i32 {
    set_slices();
    0
}

fn set_slices() {
    let size = size_of::<libc::sched_attr>();
    // SAFETY: the structure is plain numbers, for which zeros are valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes at most `size` bytes, which is the structure's size.
    let got = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    if got != 0 || attributes.sched_policy != libc::SCHED_OTHER.cast_unsigned() {
        return;
    }
    attributes.sched_runtime = SLICE_NS;
    // SAFETY: the structure tells its own size, and the kernel only reads it. That it may refuse
    // harms nothing.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

fn try_niceness() -> i32 {
    // SAFETY: plain numbers; the child is the one that becomes polite.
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
    fn an_attempt_is_allowed_refused_or_fatal() {
        assert_eq!(in_child(|| 0), Ok(()));
        assert_eq!(
            in_child(|| libc::EPERM),
            Err(Refusal::Error(libc::EPERM)),
            "the number is the child's"
        );
        let fatal = in_child(|| {
            // SAFETY: ends the child.
            unsafe { libc::raise(libc::SIGKILL) };
            0
        });
        assert_eq!(fatal, Err(Refusal::Fatal));
        assert!(Refusal::Error(libc::EPERM).text().contains("permitted"));
    }
}
