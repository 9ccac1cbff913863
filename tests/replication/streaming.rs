//! With `replicas: 3`, the clients of NATS Streaming go on when a server is lost.

use super::client::EMPTY;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, eventually};
use crate::support::streaming::*;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const CLIENTS: &str = "$STAN_clients";
const CHANNEL: &str = "STAN_a";
/// The durable name and the group of each kind of subscription.
const KINDS: [(&str, &str); 4] = [("", ""), ("d", ""), ("", "g"), ("d", "g")];

/// A client with a subscription of each kind. It never registers or subscribes again.
struct Program {
    client: StanClient,
    subscriptions: [Subscription; 4],
    published: u32,
}

impl Program {
    /// Different servers lead the clients and the channel.
    fn start() -> (Cluster, Program) {
        let cluster = Cluster::start_with(crate::trunkline(), 3, |_, member| {
            member.lines = "streaming { store: file, replicas: 3 }".into();
            member.lower_peer_timeout();
        });
        cluster.settled(CLIENTS, 3);
        cluster.hand_over(CLIENTS, 0);
        let mut client = StanClient::unregistered(cluster[2].address(), "me", "");
        eventually("a server takes the client", || client.register());
        let subscriptions = KINDS.map(|(durable, group)| {
            client.subscribe(SubscriptionRequest {
                ack_wait: 1,
                ..named("a", durable, group)
            })
        });
        cluster.settled(CHANNEL, 3);
        cluster.hand_over(CHANNEL, 1);
        // A request may be lost with a leader.
        client.patience = Duration::from_secs(2);
        let program = Program {
            client,
            subscriptions,
            published: 0,
        };
        (cluster, program)
    }

    /// Publishes three messages. Only a missing answer may make it try again.
    fn publish(&mut self) -> BTreeSet<Vec<u8>> {
        let mut texts = BTreeSet::new();
        for _ in 0..3 {
            self.published += 1;
            let text = self.published.to_string();
            eventually("the publish is acknowledged", || {
                let outcome = self.client.try_publish("a", &text);
                let is_rejected = outcome.as_ref().is_err_and(|it| it.starts_with("stan:"));
                assert!(!is_rejected, "{outcome:?}");
                outcome
            });
            texts.insert(text.into_bytes());
        }
        texts
    }

    /// Waits until each subscription has got these messages.
    #[track_caller]
    fn receive(&mut self, texts: &BTreeSet<Vec<u8>>) {
        for subscription in &self.subscriptions {
            let mut missing = texts.clone();
            let end = Instant::now() + PATIENCE;
            while !missing.is_empty() {
                assert!(Instant::now() < end, "{subscription:?} lacks {missing:?}");
                let delivery = self.client.next(subscription);
                self.client.ack(subscription, delivery.sequence);
                missing.remove(&delivery.data);
            }
        }
    }

    #[track_caller]
    fn goes_on(&mut self) {
        let texts = self.publish();
        self.receive(&texts);
        eventually("a ping is answered", || self.client.ping());
    }

    /// Kills the leader of a stream while messages are pending, and moves to another server.
    fn outlives_the_leader_of(&mut self, stream: &str, cluster: &mut Cluster) {
        let pending = self.publish();
        cluster.fail_over(stream);
        self.client
            .reconnect(cluster[cluster.running()[0]].address());
        self.receive(&pending);
        self.goes_on();
    }
}

#[test]
fn clients_outlive_the_server_that_serves_them() {
    let (mut cluster, mut program) = Program::start();
    program.goes_on();
    program.outlives_the_leader_of(CLIENTS, &mut cluster);
    cluster.start_all();
    program.outlives_the_leader_of(CLIENTS, &mut cluster);
    assert!(cluster.members.iter().any(|it| it.log().contains(READY)));
}

#[test]
fn subscriptions_outlive_the_leader_of_their_channel() {
    let (mut cluster, mut program) = Program::start();
    program.goes_on();
    program.outlives_the_leader_of(CHANNEL, &mut cluster);
    let mut late = StanClient::connect(cluster[cluster.running()[1]].address(), "late");
    let subscription = late.subscribe(all_of("a"));
    assert_eq!(late.next(&subscription).data, b"1");
}

#[test]
fn clients_outlive_a_kill_of_all_servers() {
    let (mut cluster, mut program) = Program::start();
    let pending = program.publish();
    let _repeats = Repeats::allow();
    cluster.stop_all("KILL");
    cluster.start_all();
    program.client.reconnect(cluster[0].address());
    program.receive(&pending);
    program.goes_on();
}

#[test]
fn a_closed_durable_keeps_its_position_on_the_next_leader() {
    let (mut cluster, mut program) = Program::start();
    program.goes_on();
    program.client.patience = PATIENCE;
    assert_eq!(program.client.close(), Ok(()));
    let info = cluster.client().api("STREAM.INFO.STAN_a", EMPTY);
    let last = info["state"]["last_seq"].as_u64().expect("a sequence");
    cluster.fail_over(CHANNEL);

    let mut client = StanClient::connect(cluster[2].address(), "me");
    client.publish("a", "new");
    for group in ["", "g"] {
        let subscription = client.subscribe(named("a", "d", group));
        assert_eq!(client.next(&subscription).sequence, last + 1);
    }
}

/// The frozen server has got the publishes too, and reads them when it wakes.
#[test]
fn a_leader_that_was_frozen_stores_nothing_again() {
    let (mut cluster, mut program) = Program::start();
    program.goes_on();
    let _repeats = Repeats::allow();
    cluster[0].signal("STOP");
    program.publish();
    let last = |cluster: &Cluster| {
        let info = cluster[1].client().api("STREAM.INFO.STAN_a", EMPTY);
        info["state"]["last_seq"].as_u64().expect("a sequence")
    };
    let before = last(&cluster);
    cluster[0].signal("CONT");
    cluster.settled(CLIENTS, 3);
    assert_eq!(last(&cluster), before);
}

/// Its routes stay open, as after a power cut. Nothing must wait for them, or for an ack wait.
#[test]
fn the_pull_of_a_frozen_leader_gets_no_further_messages() {
    let (mut cluster, mut program) = Program::start();
    program.client.patience = PATIENCE;
    let patient = program.client.subscribe(SubscriptionRequest {
        ack_wait: 3600,
        ..all_of("a")
    });
    program.client.patience = Duration::from_secs(2);
    program.goes_on();
    let _repeats = Repeats::allow();
    cluster[0].signal("STOP");
    let mut missing = program.publish();
    missing.extend(program.publish());
    program.client.patience = PATIENCE;
    while !missing.is_empty() {
        missing.remove(&program.client.next(&patient).data);
    }
    cluster[0].signal("CONT");
}
