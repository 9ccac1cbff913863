//! The promises to devices. Some are checked at each delivery, and the others at rest.

use super::Devices;
use super::ledger::{Connection, Message, Subscription};
use super::plan::{SECRET, WATCHER};
use super::wire::{Publish, is_shared, matches};
use crate::storage::rules::{Checked, Rule};
use std::collections::BTreeSet;
use std::time::Duration;

pub(super) fn require(holds: bool, rule: Rule, text: impl FnOnce() -> String) -> Checked {
    rule.check(holds, text)
}

impl Devices {
    /// `is_new` unless it repeats a delivery of QoS 2 that is not released.
    pub(super) fn judge_delivery(
        &mut self,
        connection: usize,
        number: usize,
        publish: &Publish,
        is_new: bool,
    ) -> Checked {
        let filters = self.judge_right(connection, number, publish)?;
        if publish.is_retained {
            self.judge_retained(connection, number, publish)?;
        } else if is_shared(&publish.topic) {
            self.judge_member(connection, number, publish)?;
        } else {
            self.judge_order(connection, number, publish)?;
        }
        self.connections[connection].seen.insert(number);
        if publish.qos < 2 || !is_new || publish.is_retained {
            return Ok(());
        }
        let index = self.connections[connection].device;
        let is_will = self.messages[number].is_will;
        // A full store does not record which wills it has published.
        let may_repeat = is_will && self.excuses.may_reject && !self.app.plan.is_single();
        let device = &mut self.devices[index];
        let session = device.session.began_at;
        let copies = device.copies.entry(number).or_insert((session, 0));
        copies.1 += 1;
        // A live message comes once for each subscription.
        let most = if device.plan.is_persistent() {
            1
        } else {
            filters
        };
        let rule = if is_will { Rule::Will } else { Rule::Once };
        require(
            copies.0 == session && copies.1 <= most || may_repeat,
            rule,
            || format!("{connection} gets {number} again"),
        )?;
        if is_will && index == WATCHER {
            self.judge_will(number)
        } else {
            Ok(())
        }
    }

    /// Whether a connection may get a message at all. Returns for how many filters.
    fn judge_right(&self, connection: usize, number: usize, publish: &Publish) -> Checked<usize> {
        let message = &self.messages[number];
        let own = &self.connections[connection];
        let device = &self.devices[own.device];
        let text = || format!("{connection} gets {publish:?}, which is {message:?}");
        let is_denied = message.is_forbidden || own.is_restricted && message.topic == SECRET;
        require(!is_denied, Rule::Permitted, text)?;
        let is_queued = device.plan.is_persistent() && publish.qos > 0;
        require(!(message.is_late && is_queued), Rule::OneHolder, text)?;
        let is_own = message.connection == connection || message.device == own.device && is_queued;
        let is_local = is_own && !message.is_will;
        let wants = |it: &&Subscription| {
            let is_current = it.may_hold_after(message.said_at) && !(it.is_no_local && is_local);
            matches(it.filter, &message.topic)
                && it.qos >= publish.qos
                && (publish.is_retained || is_current)
        };
        let wanting = device.session.subscriptions.iter().filter(wants);
        let filters: BTreeSet<&str> = wanting.map(|it| it.filter).collect();
        let is_intact = publish.topic == message.topic
            && publish.qos <= message.qos
            && (message.is_retained || !publish.is_retained);
        require(is_intact && !filters.is_empty(), Rule::Wanted, text)?;
        Ok(filters.len())
    }

    fn judge_order(&mut self, connection: usize, number: usize, publish: &Publish) -> Checked {
        let message = &self.messages[number];
        if message.is_repeated || message.is_late {
            return Ok(());
        }
        let topic = message.topic.clone();
        let lanes = &mut self.connections[connection].lanes;
        let lane = (message.connection, topic, message.qos, publish.qos > 0);
        let seen = lanes.entry(lane).or_default();
        let is_in_order = !seen.insert(number) || seen.last() == Some(&number);
        require(is_in_order, Rule::Order, || {
            format!("{connection} gets {number} after {:?}", seen.last())
        })
    }

