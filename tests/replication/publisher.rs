//! Publishes the messages of a [`Ledger`] to a cluster, and checks that each replica has them.
//!
//! The stream has direct gets, and takes the subject `<stream>.ledger`. A payload is its message's
//! `Nats-Msg-Id` too. During a fault, a message without an acknowledgement is sent again, so the
//! stream must have it exactly once.

use super::client::{Client, code, header, payload};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::ledger::{Ledger, Messages};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The messages that a [`Load`] has in flight.
const LOAD_WINDOW: usize = 8;
/// How long it waits for a greeting or an acknowledgement.
const LOAD_PATIENCE: Duration = Duration::from_millis(500);
const SILENCE: &str = "no answer";

impl Ledger {
    /// Creates an R3 stream, and stores so many messages.
    pub(super) fn begin(cluster: &Cluster, stream: &str, count: usize) -> Self {
        cluster.client().add_stream(stream, json!({}));
        cluster.settled(stream, 3);
        let mut ledger = Self::new(stream);
        ledger.store(cluster, count);
        ledger
    }

    /// Stores so many further messages.
    #[track_caller]
    pub(super) fn store(&mut self, cluster: &Cluster, count: usize) {
        let mut client = cluster.client();
        self.open_up_to(self.open().len() + count);
        eventually("all messages are acknowledged", || {
            let within = client.patience();
            let rejection = self.send_open(&mut client, within);
            if self.open().is_empty() {
                Ok(())
            } else {
                Err(client.failed("a publish", rejection))
            }
        });
    }

    fn open_up_to(&mut self, count: usize) {
        while self.open().len() < count {
            self.add();
        }
    }

    /// Sends the open messages once. Returns the last answer that was no acknowledgement.
    fn send_open(&mut self, client: &mut Client, within: Duration) -> String {
        let subject = format!("{}.ledger", self.stream);
        let send = |number: &u64| {
            let body = self.payload(*number);
            let reply = client.begin(&subject, &[&format!("Nats-Msg-Id: {body}")], &body);
            (reply, *number)
        };
        let mut waiting: BTreeMap<String, u64> = self.open().iter().map(send).collect();
        let mut rejection = String::new();
        while !waiting.is_empty() {
            let Some(answer) = client.any_answer(within) else {
                return SILENCE.to_owned();
            };
            let Some(number) = waiting.remove(&answer.subject) else {
                continue;
            };
            if answer.status().is_some() || code(&answer.json()) != 0 {
                rejection = String::from_utf8_lossy(&answer.body).into_owned();
                continue;
            }
            let sequence = answer.json()["seq"].as_u64().expect("a sequence");
            self.acknowledge(number, sequence);
        }
        rejection
    }

    /// Runs `test`, which injects faults, while a client publishes without a break. That client
    /// goes to the next server when its own is silent or gone.
    pub(super) fn under_load(
        &mut self,
        cluster: &mut Cluster,
        test: impl FnOnce(&mut Cluster, &Load),
    ) {
        let addresses: Vec<SocketAddr> = cluster.members.iter().map(Member::address).collect();
        let load = Load::default();
        let _repeats = Repeats::allow();
        thread::scope(|scope| {
            scope.spawn(|| self.publish_until_stopped(&addresses, &load));
            let _stops = StopOnDrop(&load);
            load.await_progress();
            test(cluster, &load);
            load.await_progress();
        });
        self.store(cluster, 0);
    }

    fn publish_until_stopped(&mut self, addresses: &[SocketAddr], load: &Load) {
        let goes_on = || !load.is_stopped.load(Ordering::Relaxed);
        for address in addresses.iter().cycle().take_while(|_| goes_on()) {
            let mut client = Client::connect(*address, json!({}), LOAD_PATIENCE).ok();
            thread::sleep(Duration::from_millis(5));
            while let Some(connected) = client.as_mut().filter(|_| goes_on()) {
                self.open_up_to(LOAD_WINDOW);
                let rejection = self.send_open(connected, LOAD_PATIENCE);
                client.take_if(|_| rejection == SILENCE);
                *load.progress.lock().expect("no panic") = (self.len(), rejection);
                thread::sleep(Duration::from_millis(10));
            }
        }
    }

    /// Checks that the stream has so many replicas, and that each has exactly the acknowledged
    /// messages. A server answers direct gets from its own replica.
    #[track_caller]
    pub(super) fn verify(&self, cluster: &Cluster, replicas: usize) {
        self.verify_on(cluster, &cluster.settled(&self.stream, replicas));
    }

    /// [`Self::verify`] for these servers only.
    #[track_caller]
    pub(super) fn verify_on(&self, cluster: &Cluster, servers: &[usize]) {
        let wanted: Messages = self.acknowledged_after(0).collect();
        assert!(!wanted.is_empty(), "nothing was acknowledged");
        for member in servers.iter().map(|index| &cluster[*index]) {
            let mut client = member.client();
            eventually(
                &format!("{} has what was acknowledged", member.name),
                || {
                    let stored = read(&mut client, &self.stream)?;
                    let lost = wanted
                        .iter()
                        .find(|(at, body)| stored.get(at) != Some(body));
                    let counts = (stored.len(), wanted.len());
                    require(stored == wanted, format!("has {counts:?}, lacks {lost:?}"))
                },
            );
            member.await_replica(&self.stream, self.len());
        }
    }
}

/// The publisher of [`Ledger::under_load`].
#[derive(Debug, Default)]
pub(super) struct Load {
    /// The number of acknowledgements, and the last refusal.
    progress: Mutex<(u64, String)>,
    is_stopped: AtomicBool,
}

impl Load {
    /// Waits until messages that are not sent yet have been acknowledged.
    #[track_caller]
    pub(super) fn await_progress(&self) {
        let progress = || self.progress.lock().expect("no panic").clone();
        let (before, _) = progress();
        eventually("acknowledgements come", || {
            let (now, rejection) = progress();
            require(now > before + 2 * LOAD_WINDOW as u64, rejection)
        });
    }
}

/// Ends the load also if the test panics.
struct StopOnDrop<'a>(&'a Load);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// All messages of a stream, by direct gets.
fn read(client: &mut Client, stream: &str) -> Result<Messages, String> {
    let subject = format!("$JS.API.DIRECT.GET.{stream}");
    let mut messages = Messages::new();
    loop {
        let next = messages.last_key_value().map_or(1, |(last, _)| last + 1);
        let batch = json!({"seq": next, "batch": 1000, "next_by_subj": ">"});
        let reply = client.begin(&subject, &[], &batch.to_string());
        loop {
            let Some(answer) = client.answer(&reply, client.patience()) else {
                return Err(client.failed(&subject, SILENCE));
            };
            match answer.status() {
                None => {
                    let sequence = header(&answer, "Nats-Sequence").expect("a sequence");
                    messages.insert(sequence.parse().expect("a number"), payload(&answer));
                }
                Some(204) => break,
                Some(404) => return Ok(messages),
                Some(_) => return Err(answer.headers()),
            }
        }
    }
}
