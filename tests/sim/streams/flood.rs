//! Clients that publish as fast as their sockets allow, to a stream whose disk stands still. They
//! are slowed down, each publish gets an answer, and another client goes on. Only if the disk
//! stands still for long may the answer be a refusal.

use super::client::Request;
use super::disks::{End, Stall};
use super::mutant::Mutant;
use super::picture::Part;
use super::rules::{Checked, Rule, broken};
use super::world::World;
use crate::chance::{chance, range};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// What clients know of the flooded stream.
#[derive(Debug, Default)]
pub(super) struct Flood {
    /// The client of each message.
    senders: Vec<usize>,
    bytes: usize,
    /// By sequence, the numbers of the messages that were acknowledged.
    stored: BTreeMap<u64, usize>,
    pub(super) refused: u64,
    /// The messages that the stream says it has.
    shown: Option<u64>,
}

/// What may wait for the disks of the server.
const WAITING_BYTES_MAX: u64 = 2 << 20;

/// What the clients send together.
const FLOOD_BYTES: usize = 3 << 20;

/// What a socket holds.
const SOCKET_BYTES: usize = 32 << 10;

/// The disk stands still for twice so many steps.
const STEPS: u32 = 100;
const STEP: Duration = Duration::from_millis(10);

/// With such steps, the server gives up waiting for the disk.
const LONG_STEP: Duration = Duration::from_millis(150);

/// The error of a stream that has no room for more.
const TOO_MANY_REQUESTS: u64 = 10167;

/// A flood that takes longer hangs.
const STEPS_MAX: u32 = 10_000;

impl Flood {
    pub(super) fn acknowledged(&self) -> u64 {
        self.stored.len() as u64
    }

    pub(super) fn answered(&mut self, number: usize, answer: &Value) -> Checked {
        match (answer["error"]["err_code"].as_u64(), answer["seq"].as_u64()) {
            (Some(TOO_MANY_REQUESTS), _) => self.refused += 1,
            (None, Some(sequence)) if self.stored.insert(sequence, number).is_none() => {}
            _ => return broken(Rule::Answers, format!("the flood gets {answer}")),
        }
        Ok(())
    }

    pub(super) fn showed(&mut self, answer: &Value) {
        self.shown = answer["state"]["messages"].as_u64();
    }

    fn check(&self) -> Checked {
        let (shown, acknowledged) = (self.shown, self.acknowledged());
        if shown != Some(acknowledged) {
            let text = format!("{acknowledged} of the flood are acknowledged, {shown:?} stored");
            return broken(Rule::Durable, text);
        }
        let mut lasts = BTreeMap::new();
        for number in self.stored.values() {
            let before = lasts.insert(self.senders[*number], number);
            if before > Some(number) {
                let text = format!("message {number} of the flood is behind {before:?}");
                return broken(Rule::Order, text);
            }
        }
        Ok(())
    }
}

impl World {
    /// All clients but the first flood a new stream, which is deleted afterwards.
    pub(super) fn flood(&mut self) -> Checked {
        self.ask(0, "STREAM.CREATE.F", r#"{"name":"F"}"#, Request::Create);
        self.come_to_rest()?;
        self.server.limit_waiting(WAITING_BYTES_MAX);
        self.server.disks.stall(Some(match self.mutant {
            Mutant::OneQueue => Stall::All,
            _ => Stall::Stream("F"),
        }));
        self.flood_for(STEPS, STEP)?;
        self.ask_beside_the_flood()?;
        let is_stuck = chance(&mut self.rngs.faults, 30);
        if is_stuck || self.mutant == Mutant::ReadOn {
            self.flood_for(STEPS, LONG_STEP)?;
        }
        self.server.disks.stall(None);
        for _ in 0..STEPS_MAX {
            if self.flood.bytes < FLOOD_BYTES {
                self.flood_for(1, STEP / 10)?;
            }
        }
        self.come_to_rest()?;
        if self.flood.refused > 0 && !is_stuck {
            let text = format!("{} messages were refused", self.flood.refused);
            return broken(Rule::Slowed, text);
        }
        if self.plan().is_file {
            self.restart(End::PowerCut)?;
            self.come_to_rest()?;
        }
        self.ask(0, "STREAM.INFO.F", "", Request::FloodInfo);
        self.come_to_rest()?;
        self.ask(0, "STREAM.DELETE.F", "", Request::Create);
        self.look()?;
        self.flood.check()
    }

    /// The first client uses another stream and the account, and gets all its answers.
    fn ask_beside_the_flood(&mut self) -> Checked {
        self.publish(0, None);
        self.get(0);
        self.ask(0, "STREAM.INFO.S", "", Request::Look(Part::Info));
        self.ask(0, "STREAM.NAMES", "", Request::Look(Part::Streams));
        self.ask(0, "INFO", "", Request::Look(Part::Account));
        let asked = self.clients[0].requests.clone();
        self.flood_for(STEPS, STEP)?;
        let mut waiting = self.clients[0].requests.iter();
        match waiting.find(|(token, _)| asked.contains_key(token)) {
            Some((_, request)) => broken(Rule::Slowed, format!("{request:?} waits for the flood")),
            None => Ok(()),
        }
    }

    fn flood_for(&mut self, steps: u32, step: Duration) -> Checked {
        for _ in 0..steps {
            self.ledger.step += 1;
            self.wait(step);
            for client in 1..self.clients.len() {
                self.fill_socket(client);
                if chance(&mut self.rngs.moves, self.ledger.plan.moves * 5) {
                    self.server.host.perhaps_move(client, &mut self.rngs);
                }
            }
            for _ in 0..2 {
                self.server.all_turns(self.ledger.now, &mut self.rngs);
                (0..4).for_each(|_| self.server.work_on_disk());
            }
            for client in 0..self.clients.len() {
                self.listen(client)?;
            }
        }
        Ok(())
    }

    fn fill_socket(&mut self, client: usize) {
        while self.flood.bytes < FLOOD_BYTES
            && self.server.host.sockets[client].to_server.len() < SOCKET_BYTES
        {
            let payload = vec![b'f'; range(&mut self.rngs.workload, 1, 30_000) as usize];
            let reply = self.await_answer(client, Request::Flood(self.flood.senders.len()));
            self.flood.senders.push(client);
            self.flood.bytes += payload.len();
            if self.mutant != Mutant::DropInFlood || self.flood.senders.len() != 100 {
                self.put(client, "F", &reply, "", &payload);
            }
        }
    }
}
