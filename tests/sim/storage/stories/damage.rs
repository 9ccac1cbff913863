//! Any file of any server is damaged, also in its last write, beside kills and pauses.
//!
//! The rules: no sequence is given twice, an acknowledged message is there or in the list of
//! losses, nothing is lost while each message has a sound copy, and the stream serves again without
//! an operator.

use super::{
    SEEDS, compare_replicas, create, heal, info, is_noticed, keeps_its_rules, publish, set_clocks,
    settle, tell, three_servers, try_publish,
};
use crate::storage::app::App;
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::plan::Plan;
use crate::storage::rules::{Checked, Rule};
use crate::storage::seen::trace;
use crate::storage::server::End;
use serde_json::json;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

#[test]
fn damage_of_one_server_at_a_time_loses_nothing() {
    keeps_its_rules(one_server_is_damaged);
}

#[test]
fn expensive_wrong_bits_in_different_messages_of_all_servers_lose_nothing() {
    keeps_its_rules(each_server_has_a_wrong_bit);
}

#[test]
fn expensive_a_different_lost_block_on_each_server_loses_nothing() {
    keeps_its_rules(each_server_loses_a_block);
}

#[test]
fn expensive_damage_of_all_servers_costs_only_listed_messages() {
    let focus = |plan| Plan {
        continues_without_majority: true,
        ..three_servers(plan)
    };
    crate::storage::search(SEEDS, focus, |world| tell(world, all_servers_are_damaged));
}

#[test]
fn a_start_that_takes_damage_for_an_unfinished_write_is_noticed() {
    is_noticed(one_server_is_damaged, Mutant::NoDoubt, &[Rule::OneHistory]);
}

/// The damaged server may be the only one beside a paused leader that has the last messages.
async fn one_server_is_damaged(app: App) -> Checked {
    begin(&app).await?;
    for _ in 0..app.range(1, 3) {
        let first = app.range(0, 3) as usize;
        let [victim, absent, keeper] = [0, 1, 2].map(|place| (first + place) % 3);
        publish_while_down(&app, absent).await?;
        end(&app, victim);
        damage(&app, victim);
        go_on_without(&app, keeper).await?;
    }
    judge(&app, false).await
}

async fn each_server_has_a_wrong_bit(app: App) -> Checked {
    begin(&app).await?;
    publish_some(&app, 3).await?;
    settle(&app).await?;
    let mut sequences: Vec<u64> = app.record("S").seen.keys().copied().collect();
    for place in 0..3 {
        end(&app, place);
        let sequence = app.pick(&sequences);
        sequences.retain(|it| *it != sequence);
        let payload = app.record("S").message_at(sequence).payload.clone();
        let what = app.stage().cluster.servers[place].disks.flip_in(&payload);
        trace(app.now(), || format!("n{place}: {what:?}"));
    }
    go_on_without(&app, app.range(0, 3) as usize).await?;
    judge(&app, false).await
}

/// Each block has messages and commit records. No two blocks share a message.
async fn each_server_loses_a_block(app: App) -> Checked {
    begin(&app).await?;
    for _ in 0..60 {
        for _ in 0..app.range(1, 4) {
            let number = app.new_message("S", Message::to("s.0"), 1_000);
            app.send("S", number, 0);
        }
        app.sleep(Duration::from_millis(30)).await;
    }
    settle(&app).await?;
    let mut payloads = Vec::new();
    let mut distance = 0;
    let sequences: Vec<u64> = app.record("S").seen.keys().copied().collect();
    for sequence in sequences {
        let payload = app.record("S").message_at(sequence).payload.clone();
        distance += payload.len();
        if distance > 10_000 {
            distance = 0;
            payloads.push(payload);
        }
    }
    for place in 0..3 {
        super::end(&app, place, End::Stopped);
    }
    for (place, payload) in payloads[..3].iter().enumerate() {
        let what = app.stage().cluster.servers[place]
            .disks
            .lose_block_with(payload);
        trace(app.now(), || format!("n{place}: {what:?}"));
    }
    app.stage().cluster.links.wiretap.has_fork = true;
    go_on_without(&app, app.range(0, 3) as usize).await?;
    judge(&app, false).await
}

