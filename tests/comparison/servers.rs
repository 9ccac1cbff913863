//! The processes of one brand: a single server, or a cluster if the script has `replicas`.
//!
//! In a cluster, the client is on the first server, wherever the leaders are. A plain `restart`
//! is a step-down of the stream and its consumers. The other restarts stop and start servers.
//! A new leader knows only what was replicated, as a restarted server knows only what was stored.

use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::Value;
use std::time::Duration;

pub(crate) enum Servers {
    Single(Box<StoringServer>),
    Several(Cluster),
}

impl Servers {
    /// The user `home` of `accounts` must be in the account of the stream.
    pub(crate) fn start(
        launch: Launch,
        replicas: Option<usize>,
        accounts: &str,
        jetstream_lines: &str,
    ) -> Self {
        let Some(size) = replicas else {
            let server = StoringServer::start_with(launch.config_line(accounts), jetstream_lines);
            return Self::Single(Box::new(server));
        };
        let cluster = Cluster::start_with(launch, size, |_, member| {
            member.accounts = accounts.to_owned();
            member.jetstream = Some(jetstream_lines.to_owned());
        });
        // nats-server places streams only on servers that have reported to its leader.
        let probe = format!(r#"{{"name":"P","storage":"memory","num_replicas":{size}}}"#);
        insist(&cluster, "STREAM.CREATE.P", &probe, |_| true);
        insist(&cluster, "STREAM.DELETE.P", "", |_| true);
        Self::Several(cluster)
    }

    /// The number of replicas of the stream, and of servers. `None` for a single server.
    pub(crate) fn replicas(&self) -> Option<usize> {
        match self {
            Self::Single(_) => None,
            Self::Several(cluster) => Some(cluster.members.len()),
        }
    }

    pub(crate) fn client(&self) -> ApiClient {
        match self {
            Self::Single(server) => server.client(),
            Self::Several(cluster) => ApiClient::join(cluster[0].server(), ""),
        }
    }

    /// Whether this information names a leader on another server than that of the client.
    pub(crate) fn is_remote(&self, info: &Value) -> bool {
        match self {
            Self::Single(_) => false,
            Self::Several(cluster) => cluster
                .named(&info["cluster"]["leader"])
                .is_some_and(|at| at > 0),
        }
    }

    /// `signal` is `INT` or `KILL`. `whom` is `leader`, `follower`, `all` or empty. The last
    /// arguments are the last information about the stream and its consumers.
    pub(crate) fn restart<'a>(
        &mut self,
        signal: &str,
        whom: &str,
        stream: &'a Value,
        consumers: impl Iterator<Item = &'a Value>,
    ) {
        let cluster = match self {
            Self::Single(server) => return server.restart(signal),
            Self::Several(cluster) => cluster,
        };
        if stream["cluster"].is_null() {
            return;
        }
        let leader = await_group(cluster, "STREAM", "S", None);
        let size = cluster.members.len();
        // A consumer of nats-server has a leader of its own, and Trunkline's has its stream's. So
        // it must lose its leader when the stream does, and keep it otherwise.
        let replicated = consumers.filter(|info| info["cluster"]["replicas"].is_array());
        let consumers: Vec<(String, Option<usize>)> = replicated
            .map(|info| {
                let name = format!("S.{}", info["name"].as_str().expect("a name"));
                (name, cluster.named(&info["cluster"]["leader"]))
            })
            .collect();
        let followers = (1..size).map(|offset| (leader + offset) % size);
        let led = |server: &usize| consumers.iter().filter(|it| it.1 == Some(*server)).count();
        let follower = followers.min_by_key(led).expect("a follower");
        match (signal, whom) {
            ("INT", "") => step_down(cluster, "STREAM", "S"),
            (_, "all") => cluster.stop_all(signal),
            (_, "follower") => cluster[follower].stop(signal),
            _ => cluster[leader].stop(signal),
        }
        let is_stepdown = cluster.running().len() == size;
        if !is_stepdown {
            cluster.start_all();
            await_group(cluster, "STREAM", "S", None);
        }
        for (name, before) in consumers {
            let now = await_group(cluster, "CONSUMER", &name, None);
            let must_move = is_stepdown || (whom == "leader" && now != leader);
            if must_move && before == Some(now) {
                step_down(cluster, "CONSUMER", &name);
            }
        }
    }
}

/// `kind` is `STREAM` or `CONSUMER`.
fn step_down(cluster: &Cluster, kind: &str, name: &str) {
    let old = await_group(cluster, kind, name, None);
    insist(
        cluster,
        &format!("{kind}.LEADER.STEPDOWN.{name}"),
        "",
        |_| true,
    );
    await_group(cluster, kind, name, Some(old));
}

/// Waits for a leader other than `old` whose followers are current. Returns its index.
fn await_group(cluster: &Cluster, kind: &str, name: &str, old: Option<usize>) -> usize {
    let leader = |info: &Value| cluster.named(&info["cluster"]["leader"]);
    let info = insist(cluster, &format!("{kind}.INFO.{name}"), "", |info| {
        let mut followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
        leader(info).is_some_and(|new| Some(new) != old)
            && followers.all(|one| one["current"] == true)
    });
    leader(&info).expect("it was there")
}

/// Repeats a request to the API until `holds` accepts an answer that is no error.
fn insist(cluster: &Cluster, request: &str, body: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let mut client = ApiClient::join(cluster[0].server(), r#","user":"home","pass":"p""#);
    client.listen("setup");
    eventually(request, || {
        client.send(&format!("$JS.API.{request}"), "setup", &[], body.as_bytes());
        let answer = client.next_within(Duration::from_secs(2));
        let answer = answer
            .filter(|answer| answer.status().is_none())
            .ok_or("no answer")?
            .json();
        require(answer["error"].is_null() && holds(&answer), answer)
    })
}
