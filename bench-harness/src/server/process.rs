//! Starts a server on a free port of 127.0.0.1 or on a Unix socket, in an empty directory. Waits
//! until it accepts clients.
//!
//! - Dropping [`RunningServer`] ends the server and removes the directory.
//! - The server's output is kept in the directory. If the start fails, the error has its first and
//!   last lines.

use super::certificate;
use super::port::free_port;
use super::table::{Ready, Server};
use crate::cost::process_listening_at;
use crate::load::{Address, Credentials, LoadError, Protocol, Target, Tls};
use crate::scenario::file::FileError;
use crate::scenario::quantity::{Parsed, Seconds};
use crate::temporary::TemporaryDirectory;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Number of start attempts, since another program may take the free port before the server does.
const MAX_START_ATTEMPTS: u32 = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The names of the Unix socket and of the configuration file in the server's directory.
const SOCKET_FILE: &str = "socket";
const CONFIG_FILE: &str = "server.conf";
const FIRST_LINES: usize = 2;
const LAST_LINES: usize = 6;

/// A running server.
#[derive(Debug)]
pub struct RunningServer {
    /// The port allocated for the server. A server with a Unix socket does not listen on it.
    pub address: SocketAddr,
    /// The Unix socket that the server listens on instead.
    socket: Option<PathBuf>,
    /// The command, with the port.
    pub command: Vec<String>,
    /// The client's TLS settings, if the server uses TLS.
    pub tls: Option<Tls>,
    pub is_websocket: bool,
    protocol: Protocol,
    child: Child,
    /// The PID of the listening process. It differs from the child's if the command is a script.
    listener_pid: u32,
    directory: TemporaryDirectory,
}

impl RunningServer {
    /// Starts the server on these cores, or on any, and waits until it accepts clients.
    pub fn start(server: &Server, cores: &[usize]) -> Result<RunningServer, StartError> {
        let program = server.program().map_err(StartError::Program)?;
        let mut attempt = 1;
        loop {
            let exit = match try_start(server, &program, cores) {
                Err(StartError::Exited { status, log, name }) => (status, log, name),
                other => return other,
            };
            if attempt == MAX_START_ATTEMPTS {
                let (status, log, name) = exit;
                return Err(StartError::Exited { name, status, log });
            }
            attempt += 1;
        }
    }

    /// Where the server listens.
    pub fn listen_address(&self) -> Address {
        match &self.socket {
            Some(path) => Address::Unix(path.clone()),
            None => Address::Tcp(self.address),
        }
    }

    /// How clients reach the server.
    pub fn target(&self, credentials: &Credentials) -> Target {
        Target {
            credentials: credentials.clone(),
            tls: self.tls.clone(),
            is_websocket: self.is_websocket,
            ..Target::new(self.listen_address(), self.protocol)
        }
    }

    /// The process that listens.
    pub fn pid(&self) -> u32 {
        self.listener_pid
    }

    /// The directory with the server's files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The first and the last lines of the server's output.
    pub fn log(&self) -> String {
        excerpt(&log_path(self.directory.path()))
    }

    /// The exit status, if the server has ended.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Kills the server immediately, like a crash.
    pub fn kill(&mut self) {
        self.send_kill();
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.unregister_pids();
    }

    /// Sends SIGTERM, and kills the server if it does not exit in time.
    pub(crate) fn stop(&mut self) {
        self.terminate();
        self.unregister_pids();
    }

    /// Sends SIGKILL to the listening process without waiting for it to exit. [`kill`](Self::kill)
    /// also waits.
    pub(super) fn send_kill(&mut self) {
        // The PID of a process that has exited may have been reused.
        if self.exit_status().is_none() {
            signal(self.listener_pid, Signal::KILL);
        }
    }

