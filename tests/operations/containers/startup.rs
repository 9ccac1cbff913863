//! A start or a stop that takes long: what the service manager hears, what health checks get, and
//! what signals do. Named pipes in place of files of the store hold the broker up.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::filter::Answer;
use crate::support::http::{self, Reply};
use crate::support::jetstream::StoringServer;
use crate::support::{Certificates, Folder, Launch, wait_until};
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::{Pid, Signal, getegid, kill_process};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{self, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const EXTENSION: &str = "EXTEND_TIMEOUT_USEC=90000000\n";
const SIGN_OF_LIFE: &str = "WATCHDOG=1\n";
const NOT_READY: &str = "failed to be ready for connections after 1ms: server";
const STREAMS: [&str; 3] = ["A", "B", "C"];

#[test]
fn a_start_gets_more_time_only_while_it_makes_progress() {
    let manager = NotifySocket::with_path();
    let mut start = SlowStart::new(manager.launch(0), "");
    // One report may be on its way, and one more may follow for the work before the pipes.
    manager.hear_all_for(Duration::ZERO);
    let stalled = manager.hear_all_for(Duration::from_secs(3));
    assert!(stalled.len() <= 2, "{stalled:?}");
    assert!(stalled.iter().all(|told| told == EXTENSION), "{stalled:?}");
    for _ in 1..STREAMS.len() {
        start.release_one();
        assert_eq!(manager.hear(), EXTENSION);
    }
    start.release_one();
    manager.wait_for("READY=1\n");
    assert_eq!(manager.hear_all_for(Duration::from_secs(1)), [""; 0]);
}

#[test]
fn progress_is_a_sign_of_life_for_the_watchdog() {
    let manager = NotifySocket::with_path();
    let mut start = SlowStart::new(manager.launch(30_000_000), "");
    start.release_one();
    // In this order, because a sign of life takes back an extension of the watchdog's time.
    assert_eq!([manager.hear(), manager.hear()], [SIGN_OF_LIFE, EXTENSION]);
}

#[test]
fn an_abstract_notify_socket_gets_the_reports() {
    let manager = NotifySocket::in_the_abstract_namespace();
    let mut server = manager.launch(200_000).start().expect("the server starts");
    manager.wait_for("READY=1\n");
    manager.wait_for(SIGN_OF_LIFE);
    server.signal("TERM").expect("the server runs");
    assert!(manager.wait_for("STOPPING=1\n").ends_with(EXTENSION));
    let status = server.exit_status(TEST_TIMEOUT).expect("the server ends");
    assert!(status.success());
}

/// The answers are those of nats-server 2.15.1 while it reads its store.
#[test]
fn health_checks_are_answered_during_the_start() {
    let mut start = SlowStart::new(Launch::trunkline(2), "");
    let monitor = start.monitor();
    let get = |page: &str| http::get(monitor, page).expect("an answer");
    let checks = [
        "",
        "?js-enabled-only=true",
        "?js-enabled=true",
        "?js-server-only=true",
        "?js-meta-only=true",
        "?account=$G&stream=A",
    ];
    for check in checks {
        assert_not_ready(&get(&format!("/healthz{check}")));
    }
    let detailed = get("/healthz?details=true");
    let errors = json!({"status": "error", "errors": [{"type": "CONNECTION", "error": NOT_READY}]});
    assert_eq!((detailed.status, detailed.json()), (500, errors));
    for wrong in ["stream=A", "consumer=C", "js-server-only=perhaps"] {
        assert_eq!(get(&format!("/healthz?{wrong}")).status, 400, "{wrong}");
    }
    assert_eq!(get("/nothing").status, 404);
    start.finish();
    assert_eq!(get("/varz").json()["http_req_stats"]["/healthz"], 10);
    for check in checks {
        let is_healthy = || get(&format!("/healthz{check}")).status == 200;
        assert!(wait_until(TEST_TIMEOUT, is_healthy), "{check}");
    }
}

#[test]
fn health_checks_are_answered_over_https_below_the_base_path() {
    let certificates = Certificates::create();
    let tls = certificates.block("verify: true");
    let config = format!("{tls}\nhttps: \"127.0.0.1:-1\"\nhttp_base_path: \"/nats\"");
    let mut start = SlowStart::new(Launch::trunkline(1), &config);
    let monitor = start.monitor();
    let client = certificates.client();
    let get = |page: &str| http::get_secured(monitor, page, &client).expect("an answer");
    assert_not_ready(&get("/nats/healthz?js-enabled-only=true"));
    assert_eq!(get("/healthz").status, 404);
    start.finish();
    assert_eq!(get("/nats/healthz?js-enabled-only=true").status, 200);
}

#[test]
fn other_pages_are_rejected_during_a_long_start_and_leave_space_for_health_checks() {
    let start = SlowStart::new(Launch::trunkline(1), "");
    let monitor = start.monitor();
    thread::scope(|scope| {
        // More than the monitor has connections.
        for _ in 0..300 {
            scope.spawn(|| {
                // The monitor may close a connection that has not asked yet, to make room.
                if let Ok(reply) = http::get(monitor, "/varz") {
                    assert_eq!(reply.status, 503);
                }
            });
        }
        let is_answered = || http::get(monitor, "/healthz").is_ok_and(|reply| reply.status == 500);
        assert!(wait_until(TEST_TIMEOUT, is_answered));
        let is_rejected = || {
            let reply = http::get(monitor, "/metrics");
            reply.is_ok_and(|reply| reply.text() == "the server is starting; try again")
        };
        assert!(wait_until(TEST_TIMEOUT, is_rejected));
    });
}

#[test]
fn a_signal_ends_a_long_start_at_once_and_nothing_is_lost() {
    for signal in [Signal::TERM, Signal::INT, Signal::USR2] {
        let socket = std::env::temp_dir().join(unique_name());
        let mut start = SlowStart::new(Launch::trunkline(1), &format!("unix_socket: {socket:?}"));
        assert!(socket.exists());
        start.signal(signal);
        let mut status = None;
        wait_until(TEST_TIMEOUT, || {
            status = start.child.try_wait().expect("our child");
            status.is_some()
        });
        assert_eq!(status.and_then(|status| status.code()), Some(0));
        assert!(!socket.exists(), "{signal:?}");
        start.store.start_again();
        for stream in STREAMS {
            assert_eq!(start.store.client().state(stream)["messages"], 1);
        }
    }
}

#[test]
fn the_pid_file_serves_for_a_reload_during_the_start() {
    let mut start = SlowStart::new(Launch::trunkline(1), "");
    let pid_file = start.folder.path().join("pid");
    let pid = fs::read_to_string(&pid_file).expect("a pid file");
    assert_eq!(pid, start.child.id().to_string());
    start.signal(Signal::HUP);
    start.finish();
    start.wait_for_log("Trapped \"hangup\" signal");
}

#[test]
fn a_stop_waits_for_the_last_sync_and_gets_time_for_it() {
    let manager = NotifySocket::with_path();
    let mut store = StoringServer::start_with(manager.launch(0), "sync_interval: \"1h\"");
    fill(&store);
    // The sync takes the files in the order of their names.
    let segments = stream_directories(store.store()).map(|stream| stream.join("00000001.seg"));
    let segments: Vec<PathBuf> = segments.collect();
    for segment in &segments[1..] {
        fs::rename(segment, segment.with_extension("real")).expect("a segment");
        make_pipe(segment);
    }
    let pass = |segment: &Path| {
        // The sync of a pipe fails, which is an error in the log and counts as done.
        drop(open_when_read(segment));
        fs::rename(segment.with_extension("real"), segment).expect("a segment");
    };
    store.server().signal("TERM").expect("the server runs");
    manager.wait_for("STOPPING=1\n");
    pass(&segments[1]);
    assert_eq!(manager.hear(), EXTENSION);
    assert!(!store.server().log().contains("Server Exiting"));
    pass(&segments[2]);
    let has_ended = || store.server().log().contains("Server Exiting");
    assert!(wait_until(TEST_TIMEOUT, has_ended));
    let log = store.stop("KILL");
    assert!(!log.contains("Not all"), "{log}");
}

#[test]
fn unix_socket_group_needs_chown_only_for_another_group() {
    let calls = [
        #[cfg(target_arch = "x86_64")]
        libc::SYS_lchown,
        libc::SYS_fchownat,
    ];
    let socket = std::env::temp_dir().join(unique_name());
    let start = |group: u32, answer| {
        Launch::trunkline(1)
            .config_line(&format!("unix_socket: {socket:?}"))
            .config_line(&format!("unix_socket_group: \"{group}\""))
            .reject(&calls, answer)
            .start()
    };
    let own = getegid().as_raw();
    let mut server = start(own, Answer::Kill).expect("the server starts");
    server.stop("INT", TEST_TIMEOUT).expect("the server ends");
    let rejection = start(own + 1, Answer::Error(libc::EPERM)).expect_err("a refusal");
    let wanted = format!(
        "cannot change the file's group to unix_socket_group {}: ",
        own + 1
    );
    assert!(rejection.contains(&wanted), "{rejection}");
    assert!(rejection.contains("under systemd, add"), "{rejection}");
    assert!(!socket.exists());
}

/// `scripts/packaging/check` runs the broker under the filter itself.
#[test]
fn the_unit_allows_the_system_calls_of_optional_features() {
    let unit = include_str!("../../../scripts/packaging/trunkline.service");
    let mut allowed = BTreeSet::new();
    for line in unit.lines() {
        match line.strip_prefix("SystemCallFilter=") {
            Some(set) if set.starts_with('~') => allowed = &allowed - &system_calls(&set[1..]),
            Some(set) => allowed.extend(system_calls(set)),
            None => {}
        }
    }
    let needed = "lchown fchownat getgroups io_uring_setup io_uring_enter io_uring_register \
        epoll_create1 epoll_ctl epoll_pwait ppoll nanosleep clock_nanosleep eventfd2 syncfs \
        fallocate flock pwritev sched_setaffinity sched_setattr setpriority prlimit64";
    for call in needed.split(' ') {
        assert!(allowed.contains(call), "{call}");
    }
    assert!(!allowed.contains("setuid"));
}

/// The calls that systemd means by these names of calls and sets.
fn system_calls(names: &str) -> BTreeSet<String> {
    let of_name = |name: &str| {
        if !name.starts_with('@') {
            return BTreeSet::from([name.to_owned()]);
        }
        let mut command = Command::new("systemd-analyze");
        let output = command.args(["syscall-filter", name]).output();
        let text = String::from_utf8(output.expect("a list").stdout).expect("a text");
        let members = text.lines().skip(1).filter(|line| !line.contains('#'));
        members.flat_map(system_calls).collect()
    };
    names.split_whitespace().flat_map(of_name).collect()
}

#[track_caller]
fn assert_not_ready(reply: &Reply) {
    let wanted = json!({"status": "error", "error": NOT_READY});
    assert_eq!((reply.status, reply.json()), (500, wanted));
}

/// A short name: the path of a socket is limited to 107 bytes.
fn unique_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    format!("trunkline-startup-{}-{number}", std::process::id())
}

