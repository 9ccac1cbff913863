//! The workers of the stream `J` fail at most jobs, and the stream `D` stores the dead letters.
//!
//! Each job that no worker has acknowledged has exactly one letter.

use crate::storage::app::consuming::{Reply, Workers};
use crate::storage::app::{App, nanos};
use crate::storage::model::Id;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(super) async fn run(app: App) -> Checked {
    let retention = app.pick(&["limits", "workqueue", "interest"]);
    app.create_stream(json!({"name": "J", "subjects": ["j"], "retention": retention}))
        .await?;
    let letters = app.stream_config(json!({"name": "D", "subjects": ["d"]}));
    let mut real = letters.clone();
    if app.plan.mutant == Mutant::LostLetters {
        real["max_msgs"] = json!(1);
    }
    app.create_stream(real).await?;
    app.record("D").configure(&letters);
    app.record("D").is_fed = true;

    let workers = Workers::new(&app, "J");
    let consumer = json!({
        "durable_name": "C", "ack_policy": "explicit", "max_deliver": 2,
        "ack_wait": nanos(35 * app.plan.pace), "metadata": {"trunkline.dead_letter_subject": "d"},
    });
    workers.create_surely(&consumer).await?;
    let acknowledged = Rc::default();
    app.spawn(work(app.clone(), workers.clone(), Rc::clone(&acknowledged)));

    while app.storm_begins().await {
        while app.acts().await {
            if app.chance(60) {
                app.publish("J", "j")
            } else {
                workers.pull()
            }
        }

        workers.drain().await?;
        let failed: Vec<Id> = {
            let record = app.record("J");
            let acknowledged = acknowledged.borrow();
            let failed = record.seen.iter().filter(|it| !acknowledged.contains(it.0));
            failed.map(|it| ("J".to_owned(), it.1.message)).collect()
        };
        // No job leaves before its letter is stored, so none is still on its way.
        let letters = app.look("D").await?;
        let record = app.record("D");
        let has_letter = |id: &&Id| {
            let number = record.copies.get(id);
            letters.messages.values().any(|it| Some(it) == number)
        };
        let missing = failed.iter().find(|id| !has_letter(id));
        Rule::DeadLetters.check(missing.is_none(), || format!("{missing:?} has no letter"))?;
        drop(record);
        app.stage()
            .seen
            .count_if(!failed.is_empty(), "dead letters");
    }
    Ok(())
}

async fn work(app: App, workers: Workers, acknowledged: Rc<RefCell<BTreeSet<u64>>>) -> Checked {
    loop {
        let job = workers.next().await;
        match app.range(0, 4) {
            0 => workers.reply(&job, Reply::Term),
            1 => workers.reply(&job, Reply::Nak),
            // The worker has crashed.
            2 => {}
            _ => {
                acknowledged.borrow_mut().insert(job.numbers.sequence);
                workers.reply(&job, Reply::DoubleAck);
            }
        }
    }
}
