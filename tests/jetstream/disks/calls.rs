//! Watches the system calls that a server makes on the files of its store, and lets some fail.
//!
//! A thread of the test gets a seccomp filter, which the servers that it starts inherit. The kernel
//! stops each such call until the test has decided. So the real binary runs, without a hook.
//! The filter hides io_uring, because it could not see the writes that go through a ring.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;

/// A call on a file or directory of a store.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) kind: Kind,
    pub(super) path: PathBuf,
    /// The flags of an open or a lock, or the offset of a read or write.
    pub(super) detail: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Open,
    Read,
    Write,
    Flush,
    Resize,
    Rename,
    Remove,
    MakeDirectory,
    List,
    Lock,
}

/// How the first arguments of a call name its file.
#[derive(Clone, Copy)]
enum Naming {
    Descriptor,
    Path,
    /// A directory's descriptor, and a path.
    PathAt,
}

const WATCHED: &[(i64, Kind, Naming)] = &[
    (libc::SYS_openat, Kind::Open, Naming::PathAt),
    (libc::SYS_pread64, Kind::Read, Naming::Descriptor),
    (libc::SYS_pwrite64, Kind::Write, Naming::Descriptor),
    (libc::SYS_pwritev, Kind::Write, Naming::Descriptor),
    (libc::SYS_fsync, Kind::Flush, Naming::Descriptor),
    (libc::SYS_fdatasync, Kind::Flush, Naming::Descriptor),
    (libc::SYS_syncfs, Kind::Flush, Naming::Descriptor),
    (libc::SYS_fallocate, Kind::Resize, Naming::Descriptor),
    (libc::SYS_ftruncate, Kind::Resize, Naming::Descriptor),
    (libc::SYS_renameat2, Kind::Rename, Naming::PathAt),
    (libc::SYS_unlinkat, Kind::Remove, Naming::PathAt),
    (libc::SYS_mkdirat, Kind::MakeDirectory, Naming::PathAt),
    (libc::SYS_getdents64, Kind::List, Naming::Descriptor),
    (libc::SYS_statx, Kind::List, Naming::PathAt),
    (libc::SYS_flock, Kind::Lock, Naming::Descriptor),
    (libc::SYS_statfs, Kind::List, Naming::Path),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_renameat, Kind::Rename, Naming::PathAt),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, Kind::Rename, Naming::Path),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, Kind::Remove, Naming::Path),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rmdir, Kind::Remove, Naming::Path),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mkdir, Kind::MakeDirectory, Naming::Path),
];

