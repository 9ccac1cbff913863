//! What devices do of their own accord.

use super::ledger::{Connection, Message, Outgoing, Plug, Session, Subscription, Will};
use super::plan::{EXPIRY_SECONDS, Lifetime, SECRET, USERS, WATCHER};
use super::wire::{self, Connect, PUBACK, PUBCOMP, Packet};
use super::{Devices, socket};
use crate::chance::{chance, pick};
use crate::narrow::Narrow;
use std::time::Duration;

const TOPICS: [&str; 8] = ["a", "a/0", "a/0", "a/1", "b/1", "$x/1", SECRET, "$s/kept"];
const FILTERS: [&str; 9] = ["a", "a/0", "a/+", "a/#", "#", "+/1", "$x/#", "r/#", SECRET];
/// The shared subscriptions of clean sessions, and of persistent ones.
pub(super) const SHARED: [&str; 2] = ["$share/g/$s/live", "$share/g/$s/kept"];

/// Messages that a device has under way at most.
const OUTGOING_MAX: usize = 6;
/// The identifier of what is published on a connection that was taken over.
pub(super) const LATE_ID: u16 = 999;

impl Devices {
    pub(super) fn act(&mut self) {
        if let Some(script) = self.plan.script {
            return self.play(script);
        }
        let count = u32::try_from(self.devices.len()).expect("few devices");
        let device = self.rng.below(count) as usize;
        let Some(connection) = self.devices[device].connection else {
            return self.connect(device);
        };
        let rng = &mut self.rng;
        let is_accepted = self.connections[connection].accepted_at.is_some();
        if chance(rng, self.plan.leaves) && (is_accepted || chance(rng, 20)) {
            return match rng.below(3) {
                0 if is_accepted => self.take_over(device),
                _ => self.leave(device),
            };
        }
        if !is_accepted || device == WATCHER {
            return;
        }
        let own = &self.devices[device];
        let is_new = own.session.subscriptions.len() < 2;
        let group = SHARED[usize::from(own.plan.is_persistent())];
        let filter = match *pick(rng, &FILTERS) {
            // These would be responders for the requests of other workloads.
            "#" | "+/1" if self.app.plan.workloads.len() > 1 => "b/+",
            filter => filter,
        };
        let filter = if chance(rng, 20) { group } else { filter };
        match rng.below(100) {
            0..50 if is_new => self.subscribe_somehow(device, filter),
            0..10 => self.subscribe_somehow(device, filter),
            10..14 => self.unsubscribe(device, filter),
            14..20 => self.publish_late(device),
            20..40 => self.publish(device, &format!("r/{device}"), true),
            40..44 => self.publish(device, "$s/live", false),
            _ => {
                let topic = *pick(rng, &TOPICS);
                self.publish(device, topic, false);
            }
        }
    }

    pub(super) fn say(&mut self, connection: usize, packet: Packet) {
        self.trace(connection, "says", &packet);
        let Some(packet) = self.distort_said(connection, packet) else {
            return;
        };
        let own = &self.connections[connection];
        let bytes = packet.bytes(self.devices[own.device].plan.is_v5);
        if let Some(mut socket) = own.plug.and_then(|it| socket(&self.app, it)) {
            socket.to_server.extend(bytes);
        }
    }

    /// Opens a connection to some server.
    fn plug(&self) -> Plug {
        let place = self.app.some_client() % self.app.plan.servers;
        let cluster = &mut self.app.stage().cluster;
        let server = &mut cluster.servers[place];
        Plug {
            server: place,
            boot: server.boot,
            socket: server.host.connect_device(&mut cluster.rngs),
        }
    }

