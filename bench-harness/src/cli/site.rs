//! The servers of one run, whether started by the generator or already running.

use super::progress::ProgressLine;
use super::{Failure, failure};
use crate::cost::process_listening_at;
use crate::load::{Settings, Target};
use crate::record::{Record, ServerIdentity};
use crate::run::{Outcome, Run};
use crate::scenario::Scenario;
use crate::server::Cluster;
use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::AtomicBool;

/// Process names that identify a server. Any other listening process may be a proxy, such as
/// `docker-proxy` or `kubectl`.
const SERVER_PROGRAMS: [&str; 5] = ["trunkline", "nats", "redis", "valkey", "mosquitto"];

/// The servers under test. Dropping a `Site` stops any servers that were started for it.
pub(super) struct Site {
    identity: ServerIdentity,
    pub(super) target: Target,
    pub(super) pids: Vec<u32>,
    cluster: Option<Cluster>,
    count_calls: bool,
}

impl Site {
    pub(super) fn started(cluster: Cluster, count_calls: bool) -> Site {
        Site {
            identity: cluster.identity(),
            target: cluster.target.clone(),
            pids: cluster.pids(),
            cluster: Some(cluster),
            count_calls,
        }
    }

    pub(super) fn running(name: &str, target: Target, pids: Vec<u32>, count_calls: bool) -> Site {
        Site {
            identity: ServerIdentity::new(name, &target, Vec::new()),
            target,
            pids,
            cluster: None,
            count_calls,
        }
    }

    /// Runs the scenario. If the generator started the server, an error includes the server's
    /// output, which usually explains the failure.
    pub(super) fn measure(
        &self,
        scenario: &Scenario,
        settings: &Settings,
        progress_line: &mut ProgressLine,
        stop: &AtomicBool,
    ) -> Result<Outcome, Failure> {
        let run = Run {
            scenario,
            server: self.identity.clone(),
            target: self.target.clone(),
            pids: &self.pids,
            directory: self
                .cluster
                .as_ref()
                .map(|cluster| cluster.servers[0].directory()),
            is_counting_calls: self.count_calls,
            settings,
        };
        run.measure(&mut |progress| progress_line.show(progress), stop)
            .map_err(|error| self.failure_with_log(&error.to_string()))
    }

    /// Like [`measure`](Self::measure), but an aborted run is an error.
    pub(super) fn complete_run(
        &self,
        scenario: &Scenario,
        settings: &Settings,
        progress_line: &mut ProgressLine,
        stop: &AtomicBool,
    ) -> Result<Record, Failure> {
        let record = self
            .measure(scenario, settings, progress_line, stop)?
            .record;
        match &record.aborted {
            Some(reason) => Err(self.failure_with_log(reason)),
            None => Ok(record),
        }
    }

    pub(super) fn failure_with_log(&self, error: &str) -> Failure {
        let log = self.cluster.as_ref().map(Cluster::log).unwrap_or_default();
        if log.is_empty() {
            return failure(error);
        }
        failure(format!("{error}\nOutput of the server:\n{log}"))
    }
}

/// Returns the local PIDs of all servers. Returns an empty list if any PID cannot be found, because
/// the cost of a partial cluster would be misleading.
pub(super) fn server_processes(target: &Target) -> Vec<u32> {
    let is_server = |pid: &u32| {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        SERVER_PROGRAMS.iter().any(|program| name.contains(program))
    };
    let find_pid = |server: &Target| process_listening_at(&server.address).filter(is_server);
    let pids: Option<Vec<u32>> = target.servers().map(find_pid).collect();
    let mut pids = pids.unwrap_or_default();
    // Several URLs may lead to one server.
    let mut seen = BTreeSet::new();
    pids.retain(|pid| seen.insert(*pid));
    pids
}
