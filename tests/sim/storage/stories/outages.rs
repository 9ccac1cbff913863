//! Random faults that outlast every timeout, while an operator moves replicas.
//!
//! No disk is lost and no replica is given up, so the stream must keep every message that it has
//! acknowledged, report no loss, and recover without an operator.

use super::operator::{check_nothing_is_lost, name, partition, publish_for, servers_of_stream};
use super::{create, end, heal, keeps_its_rules_in, publish, settle};
use crate::storage::app::App;
use crate::storage::rules::Checked;
use crate::storage::seen::trace;
use crate::storage::server::End;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[test]
fn expensive_long_outages_during_moves_lose_nothing() {
    keeps_its_rules_in(8, 5, |_| {}, outages);
}

async fn outages(app: App) -> Checked {
    create(&app, json!({})).await?;
    let all: Vec<usize> = (0..app.plan.servers).collect();
    for _ in 0..2 {
        publish(&app).await?;
        let servers = servers_of_stream(&app).await?;
        command(&app, &servers);
        for _ in 0..app.range(1, 4) {
            for _ in 0..app.range(0, app.pick(&[20, 100, 400])) {
                app.next_step().await;
            }
            strike(&app, &all);
            if app.chance(30) {
                command(&app, &servers);
            }
        }
        publish_for(&app, app.pick(&[5, 75, 135]), &all).await?;
        if app.chance(30) {
            command(&app, &servers);
            publish_for(&app, 5, &all).await?;
        }

        heal(&app);
        publish(&app).await?;
        settle(&app).await?;
        app.await_health().await?;
        check_nothing_is_lost(&app).await?;
    }
    Ok(())
}

/// Sends a command, and does not wait for its answer.
fn command(app: &App, servers: &[usize]) {
    let (call, body) = match app.range(0, 6) {
        0 => ("CANCEL_MOVE", Value::Null),
        1 | 2 => {
            let mut config = app.record("S").config.clone();
            config["num_replicas"] = json!(app.range(1, 6));
            ("UPDATE", config)
        }
        _ => ("PEER.EVACUATE", json!({"peer": name(app.pick(servers))})),
    };
    drop(app.call(&format!("STREAM.{call}.S"), &body));
}

/// The fault lasts until all are healed.
fn strike(app: &App, all: &[usize]) {
    let one = app.pick(all);
    let other = app.pick(all);
    let kind = app.range(0, 8);
    trace(app.now(), || format!("FAULT {kind} of n{one} and n{other}"));
    match kind {
        0 => end(app, one, app.pick(&[End::Stopped, End::Killed])),
        1 => app.stage().cluster.servers[one].paused_until = MonoTime::NEVER,
        2 => app.stage().cluster.links.sever(one, other, MonoTime::NEVER),
        3 => app.stage().cluster.links.stall(one, other, MonoTime::NEVER),
        4 => {
            let latency = Duration::from_millis(app.range(0, 80).into());
            app.stage().cluster.servers[one].latency = latency;
        }
        _ => partition(app, &[one, other]),
    }
}
