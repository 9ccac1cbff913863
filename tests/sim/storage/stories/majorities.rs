//! A group loses its majority, or a stream its only server.

use super::operator::{
    alert, check_messages, servers_in, servers_of_stream, start, step_until, survey, wipe,
};
use super::{create, end, heal, info, keeps_its_rules_in, publish, settle};
use crate::storage::app::App;
use crate::storage::plan::Plan;
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::End;
use crate::storage::workloads::archive::Archive;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::consensus::ABSENT_WAIT;

#[test]
fn two_servers_without_a_link_do_not_both_rescue_the_meta_group() {
    keeps_its_rules_in(6, 3, continues, link_is_down);
}

#[test]
fn a_mirror_that_lost_its_server_reports_what_its_origin_has_dropped() {
    keeps_its_rules_in(6, 3, |_| {}, mirror_is_wiped);
}

#[test]
fn a_torn_write_costs_one_wait_and_its_report_is_withdrawn() {
    keeps_its_rules_in(6, 3, |_| {}, power_cut_tears_a_write);
}

#[test]
fn two_servers_serve_at_once_after_an_interrupted_write() {
    keeps_its_rules_in(6, 3, |_| {}, power_cut_interrupts_a_write);
}

#[test]
fn a_replica_that_returns_after_a_restart_withdraws_the_loss() {
    keeps_its_rules_in(2, 5, continues, witness_returns);
}

#[test]
fn the_archive_names_the_messages_of_a_stream_that_lost_its_only_server() {
    keeps_its_rules_in(3, 3, |plan| plan.replicas = 1, archived_stream_is_wiped);
}

fn continues(plan: &mut Plan) {
    plan.continues_without_majority = true;
}

/// Each of the two counts the empty server in its majority. That one pauses as their waits end.
async fn link_is_down(app: App) -> Checked {
    create(&app, json!({})).await?;
    publish(&app).await?;
    wipe(&app, 1);
    app.stage().cluster.links.sever(0, 2, MonoTime::NEVER);
    app.sleep(Duration::from_secs(5)).await;
    start(&app, 1);
    let until_pause = Duration::from_millis(app.range(300, 900).into());
    app.sleep(ABSENT_WAIT - until_pause).await;
    let until = app.now().after(Duration::from_millis(1_400));
    app.stage().cluster.servers[1].paused_until = until;
    // A restart must not free the server for a second promise.
    if app.chance(50) {
        app.sleep(Duration::from_micros(
            app.range(1_400_000, 1_420_000).into(),
        ))
        .await;
        end(&app, 1, End::PowerCut);
        start(&app, 1);
    }
    app.sleep(ABSENT_WAIT + Duration::from_secs(15)).await;

    let has_rescued = |place: &usize| {
        let catalog = survey(&app, *place).and_then(|it| it.catalog);
        catalog.is_some_and(|it| it.was_rescued)
    };
    let rescuers: Vec<usize> = (0..3).filter(has_rescued).collect();
    Rule::OneLeader.check(rescuers.len() == 1, || {
        format!("{rescuers:?} have rescued it")
    })?;
    heal(&app);
    publish(&app).await?;
    settle(&app).await?;
    app.await_health().await?;
    check_messages(&app).await.map(drop)
}

async fn mirror_is_wiped(app: App) -> Checked {
    create(&app, json!({})).await?;
    let config = json!({"name": "M", "mirror": {"name": "S"}, "num_replicas": 1});
    app.insist("STREAM.CREATE.M", &config).await?;
    for _ in 0..50 {
        publish(&app).await?;
    }
    let has = |count: u64| move |it: &Value| it["state"]["messages"] == count;
    let mirror = app
        .call_until("STREAM.INFO.M", &Value::Null, has(50))
        .await?;
    let server = servers_in(&mirror)[0];
    wipe(&app, server);
    let is_purged = app.chance(70);
    // The gaps are at the start of the origin, or behind its first message.
    let first_lost = u64::from(app.range(1, 3));
    if is_purged && first_lost == 1 {
        app.insist("STREAM.PURGE.S", &json!({"keep": 10})).await?;
    } else if is_purged {
        for sequence in (2..=42).filter(|it| *it != 20) {
            app.insist("STREAM.MSG.DELETE.S", &json!({"seq": sequence}))
                .await?;
        }
    }
    start(&app, server);

    let left = if is_purged { 10 } else { 50 };
    let mirror = app
        .call_until("STREAM.INFO.M", &Value::Null, has(left))
        .await?;
    let lost = &mirror["state"]["lost"]["msgs"];
    let is_right = lost[0].as_u64() == is_purged.then_some(first_lost);
    Rule::LossIsReported.check(is_right, || mirror["state"].to_string())?;
    let alert = alert(&app, "messages_lost");
    Rule::LossIsReported.check(alert.is_some() == is_purged, || format!("{alert:?}"))
}

