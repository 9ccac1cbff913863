//! Servers with JetStream in one cluster. Each keeps its store and its ports over restarts.

use super::{ClosedPort, Folder, Launch, Server, http};
use serde_json::Value;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

/// Only a cluster that hangs takes so long. nats-server needs 20 s to notice a lost majority.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// Clients without credentials are in the global account.
const SYSTEM_USER: &str = r#"accounts { "$SYS" { users: [ { user: sys, password: p } ] } }"#;
const LOG_LINES_SHOWN: usize = 60;

/// The cluster `C` of the servers `s0`, `s1` and so on. A test that fails prints their logs.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) members: Vec<Member>,
}

/// A server that may run or not. Changes of the public fields count from its next start.
#[derive(Debug)]
pub(crate) struct Member {
    // The server ends before its store is removed.
    server: Option<Server>,
    pub(crate) launch: Launch,
    pub(crate) name: String,
    /// The configuration of accounts and logins.
    pub(crate) accounts: String,
    /// Other lines of the configuration.
    pub(crate) lines: String,
    /// Lines in the block `jetstream`. `None` turns JetStream off.
    pub(crate) jetstream: Option<String>,
    /// Without routes it is a single server.
    pub(crate) routes: Vec<SocketAddr>,
    client_port: ClosedPort,
    route_port: ClosedPort,
    store: Folder,
    earlier_logs: String,
    is_paused: bool,
}

impl Cluster {
    /// Starts so many servers, and waits until they are ready.
    pub(crate) fn start(launch: Launch, size: usize) -> Self {
        Self::start_with(launch, size, |_, _| {})
    }

    /// [`Self::start`], after `adjust` has seen each server with its index.
    pub(crate) fn start_with(
        launch: Launch,
        size: usize,
        adjust: impl Fn(usize, &mut Member),
    ) -> Self {
        let mut cluster = Self::plan(launch, size);
        for (index, member) in cluster.members.iter_mut().enumerate() {
            adjust(index, member);
        }
        cluster.start_all();
        cluster
    }

    /// Servers that have routes to all, and do not run yet.
    pub(crate) fn plan(launch: Launch, size: usize) -> Self {
        let member = |index| Member::new(launch.clone(), format!("s{index}"));
        let mut members: Vec<Member> = (0..size).map(member).collect();
        let routes: Vec<SocketAddr> = members.iter().map(Member::route_address).collect();
        for member in &mut members {
            member.routes.clone_from(&routes);
        }
        Self { members }
    }

    /// Adds a server with routes to the first ones. It does not run yet.
    pub(crate) fn add(&mut self, launch: Launch) -> &mut Member {
        let index = self.members.len();
        let mut member = Member::new(launch, format!("s{index}"));
        member.routes.clone_from(&self[0].routes);
        self.members.push(member);
        &mut self[index]
    }

    /// Starts the servers that do not run, and waits until all are ready.
    pub(crate) fn start_all(&mut self) {
        let stopped = self.members.iter_mut().filter(|one| one.server.is_none());
        stopped.for_each(Member::start);
        self.await_health();
    }

    /// Sends a signal to all servers that run, and then waits for their ends.
    pub(crate) fn stop_all(&mut self, signal: &str) {
        let running = self.running();
        running.iter().for_each(|index| self[*index].signal(signal));
        running.iter().for_each(|index| self[*index].await_end());
    }

    /// The indexes of the servers that run and are not paused.
    pub(crate) fn running(&self) -> Vec<usize> {
        let answers = |index: &usize| self[*index].server.is_some() && !self[*index].is_paused;
        (0..self.members.len()).filter(answers).collect()
    }

    /// The index of the running server with this name.
    pub(crate) fn named(&self, name: &Value) -> Option<usize> {
        let mut running = self.running().into_iter();
        running.find(|index| *name == self[*index].name)
    }

    /// Waits until the running servers agree on a leader of the catalog that finds them current.
    /// Returns its index.
    pub(crate) fn catalog_leader(&self) -> usize {
        let mut voters = self.running();
        voters.retain(|index| self[*index].jetstream.is_some());
        eventually("the catalog has a leader", || {
            let view = |index: &usize| self[*index].page("/jsz")["meta_cluster"].take();
            let views: Vec<Value> = voters.iter().map(view).collect();
            let leader = self.named(&views[0]["leader"]).filter(|leader| {
                let view = view(leader);
                let is_current = |index: &usize| {
                    let mut replicas = view["replicas"].as_array().into_iter().flatten();
                    replicas.any(|one| one["name"] == self[*index].name && one["current"] == true)
                };
                voters.iter().all(|one| one == leader || is_current(one))
            });
            let agree = views.iter().all(|one| one["leader"] == views[0]["leader"]);
            let leader = leader.filter(|_| agree);
            leader.ok_or_else(|| Value::from(views).to_string())
        })
    }

    /// Waits for a leader of the catalog, and until `/healthz` of each running server is good.
    pub(crate) fn await_health(&self) {
        self.catalog_leader();
        for index in self.running() {
            self[index].await_health();
        }
    }
}

