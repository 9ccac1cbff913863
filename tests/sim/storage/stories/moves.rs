//! A fault or an operator strikes while a replica moves, or the new server is unlike the others.

use super::operator::{
    await_healthz, change_peer, check_messages, check_nothing_is_lost, name, partition,
    publish_for, replica, servers_in, servers_of_stream, start, step_until, survey, wipe,
};
use super::{create, end, heal, info, keeps_its_rules_in, publish, settle};
use crate::storage::app::App;
use crate::storage::disks::Stall;
use crate::storage::plan::SMALL_STORE_BYTES;
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::End;
use serde_json::json;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::consensus::Peer;

#[test]
fn a_majority_that_is_cut_off_at_the_end_of_a_move_keeps_its_messages() {
    keeps_its_rules_in(4, 5, |_| {}, majority_is_cut_off);
}

#[test]
fn removing_the_target_of_a_move_keeps_the_messages_of_its_source() {
    keeps_its_rules_in(4, 5, |plan| plan.replicas = 1, target_is_removed);
}

#[test]
fn a_rolling_restart_without_volumes_waits_for_a_move() {
    keeps_its_rules_in(4, 4, |_| {}, servers_are_replaced);
}

#[test]
fn a_departing_replica_that_returns_empty_is_not_current() {
    keeps_its_rules_in(2, 4, |_| {}, departing_server_is_wiped);
}

#[test]
fn a_distant_server_becomes_a_voter_under_load() {
    keeps_its_rules_in(2, 4, |_| {}, target_is_distant);
}

#[test]
fn streams_can_grow_beside_servers_with_small_disks() {
    let focus = |plan: &mut crate::storage::plan::Plan| {
        plan.small_servers = 2;
        plan.replicas = 1;
    };
    keeps_its_rules_in(2, 4, focus, disks_are_unequal);
}

/// Returns the servers of `S`, with its leader first.
async fn begin(app: &App) -> Checked<Vec<usize>> {
    create(app, json!({})).await?;
    for _ in 0..5 {
        publish(app).await?;
    }
    settle(app).await?;
    servers_of_stream(app).await
}

/// The server that gets a new replica.
async fn await_target(app: &App, old: &[usize]) -> Checked<usize> {
    let is_target = |place: &usize| !old.contains(place) && replica(app, *place).is_some();
    step_until(app, "a new replica", || {
        (0..app.plan.servers).find(is_target)
    })
    .await
}

fn stall_copies(app: &App, old: &[usize], time: Duration) {
    let cluster = &mut app.stage().cluster;
    for place in (0..app.plan.servers).filter(|it| !old.contains(it)) {
        cluster.servers[place].stall(Stall::Stream("S"), cluster.now.after(time));
    }
}

/// The catalog still lists the old voters. One of them and the new voter look like a majority.
async fn majority_is_cut_off(app: App) -> Checked {
    let old = begin(&app).await?;
    let catalog = survey(&app, 0).and_then(|it| it.catalog);
    let meta_leader = catalog.expect("it is clustered").cluster.leader;
    let leaving = old.iter().copied().find(|it| name(*it) == meta_leader);
    let leaving = leaving.unwrap_or(old[2]);
    let staying: Vec<usize> = old.iter().copied().filter(|it| *it != leaving).collect();

    change_peer(&app, "EVACUATE", leaving).await?;
    let target = await_target(&app, &old).await?;
    let gone = Peer::named(&name(leaving)).to_string();
    let knows_end = |place: usize| {
        let group = replica(&app, place).and_then(|it| it.group);
        group.is_some_and(|it| !it.is_catching_up && it.peers.iter().all(|it| it.peer != gone))
    };
    step_until(&app, "the end of the move", || {
        knows_end(target).then_some(())
    })
    .await?;
    let are_majority = staying.iter().all(|it| knows_end(*it));
    partition(&app, &staying);

    let acknowledged = publish_for(&app, 80, &staying).await?;
    Rule::Progress.check(acknowledged > 20 || !are_majority, || {
        "a majority stops".to_owned()
    })?;
    heal(&app);
    settle(&app).await?;
    check_nothing_is_lost(&app).await
}

