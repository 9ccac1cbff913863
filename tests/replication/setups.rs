//! One server, or three replicas whose leaders change, for tests that must hold on both.

use super::client::{Client, stream_config};
use super::repeats::Repeats;
use crate::support::cluster::Cluster;
use crate::trunkline;
use serde_json::{Value, json};

pub(super) struct Setup {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    pub(super) replicas: usize,
}

impl Setup {
    pub(super) fn start(replicas: usize) -> Setup {
        let mut cluster = Cluster::plan(trunkline(), replicas);
        if replicas == 1 {
            cluster[0].routes.clear();
            cluster[0].start();
            cluster[0].await_health();
        } else {
            cluster.start_all();
        }
        let client = cluster[0].client();
        Setup {
            cluster,
            client,
            replicas,
        }
    }

    pub(super) fn config(&self, name: &str, mut fields: Value) -> Value {
        fields["num_replicas"] = json!(self.replicas);
        stream_config(name, fields)
    }

    pub(super) fn add_stream(&mut self, name: &str, fields: Value) {
        let config = self.config(name, fields);
        self.client.must(&format!("STREAM.CREATE.{name}"), config);
    }

    /// Moves the stream's leader to another server, if there is one.
    pub(super) fn change_leader(&mut self, stream: &str) {
        if self.replicas > 1 {
            let next = (self.cluster.leader(stream) + 1) % self.replicas;
            self.cluster.hand_over(stream, next);
            let _repeats = Repeats::allow();
            self.client.info(stream);
        }
    }

    /// Stores messages without waiting for each.
    pub(super) fn fill(&mut self, subjects: impl IntoIterator<Item = String>, body: &str) {
        let subjects: Vec<String> = subjects.into_iter().collect();
        for window in subjects.chunks(200) {
            let (last, others) = window.split_last().expect("a chunk has an item");
            for subject in others {
                self.client.send(subject, "", &[], body);
            }
            self.client.store(last, &[], body);
        }
    }

    pub(super) fn messages(&mut self, stream: &str) -> u64 {
        let count = self.client.info(stream)["state"]["messages"].as_u64();
        count.expect("a count")
    }
}
