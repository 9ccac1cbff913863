//! Streams with messages beside the stream, in the same account. With several shards they lie on
//! other ones, so each client talks to several hosts at once. They have no limits and no consumers.

use super::client::Request;
use super::ledger::Ledger;
use super::rules::{Checked, Rule, broken};
use super::world::World;
use crate::chance::{chance, range};
use serde_json::Value;
use std::collections::BTreeMap;

/// What clients know of one.
#[derive(Debug, Default)]
pub(super) struct Neighbour {
    /// The payload of a message is its place here.
    sent: Vec<Sent>,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    client: usize,
    life: u32,
    /// The sequence in its acknowledgement.
    stored: Option<u64>,
    /// The last sequence in the answer to a request that its client has sent behind it.
    shown: Option<u64>,
}

/// A message of a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    neighbour: usize,
    number: usize,
}

/// By sequence, the numbers of the messages that a neighbour has.
pub(super) type Contents = BTreeMap<u64, usize>;

/// What a message counts beside its payload: as in the stream, whose subjects are as long.
const EXTRA_BYTES: usize = 33;

pub(super) fn bytes_of(contents: &Contents) -> u64 {
    let bytes = |number: &usize| EXTRA_BYTES + number.to_string().len();
    contents.values().map(bytes).sum::<usize>() as u64
}

impl Neighbour {
    pub(super) fn acknowledged(&self) -> u64 {
        self.sent.iter().filter(|one| one.stored.is_some()).count() as u64
    }

    /// Compares what it has with what clients know.
    pub(super) fn check(&self, index: usize, contents: &Contents) -> Checked {
        for (number, sent) in self.sent.iter().enumerate() {
            let Some(sequence) = sent.stored else {
                continue;
            };
            if contents.get(&sequence) != Some(&number) {
                let text = format!("N{index} does not have message {number} at {sequence}");
                return broken(Rule::Durable, text);
            }
            if let Some(last) = sent.shown.filter(|last| *last < sequence) {
                let text = format!("a request behind {sequence} of N{index} saw only {last}");
                return broken(Rule::Order, text);
            }
        }
        let mut lasts = BTreeMap::new();
        for (sequence, number) in contents {
            let Some(sent) = self.sent.get(*number) else {
                return broken(
                    Rule::Integrity,
                    format!("no client has sent {sequence} of N{index}"),
                );
            };
            let before = lasts.insert((sent.client, sent.life), number);
            if before.is_some_and(|before| before >= number) {
                let text = format!("N{index} has message {number} behind {before:?}");
                return broken(Rule::Order, text);
            }
        }
        Ok(())
    }
}

impl Ledger {
    pub(super) fn neighbour_answered(&mut self, place: Place, answer: &Value) {
        let sent = &mut self.neighbours[place.neighbour].sent[place.number];
        sent.stored = answer["seq"]
            .as_u64()
            .filter(|_| answer.get("error").is_none());
    }

    pub(super) fn neighbour_showed(&mut self, place: Place, answer: &Value) {
        let sent = &mut self.neighbours[place.neighbour].sent[place.number];
        sent.shown = answer["state"]["last_seq"].as_u64();
    }
}

impl World {
    pub(super) fn create_neighbour(&mut self) {
        let index = self.ledger.neighbours.len();
        self.ledger.neighbours.push(Neighbour::default());
        let body = format!(r#"{{"name":"N{index}","subjects":["n.{index}"],"allow_direct":true}}"#);
        self.ask(
            0,
            &format!("STREAM.CREATE.N{index}"),
            &body,
            Request::Create,
        );
    }

    /// Publishes some messages to a neighbour, and perhaps asks for its state right behind them.
    pub(super) fn visit_neighbour(&mut self, client: usize) {
        let neighbour = self.rngs.workload.below(self.ledger.plan.neighbours) as usize;
        for _ in 0..range(&mut self.rngs.workload, 1, 4) {
            let sent = &mut self.ledger.neighbours[neighbour].sent;
            let number = sent.len();
            sent.push(Sent {
                client,
                life: self.ledger.life.number,
                stored: None,
                shown: None,
            });
            let place = Place { neighbour, number };
            let reply = self.await_answer(client, Request::NeighbourPublish(place));
            let payload = number.to_string();
            self.put(
                client,
                &format!("n.{neighbour}"),
                &reply,
                "",
                payload.as_bytes(),
            );
            if chance(&mut self.rngs.workload, 20) {
                let subject = format!("STREAM.INFO.N{neighbour}");
                self.ask(client, &subject, "", Request::NeighbourInfo(place));
            }
        }
    }
}
