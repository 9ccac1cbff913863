//! A shard that has to wait for other programs on its core is unpinned, so that the scheduler can
//! move it. With `pin: always` it stays pinned, and with `pin: never` it never is.
//!
//! The test starts busy loops on the shard's core. Other programs on the machine only strengthen
//! their effect, so the test needs no quiet machine.

use crate::support::actors::{StopAtEnd, TEST_TIMEOUT, join};
use crate::support::{Launch, Server, http, wait_until};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const LOOPS: usize = 4;
/// Several times longer than the broker needs to notice.
const WATCHED: Duration = Duration::from_secs(5);

#[test]
fn a_shard_leaves_a_busy_core() {
    let (server, core) = pinned("auto");
    let everywhere = allowed_to_this_thread();
    let _loops = busy_loops(core);
    with_work(&server, || {
        let is_free = || cores_of_shard(&server) == everywhere;
        assert!(wait_until(TEST_TIMEOUT, is_free), "it waits on core {core}");
    });
    let varz = http::get(server.monitor(), "/varz")
        .expect("the server replies")
        .json();
    let why = varz["unpinned"].as_str().expect("the reason");
    assert!(why.starts_with("Other processes"), "{why}");
}

#[test]
fn expensive_a_shard_that_is_always_pinned_stays() {
    let (server, core) = pinned("always");
    let _loops = busy_loops(core);
    with_work(&server, || {
        let until = Instant::now() + WATCHED;
        while Instant::now() < until {
            assert_eq!(cores_of_shard(&server), [core]);
            thread::sleep(Duration::from_millis(100));
        }
    });
}

#[test]
fn a_shard_that_is_never_pinned_has_all_cores() {
    let server = start("never");
    assert_eq!(cores_of_shard(&server), allowed_to_this_thread());
    assert!(server.log().contains("the shards are not pinned"));
}

fn start(pin: &str) -> Server {
    let launch = Launch::trunkline(1).flags(["-m", "-1", "--pin", pin]);
    let server = launch.start().expect("the server starts");
    // The ports file may come before the lines of the log have been read.
    assert!(server.logs_within("Server is ready", TEST_TIMEOUT));
    server
}

/// Starts a server. Returns it with the core of its shard, which a busy machine may have unpinned
/// already. With one core, or under a processor quota, shards are not pinned at all, and
/// `scripts/test` skips these tests.
fn pinned(pin: &str) -> (Server, usize) {
    let server = start(pin);
    let is_pinned = allowed_to_this_thread().len() >= 2 && !server.log().contains("not pinned");
    assert!(is_pinned, "this test needs two cores without a quota");
    let core = cores_of_shard(&server)[0];
    (server, core)
}

/// Starts programs that keep this core busy until they are dropped.
fn busy_loops(core: usize) -> Vec<BusyLoop> {
    let start = || {
        let mut command = Command::new("sh");
        command.args(["-c", "while :; do :; done"]);
        let child = command.stdin(Stdio::null()).spawn().expect("a shell");
        let id = Pid::from_child(&child);
        let busy = BusyLoop(child);
        let mut only = CpuSet::new();
        only.set(core);
        sched_setaffinity(Some(id), &only).expect("its core is ours");
        busy
    };
    (0..LOOPS).map(|_| start()).collect()
}

struct BusyLoop(Child);

impl Drop for BusyLoop {
    fn drop(&mut self) {
        // Errors mean that the process has already ended.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Overloads the shard while `watch` runs.
fn with_work(server: &Server, watch: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopAtEnd(&is_over);
        scope.spawn(|| {
            let mut client = join(server.address());
            let messages = b"PUB a 1\r\nx\r\n".repeat(1000);
            while !is_over.load(Ordering::Relaxed) {
                client.send(&messages).expect("the server answers");
            }
        });
        watch();
    });
}

/// The cores on which the only shard may run, from the kernel.
fn cores_of_shard(server: &Server) -> Vec<usize> {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("the server runs");
    let read = |task: &fs::DirEntry, file| fs::read_to_string(task.path().join(file));
    let mut tasks = tasks.flatten();
    let shard = tasks.find(|task| read(task, "comm").is_ok_and(|name| name.trim() == "shard-0"));
    let status = read(&shard.expect("a shard"), "status").expect("the program runs");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let ranges = line.expect("its cores").trim().split(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let number = |text: &str| text.parse::<usize>().expect("a core");
        number(first)..=number(last)
    });
    ranges.flatten().collect()
}

fn allowed_to_this_thread() -> Vec<usize> {
    let mask = sched_getaffinity(None).expect("the kernel tells");
    let cores = 0..CpuSet::MAX_CPU;
    cores.filter(|core| mask.is_set(*core)).collect()
}
