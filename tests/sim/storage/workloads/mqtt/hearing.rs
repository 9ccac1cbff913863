//! What devices do with the packets of the server.

use super::ledger::Session;
use super::plan::SECRET;
use super::rules::require;
use super::saying::LATE_ID;
use super::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, Publish, is_shared};
use super::{Devices, socket};
use crate::chance::chance;
use crate::storage::rules::{Checked, Rule};
use std::time::Duration;

impl Devices {
    /// Takes what a connection has got, and perhaps answers it.
    pub(super) fn listen(&mut self, connection: usize) -> Checked {
        let own = &mut self.connections[connection];
        let Some(mut socket) = own.plug.and_then(|it| socket(&self.app, it)) else {
            return Ok(());
        };
        let is_v5 = self.devices[own.device].plan.is_v5;
        let is_used = own.ended_at.is_none();
        let sent = &mut socket.to_client;
        match &mut own.narrow {
            Some(narrow) => own.input.extend(narrow.carry(sent, self.now)),
            None => own.input.append(sent),
        }
        drop(socket);
        let packets = std::iter::from_fn(|| Packet::take(&mut own.input, is_v5)).collect();
        for packet in self.distort_heard(connection, packets) {
            self.trace(
                connection,
                if is_used { "hears" } else { "misses" },
                &packet,
            );
            require(
                !matches!(packet, Packet::Ack(PUBACK, LATE_ID, 0)),
                Rule::OneHolder,
                || format!("{connection} is served after its takeover"),
            )?;
            if is_used {
                self.hear(connection, packet)?;
            }
        }
        while is_used
            && (self.is_resting || chance(&mut self.rng, self.plan.diligence))
            && self.answer(connection)
        {}
        Ok(())
    }

    fn hear(&mut self, connection: usize, packet: Packet) -> Checked {
        let is_accepted = self.connections[connection].accepted_at.is_some();
        let is_first = matches!(packet, Packet::Connack(..));
        let text = || format!("{connection} gets {packet:?}");
        require(is_accepted != is_first, Rule::Answered, text)?;
        match packet {
            Packet::Connack(has_session, 0) => self.hear_connack(connection, has_session),
            Packet::Publish(publish) => self.hear_publish(connection, &publish),
            Packet::Ack(first, id, code) => self.hear_ack(connection, first, id, code),
            Packet::Changed(id, code) => self.hear_change(connection, id, code),
            // The server closes the connection next.
            _ => Ok(()),
        }
    }

    fn hear_connack(&mut self, connection: usize, has_session: bool) -> Checked {
        let now = self.tick();
        let own = &mut self.connections[connection];
        own.accepted_at = Some(now);
        let index = own.device;
        let device = &mut self.devices[own.device];
        let expected = if own.is_clean_start {
            Some(false)
        } else {
            device.has_session
        };
        require(expected != Some(!has_session), Rule::Present, || {
            format!("{connection} hears \"session present\" as {has_session}")
        })?;
        device.has_session = Some(true);
        device.wants_clean_start = false;
        if !has_session {
            device.session = Session {
                began_at: now,
                ..Session::default()
            };
        }
        if has_session {
            let latest = self.now.after(self.app.stage().model.context.clock_error);
            for earlier in self.connections.iter_mut().filter(|it| it.device == index) {
                if let (Some(will), Some(ended_at)) = (&mut earlier.will, earlier.ended_at) {
                    let delay = Duration::from_secs(will.delay_seconds.into());
                    will.is_cancelled |= !will.is_hastened && latest < ended_at.after(delay);
                }
            }
            self.app.count("resumed sessions");
            self.repeat(index, connection);
        }
        self.publish_late(index);
        Ok(())
    }