    pub(super) fn connect(&mut self, device: usize) {
        if !self.app.stage().cluster.servers.iter().any(|it| it.is_up()) {
            return;
        }
        let connection = self.connections.len();
        let said_at = self.tick();
        let own = &mut self.devices[device];
        let rng = &mut self.rng;
        let plan = own.plan;
        let is_free = device != WATCHER && !self.is_resting;
        if own.has_stray_claim && own.wants_clean_start && plan.is_persistent() {
            // That claim could end the new session unnoticed.
            return;
        }
        own.wants_clean_start |= !plan.is_persistent() || is_free && plan.is_v5 && chance(rng, 10);
        if own.wants_clean_start {
            own.session = Session::default();
        }
        if is_free && own.session.outgoing.is_empty() {
            own.is_restricted = chance(rng, 20);
            own.was_restricted |= own.is_restricted;
        }
        for earlier in self.connections.iter_mut().filter(|it| it.device == device) {
            earlier.is_overtaken |= earlier.plug.is_some();
            if let Some(will) = &mut earlier.will {
                will.is_hastened |= own.wants_clean_start;
            }
        }
        let delay_seconds = if plan.is_v5 && plan.is_persistent() {
            *pick(rng, &[0, 1, 200])
        } else {
            0
        };
        let will = (is_free && chance(rng, 60)).then(|| Message {
            device,
            connection,
            topic: format!("will/{device}"),
            qos: 2,
            is_will: true,
            said_at,
            ..Message::default()
        });
        let connect = Connect {
            id: format!("d{device}"),
            user: USERS[usize::from(own.is_restricted)],
            is_clean_start: own.wants_clean_start,
            expiry_seconds: match plan.session {
                Lifetime::Clean => 0,
                Lifetime::Expiring => EXPIRY_SECONDS,
                Lifetime::Endless => u32::MAX,
            },
            window: plan.window,
            will: (will.as_ref()).map(|it| (it.packet(self.messages.len(), 0), delay_seconds)),
        };
        own.connection = Some(connection);
        let own = &self.devices[device];
        self.connections.push(Connection {
            device,
            plug: Some(self.plug()),
            narrow: (self.plan.is_narrow).then(|| Narrow::new(20_000, Duration::from_millis(1))),
            is_restricted: own.is_restricted,
            is_clean_start: own.wants_clean_start,
            is_overtaken: own.has_stray_claim,
            will: will.is_some().then(|| Will {
                delay_seconds,
                ..Will::default()
            }),
            ..Connection::default()
        });
        self.messages.extend(will);
        self.say(connection, Packet::Connect(connect));
    }

    /// The device ceases to use its connection. Returns that.
    pub(super) fn give_up(&mut self, device: usize) -> Option<usize> {
        let own = &mut self.devices[device];
        let connection = own.connection.take()?;
        self.connections[connection].ended_at = Some(self.now);
        if self.connections[connection].accepted_at.is_none() {
            own.has_stray_claim = true;
            own.has_session.take_if(|has| !*has);
        }
        Some(connection)
    }

    pub(super) fn take_over(&mut self, device: usize) {
        let old = self.give_up(device).expect("it is connected");
        self.connections[old].is_abandoned = true;
        self.app.count("takeovers");
        self.connect(device);
    }

    /// Closes the connection, with a goodbye or in the middle of a packet.
    pub(super) fn leave(&mut self, device: usize) {
        let Some(connection) = self.give_up(device) else {
            return;
        };
        let is_polite = chance(&mut self.rng, 50);
        if is_polite {
            self.connections[connection].has_said_goodbye = true;
            self.say(connection, Packet::Disconnect);
        }
        self.trace(connection, "closes", &());
        let plug = self.connections[connection].plug.expect("it is open");
        let Some(mut socket) = socket(&self.app, plug) else {
            return;
        };
        socket.has_ended = true;
        if !is_polite {
            let count = u32::try_from(socket.to_server.len()).expect("short texts");
            (socket.to_server).truncate(self.rng.below(count + 1) as usize);
        }
    }

    fn some_qos(&mut self) -> u8 {
        let usual = self.plan.usual_qos;
        *pick(&mut self.rng, &[0, 1, 2, usual, usual, usual])
    }

    fn subscribe_somehow(&mut self, device: usize, filter: &'static str) {
        let qos = self.some_qos();
        let is_shared = SHARED.contains(&filter);
        let is_v5 = self.devices[device].plan.is_v5;
        let is_no_local = is_v5 && !is_shared && chance(&mut self.rng, 30);
        let qos = if is_shared { self.plan.usual_qos } else { qos };
        self.subscribe(device, filter, qos, is_no_local);
    }

    pub(super) fn subscribe(
        &mut self,
        device: usize,
        filter: &'static str,
        qos: u8,
        no_local: bool,
    ) {
        let (connection, id) = self.begin_change(device, filter);
        let all = &mut self.devices[device].session.subscriptions;
        for old in all.iter_mut().filter(|it| it.filter == filter) {
            old.is_ending |= (old.qos, old.is_no_local) != (qos, no_local);
        }
        all.push(Subscription {
            filter,
            qos,
            is_no_local: no_local,
            connection,
            said_at: self.ticks,
            ..Subscription::default()
        });
        let options = qos | u8::from(no_local) << 2;
        let packet = Packet::Subscribe(id, vec![filter.to_owned()], options);
        self.say(connection, packet);
    }