    fn judge_member(&mut self, connection: usize, number: usize, publish: &Publish) -> Checked {
        self.app.count("shared deliveries");
        let message = &mut self.messages[number];
        let Some(before) = message.member.replace(connection) else {
            return Ok(());
        };
        let [one, other] = [before, connection].map(|it| &self.connections[it]);
        // A message of QoS 1 goes to another member if the first one leaves.
        let may_have_left = one.ended_at.is_some() || one.is_overtaken || other.is_overtaken;
        let may_pass = may_have_left && publish.qos == 1 || message.is_repeated && message.qos == 1;
        require(
            one.device == other.device || may_pass,
            Rule::OneMember,
            || format!("{before} and {connection} get {number}"),
        )
    }

    /// The retained messages of the same topic that were published later, and replace it for sure.
    fn successors(&self, number: usize) -> impl Iterator<Item = (usize, &Message)> {
        let own = &self.messages[number];
        let later = self.messages.iter().enumerate().skip(number + 1);
        later.filter(move |(_, it)| {
            let may_be_earlier = own.is_repeated && own.acked_at.is_none_or(|at| at > it.said_at);
            it.topic == own.topic && !may_be_earlier
        })
    }

    fn judge_retained(&mut self, connection: usize, number: usize, publish: &Publish) -> Checked {
        self.app.count("retained deliveries");
        if publish.is_duplicate {
            return Ok(());
        }
        let own = &self.connections[connection];
        let mut all = self.devices[own.device].session.subscriptions.iter();
        let first = all.find(|it| {
            // With a QoS, it may be the rest of what an earlier connection has asked for.
            let may_ask = it.connection == connection || it.qos.min(publish.qos) > 0;
            may_ask && matches(it.filter, &publish.topic)
        });
        let asked_at = first.map_or(u64::MAX, |it| it.said_at);
        let mut fresh = Vec::new();
        for (later, message) in self.successors(number) {
            let is_stale = message.acked_at.is_some_and(|at| at < asked_at);
            require(!is_stale, Rule::Retained, || {
                format!("{connection} gets {number}, which {later} has replaced")
            })?;
            fresh.extend(
                own.seen
                    .contains(&later)
                    .then_some([connection, number, later]),
            );
        }
        self.stale_after_fresh.extend(fresh);
        Ok(())
    }

    fn judge_will(&mut self, number: usize) -> Checked {
        self.app.count("wills");
        let connection = self.messages[number].connection;
        let own = &mut self.connections[connection];
        let will = own.will.as_mut().expect("it has one");
        will.has_come = true;
        let delay = Duration::from_secs(will.delay_seconds.into());
        // The delay outlasts a restart as a date.
        let latest = self.now.after(self.app.stage().model.context.clock_error);
        let is_due = match own.ended_at {
            Some(at) => at.after(delay) <= latest || will.is_hastened,
            None => own.is_overtaken,
        };
        let may_miss_goodbye = own.is_overtaken || own.has_seen_crash || self.excuses.is_rough;
        let is_void = will.is_cancelled || own.has_said_goodbye && !may_miss_goodbye;
        let holds = own.accepted_at.is_none() || is_due && !is_void;
        require(holds, Rule::Will, || {
            format!("the will {number} of {connection} comes: {own:?}")
        })
    }

    /// All devices are gone, and all delays are over.
    pub(super) fn judge_missing_wills(&self) -> Checked {
        let may_be_dropped = self.excuses.may_reject || self.plan.has_short_queues;
        for (connection, own) in self.connections.iter().enumerate() {
            let Some(will) = own.will.as_ref().filter(|_| !may_be_dropped) else {
                continue;
            };
            let later = &self.connections[connection + 1..];
            let is_last = !own.is_overtaken && later.iter().all(|it| it.device != own.device);
            // A server that was cut off stores no will of a clean session that has a successor.
            let is_kept = self.devices[own.device].plan.is_persistent()
                || is_last
                || self.app.plan.is_single();
            let is_due = own.accepted_at.is_some()
                && !own.has_said_goodbye
                && is_kept
                && (will.delay_seconds == 0 || is_last);
            require(will.has_come || !is_due, Rule::Will, || {
                format!("the will of {connection} never comes: {own:?}")
            })?;
        }
        Ok(())
    }

