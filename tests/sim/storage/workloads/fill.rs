//! In each round, a new stream `F…` is filled as a live migration does it, and is then opened.
//!
//! A chunk that is answered is durable. After any failure, the next session goes on behind the
//! stream's last sequence, and the stream has each message at its original sequence in the end.

use crate::storage::app::{App, nanos};
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::EPOCH;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline::base::subject::Subject;
use trunkline::jetstream::api::FillRecord;
use trunkline::log::{Change, NewMessage};

/// By sequence, the numbers of the messages that the old side has.
type Original = BTreeMap<u64, usize>;

pub(super) async fn run(app: App) -> Checked {
    for round in 0.. {
        let name = format!("F{round}");
        let mut config = app.stream_config(json!({
            "name": name, "subjects": [name],
            "metadata": {"trunkline.filling": "2020-01-01T00:00:00Z"},
        }));
        app.insist(&format!("STREAM.CREATE.{name}"), &config)
            .await?;
        if !app.storm_begins().await {
            break;
        }

        app.stage().model.add_stream(&config).is_fed = true;
        let mut original = Original::new();
        let mut sequence = 0;
        for _ in 0..app.range(20, 120) {
            sequence += u64::from(app.pick(&[1, 1, 1, 4_u32]));
            original.insert(sequence, app.new_message(&name, Message::to(&name), 300));
        }
        let mut deadline = app.deadline();
        while !fill(&app, &name, &original).await? {
            deadline
                .pause(Rule::Progress, || format!("{name} cannot be filled"))
                .await?;
        }

        app.await_calm().await;
        let info = app
            .insist(&format!("STREAM.INFO.{name}"), &Value::Null)
            .await?;
        config["num_replicas"] = info["config"]["num_replicas"].clone();
        config["metadata"] = json!({"trunkline.filling": "done"});
        app.insist(&format!("STREAM.UPDATE.{name}"), &config)
            .await?;
        config["metadata"] = json!({});
        app.record(&name).configure(&config);
        let picture = app.look(&name).await?;
        Rule::Copied.check(picture.messages == original, || {
            format!("{name} has {picture:?}")
        })?;
        app.store_surely(&name, &name).await?;
        app.count("fills");
    }
    Ok(())
}

/// One session. Returns whether the stream has everything.
async fn fill(app: &App, name: &str, original: &Original) -> Checked<bool> {
    let client = app.some_client();
    let call = format!("$JS.API.STREAM.FILL.{name}");
    let known = app.record(name).last_seen();
    let answer = app.request(client, [&call, ""], b"").await;
    let answer = answer.map(|it| it.json()).unwrap_or_default();
    let Some((subject, last)) = answer["deliver_subject"]
        .as_str()
        .zip(answer["last_seq"].as_u64())
    else {
        return Ok(false);
    };
    Rule::Durable.check(last >= known, || {
        format!("{name} ends at {last}, before {known}")
    })?;

    let mut left: Vec<(u64, usize)> = original
        .range(last + 1..)
        .map(|(at, it)| (*at, *it))
        .collect();
    for number in 0_u64.. {
        app.acts().await;
        let count = left.len().min(app.range(1, 6) as usize);
        let messages: Vec<(u64, usize)> = left.drain(..count).collect();
        let chunk = chunk(app, name, number, &messages);
        let answer = app.request(client, [subject, ""], &chunk).await;
        let answer = answer.map(|it| it.json()).unwrap_or_default();
        if !answer["last_seq"].is_u64() || answer["error"].is_object() {
            app.count("broken fills");
            return Ok(false);
        }
        for (sequence, number) in messages {
            app.record(name).see(sequence, number, true)?;
        }
        if left.is_empty() {
            break;
        }
    }
    Ok(true)
}

fn chunk(app: &App, name: &str, number: u64, messages: &[(u64, usize)]) -> Vec<u8> {
    let record = app.record(name);
    let mut chunk = number.to_le_bytes().to_vec();
    let skips = app.plan.mutant == Mutant::FillSkips && number == 1 && messages.len() > 1;
    for (sequence, number) in &messages[usize::from(skips)..] {
        let message = NewMessage {
            subject: Subject::new(name.as_bytes()).expect("a subject"),
            headers: b"",
            payload: &record.messages[*number].payload,
            time: nanos(EPOCH) - 1_000_000 + sequence,
        };
        FillRecord::Change(Change::Append(*sequence, message)).write(&mut chunk);
    }
    chunk
}
