//! Scripts for races that have been faults of the server. Each repeats the few actions that its
//! race needs, and the usual rules judge them.

use super::Devices;
use super::plan::Lifetime;
use super::saying::SHARED;
use crate::chance::chance;
use crate::storage::faults::Fault;
use crate::storage::workloads::Workload;
use crate::storage::{keeps_its_rules, plan};
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(super) enum Script {
    /// A device takes its own session over, and keeps the old connection open.
    Takeovers,
    /// A device joins a shared subscription while its messages flow. With `true`, it also leaves.
    Joins(bool),
    /// A device subscribes anew while another one replaces its retained message.
    RetainedRace,
}

impl Devices {
    pub(super) fn play(&mut self, script: Script) {
        let is_accepted = |own: &Devices, device: usize| {
            let connection = own.devices[device].connection;
            connection.is_some_and(|it| own.connections[it].accepted_at.is_some())
        };
        self.connect_first(3);
        if !is_accepted(self, 1) || !is_accepted(self, 2) {
            return;
        }
        match script {
            Script::Takeovers => self.take_over(1),
            Script::Joins(true) if chance(&mut self.rng, 30) => self.unsubscribe(2, SHARED[1]),
            Script::Joins(_) => {
                if self.devices[1].session.subscriptions.is_empty() {
                    self.subscribe(1, SHARED[1], 1, false);
                }
                self.subscribe(2, SHARED[1], 1, false);
                self.publish(1, "$s/kept", false);
            }
            Script::RetainedRace if self.devices[2].session.subscriptions.is_empty() => {
                self.publish(1, "r/1", true);
                self.subscribe(2, "r/#", 0, false);
            }
            Script::RetainedRace => {}
        }
    }
}

fn play(script: Option<Script>, faults: &[Fault], change: fn(&mut plan::Plan)) {
    keeps_its_rules(20, |plan| {
        let mut plan = plan.only(1, &[Workload::Mqtt], faults);
        plan.pace = Duration::from_micros(150);
        plan.devices.script = script;
        for device in &mut plan.devices.devices {
            device.session = Lifetime::Endless;
        }
        change(&mut plan);
        plan
    });
}

#[test]
fn a_connection_that_misses_its_takeover_has_one_will() {
    play(Some(Script::Takeovers), &[Fault::Suspend], |_| {});
}

#[test]
fn a_new_member_gets_no_live_copy_before_it_has_joined_the_queue() {
    play(Some(Script::Joins(true)), &[], |_| {});
}

#[test]
fn a_repeated_subscription_gets_no_live_copy_of_a_queued_message() {
    play(Some(Script::Joins(false)), &[], |_| {});
}

#[test]
fn a_retained_message_that_races_a_subscription_reaches_it() {
    play(Some(Script::RetainedRace), &[], |plan| plan.rounds = 6);
}

/// Each start has more session stores, and the next crash comes while they are being granted.
#[test]
fn a_crash_during_a_spreading_drops_no_will_and_fills_no_lane() {
    play(None, &[Fault::Kill, Fault::PowerCut], |plan| {
        plan.devices.stores = &[1, 2, 3, 4, 6, 8];
        plan.fault_paces = 5;
    });
}

#[test]
fn expensive_the_will_of_a_clean_session_comes_once_across_crashes_in_a_cluster() {
    keeps_its_rules(8, |plan| {
        let mut plan = plan.only(3, &[Workload::Mqtt], &[Fault::Kill]);
        for device in &mut plan.devices.devices[super::plan::WATCHER + 1..] {
            device.session = Lifetime::Clean;
        }
        plan
    });
}