    /// All devices are connected, and have answered everything.
    pub(super) fn judge_rest(&mut self) -> Checked {
        let now = self.tick();
        for message in self.messages.iter_mut().filter(|it| it.qos == 0) {
            let is_open = self.connections[message.connection].ended_at.is_none();
            // A retained message of QoS 0 is dropped if the session store has trouble.
            if is_open && !(message.is_retained && self.excuses.is_rough) {
                message.acked_at.get_or_insert(now);
            }
        }
        for [connection, stale, fresh] in std::mem::take(&mut self.stale_after_fresh) {
            let message = &self.messages[fresh];
            let was_stored = message.acked_at.is_some() && !message.is_repeated;
            require(!was_stored, Rule::Retained, || {
                format!("{connection} gets the retained {stale} after {fresh}")
            })?;
        }
        for (index, device) in self.devices.iter().enumerate() {
            let open = &device.session.unanswered;
            require(open.is_empty(), Rule::Delivered, || {
                format!("d{index} does not get {open:?} again")
            })?;
        }
        let all = self.messages.iter().enumerate();
        let acked = all.filter(|(_, it)| it.acked_at.is_some() && !it.is_forbidden);
        for (number, message) in acked.filter(|(_, it)| !it.is_deletion) {
            if is_shared(&message.topic) {
                self.judge_group(number, message)?;
                continue;
            }
            for connection in self.devices.iter().filter_map(|it| it.connection) {
                self.judge_arrival(connection, number, message)?;
            }
        }
        Ok(())
    }

    fn judge_arrival(&self, connection: usize, number: usize, message: &Message) -> Checked {
        let own: &Connection = &self.connections[connection];
        let device = &self.devices[own.device];
        if message.topic == SECRET && device.was_restricted {
            return Ok(());
        }
        let all = device.session.subscriptions.iter();
        for one in all.filter(|it| matches(it.filter, &message.topic)) {
            let is_queued = device.plan.is_persistent() && one.qos.min(message.qos) > 0;
            let is_local = one.is_no_local && message.device == own.device;
            if is_local || is_queued && self.plan.has_short_queues {
                continue;
            }
            let text = || format!("{connection} lacks {number}, {message:?}, for {one:?}");
            let was_there = own.accepted_at.is_some_and(|at| at < message.said_at);
            if one.holds_since(message.said_at)
                && (is_queued || was_there && !self.excuses.may_drop)
            {
                let rule = if is_queued {
                    Rule::Delivered
                } else {
                    Rule::Subscribed
                };
                require(device.session.taken.contains(&number), rule, text)?;
            }
            let is_last = || {
                let mut same = self.messages.iter().enumerate();
                !same.any(|(other, it)| {
                    let may_follow = it.is_repeated && it.acked_at > Some(message.said_at);
                    it.topic == message.topic && (other > number || other < number && may_follow)
                })
            };
            let has_asked = one.connection == connection && one.holds_since(u64::MAX);
            if message.is_retained && has_asked && is_last() {
                require(own.seen.contains(&number), Rule::Retained, text)?;
            }
        }
        Ok(())
    }

    /// Some member must have a message, unless one may have left with it.
    fn judge_group(&self, number: usize, message: &Message) -> Checked {
        let mut has_member = false;
        let mut is_steady = !self.plan.has_short_queues;
        for device in self.devices.iter().filter(|it| it.plan.is_persistent()) {
            is_steady &= device.session.began_at < message.said_at;
            let all = device.session.subscriptions.iter();
            for one in all.filter(|it| matches(it.filter, &message.topic)) {
                has_member |= one.holds_since(message.said_at);
                is_steady &= !(one.is_ending && one.may_hold_after(message.said_at));
            }
        }
        let is_taken = (self.devices.iter()).any(|it| it.session.taken.contains(&number));
        let is_due = has_member && is_steady && message.qos > 0;
        require(is_taken || !is_due, Rule::OneMember, || {
            format!("no member gets {number}, {message:?}")
        })
    }
}
