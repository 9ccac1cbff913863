//! The machines change under their servers: a store is put back from an older copy, a clock is
//! stepped, or all servers are suspended.

use super::{
    compare_replicas, create, end, heal, info, is_noticed, keeps_its_rules, set_clocks, settle,
    try_publish,
};
use crate::storage::app::App;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::End;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;

const HOUR_NANOS: u64 = 3_600_000_000_000;
const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn replicas_are_equal_again_after_a_fork() {
    keeps_its_rules(fork);
}

#[test]
fn a_fork_that_no_member_checks_for_is_noticed() {
    is_noticed(fork, Mutant::UncheckedHistory, &[Rule::ReplicasAgree]);
}

#[test]
fn messages_expire_by_the_clocks_of_a_majority() {
    keeps_its_rules(wrong_clocks);
}

#[test]
fn a_leader_that_goes_by_its_own_clock_is_noticed() {
    is_noticed(wrong_clocks, Mutant::OwnClock, &[Rule::Durable]);
}

#[test]
fn spared_messages_and_renewed_lifetimes_outlast_their_leaders() {
    keeps_its_rules(last_messages);
}

#[test]
fn a_stepdown_costs_no_publish() {
    keeps_its_rules(stepdowns);
}

/// Two servers commit changes. One of them forgets these, and goes on with the third.
async fn fork(app: App) -> Checked {
    create(
        &app,
        json!({"max_msgs_per_subject": app.pick(&[-1, -1, 1, 3])}),
    )
    .await?;
    put_some(&app, 1).await?;
    settle(&app).await?;
    let first = app.range(0, 3) as usize;
    let [keeper, restored, absent] = ALL.map(|place| (first + place) % 3);
    end_somehow(&app, restored);
    end_somehow(&app, absent);
    let backup = app.stage().cluster.servers[restored].disks.backup();
    app.stage().cluster.heal(Some(absent));
    change_some(&app).await?;

    if app.chance(30) {
        app.stage().cluster.servers[keeper].paused_until = MonoTime::NEVER;
    } else {
        end_somehow(&app, keeper)
    }
    end_somehow(&app, restored);
    {
        let cluster = &mut app.stage().cluster;
        cluster.servers[restored].disks.put_back(&backup);
        cluster.links.wiretap.has_fork = true;
        cluster.servers[restored].down_until = MonoTime::ZERO;
        cluster.servers[absent].down_until = MonoTime::ZERO;
    }
    change_some(&app).await?;

    heal(&app);
    if app.chance(50) {
        put_some(&app, 1).await?;
    }
    settle(&app).await?;
    compare_replicas(&app)
}

/// One clock at a time is wrong. At the end, all servers sleep for longer than `max_age`.
async fn wrong_clocks(app: App) -> Checked {
    create(
        &app,
        json!({"max_age": HOUR_NANOS, "duplicate_window": HOUR_NANOS}),
    )
    .await?;
    set_clocks(&app, &ALL, 10).await;
    for _ in 0..2 {
        put_some(&app, 1).await?;
        let place = app.range(0, 3) as usize;
        if app.chance(30) {
            let until = app.now().after(Duration::from_secs(3));
            app.stage().cluster.servers[place].paused_until = until;
        }
        set_clocks(&app, &[place], app.pick(&[0, 8, 12, 100_000])).await;
        put_some(&app, 0).await?;
        app.insist("STREAM.LEADER.STEPDOWN.S", &Value::Null).await?;
        put_some(&app, 1).await?;
        settle(&app).await?;
        set_clocks(&app, &[place], 10).await;
    }

    let state = &info(&app, |_| true).await?["state"];
    Rule::Durable.check(state["messages"] == state["last_seq"], || state.to_string())?;
    set_clocks(&app, &ALL, 12).await;
    info(&app, |info| info["state"]["messages"] == 0)
        .await
        .map(drop)
}

/// `s.0` to `s.3` keep their last messages. Each value of `s.ttl` has the TTL of the first.
async fn last_messages(app: App) -> Checked {
    let config = json!({
        "max_age": HOUR_NANOS, "duplicate_window": HOUR_NANOS, "allow_msg_ttl": true,
        "metadata": {"trunkline.keep_last": "true", "trunkline.renew_ttl": "true"},
    });
    create(&app, config).await?;
    put(&app, "s.ttl", "Nats-TTL: 3h\r\n").await?;
    for number in 0..4 {
        put(&app, &format!("s.{number}"), "").await?;
    }
    for round in 1..=3 {
        end_somehow(&app, app.range(0, 3) as usize);
        put_some(&app, 0).await?;
        put(&app, "s.ttl", "").await?;
        heal(&app);
        settle(&app).await?;
        set_clocks(&app, &ALL, 2 * round).await;
        info(&app, |it| {
            it["state"]["messages"] == 5 && it["state"]["num_subjects"] == 5
        })
        .await?;
    }
    set_clocks(&app, &ALL, 10).await;
    info(&app, |it| it["state"]["messages"] == 4)
        .await
        .map(drop)
}

async fn stepdowns(app: App) -> Checked {
    create(&app, json!({})).await?;
    for round in 0..3 {
        app.insist("STREAM.LEADER.STEPDOWN.S", &Value::Null).await?;
        for count in 1..=10 {
            let sequence = try_publish(&app).await?;
            Rule::Progress.check(sequence == Some(10 * round + count), || {
                format!("{sequence:?}")
            })?;
        }
    }
    Ok(())
}

fn end_somehow(app: &App, place: usize) {
    end(
        app,
        place,
        app.pick(&[End::Stopped, End::Killed, End::PowerCut]),
    );
}

/// Publishes past the model, which knows one history and one time.
async fn put(app: &App, subject: &str, header_lines: &str) -> Checked {
    let mut deadline = app.deadline();
    loop {
        let payload = app.rng().next_u64().to_string();
        let answer = app
            .request(
                app.some_client(),
                [subject, header_lines],
                payload.as_bytes(),
            )
            .await;
        if answer.is_some_and(|it| it.json()["seq"].as_u64() > Some(0)) {
            return Ok(());
        }
        deadline
            .pause(Rule::Progress, || format!("{subject} is not stored"))
            .await?;
    }
}

async fn put_some(app: &App, least: u32) -> Checked {
    for _ in 0..app.range(least, 6) {
        put(app, &format!("s.{}", app.range(0, 4)), "").await?;
    }
    Ok(())
}

/// Publishes or purges. Then the group may rest, and free its entries.
async fn change_some(app: &App) -> Checked {
    info(app, |_| true).await?;
    put_some(app, 0).await?;
    if app.chance(30) {
        app.insist("STREAM.PURGE.S", &json!({"filter": "s.0"}))
            .await?;
    }
    app.sleep(Duration::from_millis(app.pick(&[0, 300, 8_000])))
        .await;
    Ok(())
}
