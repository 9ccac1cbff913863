//! Tests lame duck mode with more clients than one turn can notify or close.

use super::{Driven, QUIET};
use crate::shard::Effect;
use std::time::Duration;
use trunkline_base::limits::JOB_STEPS;
use trunkline_configuration::config::Options;

fn is_deserted(driven: &mut Driven) -> bool {
    let is_it = |effect: &Effect| matches!(effect, Effect::LameDuckDone);
    let found = driven.effects.iter().any(is_it);
    driven.effects.clear();
    found
}

#[test]
fn many_clients_are_notified_in_slices_and_closed_one_by_one() {
    const CLIENTS: usize = 2_000;
    let mut driven = Driven::new(&Options {
        lame_duck_duration: Duration::from_secs(30),
        lame_duck_grace_period: Duration::from_secs(10),
        ..Options::default()
    });
    let told = QUIET.replace('{', "{\"protocol\":1,");
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            let id = driven.connect();
            driven.say(id, &format!("CONNECT {told}\r\nPING\r\n"));
            driven.heard(id);
            id
        })
        .collect();
    driven.shard.enter_lame_duck();
    let mut turns = 0;
    while driven.shard.has_jobs() {
        driven.shard.set_budget(JOB_STEPS);
        driven.shard.run_jobs();
        let used = driven.shard.budget().used_out_of(JOB_STEPS);
        assert!(used < 2 * u64::from(JOB_STEPS), "{used}");
        turns += 1;
    }
    assert!(turns > 10, "{turns}");
    driven.shard.set_budget(u32::MAX);
    for id in clients {
        assert_eq!(driven.heard(id).matches("\"ldm\":true").count(), 1);
    }
    // This client was accepted before the listeners closed.
    let late = driven.connect();
    driven.wait(Duration::from_secs(9));
    assert_eq!(driven.shard.snapshot().connections, CLIENTS + 1);
    assert!(!is_deserted(&mut driven));
    let mut last = CLIENTS + 1;
    while driven.shard.snapshot().connections > 0 {
        assert!(!is_deserted(&mut driven), "{last} are left");
        driven.wait(Duration::from_millis(100));
        let now = driven.shard.snapshot().connections;
        assert!(now + 100 > last, "{last} and then {now}");
        last = now;
    }
    assert!(driven.shard.connections.sessions.client(late).is_none() && is_deserted(&mut driven));
    assert!(driven.now.since(trunkline_base::clock::MonoTime::ZERO) <= Duration::from_secs(31));
}

#[test]
fn clients_in_slots_that_were_passed_are_closed_too() {
    let mut driven = Driven::new(&Options {
        lame_duck_duration: Duration::from_secs(30),
        lame_duck_grace_period: Duration::from_secs(10),
        ..Options::default()
    });
    let first = driven.connect();
    let _ = driven.connect();
    driven.shard.enter_lame_duck();
    driven.shard.run_jobs();
    while driven.shard.connections.sessions.client(first).is_some() {
        driven.wait(Duration::from_millis(100));
    }
    driven.shard.release(first);
    // This client was accepted before the listeners closed.
    assert_eq!(driven.connect().slot, first.slot);
    driven.wait(Duration::from_secs(30));
    assert_eq!(driven.shard.snapshot().connections, 0);
}