    pub(super) fn unsubscribe(&mut self, device: usize, filter: &'static str) {
        let (connection, id) = self.begin_change(device, filter);
        for old in &mut self.devices[device].session.subscriptions {
            old.is_ending |= old.filter == filter;
        }
        self.say(connection, Packet::Unsubscribe(id, filter.to_owned()));
    }

    /// Returns the connection, and the identifier for the packet.
    fn begin_change(&mut self, device: usize, filter: &'static str) -> (usize, u16) {
        let connection = self.devices[device].connection.expect("it is connected");
        let now = self.tick();
        let changes = &mut self.connections[connection].changes;
        let id = changes.last_key_value().map_or(1_000, |(last, _)| last + 1);
        changes.insert(id, (filter, now));
        (connection, id)
    }

    pub(super) fn publish(&mut self, device: usize, topic: &str, is_retained: bool) {
        let qos = match self.some_qos() {
            _ if is_retained => self.devices[device].plan.retained_qos,
            _ if device == WATCHER => 1,
            qos => qos,
        };
        let said_at = self.tick();
        let own = &mut self.devices[device];
        let connection = own.connection.expect("it is there");
        let number = self.messages.len();
        let outgoing = &mut own.session.outgoing;
        if outgoing.len() >= OUTGOING_MAX && device != WATCHER {
            return;
        }
        // The lowest one, so that identifiers are used again at once.
        let id = (1..u16::MAX).find(|id| outgoing.iter().all(|it| it.id != *id));
        let id = id.expect("few are in use");
        outgoing.extend((qos > 0).then_some(Outgoing {
            id,
            number,
            is_received: false,
        }));
        let message = Message {
            device,
            connection,
            topic: topic.to_owned(),
            qos,
            is_retained,
            is_deletion: is_retained && chance(&mut self.rng, 10),
            is_forbidden: own.is_restricted && topic == SECRET,
            said_at,
            ..Message::default()
        };
        if message.is_forbidden {
            self.app.count("forbidden publishes");
        }
        let packet = Packet::Publish(message.packet(number, id));
        self.messages.push(message);
        self.say(connection, packet);
    }

    /// Publishes on a connection that was taken over, if the server has not closed it yet.
    pub(super) fn publish_late(&mut self, device: usize) {
        let is_old = |it: &Connection| it.device == device && it.is_abandoned;
        let mut all = self.connections.iter();
        let Some(connection) = all.rposition(|it| is_old(it) && it.plug.is_some()) else {
            return;
        };
        let message = Message {
            device,
            connection,
            // The watcher has a queue for it, so only the session store can acknowledge it.
            topic: "will/late".to_owned(),
            qos: 1,
            is_late: true,
            said_at: self.tick(),
            ..Message::default()
        };
        let packet = Packet::Publish(message.packet(self.messages.len(), LATE_ID));
        self.messages.push(message);
        self.say(connection, packet);
    }

    /// Says the next acknowledgement that is owed. Returns whether there was one.
    pub(super) fn answer(&mut self, connection: usize) -> bool {
        let own = &mut self.connections[connection];
        let Some((first, id, number)) = own.owed.pop_front() else {
            return false;
        };
        if first == PUBACK || first == PUBCOMP {
            own.in_flight.remove(&id);
        }
        let session = &mut self.devices[own.device].session;
        session.taken.extend(number);
        session.unanswered.retain(|it| Some(*it) != number);
        self.say(connection, Packet::Ack(first, id, 0));
        true
    }

    /// Says again what has no answer, in a session that is resumed.
    pub(super) fn repeat(&mut self, device: usize, connection: usize) {
        for Outgoing {
            id,
            number,
            is_received,
        } in self.devices[device].session.outgoing.clone()
        {
            if is_received {
                self.say(connection, Packet::Ack(wire::PUBREL, id, 0));
                continue;
            }
            self.messages[number].is_repeated = true;
            if self.messages[number].qos == 2 {
                self.app.count("repeated publishes of QoS 2");
            }
            let packet = self.messages[number].packet(number, id);
            self.say(connection, Packet::Publish(packet));
        }
    }
}
