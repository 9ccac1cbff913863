//! Runs the image without a container engine. Needs root.
//!
//! The files come from the Dockerfile's script, and user, `PATH` and commands from the Dockerfile.
//! A container has its own root, mounts and pids, Docker's seccomp profile, and 64 KiB of locked
//! memory. The containers of a test share a network of their own, so they can use fixed ports.

use crate::support::filter::{Filter, assert_root};
use crate::support::{Folder, RawClient, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Only a hanging server takes longer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// What the tools that make a container need beyond Docker's profile.
const CALLS_OF_THE_ENGINE: [i64; 11] = [
    libc::SYS_chroot,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_open_tree,
    libc::SYS_setns,
    libc::SYS_unshare,
];

/// Runs as pid 1 of a new container, and prints the pid that it has outside.
const PREPARE: &str = r#"
    read -r pid rest < /proc/self/stat; echo "$pid"
    ulimit -l 64
    mkdir -p "$ROOT/proc" "$ROOT/dev"
    touch "$ROOT/dev/null" "$ROOT/dev/urandom"
    mount --bind "$ROOT" "$ROOT"
    mount -t proc proc "$ROOT/proc"
    mount --bind /dev/null "$ROOT/dev/null"
    mount --bind /dev/urandom "$ROOT/dev/urandom"
    if [ "$READ_ONLY" = true ]; then
        mount --bind "$ROOT/data" "$ROOT/data"
        mount -o remount,bind,ro "$ROOT"
    fi
    if [ "$IN_POD" = true ]; then "$@"; exit; fi
    exec "$@""#;

pub(crate) fn packaged(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/packaging");
    folder.join(name)
}

/// The rest of the first line of a packaged file that begins with `start`, after its indentation.
pub(crate) fn packaged_line(file: &str, start: &str) -> String {
    let text = fs::read_to_string(packaged(file)).expect("a file");
    let mut lines = text.lines().map(str::trim_start);
    let found = lines.find_map(|line| line.strip_prefix(start));
    found.expect(start).to_owned()
}

/// The JSON list at the end of such a line.
pub(crate) fn packaged_words(file: &str, start: &str) -> Vec<String> {
    let line = packaged_line(file, start);
    serde_json::from_str(&line[line.find('[').expect("a list")..]).expect("a list of texts")
}

/// While it exists, the test's thread and its new processes have an empty network.
#[derive(Debug)]
pub(crate) struct Network {
    before: File,
}

impl Network {
    pub(crate) fn enter() -> Network {
        assert_root();
        let before = File::open("/proc/thread-self/ns/net").expect("a namespace");
        let mut maker = Command::new("unshare")
            .args(["--net", "sh", "-ec", "ip link set lo up; echo up; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare is installed");
        assert_eq!(first_line(&mut maker), "up");
        join(&File::open(format!("/proc/{}/ns/net", maker.id())).expect("a namespace"));
        // This closes its input.
        maker.wait().expect("it ends");
        Network { before }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        join(&self.before);
    }
}

fn join(network: &File) {
    let joined = move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network));
    joined.expect("root may change its network");
}

fn first_line(child: &mut Child) -> String {
    let mut line = String::new();
    let mut output = BufReader::new(child.stdout.as_mut().expect("a pipe"));
    output.read_line(&mut line).expect("a line");
    line.trim_end().to_owned()
}

/// The files of one container, which stay over its restarts, and how it is started.
#[derive(Debug)]
pub(crate) struct Image {
    folder: Folder,
    /// `USER:GROUP`.
    pub(crate) user: String,
    /// `NAME=VALUE`.
    pub(crate) variables: Vec<String>,
    /// Only `/data` is writable.
    pub(crate) is_read_only: bool,
    /// The server is not pid 1, as in a pod whose containers share their pids.
    pub(crate) is_in_pod: bool,
}

impl Image {
    pub(crate) fn build(_: &Network) -> Image {
        let image = Image {
            folder: Folder::create().expect("a folder"),
            user: packaged_line("Dockerfile", "USER "),
            variables: vec![packaged_line("Dockerfile", "ENV ")],
            is_read_only: false,
            is_in_pod: false,
        };
        let program = std::env::var_os("TRUNKLINE");
        let made = Command::new(packaged("image-tree"))
            .arg(program.unwrap_or_else(|| env!("CARGO_BIN_EXE_trunkline").into()))
            .arg(image.path("/"))
            .status();
        assert!(made.expect("the script runs").success());
        image
    }

    /// Where a path of the container is outside.
    pub(crate) fn path(&self, inside: &str) -> PathBuf {
        self.folder.path().join(format!("root{inside}"))
    }

