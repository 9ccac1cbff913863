//! The broker needs no privileges: it runs as an ordinary user who may lock 8 MiB of memory. With
//! too little for `io: io_uring`, it reports that. `trunkline doctor` reports the same in advance.

use crate::support::Launch;
use crate::support::actors::join;
use crate::support::filter::assert_root;
use std::fs;
use std::io::{BufRead, BufReader, Lines};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, ExitStatus, Output, Stdio};
use std::{env, process};

#[test]
#[ignore = "needs root"]
fn with_8_mib_of_locked_memory() {
    let program = Program::for_ordinary_user();
    let doctor = output(program.command(8192).arg("doctor"));
    let text = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert_eq!(doctor.status.code(), Some(0), "{text}");
    assert!(
        text.lines().filter(|line| line.starts_with("ok ")).count() >= 4,
        "{text}"
    );
    assert!(!text.contains("FAIL"), "{text}");
    for shards in ["1", "2", "4"] {
        serve(
            program
                .command(8192)
                .args(["-a", "127.0.0.1", "-p", "-1", "--shards", shards]),
        );
    }
}

#[test]
#[ignore = "needs root"]
fn with_too_little_locked_memory() {
    let program = Program::for_ordinary_user();
    let doctor = output(program.command(64).arg("doctor"));
    let text = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert_eq!(doctor.status.code(), Some(1), "{text}");
    assert!(
        text.contains("FAIL  memlock") && text.contains("ulimit -l"),
        "{text}"
    );
    let broker = output(program.command(64).args(["-a", "127.0.0.1", "-p", "-1"]));
    let text = String::from_utf8_lossy(&broker.stderr).into_owned();
    assert_eq!(broker.status.code(), Some(1), "{text}");
    assert!(text.contains("[FTL]") && text.contains("memlock"), "{text}");
}

#[test]
#[ignore = "needs root"]
fn a_log_file_that_cannot_be_written_names_the_user() {
    let program = Program::for_ordinary_user();
    let broker = output(program.command(8192).args([
        "--log",
        "/trunkline.log",
        "-a",
        "127.0.0.1",
        "-p",
        "-1",
    ]));
    let text = String::from_utf8_lossy(&broker.stderr).into_owned();
    assert!(
        text.contains(&format!("runs as user {}", program.user)),
        "{text}"
    );
}

/// For any limit, the doctor predicts the result of a start. If a start just fits, the next one
/// does too, although the kernel frees locked memory only a while after the end of a process.
#[test]
#[ignore = "needs root"]
fn the_doctor_is_right_near_the_limit() {
    let program = Program::for_ordinary_user();
    // The kernel counts locked memory by user, and no other process runs as this one.
    let program = Program {
        user: 60_000 + process::id() % 5_000,
        ..program
    };
    for shards in ["1", "2"] {
        let mut limits = (600..6000).step_by(400);
        let enough = limits.find(|limit| {
            let doctor = output(program.command(*limit).args(["--shards", shards, "doctor"]));
            let said = String::from_utf8_lossy(&doctor.stdout).into_owned();
            let is_enough = doctor.status.success();
            if !is_enough {
                assert!(
                    said.contains("FAIL  shards") && said.contains("ulimit -l"),
                    "{said}"
                );
                let told = rejection(program.command(*limit).args(on_any_port(shards)));
                let told = told.unwrap_or_else(|| panic!("{limit} KiB suffice, not for: {said}"));
                assert!(
                    told.contains("[FTL]") && told.contains("ulimit -l"),
                    "{told}"
                );
            }
            is_enough
        });
        let enough = enough.expect("at most 768 KiB per shard and 512 KiB more are needed");
        for _ in 0..5 {
            serve_until(program.command(enough).args(on_any_port(shards)), "KILL");
        }
    }
}

/// Root may raise its limit, unless a container forbids it. Then the start reports the same as the
/// doctor.
#[test]
#[ignore = "needs root"]
fn root_with_little_locked_memory() {
    assert_root();
    let limited = |arguments: &[&str]| {
        let mut command = Command::new("bash");
        command
            .args(["-c", "ulimit -l 64 && exec \"$0\" \"$@\""])
            .arg(env!("CARGO_BIN_EXE_trunkline"))
            .args(["--io", "io_uring"])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        command
    };
    let doctor = output(&mut limited(&["doctor"]));
    let said = String::from_utf8_lossy(&doctor.stdout).into_owned();
    if doctor.status.success() {
        serve(&mut limited(&on_any_port("2")));
        return;
    }
    assert!(said.contains("FAIL  memlock"), "{said}");
    let broker = output(&mut limited(&on_any_port("2")));
    let told = String::from_utf8_lossy(&broker.stderr).into_owned();
    assert_eq!(broker.status.code(), Some(1), "{told}");
    assert!(told.contains("[FTL] memlock cannot be used"), "{told}");
}

fn on_any_port(shards: &str) -> [&str; 6] {
    ["-a", "127.0.0.1", "-p", "-1", "--shards", shards]
}

