//! Restrictions of service managers and containers: a seccomp filter that refuses system calls,
//! hidden folders such as `/proc`, and read-only files.
//!
//! The server's process applies them between `fork` and `exec`.

use std::ffi::{CStr, CString, c_long};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The filter's answer to a system call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Answer {
    /// The call is executed.
    Allow,
    /// An error number.
    Error(i32),
    /// The process is killed.
    Kill,
}

/// A seccomp filter.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    rules: Vec<(i64, Answer)>,
    /// The answer to all other calls.
    otherwise: Answer,
}

/// The calls that Docker's default profile refuses to a container without capabilities. Docker's
/// own list contains the allowed calls. This one is shorter, and with [`LAST_ALLOWED`] it means the
/// same, except for the arguments of `clone`, `personality` and `socket`.
const REJECTED_BY_DOCKER: [i64; 52] = [
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_bpf,
    libc::SYS_chroot,
    libc::SYS_clock_settime,
    libc::SYS_delete_module,
    libc::SYS_fanotify_init,
    libc::SYS_finit_module,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_get_mempolicy,
    libc::SYS_init_module,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_io_uring_setup,
    libc::SYS_kcmp,
    libc::SYS_kexec_file_load,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_lookup_dcookie,
    libc::SYS_mbind,
    libc::SYS_migrate_pages,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_move_pages,
    libc::SYS_nfsservctl,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pidfd_getfd,
    libc::SYS_pivot_root,
    libc::SYS_process_madvise,
    libc::SYS_quotactl,
    libc::SYS_quotactl_fd,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_set_mempolicy,
    libc::SYS_set_mempolicy_home_node,
    libc::SYS_setdomainname,
    libc::SYS_sethostname,
    libc::SYS_setns,
    libc::SYS_settimeofday,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_syslog,
    libc::SYS_umount2,
    libc::SYS_unshare,
    libc::SYS_userfaultfd,
    libc::SYS_vhangup,
];
/// The newest call that the profile knows.
const LAST_ALLOWED: i64 = libc::SYS_mseal;

impl Filter {
    /// Refuses these calls and allows all others.
    pub(crate) fn rejecting(calls: &[i64], answer: Answer) -> Filter {
        Filter {
            rules: calls.iter().map(|call| (*call, answer)).collect(),
            otherwise: Answer::Allow,
        }
    }

    /// Allows the calls of Docker's default profile, and `more`. Refuses all others, including
    /// future ones.
    pub(crate) fn docker(more: &[i64]) -> Filter {
        let is_allowed = |call: &i64| !REJECTED_BY_DOCKER.contains(call) || more.contains(call);
        let rule = |call| match call {
            // The C library then uses `clone` for threads.
            libc::SYS_clone3 => (call, Answer::Error(libc::ENOSYS)),
            _ => (call, Answer::Allow),
        };
        Filter {
            rules: (0..=LAST_ALLOWED).filter(is_allowed).map(rule).collect(),
            otherwise: Answer::Error(libc::EPERM),
        }
    }

    /// Applies the filter to the command's process.
    pub(crate) fn apply(&self, command: &mut Command) {
        let program = self.program();
        // SAFETY: the closure makes system calls only; what it reads was allocated before the fork.
        unsafe {
            command.pre_exec(move || install(&program));
        }
    }

    /// The program of the filter: it compares the number of the call with each rule.
    fn program(&self) -> Vec<libc::sock_filter> {
        let statement = |code: u32, k| libc::sock_filter {
            code: u16::try_from(code).expect("codes are short"),
            jt: 0,
            jf: 0,
            k,
        };
        let answer = |answer| {
            let returned = match answer {
                Answer::Allow => libc::SECCOMP_RET_ALLOW,
                Answer::Error(number) => libc::SECCOMP_RET_ERRNO | number.cast_unsigned(),
                Answer::Kill => libc::SECCOMP_RET_KILL_PROCESS,
            };
            statement(libc::BPF_RET | libc::BPF_K, returned)
        };
        let mut program = vec![statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0)];
        for (call, told) in &self.rules {
            let number = u32::try_from(*call).expect("numbers of calls are small");
            program.push(libc::sock_filter {
                jf: 1,
                ..statement(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, number)
            });
            program.push(answer(*told));
        }
        program.push(answer(self.otherwise));
        program
    }
}