/// The requests to a listener: `SECCOMP_IOCTL_NOTIF_RECV` and `SECCOMP_IOCTL_NOTIF_SEND`.
const RECEIVE: libc::Ioctl = 0xc050_2100;
const SEND: libc::Ioctl = 0xc018_2101;
/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`: the kernel executes the call.
const CONTINUE: u32 = 1;

impl Call {
    /// Also one that has not got its name yet.
    pub(super) fn is_on_segment(&self) -> bool {
        let path = self.path.to_string_lossy();
        path.ends_with(".seg") || path.ends_with(".seg.rewritten")
    }

    pub(super) fn opens_to_write(&self) -> bool {
        self.kind == Kind::Open && self.detail & libc::O_ACCMODE as u64 != 0
    }
}

/// Runs `test`. For each call of the servers that it starts, `decide` says with which error the
/// call fails, if any.
pub(super) fn watch<T: Send>(
    decide: impl FnMut(&Call) -> Option<i32>,
    test: impl FnOnce() -> T + Send,
) -> T {
    supervise(decide, |_| false, test)
}

/// Runs `test`. A call of the servers that it starts waits while `must_wait` says so.
pub(super) fn stall<T: Send>(
    must_wait: impl Fn(&Call) -> bool,
    test: impl FnOnce() -> T + Send,
) -> T {
    supervise(|_| None, must_wait, test)
}

fn supervise<T: Send>(
    mut decide: impl FnMut(&Call) -> Option<i32>,
    must_wait: impl Fn(&Call) -> bool,
    test: impl FnOnce() -> T + Send,
) -> T {
    // Before glibc gives memory back, it opens a file of `/proc` while it holds the lock of a heap.
    // That call would wait for the watcher, and the watcher for the lock.
    // SAFETY: it only sets a number.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, i32::MAX);
    }
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        let test = scope.spawn(move || {
            sender.send(install_filter()).expect("the watcher waits");
            test()
        });
        let listener = receiver.recv().expect("a filter");
        let mut stopped = Vec::new();
        while !test.is_finished() {
            stopped.extend(next_stopped(&listener).map(|one| (one.id, call_on_store(&one))));
            let may_go_on =
                |(_, call): &mut (_, Option<Call>)| !call.as_ref().is_some_and(&must_wait);
            for (id, call) in stopped.extract_if(.., may_go_on) {
                // The history is written in the background, so it would take errors that a test
                // means for a stream.
                let call = call.filter(|it| !it.path.to_string_lossy().contains("%history"));
                answer(&listener, id, call.and_then(|call| decide(&call)));
            }
        }
        let result = test.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Filters the calls of this thread and of its children. Returns where the kernel tells of them.
fn install_filter() -> OwnedFd {
    let step = |code: u32, skipped: u8, k: u32| libc::sock_filter {
        code: u16::try_from(code).expect("an instruction"),
        jt: 0,
        jf: skipped,
        k,
    };
    // The number of the call is the first word of what the filter sees.
    let mut steps = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (number, ..) in WATCHED {
        let number = u32::try_from(*number).expect("a system call");
        steps.push(step(libc::BPF_JMP | libc::BPF_JEQ, 1, number));
        steps.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF));
    }
    let setup = u32::try_from(libc::SYS_io_uring_setup).expect("a system call");
    let rejection = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();
    steps.push(step(libc::BPF_JMP | libc::BPF_JEQ, 1, setup));
    steps.push(step(libc::BPF_RET, 0, rejection));
    steps.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    let program = libc::sock_fprog {
        len: u16::try_from(steps.len()).expect("few steps"),
        filter: steps.as_mut_ptr(),
    };
    rustix::thread::set_no_new_privs(true).expect("any thread may ask for it");
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel copies the program, whose steps outlive the call.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    assert!(listener >= 0, "seccomp: {}", io::Error::last_os_error());
    let listener = i32::try_from(listener).expect("a descriptor");
    // SAFETY: the descriptor is new, and has no other owner.
    unsafe { OwnedFd::from_raw_fd(listener) }
}

/// The next call, if one comes soon.
fn next_stopped(listener: &OwnedFd) -> Option<libc::seccomp_notif> {
    let mut wanted = libc::pollfd {
        fd: listener.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: the pointer is to one entry.
    unsafe { libc::poll(&raw mut wanted, 1, 20) };
    if wanted.revents & libc::POLLIN == 0 {
        return None;
    }
    // SAFETY: it has numbers only, and the kernel wants them to be zero.
    let mut stopped: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the request writes one value of this type.
    if unsafe { libc::ioctl(listener.as_raw_fd(), RECEIVE, &raw mut stopped) } != 0 {
        // The caller was killed or interrupted meanwhile.
        return None;
    }
    Some(stopped)
}

/// Lets a call go on, or fail.
fn answer(listener: &OwnedFd, id: u64, error: Option<i32>) {
    let mut answer = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: -error.unwrap_or(0),
        flags: if error.is_some() { 0 } else { CONTINUE },
    };
    // SAFETY: the request reads one value of this type.
    unsafe { libc::ioctl(listener.as_raw_fd(), SEND, &raw mut answer) };
}

/// `None` for calls of the test itself, and for other files.
fn call_on_store(stopped: &libc::seccomp_notif) -> Option<Call> {
    let thread = stopped.pid;
    let arguments = stopped.data.args;
    if Path::new(&format!("/proc/self/task/{thread}")).exists() {
        return None;
    }
    let mut watched = WATCHED.iter();
    let (_, kind, naming) = watched.find(|(number, ..)| *number == i64::from(stopped.data.nr))?;
    let opened = || fs::read_link(format!("/proc/{thread}/fd/{}", arguments[0])).ok();
    let path = match naming {
        Naming::Descriptor => opened()?,
        Naming::Path => path_at(thread, arguments[0])?,
        Naming::PathAt => match path_at(thread, arguments[1])? {
            path if path.is_absolute() => path,
            path => opened()?.join(path),
        },
    };
    let is_in_store = path.iter().any(|part| part == "jetstream");
    is_in_store.then_some(Call {
        kind: *kind,
        path,
        detail: match kind {
            Kind::Lock => arguments[1],
            Kind::Open => arguments[2],
            Kind::Read | Kind::Write => arguments[3],
            _ => 0,
        },
    })
}

/// The path at this address of a thread's memory.
fn path_at(thread: u32, address: u64) -> Option<PathBuf> {
    let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
    let mut bytes = [0; 1024];
    let count = memory.read_at(&mut bytes, address).ok()?;
    let text = bytes[..count].split(|byte| *byte == 0).next()?;
    Some(OsStr::from_bytes(text).into())
}