    fn hear_publish(&mut self, connection: usize, publish: &Publish) -> Checked {
        let Publish {
            qos, id, number, ..
        } = *publish;
        let own = &mut self.connections[connection];
        let (plan, session) = {
            let device = &mut self.devices[own.device];
            (device.plan, &mut device.session)
        };
        let known = session.received.get(&id).or_else(|| own.in_flight.get(&id));
        let is_same = |it: &Option<usize>| *it == number && publish.is_duplicate;
        require(known.is_none_or(is_same), Rule::Identifiers, || {
            format!("{connection} gets {publish:?}, and has that identifier for {known:?}")
        })?;
        // A reminder of 3.1.1 may cross the acknowledgement.
        let is_reminder = publish.is_duplicate && number.is_none_or(|it| own.seen.contains(&it));
        if qos > 0 && !is_reminder {
            own.in_flight.insert(id, number);
        }
        let room = usize::from(plan.window).checked_sub(own.in_flight.len());
        require(!plan.is_v5 || room.is_some(), Rule::Identifiers, || {
            format!("{connection} has too much in flight: {:?}", own.in_flight)
        })?;
        let is_new = qos < 2 || session.received.insert(id, number).is_none();
        session.taken.extend(number.filter(|_| qos != 1));
        // A store without room does not queue a will.
        let may_be_live = self.excuses.may_reject && publish.topic.starts_with("will/");
        if qos == 1 && publish.topic != SECRET && !is_shared(&publish.topic) && !may_be_live {
            let is_open = |number: &usize| !session.taken.contains(number);
            session.unanswered.extend(number.filter(is_open));
        }
        match qos {
            0 => {}
            1 => own.owed.push_back((PUBACK, id, number)),
            _ => own.owed.push_back((PUBREC, id, None)),
        }
        for (is_met, case) in [
            (plan.is_v5 && room == Some(0), "full windows"),
            (publish.is_duplicate, "repeated deliveries"),
            (qos == 2, "deliveries of QoS 2"),
            (true, "deliveries"),
        ] {
            if is_met {
                self.app.count(case);
            }
        }
        match number {
            Some(number) => self.judge_delivery(connection, number, publish, is_new),
            None => Ok(()),
        }
    }

    fn hear_ack(&mut self, connection: usize, first: u8, id: u16, code: u8) -> Checked {
        let now = self.tick();
        let own = &mut self.connections[connection];
        let session = &mut self.devices[own.device].session;
        if first == PUBREL {
            session.received.remove(&id);
            own.owed.push_back((PUBCOMP, id, None));
            return Ok(());
        }
        let place = session.outgoing.iter().position(|it| {
            let awaited = [PUBACK, PUBREC, PUBCOMP];
            let step = self.messages[it.number].qos - 1 + u8::from(it.is_received);
            it.id == id && awaited[usize::from(step)] == first
        });
        let text = || format!("{connection} gets {first:x} with {code:x} for {id}");
        require(place.is_some(), Rule::Answered, text)?;
        let place = place.expect("it was checked");
        let message = &mut self.messages[session.outgoing[place].number];
        if first != PUBCOMP {
            let may_fail = message.is_forbidden || self.excuses.may_reject;
            require(code < 0x80 || may_fail, Rule::Answered, text)?;
            message.acked_at = (code < 0x80).then_some(now);
        }
        if first == PUBREC && code < 0x80 {
            session.outgoing[place].is_received = true;
            own.owed.push_back((PUBREL, id, None));
        } else {
            session.outgoing.remove(place);
        }
        Ok(())
    }

    fn hear_change(&mut self, connection: usize, id: u16, code: u8) -> Checked {
        let now = self.tick();
        let own = &mut self.connections[connection];
        let text = || format!("{connection} gets {code:x} for the change {id}");
        let change = own.changes.remove(&id);
        require(change.is_some(), Rule::Answered, text)?;
        let (filter, said_at) = change.expect("it was checked");
        if code >= 0x80 {
            let may_fail = own.is_restricted && filter == SECRET || self.excuses.may_reject;
            return require(may_fail, Rule::Answered, text);
        }
        let all = self.devices[own.device].session.subscriptions.iter_mut();
        for one in all.filter(|it| it.filter == filter) {
            if one.said_at == said_at {
                one.acked_at = Some(now);
            } else if one.said_at < said_at && one.is_ending {
                one.ended_at.get_or_insert(now);
            }
        }
        Ok(())
    }
}
