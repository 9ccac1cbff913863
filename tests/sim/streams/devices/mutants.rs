//! Deliberate mistakes: on the disk, on the way to the server, or in a device's ears. A rule must
//! catch each of them.

use super::plan::{Plan, WATCHER};
use super::rules::Rule;
use super::wire::{PUBCOMP, PUBREC, PUBREL, Packet};
use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    None,
    /// The disk says that it has synced, and has not.
    LyingDisk,
    /// `PUBREC` comes at once, before the message is stored.
    AnswerBeforeDurable,
    /// `PUBCOMP` comes, and the session store still has the identifier.
    CompleteBeforeRelease,
    /// A repeated message of QoS 2 counts as a new one.
    ForgetIdentifiers,
    /// A delivery has the identifier of one that is in flight.
    ReuseIdentifier,
    IgnoreWindow,
    /// A new connection is accepted while the old one goes on.
    EvictNotAwaited,
    /// A retained message comes after a live one.
    WalkAfterFresh,
    HashMatchesDollar,
    ResendOutOfOrder,
    IgnoreNoLocal,
    /// A session that should be resumed begins anew.
    ForgetSession,
    IgnoreGoodbye,
    ForgetWill,
    /// `SUBACK` comes, and the subscription is not there.
    SubackTooEarly,
    /// Each member of a shared subscription gets all messages.
    ShareWithAll,
    EndlessQueue,
    NothingIsDenied,
}

impl Mutant {
    /// Makes the mistake probable, and takes away what could excuse it.
    pub(super) fn plan(self, mut plan: Plan) -> Plan {
        if self == Mutant::None {
            return plan;
        }
        (plan.crashes, plan.outages, plan.failures) = (0, 0, 0);
        plan.has_short_queues = self == Mutant::EndlessQueue;
        match self {
            Mutant::LyingDisk => plan.crashes = 6,
            Mutant::AnswerBeforeDurable => (plan.crashes, plan.usual_qos) = (6, 2),
            Mutant::ForgetIdentifiers => (plan.leaves, plan.usual_qos) = (15, 2),
            Mutant::ResendOutOfOrder => (plan.leaves, plan.diligence) = (5, 5),
            _ => {}
        }
        plan
    }
}

impl World {
    /// What the server gets in place of a packet.
    pub(super) fn distort_said(&mut self, connection: usize, mut packet: Packet) -> Option<Packet> {
        let own = &mut self.connections[connection];
        let device = &self.devices[own.device];
        let is_persistent = device.plan.is_persistent();
        match (self.mutant, &mut packet) {
            _ if own.device == WATCHER => {}
            (Mutant::AnswerBeforeDurable, Packet::Publish(it)) if it.qos == 2 => {
                // Its code tells it from the true one.
                let early = [PUBREC, 3, 0, it.id.to_be_bytes()[1], 0x10];
                (self.server.host.sockets[own.socket?].to_client).extend(early);
            }
            (Mutant::CompleteBeforeRelease, Packet::Ack(PUBREL, id, _)) if is_persistent => {
                let socket = &mut self.server.host.sockets[own.socket?];
                socket
                    .to_client
                    .extend([PUBCOMP, 2, 0, id.to_be_bytes()[1]]);
                return None;
            }
            (Mutant::ForgetIdentifiers, Packet::Publish(it)) if it.is_duplicate && it.qos == 2 => {
                // The session store frees the identifier first.
                let release = Packet::Ack(PUBREL, it.id, 0).bytes(device.plan.is_v5);
                (self.server.host.sockets[own.socket?].to_server).extend(release);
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
        let (own, mut heard) = (&mut self.connections[connection], Vec::new());
        let outgoing = &self.devices[own.device].session.outgoing;
        for packet in all {
            match (self.mutant, packet) {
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

/// Seeds within which a mutant must be caught.
const SEEDS: u64 = 200;

fn assert_caught(mutant: Mutant, rule: Rule) {
    let mut others = Vec::new();
    for seed in 0..SEEDS {
        match World::new(seed, mutant).run() {
            Ok(()) => {}
            Err((broken, text)) if broken == rule => {
                return println!("{mutant:?} was caught by seed {seed}: {text:.200}");
            }
            Err((broken, _)) => others.push(broken),
        }
    }
    panic!("{mutant:?} went unnoticed by {rule:?}; others were {others:?}");
}

#[test]
fn lost_and_repeated_messages_are_caught() {
    assert_caught(Mutant::AnswerBeforeDurable, Rule::Delivered);
    assert_caught(Mutant::CompleteBeforeRelease, Rule::Delivered);
    assert_caught(Mutant::ForgetIdentifiers, Rule::Once);
    assert_caught(Mutant::SubackTooEarly, Rule::Subscribed);
    assert_caught(Mutant::ShareWithAll, Rule::OneMember);
}

#[test]
fn a_wrong_order_is_caught() {
    assert_caught(Mutant::ResendOutOfOrder, Rule::Order);
    assert_caught(Mutant::WalkAfterFresh, Rule::Retained);
}

#[test]
fn broken_limits_are_caught() {
    assert_caught(Mutant::ReuseIdentifier, Rule::Identifiers);
    assert_caught(Mutant::IgnoreWindow, Rule::Identifiers);
    assert_caught(Mutant::EndlessQueue, Rule::Bounded);
}

#[test]
fn mistakes_with_sessions_and_wills_are_caught() {
    assert_caught(Mutant::EvictNotAwaited, Rule::OneHolder);
    assert_caught(Mutant::LyingDisk, Rule::Present);
    assert_caught(Mutant::ForgetSession, Rule::Present);
    assert_caught(Mutant::IgnoreGoodbye, Rule::Will);
    assert_caught(Mutant::ForgetWill, Rule::Will);
}

#[test]
fn unwanted_messages_are_caught() {
    assert_caught(Mutant::HashMatchesDollar, Rule::Wanted);
    assert_caught(Mutant::IgnoreNoLocal, Rule::Wanted);
    assert_caught(Mutant::NothingIsDenied, Rule::Permitted);
}
