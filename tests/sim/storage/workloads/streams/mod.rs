//! The stream `S` has any retention and any limits, and consumers of all kinds that come and go.
//! Clients publish in all ways, get single messages, and purge.
//!
//! The model has all its rules. At the end, the consumers must deliver all that is left.

mod flood;
mod plan;

use crate::storage::app::consuming::Workers;
use crate::storage::app::publishing::Way;
use crate::storage::app::{App, bytes_of, nanos};
use crate::storage::faults::Fault;
use crate::storage::model::gets::Get;
use crate::storage::model::removals::Removed;
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

pub(in crate::storage) use plan::Plan;

/// Messages have one of so many subjects.
const SUBJECTS: u32 = 4;
/// Longer than the rest of a run.
const AGE_MAX: Duration = Duration::from_secs(20 * 3600);

struct Clients {
    app: App,
    plan: Plan,
    workers: Workers,
    /// The last description that a client has asked for.
    described: u32,
    /// The last one that was confirmed, unless an update without an answer may still overtake it.
    confirmed: Rc<Cell<Option<u32>>>,
}

pub(super) async fn run(app: App) -> Checked {
    let mut clients = Clients {
        plan: app.plan.streams.clone(),
        workers: Workers::new(&app, "S"),
        app: app.clone(),
        described: 0,
        confirmed: Rc::new(Cell::new(Some(0))),
    };
    app.create_stream(clients.plan.stream()).await?;
    clients.workers.work();
    for _ in 0..app.range(clients.plan.consumers_min, 4) {
        clients.workers.create(&clients.new_consumer()).await;
    }

    while app.storm_begins().await {
        while app.acts().await {
            clients.act();
        }
        clients.workers.finish_held();
        let description = app.picture("S").await?.description.parse().ok();
        let confirmed = clients.confirmed.get();
        Rule::Changes.check(description >= confirmed, || {
            format!("the description is {description:?} after {confirmed:?}")
        })?;
    }

    if clients.plan.floods && app.plan.is_single() && app.plan.clients > 1 {
        flood::run(&app).await?;
    }
    if clients.plan.expires {
        clients.expire().await?;
    }
    clients.workers.drain().await
}

impl Clients {
    fn act(&mut self) {
        let app = self.app.clone();
        let client = self.app.some_client();
        if self.plan.asks_nobody && app.plan.is_single() {
            self.ask_nobody(client);
        }
        if app.chance(self.plan.changes) {
            return self.change();
        }
        let is_waiting = app.is_waiting("S");
        if !is_waiting && app.chance(self.plan.gets) {
            return self.get(client);
        }
        match app.range(0, 100) {
            0..70 if is_waiting => {}
            0..5 => self.publish_batch(client),
            5..55 if app.plan.mutant == Mutant::HalfBatch => self.publish_batch(client),
            5..55 => (0..app.range(1, 5)).for_each(|_| self.publish(client, None)),
            55..63 => {
                let subject = self.some_subject();
                let last = app.record("S").last_seen_of(&subject);
                self.publish(client, Some((subject, last)));
            }
            63..70 => drop(app.publish_again("S")),
            70..75 => self.workers.finish_held(),
            _ => self.workers.pull(),
        }
    }

    fn some_subject(&self) -> String {
        format!("s.{}", self.app.range(0, SUBJECTS))
    }

    /// `expected`: its subject, and the last message there.
    fn publish(&self, client: usize, expected: Option<(String, u64)>) {
        let app = &self.app;
        let is_silent = expected.is_none() && app.chance(self.plan.silent);
        let (subject, expected) = expected.unzip();
        let message = Message {
            expected,
            has_id: app.chance(70),
            is_rollup: self.plan.changes > 0 && app.chance(2),
            ..Message::to(subject.unwrap_or_else(|| self.some_subject()))
        };
        let number = app.new_message("S", message, app.plan.payload_max);
        if is_silent {
            app.send_silently("S", number, client)
        } else {
            app.send("S", number, client)
        }
    }