/// One server keeps its catalog, because an operator must choose among damaged ones.
async fn all_servers_are_damaged(app: App) -> Checked {
    begin(&app).await?;
    // The catalog and then the stream may each wait for a minute.
    app.stage().patience = Duration::from_secs(150);
    for _ in 0..app.range(1, 3) {
        let [absent, spared, last] = [0; 3].map(|_| app.range(0, 3) as usize);
        publish_while_down(&app, absent).await?;
        for place in 0..3 {
            end(&app, place);
            if place != spared {
                damage(&app, place);
            } else if app.chance(70) {
                let what = app.stage().cluster.servers[place].disks.damage_stream("S");
                trace(app.now(), || format!("n{place}: {what:?}"));
            }
        }
        go_on_without(&app, last).await?;
    }
    judge(&app, true).await
}

async fn begin(app: &App) -> Checked {
    let durability = app.pick(&["flushed", "written"]);
    create(
        app,
        json!({"metadata": {"trunkline.durability": durability}}),
    )
    .await
}

async fn publish_some(app: &App, least: u32) -> Checked {
    for _ in 0..app.range(least, 8) {
        publish(app).await?;
    }
    Ok(())
}

/// In most runs, the server misses the last messages. They may still be in the last write.
async fn publish_while_down(app: &App, absent: usize) -> Checked {
    publish_some(app, 0).await?;
    if app.chance(70) {
        end(app, absent);
    }
    publish_some(app, 1).await?;
    app.sleep(Duration::from_millis(app.pick(&[0, 0, 300, 8_000])))
        .await;
    Ok(())
}

fn end(app: &App, place: usize) {
    super::end(app, place, app.pick(&[End::Stopped, End::Killed]));
}

fn damage(app: &App, place: usize) {
    let hits_last_write = app.chance(30);
    let cluster = &mut app.stage().cluster;
    let disks = &mut cluster.servers[place].disks;
    let what = if hits_last_write {
        disks.wal.damage_last_write()
    } else {
        disks.damage()
    };
    trace(cluster.now, || format!("n{place}: {what:?}"));
    // The member may have forgotten its vote, and its group may begin anew.
    cluster.links.wiretap.has_fork = true;
}

/// The others begin, and get publishes for some seconds. Then all faults end.
async fn go_on_without(app: &App, last: usize) -> Checked {
    {
        let cluster = &mut app.stage().cluster;
        let was_up = cluster.servers[last].is_up();
        cluster.heal((!was_up).then_some(last));
        cluster.servers[last].paused_until = if was_up {
            MonoTime::NEVER
        } else {
            MonoTime::ZERO
        };
    }
    let end = app.now().after(Duration::from_secs(app.pick(&[0, 3, 10])));
    while app.now() < end {
        try_publish(app).await?;
        app.sleep(Duration::from_millis(700)).await;
    }
    heal(app);
    publish_some(app, 1).await?;
    settle(app).await
}

/// The scrub begins a minute after a start, with the streams that are some hours old.
async fn await_scrub(app: &App) -> Checked {
    // A stream that moves to another shard may miss a round.
    app.stage().cluster.are_streams_moved = false;
    (0..3).for_each(|place| end(app, place));
    heal(app);
    settle(app).await?;
    set_clocks(app, &[0, 1, 2], 7).await;
    app.sleep(Duration::from_secs(80)).await;
    settle(app).await
}

async fn judge(app: &App, may_lose: bool) -> Checked {
    await_scrub(app).await?;
    let is_reported = info(app, |_| true).await?["state"]["lost"]["msgs"][0].is_u64();
    Rule::LossIsReported.check(may_lose || !is_reported, || "a false alarm".to_owned())?;
    compare_replicas(app)?;

    let content = app.stage().cluster.servers[0].disks.content("S");
    let content = content.expect("it has a replica").expect("it is sound");
    let record = app.record("S");
    for sequence in record.seen.keys() {
        let found = content.messages.get(sequence);
        let is_same = found.is_none_or(|it| *it == record.message_at(*sequence).payload);
        Rule::OneHistory.check(is_same, || format!("{sequence} is another message"))?;
        let is_listed = content.losses.gaps().any(|gap| gap.contains(sequence));
        Rule::Durable.check(found.is_some() || is_listed && is_reported, || {
            format!("{sequence} is lost, and the list is {:?}", content.losses)
        })?;
    }
    Ok(())
}