    /// Stops the server with SIGSTOP: it is silent, but its connections stay open. Returns once it
    /// has stopped.
    pub(crate) fn pause(&self) -> io::Result<()> {
        signal(self.listener_pid, Signal::STOP);
        let start = Instant::now();
        let status_path = format!("/proc/{}/status", self.listener_pid);
        // The kernel reports a stopped process as state `T`.
        while !fs::read_to_string(&status_path)?.contains("State:\tT") {
            if start.elapsed() > STOP_TIMEOUT {
                return Err(io::Error::other("SIGSTOP does not stop the server"));
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    pub(crate) fn resume(&self) {
        signal(self.listener_pid, Signal::CONT);
    }

    /// Starts the server again after a [`kill`](Self::kill), with the same port and files. Does not
    /// wait until it is ready.
    pub fn respawn(&mut self, cores: &[usize]) -> Result<(), StartError> {
        let child = spawn(&self.command, self.directory.path(), cores);
        self.child = child.map_err(|error| StartError::Io {
            name: self.command[0].clone(),
            error,
        })?;
        self.listener_pid = self.child.id();
        lock_running_pids().push(self.listener_pid);
        Ok(())
    }

    pub fn wait_until_ready(&mut self, server: &Server) -> Result<(), StartError> {
        poll_until_ready(server, self)?;
        self.find_listener_pid();
        Ok(())
    }

    /// Keeps the server's directory after it stops, and returns the path.
    pub fn keep_files(&mut self) -> PathBuf {
        self.directory.keep();
        self.directory.path().to_owned()
    }

    fn find_listener_pid(&mut self) {
        let listening = process_listening_at(&self.listen_address());
        if let Some(pid) = listening.filter(|pid| *pid != self.listener_pid) {
            lock_running_pids().push(pid);
            self.listener_pid = pid;
        }
    }

    fn unregister_pids(&self) {
        lock_running_pids().retain(|pid| *pid != self.child.id() && *pid != self.listener_pid);
    }

    fn terminate(&mut self) {
        if self.exit_status().is_some() {
            return;
        }
        // The PID cannot have been reused, because this child has not been reaped yet.
        signal(self.listener_pid, Signal::TERM);
        signal(self.child.id(), Signal::TERM);
        self.resume();
        let start = Instant::now();
        while start.elapsed() < STOP_TIMEOUT {
            if self.exit_status().is_some() {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
        signal(self.listener_pid, Signal::KILL);
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for RunningServer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The PIDs of all running servers, which must be stopped even if the program exits without
/// dropping them.
static RUNNING_PIDS: Mutex<Vec<u32>> = Mutex::new(Vec::new());

fn lock_running_pids() -> MutexGuard<'static, Vec<u32>> {
    RUNNING_PIDS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends SIGTERM to all servers without waiting, before the program exits.
pub fn terminate_all_servers() {
    for pid in lock_running_pids().iter() {
        signal(*pid, Signal::TERM);
        // A server stopped by SIGSTOP handles the SIGTERM only after it is continued.
        signal(*pid, Signal::CONT);
    }
}

fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // The server may have ended already.
        let _ = kill_process(pid, signal);
    }
}

fn try_start(
    server: &Server,
    program: &Path,
    cores: &[usize],
) -> Result<RunningServer, StartError> {
    let io_error = |error| StartError::Io {
        name: server.name.clone(),
        error,
    };
    let directory = TemporaryDirectory::create().map_err(io_error)?;
    let port = free_port().map_err(io_error)?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let tls = server
        .tls
        .then(|| certificate::create(directory.path()))
        .transpose()
        .map_err(io_error)?;
    let arguments = arguments(server, port, directory.path());
    if !server.config.is_empty() {
        let config = expand_template(&server.config, port, directory.path());
        fs::write(directory.path().join(CONFIG_FILE), config).map_err(io_error)?;
    }
    let command: Vec<String> = std::iter::once(program.display().to_string())
        .chain(arguments)
        .collect();
    let child = spawn(&command, directory.path(), cores).map_err(io_error)?;
    lock_running_pids().push(child.id());
    let mut running = RunningServer {
        listener_pid: child.id(),
        address,
        is_websocket: server.websocket,
        protocol: server.wire_protocol(),
        socket: server.unix.then(|| directory.path().join(SOCKET_FILE)),
        tls,
        command,
        child,
        directory,
    };
    running.wait_until_ready(server)?;
    Ok(running)
}

/// Starts the program, appending its output to the log.
fn spawn(command: &[String], directory: &Path, cores: &[usize]) -> io::Result<Child> {
    let log = log_path(directory);
    let log = File::options().create(true).append(true).open(log)?;
    let mut process = Command::new(&command[0]);
    process
        .args(&command[1..])
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // A Ctrl-C in the terminal must not reach the server: it has to run until the result is
        // printed.
        .process_group(0);
    spawn_on_cores(cores, || process.spawn())
}

fn arguments(server: &Server, port: u16, directory: &Path) -> Vec<String> {
    let arguments = server.command[1..].iter();
    let expanded = arguments.map(|argument| expand_template(argument, port, directory));
    expanded.chain(server.flags.iter().cloned()).collect()
}

/// Substitutes this run's port and paths into a template from the server table.
fn expand_template(text: &str, port: u16, directory: &Path) -> String {
    let in_directory = |file: &str| directory.join(file).display().to_string();
    text.replace("{port}", &port.to_string())
        .replace(
            "{certificate}",
            &in_directory(certificate::CERTIFICATE_FILE),
        )
        .replace("{socket}", &in_directory(SOCKET_FILE))
        .replace("{config}", &in_directory(CONFIG_FILE))
        .replace("{key}", &in_directory(certificate::KEY_FILE))
        .replace("{directory}", &directory.display().to_string())
}

/// Runs `spawn` with this thread pinned to `cores`. The child inherits the affinity, so the server
/// detects the right number of cores at startup.
fn spawn_on_cores(cores: &[usize], spawn: impl FnOnce() -> io::Result<Child>) -> io::Result<Child> {
    if cores.is_empty() {
        return spawn();
    }
    let old_affinity = sched_getaffinity(None)?;
    let mut cpu_set = CpuSet::new();
    for core in cores {
        cpu_set.set(*core);
    }
    sched_setaffinity(None, &cpu_set)
        .map_err(|error| io::Error::other(format!("cannot pin it to cores {cores:?}: {error}")))?;
    let child = spawn();
    sched_setaffinity(None, &old_affinity)?;
    child
}

fn poll_until_ready(server: &Server, running: &mut RunningServer) -> Result<(), StartError> {
    let Parsed(Seconds(timeout_s)) = server.ready.within;
    let start = Instant::now();
    loop {
        if let Some(status) = running.exit_status() {
            return Err(StartError::Exited {
                name: server.name.clone(),
                status,
                log: running.log(),
            });
        }
        if is_ready(&server.ready, &running.listen_address()).unwrap_or(false) {
            return Ok(());
        }
        if start.elapsed().as_secs_f64() > timeout_s {
            return Err(StartError::Timeout {
                name: server.name.clone(),
                timeout_s,
                log: running.log(),
            });
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn is_ready(ready: &Ready, address: &Address) -> io::Result<bool> {
    match address {
        Address::Tcp(address) => {
            let stream = TcpStream::connect_timeout(address, RESPONSE_TIMEOUT)?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            probe_greeting(ready, stream)
        }
        Address::Unix(path) => {
            let stream = UnixStream::connect(path)?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            probe_greeting(ready, stream)
        }
    }
}

fn probe_greeting(ready: &Ready, mut stream: impl Read + Write) -> io::Result<bool> {
    stream.write_all(ready.send.as_bytes())?;
    if ready.expect.is_empty() {
        return Ok(true);
    }
    let mut response = vec![0; ready.expect.len()];
    stream.read_exact(&mut response)?;
    Ok(response == ready.expect.as_bytes())
}

fn log_path(directory: &Path) -> PathBuf {
    directory.join("server.log")
}

/// Returns the first and last lines of the log. The first lines matter because some servers report
/// the error first, and then print all their options.
fn excerpt(path: &Path) -> String {
    let text = fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    if lines.len() <= FIRST_LINES + LAST_LINES {
        return lines.join("\n");
    }
    let last = &lines[lines.len() - LAST_LINES..];
    [&lines[..FIRST_LINES], &["…"], last].concat().join("\n")
}

/// Why a server did not start.
#[derive(Debug)]
pub enum StartError {
    Program(FileError),
    Io {
        name: String,
        error: io::Error,
    },
    Exited {
        name: String,
        status: ExitStatus,
        log: String,
    },
    Timeout {
        name: String,
        timeout_s: f64,
        log: String,
    },
    /// The servers are running, but did not form a cluster.
    NoCluster {
        name: String,
        error: Box<LoadError>,
        log: String,
    },
}

impl fmt::Display for StartError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Program(error) => error.fmt(formatter),
            StartError::Io { name, error } => {
                write!(formatter, "cannot start {name}: {error}")
            }
            StartError::Exited { name, status, log } => write!(
                formatter,
                "{name} exited immediately ({status}). Its output:\n{}",
                indent_log(log)
            ),
            StartError::Timeout {
                name,
                timeout_s,
                log,
            } => write!(
                formatter,
                "{name} was started, but did not accept clients within {timeout_s} s. Its output:\n{}",
                indent_log(log)
            ),
            StartError::NoCluster { name, error, log } => write!(
                formatter,
                "the cluster of {name} did not start: {error}\nThe output of its servers:\n{}",
                indent_log(log)
            ),
        }
    }
}

fn indent_log(log: &str) -> String {
    if log.trim().is_empty() {
        return "  (nothing)".to_owned();
    }
    let lines: Vec<String> = log.lines().map(|line| format!("  {line}")).collect();
    lines.join("\n")
}

impl std::error::Error for StartError {}