/// The socket of a service manager.
struct NotifySocket {
    socket: UnixDatagram,
    /// As `NOTIFY_SOCKET` has it.
    name: String,
}

impl NotifySocket {
    fn with_path() -> NotifySocket {
        let path = std::env::temp_dir().join(unique_name());
        drop(fs::remove_file(&path));
        NotifySocket {
            socket: UnixDatagram::bind(&path).expect("a socket"),
            name: path.display().to_string(),
        }
    }

    fn in_the_abstract_namespace() -> NotifySocket {
        let name = unique_name();
        let address = net::SocketAddr::from_abstract_name(&name).expect("a short name");
        NotifySocket {
            socket: UnixDatagram::bind_addr(&address).expect("a socket"),
            name: format!("@{name}"),
        }
    }

    /// A broker that reports here. With `watchdog_usec` 0 there is no watchdog.
    fn launch(&self, watchdog_usec: u64) -> Launch {
        let name = &self.name;
        let environment = format!("export NOTIFY_SOCKET='{name}' WATCHDOG_USEC={watchdog_usec}");
        Launch::trunkline(2).prelude(&environment)
    }

    fn hear_by(&self, deadline: Instant) -> Option<String> {
        let mut bytes = [0; 4096];
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let left = Some(left.max(Duration::from_millis(1)));
            self.socket.set_read_timeout(left).expect("a time to wait");
            match self.socket.recv(&mut bytes) {
                Ok(length) => return Some(String::from_utf8_lossy(&bytes[..length]).into_owned()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
    }

    #[track_caller]
    fn hear(&self) -> String {
        let told = self.hear_by(Instant::now() + TEST_TIMEOUT);
        told.expect("a report")
    }

    fn hear_all_for(&self, time: Duration) -> Vec<String> {
        let deadline = Instant::now() + time;
        std::iter::from_fn(|| self.hear_by(deadline)).collect()
    }

    /// The next report that begins so.
    #[track_caller]
    fn wait_for(&self, beginning: &str) -> String {
        let deadline = Instant::now() + TEST_TIMEOUT;
        let mut reports = std::iter::from_fn(|| self.hear_by(deadline));
        let found = reports.find(|told| told.starts_with(beginning));
        found.expect(beginning)
    }
}

impl Drop for NotifySocket {
    fn drop(&mut self) {
        if !self.name.starts_with('@') {
            drop(fs::remove_file(&self.name));
        }
    }
}

/// Makes the streams, with one message each.
fn fill(store: &StoringServer) {
    let mut client = store.client();
    for stream in STREAMS {
        client.add_stream(stream, &format!(r#""subjects":["{stream}"]"#));
        client.store(stream, b"kept");
    }
}

/// In the order of their names.
fn stream_directories(store: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let listed = fs::read_dir(store.join("jetstream/$G/streams")).expect("streams");
    let paths = listed.map(|entry| entry.expect("a stream").path());
    paths.collect::<BTreeSet<_>>().into_iter()
}

fn make_pipe(path: &Path) {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).expect("a pipe");
}

/// Waits until the broker opens the pipe. Its read goes on until the result is dropped.
fn open_when_read(pipe: &Path) -> File {
    let mut options = OpenOptions::new();
    options.write(true).custom_flags(libc::O_NONBLOCK);
    let mut opened = None;
    wait_until(TEST_TIMEOUT, || {
        opened = options.open(pipe).ok();
        opened.is_some()
    });
    opened.expect("the broker opens the file")
}

/// How many threads of a process wait for the other end of a pipe that they open. One that waits
/// for the disk has another state.
fn waiting_opens(process: &Child) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", process.id())).expect("a process");
    let waits = |thread: &fs::DirEntry| {
        let read = |name| fs::read_to_string(thread.path().join(name)).unwrap_or_default();
        read("syscall").starts_with(&format!("{} ", libc::SYS_openat))
            && read("status").contains("State:\tS")
    };
    threads.flatten().filter(waits).count()
}

/// A broker whose start waits for the checkpoint of each stream.
struct SlowStart {
    child: Child,
    /// Other names of the pipes that the broker tries to open.
    pipes: Vec<PathBuf>,
    store: StoringServer,
    folder: Folder,
}

impl SlowStart {
    /// Returns when the broker waits for all streams. It has an HTTP monitor, unless `config` sets
    /// `https`.
    fn new(launch: Launch, config: &str) -> SlowStart {
        let mut store = StoringServer::start(Launch::trunkline(1));
        fill(&store);
        store.stop("INT");
        let checkpoints = stream_directories(store.store()).map(|stream| stream.join("checkpoint"));
        let checkpoints: Vec<PathBuf> = checkpoints.collect();
        let folder = Folder::create().expect("a folder");
        let pipes = STREAMS.map(|name| folder.path().join(name));
        for (checkpoint, pipe) in checkpoints.iter().zip(&pipes) {
            drop(fs::remove_file(checkpoint));
            make_pipe(pipe);
            fs::hard_link(pipe, checkpoint).expect("a link");
        }
        let [file, log, pid] = ["conf", "log", "pid"].map(|name| folder.path().join(name));
        let http = if config.contains("https:") {
            ""
        } else {
            "http: \"127.0.0.1:-1\""
        };
        let directory = store.store();
        let config = format!(
            "listen: \"127.0.0.1:-1\"\npid_file: {pid:?}\njetstream {{ store_dir: {directory:?} }}\n\
             {http}\n{config}\n"
        );
        fs::write(&file, config).expect("the file is written");
        let log = File::create(log).expect("a log");
        let child = launch.command().arg("-c").arg(file).stderr(log).spawn();
        let start = SlowStart {
            child: child.expect("the server starts"),
            pipes: pipes.into(),
            store,
            folder,
        };
        let is_held_up = || waiting_opens(&start.child) == STREAMS.len();
        assert!(wait_until(TEST_TIMEOUT, is_held_up));
        for checkpoint in &checkpoints {
            fs::remove_file(checkpoint).expect("a pipe");
        }
        start
    }

    /// Lets the broker go on with one stream.
    fn release_one(&mut self) {
        open_when_read(&self.pipes.pop().expect("a stream that waits"));
    }

    fn finish(&mut self) {
        while !self.pipes.is_empty() {
            self.release_one();
        }
        self.wait_for_log("Server is ready");
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the server runs");
    }

    /// Returns the rest of the line with this text.
    #[track_caller]
    fn wait_for_log(&self, text: &str) -> String {
        let log = || fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
        let rest = || Some(log().split_once(text)?.1.split_once('\n')?.0.to_owned());
        assert!(wait_until(TEST_TIMEOUT, || rest().is_some()), "{}", log());
        rest().unwrap_or_default()
    }

    fn monitor(&self) -> SocketAddr {
        let address = self.wait_for_log(" monitor on ");
        address.parse().expect("an address")
    }
}

impl Drop for SlowStart {
    fn drop(&mut self) {
        // Errors mean that the process has already ended.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