async fn target_is_removed(app: App) -> Checked {
    let old = begin(&app).await?;
    stall_copies(&app, &old, Duration::from_secs(3));
    change_peer(&app, "EVACUATE", old[0]).await?;
    let target = await_target(&app, &old).await?;
    app.sleep(Duration::from_millis(app.range(0, 500).into()))
        .await;
    end(&app, target, End::Killed);
    end(&app, old[0], End::Stopped);
    app.sleep(Duration::from_secs(5)).await;
    change_peer(&app, "REMOVE", target).await?;
    app.sleep(Duration::from_secs(app.pick(&[10, 70]))).await;

    app.stage().cluster.heal(Some(target));
    publish(&app).await?;
    heal(&app);
    settle(&app).await?;
    check_nothing_is_lost(&app).await
}

/// Each server comes back empty, and the next one follows when it is healthy.
async fn servers_are_replaced(app: App) -> Checked {
    let old = begin(&app).await?;
    stall_copies(&app, &old, Duration::from_secs(30));
    change_peer(&app, "EVACUATE", old[2]).await?;
    await_target(&app, &old).await?;
    for place in old.into_iter().rev() {
        wipe(&app, place);
        start(&app, place);
        await_healthz(&app, place).await?;
    }
    publish(&app).await?;
    settle(&app).await?;
    check_messages(&app).await.map(drop)
}

async fn departing_server_is_wiped(app: App) -> Checked {
    let old = begin(&app).await?;
    stall_copies(&app, &old, Duration::from_secs(30));
    change_peer(&app, "EVACUATE", old[2]).await?;
    await_target(&app, &old).await?;
    app.sleep(Duration::from_secs(5)).await;
    wipe(&app, old[2]);
    start(&app, old[2]);
    app.sleep(Duration::from_secs(10)).await;
    let shown = info(&app, |_| true).await?["cluster"]["replicas"].take();
    let mut replicas = shown.as_array().into_iter().flatten();
    let is_current = replicas.any(|it| it["name"] == name(old[2]) && it["current"] == true);
    Rule::Health.check(!is_current, || shown.to_string())
}

/// A round trip takes 150 ms, so the learner always lacks more entries than a fixed limit allows.
async fn target_is_distant(app: App) -> Checked {
    let old = begin(&app).await?;
    let target = (0..4).find(|it| !old.contains(it)).expect("a spare server");
    app.stage().cluster.servers[target].latency = Duration::from_millis(75);
    let mut moved_at = None;
    for count in 0.. {
        drop(app.request(old[0], ["s.load", ""], b"x"));
        app.sleep(Duration::from_millis(2)).await;
        if count == 100 {
            drop(app.call("STREAM.PEER.EVACUATE.S", &json!({"peer": name(old[2])})));
            moved_at = Some(app.now());
        }
        let group = replica(&app, target).and_then(|it| it.group);
        if group.is_some_and(|it| !it.is_catching_up) {
            break;
        }
        let end = moved_at.map_or(MonoTime::NEVER, |it| it.after(Duration::from_secs(10)));
        Rule::Progress.check(app.now() < end, || "the learner never votes".to_owned())?;
    }
    info(&app, |it| !servers_in(it).contains(&old[2]))
        .await
        .map(drop)
}

/// Each stream grows to half the size of a small disk, after the cluster has had time to rebalance.
async fn disks_are_unequal(app: App) -> Checked {
    const STREAMS: u32 = 12;
    const MESSAGE_BYTES: u64 = SMALL_STORE_BYTES / 32;
    app.await_health().await?;
    for number in 0..STREAMS {
        let config = json!({"name": format!("G{number}"), "subjects": [format!("g.{number}")]});
        app.create_stream(config).await?;
    }
    let payload = vec![b'x'; usize::try_from(MESSAGE_BYTES).expect("small")];
    for round in 0..16 {
        for number in 0..STREAMS {
            let subject = format!("g.{number}");
            let answer = app.request(0, [&subject, ""], &payload).await;
            let answer = answer.map(|it| it.json()).unwrap_or_default();
            Rule::Room.check(answer["seq"] == round + 1, || {
                format!("{subject}: {answer}")
            })?;
        }
        if round == 1 {
            app.sleep(Duration::from_secs(60)).await;
            settle(&app).await?;
        }
    }
    Ok(())
}
