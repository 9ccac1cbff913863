//! Repeatedly kills a server while clients publish to a stream, and verifies that no acknowledged
//! message is lost.
//!
//! | module | contents |
//! |---|---|
//! | `ledger` | the acknowledged messages, and their comparison with the stream |
//! | `publisher` | a client that resends unacknowledged messages |
//!
//! - After each restart, the stream must have no gap, and must contain the last acknowledged
//!   message.
//! - Periodically and at the end, the whole stream is read and compared. It is then purged, so a
//!   long run needs little memory and disk.
//! - In a cluster, the kills cycle through the leader, a follower and all servers. The next kill
//!   does not wait for a server to catch up. At each comparison, all servers must have the same
//!   number of messages.

pub(crate) mod ledger;
mod publisher;

use crate::load::jetstream::{self, Api, replicas};
use crate::load::{Credentials, LoadError};
use crate::record::Verdict;
use crate::rng::Rng;
use crate::scenario::quantity::{Parsed, Seconds};
use crate::server::{Cluster, Server, StartError};
use crate::stamp::Stamp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ledger::{Comparison, Ledger};
use publisher::Shared;
use serde_json::{Value, json};
use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The settings of a run.
#[derive(Debug)]
pub struct Plan {
    /// The server, including its JetStream arguments.
    pub server: Server,
    /// The cores to pin the server to. Empty means all.
    pub cores: Vec<usize>,
    /// The stream's replica count, and the number of servers started.
    pub replicas: u16,
    pub kills: u32,
    pub publishers: u16,
    /// Maximum number of unacknowledged messages per publisher.
    pub window: u32,
    pub payload_bytes: usize,
    /// Determines when the server is killed.
    pub seed: u64,
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    pub kills: u32,
    /// Kills of a server that was still starting.
    pub early_kills: u32,
    /// The other kills: of the leader, of a follower, and of all servers.
    pub victims: [u32; 3],
    /// Number of acknowledged messages.
    pub acknowledged: u64,
    /// Comparisons of the whole stream.
    pub comparisons: u32,
    /// How long the stream took to be usable after each restart.
    pub ready_ns: Vec<u64>,
    pub verdict: Verdict,
    /// Descriptions of the errors found.
    pub errors: Vec<String>,
    /// Each server's directory, kept if errors were found.
    pub kept_dirs: Vec<PathBuf>,
}

/// The servers that a kill hits, in the order of [`Report::victims`].
#[derive(Debug, Clone, Copy)]
enum Victim {
    Leader,
    Follower,
    All,
}

impl Victim {
    const ROTATION: [Victim; 3] = [Victim::Leader, Victim::Follower, Victim::All];
}

/// The reason that a run could not start.
#[derive(Debug)]
pub enum CrashError {
    Start(StartError),
    Load(LoadError),
}

impl fmt::Display for CrashError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CrashError::Start(error) => error.fmt(formatter),
            CrashError::Load(error) => error.fmt(formatter),
        }
    }
}

impl Error for CrashError {}

impl From<StartError> for CrashError {
    fn from(error: StartError) -> CrashError {
        CrashError::Start(error)
    }
}

impl From<LoadError> for CrashError {
    fn from(error: LoadError) -> CrashError {
        CrashError::Load(error)
    }
}

/// Kills the server `plan.kills` times, calling `on_progress` after each kill. Ends early on the
/// first error found, or if `stop` is set.
pub fn run(
    plan: &Plan,
    on_progress: &mut dyn FnMut(&Report),
    stop: &AtomicBool,
) -> Result<Report, CrashError> {
    let credentials = Credentials::default();
    let cluster = Cluster::start(&plan.server, plan.replicas, &plan.cores, &credentials, stop)?;
    let mut slow_start_server = plan.server.clone();
    slow_start_server.ready.within = Parsed(Seconds(RESPONSE_TIMEOUT.as_secs_f64()));
    let target = cluster.target.clone();
    let mut api = Api::open(&target)?;
    api.request(&format!("STREAM.CREATE.{STREAM}"), &config(plan.replicas))?;
    let ledgers = (0..plan.publishers).map(|_| Mutex::default());
    let shared = Shared {
        target,
        subject: format!("{STREAM}.new"),
        window: u64::from(plan.window),
        payload_bytes: plan.payload_bytes.max(crate::stamp::LENGTH),
        ledgers: ledgers.collect(),
        is_paused: AtomicBool::new(false),
        is_stopped: AtomicBool::new(false),
        errors: Mutex::default(),
    };
    thread::scope(|scope| {
        for publisher in 0..usize::from(plan.publishers) {
            let shared = &shared;
            scope.spawn(move || shared.publish(publisher));
        }
        let _end = StopOnDrop(&shared.is_stopped);
        let mut killer = Killer {
            plan,
            server: slow_start_server,
            shared: &shared,
            cluster,
            rng: Rng::new(plan.seed),
            compared: 0,
            report: Report::default(),
        };
        killer.run(on_progress, stop);
        Ok(killer.report)
    })
}

