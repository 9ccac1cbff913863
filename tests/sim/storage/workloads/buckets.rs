//! The stream `K` is a key-value bucket. Clients compare and set its keys `k.N`, and put keys
//! `k.ttl.N` that expire.
//!
//! Its sequences order the writes of a key. So an answer is linearizable if it is no older than
//! what was known when it was asked for.

use crate::storage::app::App;
use crate::storage::app::publishing::Way;
use crate::storage::model::gets::{Get, Got};
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) async fn run(app: App) -> Checked {
    let mutant = app.plan.mutant;
    let is_consistent =
        app.chance(50) || matches!(mutant, Mutant::OrdinaryGets | Mutant::OwnReadIndex);
    let mut config = json!({
        "name": "K", "subjects": ["k.>"], "max_msgs_per_subject": app.range(1, 3),
        "allow_msg_ttl": true, "allow_rollup_hdrs": true,
    });
    if app.chance(50) {
        config["subject_delete_marker_ttl"] = json!(1_000_000_000);
    }
    if is_consistent && mutant != Mutant::OrdinaryGets {
        config["metadata"] = json!({"trunkline.consistent_reads": "true"});
    }
    app.create_stream(config).await?;

    let direct = (is_consistent || app.plan.is_single()).then_some(Rule::ConsistentReads);
    while app.storm_begins().await {
        while app.acts().await {
            let key = format!("k.{}", app.range(0, 2));
            let expiring = format!("k.ttl.{}", app.range(0, 4));
            match app.range(0, 100) {
                _ if app.is_waiting("K") => {}
                0..35 => swap(&app, key),
                35..50 => put_with_ttl(&app, expiring),
                50..70 => read(&app, key, Way::Api, Some(Rule::Linearizable)),
                70..90 => read(&app, key, app.pick(&[Way::Direct, Way::MultiLast]), direct),
                _ => app.check_get(
                    "K",
                    Get::LastOf(expiring),
                    Way::Direct,
                    app.some_client(),
                    direct,
                ),
            }
        }
        app.await_rest("K").await?;
        check_successors(&app)?;
    }

    let last = Message {
        ttl: Some(Duration::from_secs(1)),
        ..Message::to("k.ttl.last")
    };
    let stored = app.store("K", app.new_message("K", last, 20), app.some_client());
    let stored = stored.await?;

    // Each key with a TTL is gone by then, and so is its marker.
    let clock_error = app.record("K").context.clock_error;
    for _ in 0..2 {
        app.sleep(2 * clock_error + Duration::from_secs(4)).await;
    }
    let picture = app.look("K").await?;
    let has_markers = !app.record("K").config["subject_delete_marker_ttl"].is_null();
    Rule::Removed.check(!has_markers || Some(picture.state.last) > stored, || {
        format!("no marker follows {stored:?}")
    })?;
    let has_expired = app.record("K").seen.len() > picture.messages.len();
    app.stage().seen.count_if(has_expired, "expired keys");
    Ok(())
}

/// A write that cannot be committed would hold up the reads behind it.
fn writer(app: &App) -> usize {
    match app.some_client() {
        client if app.plan.mutant == Mutant::NoReadIndex && client % 3 == 0 => 1,
        client => client,
    }
}

fn swap(app: &App, key: String) {
    let known = app.record("K").last_seen_of(&key);
    let expected = if app.chance(85) {
        known
    } else {
        known.saturating_sub(1)
    };
    let message = Message {
        expected: Some(expected),
        ..Message::to(&key)
    };
    let stored = app.store("K", app.new_message("K", message, 20), writer(app));
    let own = app.clone();
    app.spawn(async move {
        if stored.await?.is_none() {
            return Ok(());
        }
        own.count("swaps");
        Rule::Linearizable.check(expected == known, || {
            format!("{key} is at {expected} after {known}")
        })
    });
}

fn put_with_ttl(app: &App, key: String) {
    let message = Message {
        ttl: Some(Duration::from_secs(app.range(1, 3).into())),
        ..Message::to(key)
    };
    let number = app.new_message("K", message, 20);
    if app.plan.mutant == Mutant::IgnoreTtl {
        let headers = &mut app.record("K").messages[number].headers;
        *headers = headers.replace("Nats-TTL", "Nats-Any");
    }
    app.send("K", number, writer(app));
}

/// With a `rule`, the answer must have the last value that is known.
fn read(app: &App, key: String, way: Way, rule: Option<Rule>) {
    let known = app.record("K").last_seen_of(&key);
    let got = app.get("K", &Get::LastOf(key.clone()), way, app.some_client());
    let own = app.clone();
    app.spawn(async move {
        let (sequence, rule) = match (got.await?, rule) {
            (Got::Message(sequence), Some(rule)) => (sequence, rule),
            (Got::Nothing, Some(rule)) => (0, rule),
            _ => return Ok(()),
        };
        own.count(if way == Way::Api {
            "linearizable gets"
        } else {
            "consistent gets"
        });
        rule.check(sequence >= known, || {
            format!("{key} is at {sequence} after {known}")
        })
    });
}

/// Of the swaps that expect the same value, only one succeeds.
fn check_successors(app: &App) -> Checked {
    let record = app.record("K");
    let mut successors = BTreeMap::new();
    for (sequence, seen) in &record.seen {
        let message = &record.messages[seen.message];
        if let Some(expected) = message.expected {
            let other = successors.insert((&message.subject, expected), sequence);
            Rule::Linearizable.check(other.is_none(), || {
                format!("{other:?} and {sequence} follow {expected}")
            })?;
        }
    }
    Ok(())
}
