//! The advisories about leaders and majorities, in the account and in the system account.

use super::client::{Client, EMPTY, list};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use serde_json::{Value, json};
use std::collections::BTreeMap;

on_both_brands!(elections_and_lost_majorities_are_announced);

/// A client that keeps the advisories that it has not been asked for yet.
pub(super) struct Listener {
    client: Client,
    kept: BTreeMap<String, Vec<Value>>,
}

impl Listener {
    /// Returns when all servers know of the subscription.
    pub(super) fn new(cluster: &Cluster, login: impl Fn(usize) -> Client, index: usize) -> Self {
        let mut client = login(index);
        client.listen("$JS.EVENT.ADVISORY.>");
        // Its own server too: a request on another connection can overtake the `SUB`.
        for other in cluster.running() {
            let mut sender = login(other);
            let subject = format!("$JS.EVENT.ADVISORY.TEST.{other}");
            eventually("the subscription is known", || {
                sender.send(&subject, "", &[], "{}");
                let within = std::time::Duration::from_millis(10);
                let mut heard = std::iter::from_fn(|| client.hear(within));
                heard
                    .find(|one| one.subject == subject)
                    .ok_or_else(String::new)
            });
        }
        let kept = BTreeMap::new();
        Self { client, kept }
    }

    /// Waits for an advisory of this type whose `leader` is the given one, or absent.
    #[track_caller]
    pub(super) fn expect(&mut self, subject: &str, kind: &str, leader: Option<&str>) -> Value {
        let subject = format!("$JS.EVENT.ADVISORY.{subject}");
        loop {
            let mut kept = self.kept.get(&subject).into_iter().flatten();
            if let Some(found) = kept.find(|one| one["leader"].as_str() == leader) {
                assert_eq!(
                    found["type"],
                    format!("io.nats.jetstream.advisory.v1.{kind}")
                );
                assert!(
                    found["id"].is_string() && found["timestamp"].is_string(),
                    "{found}"
                );
                return found.clone();
            }
            let Some(message) = self.client.hear(PATIENCE) else {
                panic!(
                    "no {subject} with {leader:?}: {:?}",
                    self.kept.get(&subject)
                );
            };
            self.kept
                .entry(message.subject.clone())
                .or_default()
                .push(message.json());
        }
    }
}

fn elections_and_lost_majorities_are_announced(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut user = Listener::new(&cluster, |index| cluster[index].client(), 0);
    let mut system = Listener::new(&cluster, |index| cluster[index].admin(), 0);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    cluster.settled("S", 3);
    let first = format!("s{}", cluster.leader("S"));
    user.expect(
        "STREAM.LEADER_ELECTED.S",
        "stream_leader_elected",
        Some(&first),
    );
    cluster.hand_over("S", 1);
    client.add_consumer("S", "C", json!({}));
    client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
        cluster.current_servers(info).is_some()
    });
    let _repeats = Repeats::allow();
    if cluster.consumer_leader("S", "C") != 0 {
        client.must("CONSUMER.LEADER.STEPDOWN.S.C", cluster.preferring(0));
    }
    cluster.hand_over("S", 0);
    for (listener, account) in [(&mut user, Value::Null), (&mut system, json!("$G"))] {
        let event = listener.expect(
            "STREAM.LEADER_ELECTED.S",
            "stream_leader_elected",
            Some("s0"),
        );
        assert_eq!(
            (&event["stream"], &event["account"]),
            (&json!("S"), &account)
        );
        assert!(list(&event["replicas"]).len() >= 2, "{event}");
        let kind = "consumer_leader_elected";
        let event = listener.expect("CONSUMER.LEADER_ELECTED.S.C", kind, Some("s0"));
        assert_eq!(
            (&event["consumer"], &event["account"]),
            (&json!("C"), &account)
        );
    }

    let next = (cluster.catalog_leader() + 1) % 3;
    cluster
        .admin()
        .must("META.LEADER.STEPDOWN", cluster.preferring(next));
    eventually("the preferred one leads", || {
        require(cluster.catalog_leader() == next, next)
    });
    // This one has the id of the leader in place of its name.
    let peer = cluster[next].page("/jsz")["meta_cluster"]["peer"].take();
    let event = system.expect(
        "DOMAIN.LEADER_ELECTED",
        "domain_leader_elected",
        peer.as_str(),
    );
    assert_eq!(event["cluster"], "C", "{event}");

    if !cluster.is_trunkline() {
        // nats-server announces no lost majority in the first ten seconds of a group.
        std::thread::sleep(std::time::Duration::from_secs(10));
    }
    cluster[1].stop("KILL");
    cluster[2].stop("KILL");
    for listener in [&mut user, &mut system] {
        let event = listener.expect("STREAM.QUORUM_LOST.S", "stream_quorum_lost", None);
        assert_eq!(event["stream"], "S", "{event}");
        let event = listener.expect("CONSUMER.QUORUM_LOST.S.C", "consumer_quorum_lost", None);
        assert_eq!(event["consumer"], "C", "{event}");
    }
}