/// Makes these folders empty for the command's process. Needs root.
pub(crate) fn hide(command: &mut Command, folders: &'static [&'static CStr]) {
    let hide = move || {
        leave_mounts_of_others()?;
        for folder in folders {
            mount(c"tmpfs", folder, Some(c"tmpfs"), 0, None)?;
        }
        Ok(())
    };
    // SAFETY: the closure makes system calls only.
    unsafe {
        command.pre_exec(hide);
    }
}

/// Puts an empty file system of so many bytes at `folder` for the command's process. Needs root.
pub(crate) fn mount_disk(command: &mut Command, folder: &Path, bytes: u64) {
    let text = |text: Vec<u8>| CString::new(text).expect("there is no zero in it");
    let folder = text(folder.as_os_str().as_bytes().to_vec());
    let options = text(format!("size={bytes}").into_bytes());
    let mount_it = move || {
        leave_mounts_of_others()?;
        mount(c"tmpfs", &folder, Some(c"tmpfs"), 0, Some(&options))
    };
    // SAFETY: the closure makes system calls only; what it reads was allocated before the fork.
    unsafe {
        command.pre_exec(mount_it);
    }
}

/// Makes all files outside of this folder read-only for the command's process, like systemd's
/// `ProtectSystem=strict`. Needs root.
pub(crate) fn write_only_to(command: &mut Command, folder: Option<&Path>) {
    let folder = folder.map(|folder| {
        CString::new(folder.as_os_str().as_bytes()).expect("a path has no zero in it")
    });
    let protect = move || {
        leave_mounts_of_others()?;
        // Only a mount can differ from the rest.
        if let Some(folder) = &folder {
            mount(folder, folder, None, libc::MS_BIND, None)?;
        }
        set_read_only(c"/", true)?;
        folder
            .as_ref()
            .map_or(Ok(()), |folder| set_read_only(folder, false))
    };
    // SAFETY: the closure makes system calls only; what it reads was allocated before the fork.
    unsafe {
        command.pre_exec(protect);
    }
}

fn leave_mounts_of_others() -> io::Result<()> {
    // SAFETY: the call takes numbers only.
    done(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())?;
    mount(c"none", c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)
}

fn mount(
    source: &CStr,
    target: &CStr,
    kind: Option<&CStr>,
    flags: libc::c_ulong,
    options: Option<&CStr>,
) -> io::Result<()> {
    let kind = kind.map_or(std::ptr::null(), CStr::as_ptr);
    let options = options.map_or(std::ptr::null(), CStr::as_ptr).cast();
    let source = source.as_ptr();
    let target = target.as_ptr();
    // SAFETY: all texts end with a zero and outlive the call.
    done(unsafe { libc::mount(source, target, kind, flags, options) }.into())
}

/// Changes all mounts at and below `path`.
fn set_read_only(path: &CStr, is_read_only: bool) -> io::Result<()> {
    let (attr_set, attr_clr) = if is_read_only {
        (libc::MOUNT_ATTR_RDONLY, 0)
    } else {
        (0, libc::MOUNT_ATTR_RDONLY)
    };
    let change = libc::mount_attr {
        attr_set,
        attr_clr,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the kernel reads the path and the change, whose size it is told.
    done(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            libc::AT_RECURSIVE,
            &raw const change,
            size_of_val(&change),
        )
    })
}

/// The result of a system call.
fn done(answer: c_long) -> io::Result<()> {
    if answer == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn install(program: &[libc::sock_filter]) -> io::Result<()> {
    let filter = libc::sock_fprog {
        len: u16::try_from(program.len()).unwrap_or(0),
        filter: program.as_ptr().cast_mut(),
    };
    // SAFETY: the call takes numbers only.
    done(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }.into())?;
    let mode = libc::SECCOMP_MODE_FILTER;
    // SAFETY: the kernel reads the program, which lives until the call is over.
    done(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const filter) }.into())
}

/// For tests that give a process disks, a network or a user of its own. Such a test is marked
/// `#[ignore = "needs root"]`, and `scripts/test` runs it where that is possible.
#[track_caller]
pub(crate) fn assert_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
}
