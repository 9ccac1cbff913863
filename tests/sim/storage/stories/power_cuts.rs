//! `durability: written`, in runs where messages are acknowledged while the disks stand still. The
//! first two are the cases in which Jepsen saw NATS 2.12.1 lose messages, and its replicas diverge.

use super::{
    compare_replicas, create, end, heal, info, is_noticed, keeps_its_rules, publish, settle,
};
use crate::storage::app::App;
use crate::storage::disks::Stall;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::End;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::log::RELEASED_SEQUENCES_MAX;

#[test]
fn a_power_cut_of_all_is_reported_and_no_sequence_is_given_again() {
    keeps_its_rules(all_lose_power);
}

#[test]
fn a_kernel_crash_beside_pauses_loses_nothing() {
    keeps_its_rules(one_loses_power);
}

#[test]
fn a_kill_of_all_loses_nothing() {
    keeps_its_rules(all_are_killed);
}

#[test]
fn a_majority_goes_on_after_a_minute_without_the_longest_log() {
    keeps_its_rules(leader_stays_away);
}

#[test]
fn a_start_that_takes_a_power_cut_for_a_kill_is_noticed() {
    is_noticed(all_lose_power, Mutant::SamePageCache, &[Rule::OneHistory]);
    is_noticed(one_loses_power, Mutant::SamePageCache, &[Rule::OneHistory]);
}

#[test]
fn an_ack_before_the_write_is_noticed() {
    is_noticed(all_are_killed, Mutant::AckInMemory, &[Rule::OneHistory]);
}

async fn all_lose_power(app: App) -> Checked {
    let flushed = begin(&app).await?;
    publish_without_flush(&app).await?;
    restart(&app, &[0, 1, 2], End::PowerCut);
    // The first leader may end before it has skipped anything.
    for _ in 0..app.range(0, 4) {
        await_election(&app).await;
        app.sleep(Duration::from_micros(app.range(0, 8000).into()))
            .await;
        restart(
            &app,
            &[app.range(0, 3) as usize],
            app.pick(&[End::Killed, End::PowerCut]),
        );
    }
    judge(&app, Some(flushed)).await
}

async fn all_are_killed(app: App) -> Checked {
    begin(&app).await?;
    publish_without_flush(&app).await?;
    restart(&app, &[0, 1, 2], End::Killed);
    judge(&app, None).await
}

async fn one_loses_power(app: App) -> Checked {
    begin(&app).await?;
    leave_messages_with_paused_leader(&app).await?;
    app.sleep(Duration::from_secs(20)).await;
    judge(&app, None).await
}

async fn leader_stays_away(app: App) -> Checked {
    begin(&app).await?;
    let flushed = leave_messages_with_paused_leader(&app).await?;
    app.sleep(Duration::from_secs(15)).await;
    // If the cut has torn a write, the catalog waits for its own minute first.
    let has_catalog = |names: &Value| names["streams"].is_array();
    app.call_until("STREAM.NAMES", &Value::Null, has_catalog)
        .await?;
    app.sleep(Duration::from_secs(15)).await;
    publish(&app).await?;
    judge(&app, Some(flushed)).await
}

/// Returns the last sequence that is flushed.
async fn begin(app: &App) -> Checked<u64> {
    create(
        app,
        json!({"metadata": {"trunkline.durability": "written"}}),
    )
    .await?;
    // A stream that moves needs a new mark, and so a flush.
    app.stage().cluster.are_streams_moved = false;
    // So does the erasure after a replica's first copy.
    app.sleep(Duration::from_secs(5)).await;
    publish_and_flush(app).await
}

async fn publish_and_flush(app: &App) -> Checked<u64> {
    let mut last = 0;
    for _ in 0..2 {
        last = publish(app).await?;
        app.sleep(Duration::from_millis(200)).await;
    }
    Ok(last)
}

async fn publish_without_flush(app: &App) -> Checked {
    for server in &mut app.stage().cluster.servers {
        server.stall(Stall::All, MonoTime::NEVER);
    }
    let end = app.now().after(Duration::from_secs(1));
    for _ in 0..app.range(3, 12) {
        publish(app).await?;
    }
    Rule::Progress.check(app.now() < end, || {
        "a publish waits for the disk".to_owned()
    })
}

/// One follower misses some messages, and the other one loses them. These two are a majority. The
/// leader pauses, and is then killed. Returns the last sequence that is flushed.
async fn leave_messages_with_paused_leader(app: &App) -> Checked<u64> {
    let info = info(app, |_| true).await?;
    let leader = (0..3).find(|place| info["cluster"]["leader"] == format!("n{place}"));
    let leader = leader.expect("a server");
    end(app, (leader + 1) % 3, End::Killed);
    let flushed = publish_and_flush(app).await?;
    publish_without_flush(app).await?;
    restart(app, &[(leader + 2) % 3], End::PowerCut);
    app.stage().cluster.servers[leader].paused_until = MonoTime::NEVER;
    app.sleep(Duration::from_secs(4)).await;
    end(app, leader, End::Killed);
    Ok(flushed)
}

/// These servers begin again at once, and all other faults end.
fn restart(app: &App, places: &[usize], how: End) {
    places.iter().for_each(|place| end(app, *place, how));
    heal(app);
}

/// Waits for the next leader of any group, but not for long.
async fn await_election(app: &App) {
    let elections = || app.stage().cluster.links.wiretap.seen.of("elections");
    let before = elections();
    let end = app.now().after(Duration::from_secs(3));
    while elections() == before && app.now() < end {
        app.next_step().await;
    }
}

/// With `flushed`, the end of the messages behind that one may be lost.
async fn judge(app: &App, flushed: Option<u64>) -> Checked {
    heal(app);
    let next = publish(app).await?;
    settle(app).await?;
    let picture = app.picture("S").await?;
    let may_lose = flushed.is_some();
    let is_reported = !picture.lost.is_empty();
    Rule::LossIsReported.check(
        is_reported == may_lose && (next > RELEASED_SEQUENCES_MAX) == may_lose,
        || format!("it goes on at {next}, and reports a loss: {is_reported}"),
    )?;

    let mut has_lost = false;
    for sequence in app.record("S").seen.keys() {
        let is_there = picture.messages.contains_key(sequence);
        let is_at_risk =
            flushed.is_some_and(|it| (it + 1..RELEASED_SEQUENCES_MAX).contains(sequence));
        let is_right = if is_at_risk {
            !(is_there && has_lost)
        } else {
            is_there
        };
        Rule::Durable.check(is_right, || format!("{sequence} is there: {is_there}"))?;
        has_lost |= !is_there;
    }
    compare_replicas(app)
}
