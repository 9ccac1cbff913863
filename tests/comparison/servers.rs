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
        insist(&cluster, "STREAM.CREATE.P", &probe, succeeds);
        insist(&cluster, "STREAM.DELETE.P", "", succeeds);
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
        let stream = Group::new("STREAM", "S".to_owned(), false);
        let leader = stream.await_leader(cluster, None).expect("it does not end");
        let size = cluster.members.len();
        // A consumer of nats-server has a leader of its own, and Trunkline's has its stream's. So
        // it must lose its leader when the stream does, and keep it otherwise.
        let replicated = consumers.filter(|info| info["cluster"]["replicas"].is_array());
        let consumers: Vec<(Group, Option<usize>)> = replicated
            .map(|info| {
                let name = format!("S.{}", info["name"].as_str().expect("a name"));
                let may_end = info["config"]["inactive_threshold"].is_number();
                let group = Group::new("CONSUMER", name, may_end);
                (group, cluster.named(&info["cluster"]["leader"]))
            })
            .collect();
        let followers = (1..size).map(|offset| (leader + offset) % size);
        let led = |server: &usize| consumers.iter().filter(|it| it.1 == Some(*server)).count();
        let follower = followers.min_by_key(led).expect("a follower");
        match (signal, whom) {
            ("INT", "") => stream.step_down(cluster),
            (_, "all") => cluster.stop_all(signal),
            (_, "follower") => cluster[follower].stop(signal),
            _ => cluster[leader].stop(signal),
        }
        let is_stepdown = cluster.running().len() == size;
        if !is_stepdown {
            cluster.start_all();
            stream.await_leader(cluster, None);
        }
        for (consumer, before) in consumers {
            let now = consumer.await_leader(cluster, None);
            let must_move = is_stepdown || (whom == "leader" && now != Some(leader));
            if must_move && before == now {
                consumer.step_down(cluster);
            }
        }
    }
}

/// The replicas of a stream or a consumer.
struct Group {
    /// `STREAM` or `CONSUMER`.
    kind: &'static str,
    name: String,
    /// A consumer may reach its `inactive_threshold` during an election. The step compares that.
    may_end: bool,
}

const CONSUMER_NOT_FOUND: u64 = 10014;

impl Group {
    fn new(kind: &'static str, name: String, may_end: bool) -> Self {
        Self {
            kind,
            name,
            may_end,
        }
    }

    fn step_down(&self, cluster: &Cluster) {
        let old = self.await_leader(cluster, None);
        self.ask(cluster, "LEADER.STEPDOWN", succeeds);
        self.await_leader(cluster, old);
    }

    /// Waits for a leader other than `old` whose followers are current. Returns its index, unless
    /// the group has ended.
    fn await_leader(&self, cluster: &Cluster, old: Option<usize>) -> Option<usize> {
        let leader = |info: &Value| cluster.named(&info["cluster"]["leader"]);
        leader(&self.ask(cluster, "INFO", |info| {
            let mut followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
            leader(info).is_some_and(|new| Some(new) != old)
                && followers.all(|one| one["current"] == true)
        }))
    }

    fn ask(&self, cluster: &Cluster, verb: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let request = format!("{}.{verb}.{}", self.kind, self.name);
        insist(cluster, &request, "", |answer| {
            holds(answer) || (self.may_end && answer["error"]["err_code"] == CONSUMER_NOT_FOUND)
        })
    }
}

fn succeeds(answer: &Value) -> bool {
    answer["error"].is_null()
}

/// Repeats a request to the API until `holds` accepts an answer.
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
        require(holds(&answer), answer)
    })
}