    /// Publishes an atomic batch. Only its last message gets an answer.
    fn publish_batch(&self, client: usize) {
        let app = &self.app;
        let first = app.record("S").messages.len();
        let batch = first..first + app.range(2, 6) as usize;
        // The server does not know the mutant's headers, and stores each message by itself.
        let name = match app.plan.mutant {
            Mutant::HalfBatch => "Nats-Other",
            _ => "Nats-Batch",
        };
        for number in batch.clone() {
            let place = number - first + 1;
            let is_last = number + 1 == batch.end;
            let mut headers = format!("{name}-Id: {first}\r\n{name}-Sequence: {place}\r\n");
            if is_last {
                headers += &format!("{name}-Commit: 1\r\n");
            }
            let message = Message {
                headers,
                batch: batch.clone(),
                ..Message::to(self.some_subject())
            };
            app.new_message("S", message, app.plan.payload_max.min(3_000));
            if is_last {
                app.send("S", number, client)
            } else {
                app.send_silently("S", number, client)
            }
        }
        app.count("batches");
    }

    fn get(&self, client: usize) {
        let app = &self.app;
        let get = {
            let stage = &mut *app.stage();
            Get::any(stage.model.stream("S"), &mut stage.cluster.rngs.workload)
        };
        let way = app.pick(&[Way::Api, Way::Direct]);
        // Any replica answers a direct get, with what it has.
        let is_current = way == Way::Api || app.plan.is_single();
        app.check_get("S", get, way, client, is_current.then_some(Rule::Found));
    }

    /// While a stream moves, two hosts subscribe for it. Neither counts as a responder for the
    /// other.
    fn ask_nobody(&self, client: usize) {
        for subject in ["$JS.ACK.S.X.1.1.1.1.0", "$JS.API.CONSUMER.MSG.NEXT.S.X"] {
            let answer = self.app.ask("S", client, [subject, ""], b"");
            self.app.spawn(async move {
                let answer = answer.await.filter(|it| it.status() != 503);
                Rule::Answered.check(answer.is_none(), || format!("no consumer says {answer:?}"))
            });
        }
    }

    fn new_consumer(&self) -> Value {
        let name = format!("C{}", self.app.record("S").consumers.len());
        self.plan
            .consumer(&name, self.app.plan.is_single(), &mut self.app.rng())
    }

    fn change(&mut self) {
        let app = &self.app;
        let sequences: Vec<u64> = app.record("S").seen.keys().copied().chain([0]).collect();
        let sequence = app.pick(&sequences) + u64::from(app.range(0, 3));
        let filter = if app.chance(60) {
            self.some_subject()
        } else {
            ">".to_owned()
        };
        match app.range(0, 100) {
            0..30 => {
                let created = self.workers.create(&self.new_consumer());
                app.spawn(async move {
                    created.await;
                    Ok(())
                });
            }
            30..42 => self.workers.delete_one(),
            42..72 => app.remove("S", ">", Removed::One(sequence.max(1))),
            72..78 => app.remove("S", &filter, Removed::Before(sequence)),
            78..84 => app.remove("S", &filter, Removed::AllBut(app.range(1, 20).into())),
            84..88 => app.remove("S", &filter, Removed::Before(0)),
            _ => self.describe(),
        }
    }

    fn describe(&mut self) {
        let app = &self.app;
        let confirmed = Rc::clone(&self.confirmed);
        // An operator's update would undo our description, and ours its number of replicas.
        if app.plan.has(Fault::Scaling) || confirmed.take().is_none() {
            return;
        }
        self.described += 1;
        let mut config = app.record("S").config.clone();
        config["description"] = json!(self.described.to_string());
        let answer = app.ask(
            "S",
            app.some_client(),
            ["$JS.API.STREAM.UPDATE.S", ""],
            &bytes_of(&config),
        );

        let described = self.described;
        let is_single = app.plan.is_single();
        app.spawn(async move {
            let has_succeeded = answer
                .await
                .is_some_and(|it| it.json()["config"].is_object());
            confirmed.set(if has_succeeded {
                Some(described)
            } else {
                is_single.then_some(0)
            });
            Ok(())
        });
    }

    /// After a long pause some more messages come, and the stream gets a maximum age. All messages
    /// from before the pause expire, and no others.
    async fn expire(&self) -> Checked {
        let app = &self.app;
        app.stage().suspend(2 * AGE_MAX);
        app.settle().await?;
        for _ in 0..app.range(0, 20) {
            self.publish(app.some_client(), None);
        }
        app.await_rest("S").await?;

        let mut config = app.insist("STREAM.INFO.S", &Value::Null).await?["config"].take();
        config["max_age"] = json!(nanos(AGE_MAX));
        config["duplicate_window"] = json!(nanos(AGE_MAX));
        app.record("S").configure(&config);
        app.insist("STREAM.UPDATE.S", &config).await?;
        app.count("expiries");
        app.look("S").await.map(drop)
    }
}
