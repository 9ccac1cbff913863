//! What tests ask a cluster about the replicas of a stream, and how they change its leader.

use super::client::{Client, EMPTY, list};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, Member, PATIENCE, eventually, require};
use serde_json::{Value, json};

impl Member {
    /// From its next start on, it soon takes a paused server for down.
    pub(super) fn lower_peer_timeout(&mut self) {
        if self.launch.is_trunkline() {
            self.jetstream = Some(r#"peer_timeout: "1500ms""#.to_owned());
        }
    }

    pub(super) fn login(&self, login: Value) -> Client {
        let mut client =
            Client::connect(self.address(), login, PATIENCE).expect("the server takes clients");
        client.is_nats_server_store = !self.launch.is_trunkline();
        client
    }

    /// A client without credentials.
    pub(super) fn client(&self) -> Client {
        self.login(json!({}))
    }

    /// A client in the system account.
    pub(super) fn admin(&self) -> Client {
        self.login(json!({"user": "sys", "pass": "p"}))
    }

    /// What `/jsz` shows of this server's own replica of a stream, or `null`.
    pub(super) fn replica(&self, stream: &str) -> Value {
        let page = self.page("/jsz?accounts=true&streams=true&consumers=true");
        let accounts = list(&page["account_details"]).iter();
        let mut streams = accounts.flat_map(|account| list(&account["stream_detail"]));
        let found = streams.find(|one| one["name"] == stream);
        found.cloned().unwrap_or_default()
    }

    /// Waits until its own replica has so many messages.
    #[track_caller]
    pub(super) fn await_replica(&self, stream: &str, messages: u64) {
        eventually(
            &format!("{} has {messages} messages of {stream}", self.name),
            || {
                let replica = self.replica(stream);
                require(replica["state"]["messages"] == messages, replica)
            },
        );
    }

    #[track_caller]
    pub(super) fn await_no_replica(&self, stream: &str) {
        eventually(&format!("{} has no replica of {stream}", self.name), || {
            let replica = self.replica(stream);
            require(replica.is_null(), replica)
        });
    }
}

impl Cluster {
    /// [`Cluster::start`] for a test that waits until a paused server counts as down.
    pub(super) fn start_impatient(launch: Launch, size: usize) -> Cluster {
        Cluster::start_with(launch, size, |_, member| member.lower_peer_timeout())
    }

    pub(super) fn is_trunkline(&self) -> bool {
        self[0].launch.is_trunkline()
    }

    /// A client of the first server that runs.
    pub(super) fn client(&self) -> Client {
        self[self.running()[0]].client()
    }

    pub(super) fn admin(&self) -> Client {
        self[self.running()[0]].admin()
    }

    /// The running servers but this one.
    pub(super) fn others(&self, index: usize) -> Vec<usize> {
        let mut others = self.running();
        others.retain(|other| *other != index);
        others
    }

    /// Waits until a running server leads the stream. Returns its index.
    #[track_caller]
    pub(super) fn leader(&self, stream: &str) -> usize {
        self.leader_in(&format!("STREAM.INFO.{stream}"))
    }

    #[track_caller]
    pub(super) fn consumer_leader(&self, stream: &str, consumer: &str) -> usize {
        self.leader_in(&format!("CONSUMER.INFO.{stream}.{consumer}"))
    }

    #[track_caller]
    fn leader_in(&self, request: &str) -> usize {
        let leader = |info: &Value| self.named(&info["cluster"]["leader"]);
        let info = self
            .client()
            .until(request, EMPTY, |info| leader(info).is_some());
        leader(&info).expect("it was there")
    }

    /// Waits until the stream has so many replicas, all current and on running servers. Returns
    /// their servers in order.
    #[track_caller]
    pub(super) fn settled(&self, stream: &str, replicas: usize) -> Vec<usize> {
        self.settled_where(stream, |servers| servers.len() == replicas)
    }

    /// [`Self::settled`] on servers that `fit`.
    #[track_caller]
    pub(super) fn settled_where(&self, stream: &str, fit: impl Fn(&[usize]) -> bool) -> Vec<usize> {
        let servers = |info: &Value| self.current_servers(info).filter(|servers| fit(servers));
        let request = format!("STREAM.INFO.{stream}");
        let info = self
            .client()
            .until(&request, EMPTY, |info| servers(info).is_some());
        servers(&info).expect("they were there")
    }

    /// The servers in the info of a stream or consumer, if all are current and no change is open.
    pub(super) fn current_servers(&self, info: &Value) -> Option<Vec<usize>> {
        let group = &info["cluster"];
        let mut servers = vec![self.named(&group["leader"])?];
        for replica in list(&group["replicas"]) {
            servers.push(
                self.named(&replica["name"])
                    .filter(|_| replica["current"] == true)?,
            );
        }
        servers.sort_unstable();
        group["desired"].is_null().then_some(servers)
    }

    /// Kills the leader of a stream, and waits for the next one. Returns the index of the old one.
    #[track_caller]
    pub(super) fn fail_over(&mut self, stream: &str) -> usize {
        let old = self.leader(stream);
        let _repeats = Repeats::allow();
        self[old].stop("KILL");
        self.leader(stream);
        old
    }

    /// Makes this server the leader of a stream.
    #[track_caller]
    pub(super) fn hand_over(&self, stream: &str, index: usize) {
        let _repeats = Repeats::allow();
        let request = format!("STREAM.LEADER.STEPDOWN.{stream}");
        eventually(&format!("{} leads {stream}", self[index].name), || {
            if self.leader(stream) == index {
                return Ok(());
            }
            Err(self
                .client()
                .api(&request, self.preferring(index))
                .to_string())
        });
    }

    /// The body of a stepdown in favour of this server.
    pub(super) fn preferring(&self, index: usize) -> Value {
        json!({"placement": {"preferred": self[index].name}})
    }
}
