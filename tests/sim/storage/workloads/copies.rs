//! The stream `U` has the sources `O` and `Q`, and `M` mirrors `O`. In half of the runs, `Q` is a
//! work queue, which gives a message up as soon as `U` has it.
//!
//! Each copy gets each message once and in order, whichever side fails.

use crate::storage::app::App;
use crate::storage::model::Id;
use crate::storage::model::picture::Picture;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) async fn run(app: App) -> Checked {
    let retention = app.pick(&["limits", "workqueue"]);
    app.create_stream(json!({"name": "O", "subjects": ["o.*"]}))
        .await?;
    app.create_stream(json!({"name": "Q", "subjects": ["q.*"], "retention": retention}))
        .await?;
    let mut sources = json!([{"name": "O"}, {"name": "Q"}]);
    if app.plan.mutant == Mutant::SourceSkips {
        sources[0]["filter_subject"] = json!("o.0");
    }
    app.create_stream(json!({"name": "U", "sources": sources}))
        .await?;
    app.create_stream(json!({"name": "M", "mirror": {"name": "O"}}))
        .await?;
    app.record("Q").has_other_consumers = true;

    while app.storm_begins().await {
        while app.acts().await {
            let (stream, start) = app.pick(&[("O", "o"), ("Q", "q")]);
            app.publish(stream, &format!("{start}.{}", app.range(0, 3)));
        }

        let origin = app.look("O").await?;
        app.await_rest("Q").await?;
        let mirror = app
            .await_copies("M", &known(&app, "O"), Rule::Copied)
            .await?;
        let wanted = [known(&app, "O"), known(&app, "Q")].concat();
        let sourced = app.await_copies("U", &wanted, Rule::Copied).await?;
        app.count("comparisons of copies");

        let mut deadline = app.deadline().extend(Duration::from_secs(60));
        while retention == "workqueue" && !app.look("Q").await?.messages.is_empty() {
            app.sleep(Duration::from_secs(1)).await;
            let text = || "Q keeps what U has".to_owned();
            deadline.pause(Rule::Removed, text).await?;
        }

        let mirrored = origins(&app, "M", &mirror);
        let numbers = mirrored
            .iter()
            .map(|(sequence, (_, number))| (sequence, number));
        Rule::Copied.check(numbers.eq(&origin.messages), || {
            format!("M has {mirrored:?}, and O {:?}", origin.messages)
        })?;
        check_order(&app, &origins(&app, "U", &sourced))?;
    }
    Ok(())
}

/// The messages that a client has seen in a stream.
fn known(app: &App, stream: &str) -> Vec<Id> {
    let record = app.record(stream);
    record
        .seen
        .values()
        .map(|it| (stream.to_owned(), it.message))
        .collect()
}

/// By sequence, where the messages of a copy are from.
fn origins(app: &App, copy: &str, picture: &Picture) -> BTreeMap<u64, Id> {
    let record = app.record(copy);
    let ids: BTreeMap<&usize, &Id> = record
        .copies
        .iter()
        .map(|(id, number)| (number, id))
        .collect();
    picture
        .messages
        .iter()
        .map(|(sequence, number)| (*sequence, ids[number].clone()))
        .collect()
}

fn check_order(app: &App, sourced: &BTreeMap<u64, Id>) -> Checked {
    let mut lasts = BTreeMap::new();
    for (origin, number) in sourced.values() {
        let record = app.record(origin);
        // A work queue may have given a message up before any client saw it there.
        if let Some((sequence, _)) = record.seen.iter().find(|it| it.1.message == *number)
            && !record.may_store_twice(*number)
        {
            let last = lasts.insert(origin, *sequence);
            Rule::Order.check(last < Some(*sequence), || {
                format!("U has {sequence} of {origin} behind {last:?}")
            })?;
        }
    }
    Ok(())
}