/// All servers lose power just after a write. Returns the one that will stay off.
async fn cut_all_after_a_write(app: &App) -> Checked<usize> {
    create(app, json!({})).await?;
    publish(app).await?;
    settle(app).await?;
    publish(app).await?;
    app.sleep(Duration::from_millis(20)).await;
    (0..3).for_each(|place| end(app, place, End::PowerCut));
    Ok(app.range(0, 3) as usize)
}

async fn power_cut_interrupts_a_write(app: App) -> Checked {
    let absent = cut_all_after_a_write(&app).await?;
    for place in 0..3 {
        let servers = &mut app.stage().cluster.servers;
        servers[place].disks.wal.tear_last_writes();
    }
    app.stage().cluster.heal(Some(absent));

    app.stage().patience = ABSENT_WAIT / 4;
    publish(&app).await?;
    app.insist("STREAM.NAMES", &Value::Null).await?;
    let alert = alert(&app, "messages_lost");
    Rule::LossIsReported.check(alert.is_none(), || format!("{alert:?}"))?;

    heal(&app);
    settle(&app).await?;
    check_messages(&app).await.map(drop)
}

/// One of the two servers that start cannot tell whether it had acknowledged its last write. The
/// absent server has no more than the others.
async fn power_cut_tears_a_write(app: App) -> Checked {
    let absent = cut_all_after_a_write(&app).await?;
    let torn = (absent + 1) % 3;
    app.stage().cluster.servers[torn]
        .disks
        .wal
        .corrupt_last_writes();
    app.stage().cluster.links.wiretap.has_fork = true;
    app.stage().cluster.heal(Some(absent));

    app.stage().patience = ABSENT_WAIT + Duration::from_secs(15);
    publish(&app).await?;
    let text = step_until(&app, "an alert", || alert(&app, "messages_lost")).await?;
    Rule::LossIsReported.check(text.starts_with("may have lost"), || text)?;

    heal(&app);
    settle(&app).await?;
    info(&app, |it| it["state"]["lost"].is_null()).await?;
    let alert = alert(&app, "messages_lost");
    Rule::LossIsReported.check(alert.is_none(), || format!("{alert:?}"))?;
    check_messages(&app).await.map(drop)
}

/// One follower is wiped while the other is down, so the stream restarts from its leader.
async fn witness_returns(app: App) -> Checked {
    create(&app, json!({})).await?;
    publish(&app).await?;
    settle(&app).await?;
    let servers = servers_of_stream(&app).await?;
    end(&app, servers[2], End::Stopped);
    wipe(&app, servers[1]);
    app.stage().cluster.links.wiretap.has_fork = true;
    app.stage().cluster.heal(Some(servers[2]));

    app.stage().patience = ABSENT_WAIT + Duration::from_secs(15);
    info(&app, |it| it["state"]["lost"].is_object()).await?;
    heal(&app);
    settle(&app).await?;
    info(&app, |it| it["state"]["lost"].is_null()).await?;
    check_messages(&app).await.map(drop)
}

/// The second loss also takes the stream's record of the first.
async fn archived_stream_is_wiped(app: App) -> Checked {
    create(&app, json!({})).await?;
    let archive = Archive::start(&app);
    for _ in 0..2 {
        for _ in 0..app.range(1, 9) {
            publish(&app).await?;
        }
        archive.check(&app).await?;
        let server = servers_of_stream(&app).await?[0];
        wipe(&app, server);
        start(&app, server);
        info(&app, |it| it["state"]["messages"] == 0).await?;
        app.await_health().await?;
    }
    archive.check(&app).await?;
    archive.stop();
    Ok(())
}