/// Stops the publishers on drop, so that they also end after an error.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

struct Killer<'a> {
    plan: &'a Plan,
    /// The plan's server, with a longer startup timeout.
    server: Server,
    shared: &'a Shared,
    cluster: Cluster,
    rng: Rng,
    /// Total number of messages compared so far.
    compared: u64,
    report: Report,
}

impl Killer<'_> {
    fn run(&mut self, on_progress: &mut dyn FnMut(&Report), stop: &AtomicBool) {
        while self.report.kills < self.plan.kills
            && self.report.errors.is_empty()
            && !stop.load(Relaxed)
        {
            self.run_load();
            self.check_alive();
            if !self.report.errors.is_empty() {
                break;
            }
            match self.kill_and_restart() {
                Ok(()) => self.check_stream_state(),
                Err(error) => {
                    let kills = self.report.kills;
                    self.record_failure(format!("no restart after kill {kills}: {error}"));
                }
            }
            if self.acknowledged() - self.compared > COMPARE_THRESHOLD {
                self.compare();
            }
            on_progress(&self.report);
        }
        if self.report.errors.is_empty() {
            self.compare();
        }
        if !self.report.errors.is_empty() {
            let servers = self.cluster.servers.iter_mut();
            self.report.kept_dirs = servers.map(|server| server.keep_files()).collect();
        }
    }

    /// Waits until acks resume, and then for a random time.
    fn run_load(&mut self) {
        let before = self.acknowledged();
        let start = Instant::now();
        while self.acknowledged() == before {
            if start.elapsed() > RESPONSE_TIMEOUT {
                let kills = self.report.kills;
                return self.record_failure(format!(
                    "after kill {kills}, the server acknowledged nothing for {} s",
                    RESPONSE_TIMEOUT.as_secs()
                ));
            }
            thread::sleep(POLL_INTERVAL);
        }
        thread::sleep(Duration::from_micros(u64::from(
            self.rng.below(LOAD_US_MAX),
        )));
    }

    /// Kills and restarts the next victim. Sometimes it is killed again during startup.
    fn kill_and_restart(&mut self) -> Result<(), Box<dyn Error>> {
        let victim = self.next_victim();
        let positions = self.victim_positions(victim)?;
        self.cluster.kill(&positions);
        self.report.kills += 1;
        self.report.victims[victim as usize] += 1;
        let majority_survives = 2 * positions.len() < usize::from(self.plan.replicas);
        // Half of the time, wait for acks to resume before the restart. Otherwise the killed server
        // comes back during the election.
        if majority_survives && self.rng.below(2) == 0 {
            self.run_load();
        }
        while self.report.kills < self.plan.kills && self.rng.below(8) == 0 {
            self.respawn(&positions)?;
            thread::sleep(Duration::from_micros(u64::from(
                self.rng.below(START_US_MAX),
            )));
            self.cluster.kill(&positions);
            self.report.kills += 1;
            self.report.early_kills += 1;
        }
        self.respawn(&positions)?;
        for position in positions {
            self.cluster.servers[position].wait_until_ready(&self.server)?;
        }
        Ok(())
    }

    fn next_victim(&self) -> Victim {
        let index = (self.report.kills - self.report.early_kills) as usize;
        match self.plan.replicas {
            1 => Victim::All,
            _ => Victim::ROTATION[index % Victim::ROTATION.len()],
        }
    }

    /// Returns the indexes in `cluster.servers` of the servers to kill.
    fn victim_positions(&mut self, victim: Victim) -> Result<Vec<usize>, Box<dyn Error>> {
        let count = usize::from(self.plan.replicas);
        let offset_from_leader = match victim {
            Victim::All => return Ok((0..count).collect()),
            Victim::Leader => 0,
            Victim::Follower => 1 + self.rng.below(u32::from(self.plan.replicas) - 1) as usize,
        };
        let leader = replicas::wait_for_leader(&self.shared.target, STREAM, &NEVER_STOP)?;
        let leader = self.cluster.position_of(&leader)?;
        Ok(vec![(leader + offset_from_leader) % count])
    }

    fn respawn(&mut self, positions: &[usize]) -> Result<(), StartError> {
        let spawn = |&position: &usize| self.cluster.servers[position].respawn(&self.plan.cores);
        positions.iter().try_for_each(spawn)
    }

    /// Reports servers that exited on their own. The cluster keeps working without them, so no
    /// other check would notice.
    fn check_alive(&mut self) {
        for (position, server) in self.cluster.servers.iter_mut().enumerate() {
            if let Some(status) = server.exit_status() {
                let number = position + 1;
                let log = server.log();
                let failure = format!("server {number} exited ({status}). Its output:\n{log}");
                self.report.errors.push(failure);
            }
        }
    }

    /// Checks that the stream has no gap and contains the last acknowledged message.
    fn check_stream_state(&mut self) {
        let start = Instant::now();
        // Read this before the stream's state, so that later acks do not matter.
        let highest_acked = self.highest_acked();
        loop {
            match self.find_state_error(highest_acked) {
                Ok(failure) => {
                    let elapsed_ns = start.elapsed().as_nanos();
                    let elapsed_ns = u64::try_from(elapsed_ns).unwrap_or(u64::MAX);
                    self.report.ready_ns.push(elapsed_ns);
                    if let Some(failure) = failure {
                        self.record_failure(failure);
                    }
                    return;
                }
                // A server that is still recovering must not report the stream as missing: clients
                // would create a new one.
                Err(error)
                    if replicas::is_stream_not_found(&error)
                        || start.elapsed() > RESPONSE_TIMEOUT =>
                {
                    return self.record_failure(error.to_string());
                }
                // The server may still be recovering.
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Returns `Ok(Some(description))` if the stream is inconsistent, and `Err` if a request
    /// failed.
    fn find_state_error(&self, highest_acked: u64) -> Result<Option<String>, LoadError> {
        let mut api = Api::open(&self.shared.target)?;
        if self.plan.replicas > 1 {
            api = api.with_timeout(ELECTION_TIMEOUT);
        }
        let subject = format!("STREAM.INFO.{STREAM}");
        let info = api.request(&subject, &json!({}))?;
        // Without a leader, a follower may respond with its local state.
        if self.plan.replicas > 1 && replicas::leader(&info).is_none() {
            return Err(api.request_error(&subject, replicas::NO_LEADER));
        }
        let state = |field: &str| info["state"][field].as_u64().unwrap_or(0);
        let first = state("first_seq");
        let last = state("last_seq");
        let count = state("messages");
        if last < highest_acked {
            return Ok(Some(format!(
                "the stream ends at sequence {last}, but {highest_acked} was acknowledged"
            )));
        }
        if count != (last + 1).saturating_sub(first) {
            return Ok(Some(format!(
                "the stream has {count} messages from sequence {first} to {last}"
            )));
        }
        if highest_acked < first || highest_acked == 0 {
            return Ok(None);
        }
        let get_subject = format!("STREAM.MSG.GET.{STREAM}");
        let response = api.request(&get_subject, &json!({ "seq": highest_acked }))?;
        Ok(if is_intact(&response) {
            None
        } else {
            Some(format!(
                "the message with sequence {highest_acked} is damaged"
            ))
        })
    }

    /// Pauses the publishers, waits for their outstanding acks, and compares the whole stream with
    /// their ledgers.
    fn compare(&mut self) {
        self.shared.is_paused.store(true, Relaxed);
        if let Err(error) = self.compare_paused() {
            self.record_failure(error.to_string());
        }
        self.shared.is_paused.store(false, Relaxed);
    }

    fn compare_paused(&mut self) -> Result<(), LoadError> {
        let start = Instant::now();
        while !self.is_all_acknowledged() {
            if start.elapsed() > RESPONSE_TIMEOUT {
                self.record_failure("some messages were never acknowledged".to_owned());
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        let mut reorder_window = 1;
        if self.plan.replicas > 1 {
            self.cluster.wait_for_jetstream(&NEVER_STOP)?;
            self.check_replicas()?;
            reorder_window = self.plan.window as usize;
        }
        let mut api = Api::open(&self.shared.target)?;
        let shared = self.shared;
        let publishers = 0..shared.ledgers.len();
        let mut guards: Vec<_> = publishers.map(|index| shared.ledger(index)).collect();
        let mut ledgers: Vec<&mut Ledger> = guards.iter_mut().map(|guard| &mut **guard).collect();
        let mut comparison = Comparison::new(&mut ledgers).with_reorder_window(reorder_window);
        jetstream::read(&mut api, STREAM, &mut |stored| comparison.check(stored))?;
        let (verdict, examples) = comparison.finish();
        if examples.is_empty() {
            api.request(&format!("STREAM.PURGE.{STREAM}"), &json!({}))?;
        }
        drop(guards);
        self.compared = self.acknowledged();
        self.report.comparisons += 1;
        self.report.verdict = verdict;
        self.report.errors.extend(examples);
        let ack_errors = shared.errors.lock();
        let mut ack_errors = ack_errors.unwrap_or_else(PoisonError::into_inner);
        self.report.errors.append(&mut ack_errors);
        Ok(())
    }

    /// All servers must catch up, and then have the same number of messages.
    fn check_replicas(&mut self) -> Result<(), LoadError> {
        replicas::wait_until_current(&self.shared.target, STREAM, self.plan.replicas, &NEVER_STOP)?;
        let start = Instant::now();
        loop {
            let positions = 0..self.cluster.servers.len();
            let counts = positions.map(|position| self.cluster.message_count(position));
            let failure = match counts.collect::<Result<Vec<u64>, _>>() {
                Ok(counts) if counts.iter().all(|count| *count == counts[0]) => return Ok(()),
                Ok(counts) => format!("the replicas differ: they have {counts:?} messages"),
                Err(error) => {
                    format!("a server does not report its message count in /jsz: {error}")
                }
            };
            if start.elapsed() > RESPONSE_TIMEOUT {
                self.record_failure(failure);
                return Ok(());
            }
            thread::sleep(10 * POLL_INTERVAL);
        }
    }

    fn is_all_acknowledged(&self) -> bool {
        (0..self.shared.ledgers.len()).all(|publisher| {
            let ledger = self.shared.ledger(publisher);
            ledger.first_unacked() == ledger.next_number()
        })
    }

    /// Returns the number of messages acknowledged since the run began, and stores it in the
    /// report.
    fn acknowledged(&mut self) -> u64 {
        let per_publisher =
            (0..self.shared.ledgers.len()).map(|index| self.shared.ledger(index).first_unacked());
        let sum: u64 = per_publisher.sum();
        self.report.acknowledged = sum;
        sum
    }

    fn highest_acked(&self) -> u64 {
        let highest_acked =
            (0..self.shared.ledgers.len()).map(|index| self.shared.ledger(index).highest_acked);
        highest_acked.max().unwrap_or(0)
    }

    fn record_failure(&mut self, failure: String) {
        self.report.errors.push(failure);
    }
}

/// Whether a `MSG.GET` response contains an intact, stamped message.
fn is_intact(response: &Value) -> bool {
    let data = response["message"]["data"].as_str().unwrap_or_default();
    let payload = STANDARD.decode(data).unwrap_or_default();
    Stamp::read(&payload).is_ok()
}

fn config(replicas: u16) -> Value {
    let mut config = replicas::config(STREAM, replicas);
    // 120 s, in nanoseconds. This is longer than any downtime, so that no message is stored twice.
    config["duplicate_window"] = json!(120_000_000_000_u64);
    config
}

/// A stop flag that is never set, so that the stream is still compared after Ctrl-C.
static NEVER_STOP: AtomicBool = AtomicBool::new(false);

const STREAM: &str = "CRASH";
/// Maximum time under load before a kill.
const LOAD_US_MAX: u32 = 200_000;
/// Maximum time between a restart and a kill during startup.
const START_US_MAX: u32 = 40_000;
/// Number of acknowledged messages that triggers a comparison of the whole stream.
const COMPARE_THRESHOLD: u64 = 1_000_000;
/// Timeout for the server to start or respond. Generous, for machines that are busy with other
/// work.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Request timeout in a cluster, where a request sent during an election may get no response.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
