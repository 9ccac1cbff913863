//! In each round, a new stream `B…` is backed up while it gets messages. It is then deleted and
//! restored, all in the storm.
//!
//! The restored stream has all that was acknowledged before the backup began, and its consumer goes
//! on behind its confirmed acks. No client ever sees a half of it.

use crate::storage::app::consuming::{Reply, Workers};
use crate::storage::app::publishing::{NO_STREAM, Way};
use crate::storage::app::{App, bytes_of, nanos};
use crate::storage::clients::TIMEOUT;
use crate::storage::model::gets::Get;
use crate::storage::model::removals::Removed;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

struct Backup {
    /// The body of the request that restores it.
    request: Value,
    bytes: Vec<u8>,
}

/// A restore that has lost its client keeps the name of its stream for a while.
const NAME_KEPT_FOR: Duration = Duration::from_secs(60);

pub(super) async fn run(app: App) -> Checked {
    for round in 0.. {
        let name = format!("B{round}");
        app.create_stream(json!({"name": name, "subjects": [name]}))
            .await?;
        let workers = Workers::new(&app, &name);
        let ack_wait = nanos(35 * app.plan.pace);
        workers
            .create_surely(
                &json!({"durable_name": "C", "ack_policy": "explicit", "ack_wait": ack_wait}),
            )
            .await?;
        let is_working = Rc::new(Cell::new(true));
        app.spawn(work(workers.clone(), Rc::clone(&is_working)));
        if !app.storm_begins().await {
            break;
        }

        for _ in 0..app.range(5, 40) {
            app.acts().await;
            if app.chance(80) {
                app.publish(&name, &name)
            } else {
                workers.pull()
            }
        }
        // An ack after the backup would be undone.
        is_working.set(false);
        if app.chance(40) {
            // The restored stream must go on behind a deleted last message.
            await_answers(&app, &name).await?;
            let last = app.record(&name).last_seen();
            app.remove(&name, ">", Removed::One(last.max(1)));
        }
        await_answers(&app, &name).await?;
        app.get(&name, &Get::At(1), Way::Direct, app.some_client())
            .await?;
        let backup = back_up(&app, &name).await?;
        replace(&app, &name, &backup).await?;

        app.await_calm().await;
        app.settle().await?;
        is_working.set(true);
        app.look(&name).await?;
        app.store_surely(&name, &name).await?;
        workers.drain().await?;
    }
    Ok(())
}

async fn work(workers: Workers, is_working: Rc<Cell<bool>>) -> Checked {
    loop {
        let job = workers.next().await;
        if is_working.get() {
            workers.reply(&job, Reply::DoubleAck);
        }
    }
}

async fn await_answers(app: &App, name: &str) -> Checked {
    app.await_state(Rule::Answered, |stage| {
        (stage.model.stream(name).open_requests > 0).then(|| format!("{name} does not answer"))
    })
    .await
}

async fn back_up(app: &App, name: &str) -> Checked<Backup> {
    let mut deadline = app.deadline().extend(NAME_KEPT_FOR);
    loop {
        let known = app.record(name).last_seen();
        if let Some(backup) = try_backup(app, name).await {
            let last = backup.request["state"]["last_seq"].as_u64();
            Rule::Durable.check(last >= Some(known), || {
                format!("the backup ends at {last:?}, before {known}")
            })?;
            return Ok(backup);
        }
        deadline
            .pause(Rule::Progress, || format!("{name} cannot be backed up"))
            .await?;
    }
}

async fn try_backup(app: &App, name: &str) -> Option<Backup> {
    let client = app.some_client();
    let inbox = Inbox::default();
    let subject = format!("backup.{}", app.record(name).context.tick);
    let sid = app.subscribe(client, &subject, &inbox);
    let body = json!({"deliver_subject": subject, "chunk_size": 1024, "window_size": 2048});
    let call = format!("$JS.API.STREAM.SNAPSHOT.{name}");
    let answer = app.request(client, [&call, ""], &bytes_of(&body)).await;
    let answer = answer
        .map(|it| it.json())
        .filter(|it| it["state"].is_object());

    let mut bytes = Vec::new();
    let mut is_whole = false;
    while answer.is_some()
        && let Some(chunk) = app.next_within(&inbox, TIMEOUT).await
    {
        if chunk.payload.is_empty() {
            is_whole = matches!(chunk.status(), 0 | 204);
            break;
        }
        bytes.extend(&chunk.payload);
        app.publish(name, name);
        if !chunk.reply.is_empty() {
            app.say(client, &chunk.reply, b"");
        }
    }
    app.unsubscribe(sid);
    let answer = answer.filter(|_| is_whole)?;
    Some(Backup {
        request: json!({"config": answer["config"], "state": answer["state"]}),
        bytes,
    })
}

/// Deletes the stream, and restores it. Meanwhile the model knows nothing of it.
async fn replace(app: &App, name: &str, backup: &Backup) -> Checked {
    await_answers(app, name).await?;
    app.stage().unmoved.remove(name);
    let mut record = app.stage().model.streams.remove(name).expect("it is known");
    let call = format!("STREAM.DELETE.{name}");
    if app.call(&call, &Value::Null).await["success"] != true {
        // That request may still arrive, and would delete the restored stream.
        app.await_calm().await;
        let is_gone = |it: &Value| it["success"] == true || it["error"]["err_code"] == NO_STREAM;
        app.call_until(&call, &Value::Null, is_gone).await?;
    }

    let mut deadline = app.deadline().extend(NAME_KEPT_FOR);
    loop {
        let answer = try_restore(app, name, backup).await.unwrap_or_default();
        if answer["state"].is_object() {
            app.count(if app.is_stormy() {
                "restores in a storm"
            } else {
                "restores"
            });
            break;
        }
        // Only its answer may be lost. A stream that a client can see is whole.
        app.await_calm().await;
        if app.call(&format!("STREAM.INFO.{name}"), &Value::Null).await["state"].is_object() {
            break;
        }
        deadline
            .pause(Rule::Progress, || {
                format!("{name} cannot be restored: {answer}")
            })
            .await?;
    }

    if app.plan.mutant == Mutant::RestoreSkips {
        app.call(&format!("STREAM.MSG.DELETE.{name}"), &json!({"seq": 1}))
            .await;
    }
    record.go_back_to(
        backup.request["state"]["last_seq"]
            .as_u64()
            .expect("a sequence"),
    );
    app.stage().model.streams.insert(name.to_owned(), record);
    Ok(())
}

/// Returns the first answer that is not empty.
async fn try_restore(app: &App, name: &str, backup: &Backup) -> Option<Value> {
    let client = app.some_client();
    let call = format!("$JS.API.STREAM.RESTORE.{name}");
    let answer = app
        .request(client, [&call, ""], &bytes_of(&backup.request))
        .await?
        .json();
    let Some(subject) = answer["deliver_subject"].as_str() else {
        return Some(answer);
    };
    for chunk in backup.bytes.chunks(1024).chain([&b""[..]]) {
        let answer = app.request(client, [subject, ""], chunk).await?;
        if !answer.payload.is_empty() || answer.status() > 0 {
            return Some(answer.json());
        }
    }
    None
}
