//! Makes the mistakes of mutants, on the way to the server or in a device's ears.

use super::plan::WATCHER;
use super::wire::{PUBCOMP, PUBREC, PUBREL, Packet};
use super::{Devices, socket};
use crate::storage::mutant::Mutant;

impl Devices {
    /// What the server gets in place of a packet.
    pub(super) fn distort_said(&mut self, connection: usize, mut packet: Packet) -> Option<Packet> {
        let own = &mut self.connections[connection];
        let device = &self.devices[own.device];
        let is_persistent = device.plan.is_persistent();
        match (self.app.plan.mutant, &mut packet) {
            _ if own.device == WATCHER => {}
            (Mutant::AnswerBeforeDurable, Packet::Publish(it)) if it.qos == 2 => {
                // Its code tells it from the true one.
                let early = [PUBREC, 3, 0, it.id.to_be_bytes()[1], 0x10];
                socket(&self.app, own.plug?)?.to_client.extend(early);
            }
            (Mutant::CompleteBeforeRelease, Packet::Ack(PUBREL, id, _)) if is_persistent => {
                let mut socket = socket(&self.app, own.plug?)?;
                socket
                    .to_client
                    .extend([PUBCOMP, 2, 0, id.to_be_bytes()[1]]);
                return None;
            }
            (Mutant::ForgetIdentifiers, Packet::Publish(it)) if it.is_duplicate && it.qos == 2 => {
                // The session store frees the identifier first.
                let release = Packet::Ack(PUBREL, it.id, 0).bytes(device.plan.is_v5);
                socket(&self.app, own.plug?)?.to_server.extend(release);
            }
            (Mutant::IgnoreWindow, Packet::Connect(it)) => it.window = 100,
            (Mutant::EvictNotAwaited, Packet::Connect(it)) if !is_persistent => {
                it.id = format!("c{connection}");
            }
            (Mutant::HashMatchesDollar, Packet::Subscribe(_, all, _)) if all[0] == "#" => {
                all.push("$x/#".to_owned());
            }
            (Mutant::IgnoreNoLocal, Packet::Subscribe(_, _, options)) => *options &= 3,
            (Mutant::ForgetSession, Packet::Connect(it)) => it.is_clean_start = true,
            (Mutant::IgnoreGoodbye, Packet::Disconnect) => return None,
            (Mutant::ForgetWill, Packet::Connect(it)) => it.will = None,
            (Mutant::SubackTooEarly, Packet::Subscribe(_, all, _)) if all[0].starts_with('a') => {
                all[0] = "nothing".to_owned();
            }
            (Mutant::ShareWithAll, Packet::Subscribe(_, all, _)) => {
                all[0] = all[0].replace("$share/g/", "");
            }
            _ => {}
        }
        Some(packet)
    }

    /// What a device hears in place of these packets.
    pub(super) fn distort_heard(&mut self, connection: usize, all: Vec<Packet>) -> Vec<Packet> {
        let own = &mut self.connections[connection];
        let mut heard = Vec::new();
        let outgoing = &self.devices[own.device].session.outgoing;
        for packet in all {
            match (self.app.plan.mutant, packet) {
                (Mutant::AnswerBeforeDurable, Packet::Ack(PUBREC, _, 0)) => {}
                (Mutant::ForgetIdentifiers, Packet::Ack(PUBCOMP, id, _))
                    if outgoing.iter().any(|it| it.id == id && !it.is_received) => {}
                (Mutant::ReuseIdentifier, Packet::Publish(mut it)) if it.qos > 0 => {
                    it.id = own.in_flight.keys().next().copied().unwrap_or(it.id);
                    heard.push(Packet::Publish(it));
                }
                (Mutant::WalkAfterFresh, Packet::Publish(it)) if it.is_retained && it.qos == 0 => {
                    own.delayed.push(it);
                }
                (Mutant::WalkAfterFresh, Packet::Publish(it)) => {
                    let stale = own.delayed.extract_if(.., |old| old.topic == it.topic);
                    let stale: Vec<Packet> = stale.map(Packet::Publish).collect();
                    heard.push(Packet::Publish(it));
                    heard.extend(stale);
                }
                (Mutant::ResendOutOfOrder, Packet::Publish(it)) if it.is_duplicate => {
                    let is_resent =
                        |it: &Packet| matches!(it, Packet::Publish(it) if it.is_duplicate);
                    let place = heard.iter().position(is_resent).unwrap_or(heard.len());
                    heard.insert(place, Packet::Publish(it));
                }
                (_, packet) => heard.push(packet),
            }
        }
        if self.is_resting {
            heard.extend(own.delayed.drain(..).map(Packet::Publish));
        }
        heard
    }
}