/// Starts the broker, exchanges a message, ends it with a signal.
fn serve(command: &mut Command) {
    let status = serve_until(command, "TERM");
    assert_eq!(status.code(), Some(0));
}

/// The same with any signal.
fn serve_until(command: &mut Command, signal: &str) -> ExitStatus {
    let (broker, address) =
        started(command).unwrap_or_else(|(log, _)| panic!("it ended with {log:?}"));
    let mut client = join(address);
    client
        .send(b"SUB a 1\r\nPUB a 2\r\nhi\r\n")
        .expect("the server reads");
    assert_eq!(client.message().expect("served").body, b"hi");
    broker.end(signal)
}

/// The error of a broker that does not start. `None` if it starts; then this ends it.
fn rejection(command: &mut Command) -> Option<String> {
    match started(command) {
        Ok((broker, _)) => {
            broker.end("KILL");
            None
        }
        Err((told, status)) => {
            assert_eq!(status.code(), Some(1), "{told:?}");
            Some(told)
        }
    }
}

/// A broker and its address, or what it said before it ended.
fn started(command: &mut Command) -> Result<(Starting, SocketAddr), (String, ExitStatus)> {
    let mut broker = Starting::spawn(command);
    match broker.address() {
        Ok(address) => Ok((broker, address)),
        Err(log) => Err((log, broker.end("KILL"))),
    }
}

/// A broker that is starting. Its log is read up to the line with its address.
struct Starting {
    child: Child,
    log: Lines<BufReader<ChildStderr>>,
}

impl Starting {
    fn spawn(command: &mut Command) -> Self {
        let mut child = command
            .stderr(Stdio::piped())
            .spawn()
            .expect("the server starts");
        let stderr = child.stderr.take().expect("piped");
        let log = BufReader::new(stderr).lines();
        Self { child, log }
    }

    /// Its address, or the whole log if it has ended before.
    fn address(&mut self) -> Result<SocketAddr, String> {
        let mut seen = String::new();
        for line in self.log.by_ref().map_while(Result::ok) {
            if let Some((_, address)) = line.split_once("Listening for client connections on ") {
                return Ok(address.parse().expect("an address"));
            }
            seen.push_str(&line);
            seen.push('\n');
        }
        Err(seen)
    }

    fn end(mut self, signal: &str) -> ExitStatus {
        // The process may have ended already.
        let _sent = Command::new("sh")
            .args(["-c", &format!("kill -s {signal} {}", self.child.id())])
            .stderr(Stdio::null())
            .status()
            .expect("a shell");
        let _rest_of_the_log = self.log.by_ref().count();
        self.child.wait().expect("the server ends in time")
    }
}

fn output(command: &mut Command) -> Output {
    command
        .stdin(Stdio::null())
        .output()
        .expect("the program runs")
}

/// A copy of the broker that every user can execute.
pub(crate) struct Program {
    folder: Folder,
    user: u32,
}

impl Program {
    pub(crate) fn for_ordinary_user() -> Self {
        assert_root();
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default().replace("::", "-");
        let path = env::temp_dir().join(format!("trunkline-{}-{name}", process::id()));
        fs::create_dir_all(&path).expect("the folder is created");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("for everybody");
        let program = Self {
            folder: Folder(path),
            user: NOBODY,
        };
        // If this process wrote the copy, a child of another test could hold it open for writing.
        // The kernel does not execute such a file.
        let copied = Command::new("cp")
            .arg(env!("CARGO_BIN_EXE_trunkline"))
            .arg(program.file())
            .status();
        assert!(copied.is_ok_and(|status| status.success()), "a copy");
        program
    }

    /// A server of this user, who may lock that much memory, and gets these folders.
    pub(crate) fn launch(&self, shards: u32, locked_kib: u32, folders: &[&Path]) -> Launch {
        let user = self.user;
        let switch = become_user(self.user).join(" ");
        let folders: String = folders.iter().map(|one| format!(" {one:?}")).collect();
        // The second argument is the server's own folder.
        Launch::trunkline(shards)
            .program(self.file())
            .prelude(&format!(
                "ulimit -l {locked_kib} && chown -R {user} \"$2\"{folders} && \
             exec setpriv {switch} \"$0\" \"$@\""
            ))
    }

    fn file(&self) -> PathBuf {
        self.folder.0.join("trunkline")
    }

    /// The broker on io_uring, as an ordinary user who may lock that much memory.
    fn command(&self, locked_kib: u32) -> Command {
        let mut command = Command::new("setpriv");
        command
            .args(become_user(self.user))
            .args([
                "bash",
                "-c",
                &format!("ulimit -l {locked_kib} && exec \"$0\" \"$@\""),
            ])
            .arg(self.file())
            .args(["--io", "io_uring"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        command
    }
}

/// A folder that is removed when this is dropped.
struct Folder(PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

const NOBODY: u32 = 65534;

fn become_user(user: u32) -> [String; 3] {
    [
        format!("--reuid={user}"),
        format!("--regid={user}"),
        "--clear-groups".to_owned(),
    ]
}