impl Index<usize> for Cluster {
    type Output = Member;

    fn index(&self, index: usize) -> &Member {
        &self.members[index]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, index: usize) -> &mut Member {
        &mut self.members[index]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in self.members.iter().filter(|_| thread::panicking()) {
            let log = member.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            eprintln!("==== {}\n{}", member.name, last.join("\n"));
        }
    }
}

impl Member {
    fn new(launch: Launch, name: String) -> Self {
        Self {
            server: None,
            launch,
            name,
            accounts: SYSTEM_USER.to_owned(),
            lines: String::new(),
            jetstream: Some(String::new()),
            routes: Vec::new(),
            client_port: ClosedPort::reserve(),
            route_port: ClosedPort::reserve(),
            store: Folder::create().expect("a folder"),
            earlier_logs: String::new(),
            is_paused: false,
        }
    }

    /// Starts the server on its store as it is. It may not be ready yet.
    pub(crate) fn start(&mut self) {
        self.try_start().unwrap_or_else(|error| panic!("{error}"));
    }

    /// [`Self::start`] of a server that may refuse. The error contains its log.
    pub(crate) fn try_start(&mut self) -> Result<(), String> {
        assert!(self.server.is_none(), "{} runs already", self.name);
        let mut launch = (self.launch.clone().flags(["-m", "-1"]))
            .listen(&format!("listen: \"{}\"", self.address()))
            .config_line(&format!("server_name: {}", self.name))
            .config_line(&self.accounts)
            .config_line(&self.lines);
        if let Some(lines) = &self.jetstream {
            let block = format!("jetstream {{\nstore_dir: {:?}\n{lines}\n}}", self.store());
            launch = launch.config_line(&block);
        }
        if !self.routes.is_empty() {
            let url = |route: &SocketAddr| format!("nats://{route}");
            let urls: Vec<String> = self.routes.iter().map(url).collect();
            launch = launch.config_line(&format!(
                "cluster {{\nname: C\nlisten: \"{}\"\nroutes: {urls:?}\n}}",
                self.route_address()
            ));
        }
        self.server = Some(launch.start()?);
        Ok(())
    }

    /// Ends the server with a signal: `INT` for a clean stop, `USR2` for lame duck mode, or `KILL`.
    pub(crate) fn stop(&mut self, signal: &str) {
        self.signal(signal);
        self.await_end();
    }

    /// Sends a signal. The server counts as paused between `STOP` and `CONT`.
    pub(crate) fn signal(&mut self, signal: &str) {
        self.server().signal(signal).expect("the server runs");
        self.is_paused = signal == "STOP";
        if self.is_paused {
            // On a busy machine, a shard may still take a request after the signal was sent.
            eventually("all threads have stopped", || self.stopped_threads());
        }
    }

    /// Fails with the status of a thread that has not stopped.
    fn stopped_threads(&self) -> Result<(), String> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.server().pid()));
        let threads = threads.expect("the server runs").flatten();
        let mut states = threads.filter_map(|one| fs::read_to_string(one.path().join("stat")).ok());
        let running = states.find(|stat| !stat.contains(") T "));
        running.map_or(Ok(()), Err)
    }

    fn await_end(&mut self) {
        let server = self.server.as_mut().expect("the server runs");
        server.exit_status(PATIENCE).expect("the server ends");
        self.earlier_logs = self.log();
        self.server = None;
    }

    /// The running server.
    pub(crate) fn server(&self) -> &Server {
        self.server.as_ref().expect("the server runs")
    }

    /// The address for clients.
    pub(crate) fn address(&self) -> SocketAddr {
        self.client_port.address()
    }

    pub(crate) fn route_address(&self) -> SocketAddr {
        self.route_port.address()
    }

    /// The `store_dir`.
    pub(crate) fn store(&self) -> &Path {
        self.store.path()
    }

    /// The log of all its starts.
    pub(crate) fn log(&self) -> String {
        let current = self.server.as_ref().map(Server::log).unwrap_or_default();
        format!("{}{current}", self.earlier_logs)
    }

    /// A monitoring page, such as `/jsz`.
    pub(crate) fn page(&self, path: &str) -> Value {
        let reply = http::get(self.server().monitor(), path);
        reply.expect("the monitor answers").json()
    }

    pub(crate) fn await_health(&self) {
        eventually(&format!("{} is healthy", self.name), || {
            let health = self.page("/healthz");
            require(health["status"] == "ok", health)
        });
    }
}

/// Repeats `look` until it succeeds. After [`PATIENCE`], it panics with the last error.
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(seen) => assert!(began.elapsed() < PATIENCE, "never true: {what}: {seen}"),
        }
        let pause = began.elapsed() / 10;
        thread::sleep(pause.clamp(Duration::from_millis(10), Duration::from_millis(200)));
    }
}

/// A result for [`eventually`]: what was `seen`, as the value or as the error.
pub(crate) fn require<T: ToString>(holds: bool, seen: T) -> Result<T, String> {
    if holds {
        Ok(seen)
    } else {
        Err(seen.to_string())
    }
}