    /// Puts an empty volume of root at `inside`.
    pub(crate) fn volume(&self, inside: &str, group: u32, mode: u32) {
        let path = self.path(inside);
        drop(fs::remove_dir_all(&path));
        fs::create_dir_all(&path).expect("a folder");
        chown(&path, Some(0), Some(group)).expect("an owner");
        fs::set_permissions(&path, Permissions::from_mode(mode)).expect("a mode");
    }

    /// `docker run IMAGE ARGUMENTS`.
    pub(crate) fn run(&self, arguments: &[&str]) -> Container<'_> {
        let mut command = Command::new("unshare");
        command
            .args(["--pid", "--mount", "--fork", "sh", "-ec", PREPARE, "sh"])
            .env("ROOT", self.path(""))
            .env("READ_ONLY", self.is_read_only.to_string())
            .env("IN_POD", self.is_in_pod.to_string());
        self.enter(&mut command);
        command.args(packaged_words("Dockerfile", "ENTRYPOINT "));
        match arguments {
            [] => command.args(packaged_words("Dockerfile", "CMD ")),
            _ => command.args(arguments),
        };
        let log = self.folder.path().join("log");
        command.stdout(Stdio::piped());
        command.stderr(File::create(&log).expect("a file"));
        let mut child = command.spawn().expect("unshare is installed");
        let pid = first_line(&mut child).parse().expect("a pid");
        Container {
            image: self,
            child,
            pid,
            log,
        }
    }

    /// Lets the next arguments of `command` run inside, as the image's user.
    fn enter(&self, command: &mut Command) {
        command.args(["env", "-i"]).args(&self.variables);
        command.args(["/usr/sbin/chroot", "--groups=", "--userspec", &self.user]);
        command.arg(self.path("")).stdin(Stdio::null());
        Filter::docker(&CALLS_OF_THE_ENGINE).apply(command);
    }
}

/// A running container. Dropping it kills its processes.
#[derive(Debug)]
pub(crate) struct Container<'a> {
    image: &'a Image,
    child: Child,
    /// Of its pid 1.
    pid: i32,
    log: PathBuf,
}

impl Container<'_> {
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    pub(crate) fn await_log(&mut self, text: &str) {
        wait_until(PATIENCE, || self.has_ended() || self.log().contains(text));
        assert!(self.log().contains(text), "no {text:?} in {}", self.log());
    }

    pub(crate) fn ready(mut self) -> Self {
        self.await_log("Server is ready");
        self
    }

    /// `docker exec`: the exit code and the output.
    pub(crate) fn exec<S: AsRef<str>>(&self, words: &[S]) -> (i32, String) {
        let mut command = self.beside();
        self.image.enter(&mut command);
        let output = command.args(words.iter().map(AsRef::as_ref)).output();
        let output = output.expect("nsenter is installed");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code().expect("an exit code"), text)
    }

    /// A command of root that sees the pids of the container.
    pub(crate) fn beside(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--pid", "--mount", "--target", &self.pid.to_string()]);
        command
    }

    /// Runs the `HEALTHCHECK` once.
    pub(crate) fn health(&self) -> (i32, String) {
        self.exec(&packaged_words("Dockerfile", "HEALTHCHECK "))
    }

    pub(crate) fn await_health(&self) {
        let is_healthy = wait_until(PATIENCE, || self.health().0 == 0);
        assert!(is_healthy, "{:?}\n{}", self.health(), self.log());
    }

    /// Sends a signal to pid 1.
    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid).expect("a pid");
        kill_process(pid, signal).expect("the container runs");
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        assert!(wait_until(PATIENCE, || self.has_ended()), "{}", self.log());
        self.child.wait().expect("it has ended").code()
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        if let (false, Some(pid)) = (self.has_ended(), Pid::from_raw(self.pid)) {
            // It may end by itself at this moment.
            let _ = kill_process(pid, Signal::KILL);
        }
        drop(self.child.wait());
    }
}

pub(crate) fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

pub(crate) fn client() -> RawClient {
    RawClient::join(local(4222), r#"{"verbose":false,"protocol":1}"#)
}

/// Stores a message in a stream, which it creates if needed. Returns the message's sequence.
pub(crate) fn store_message(storage: &str) -> u64 {
    let stream = format!(r#"{{"name":"S","subjects":["s"],"storage":"{storage}"}}"#);
    let created = client().ask("$JS.API.STREAM.CREATE.S", &stream);
    assert!(created["error"].is_null(), "{created}");
    let stored = client().ask("s", "message");
    stored["seq"].as_u64().expect("an acknowledgement")
}
