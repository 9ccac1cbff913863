//! Streams `T…` without messages come and go, and the plain streams `N0` and `N1` get messages.
//! With several shards they lie on different ones, so each client talks to several hosts at once.
//!
//! Each answer of the catalog holds for all later requests.

use crate::storage::app::App;
use crate::storage::app::publishing::NO_STREAM;
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use serde_json::{Value, json};

/// After a request without a clear answer, the next name is used.
#[derive(Default)]
struct Scratch {
    number: u32,
    exists: bool,
}

pub(super) async fn run(app: App) -> Checked {
    for name in ["N0", "N1"] {
        app.create_stream(json!({"name": name, "subjects": [name]}))
            .await?;
    }
    let mut scratch = Scratch::default();
    while app.storm_begins().await {
        while app.acts().await {
            match app.range(0, 10) {
                0..6 => publish(&app),
                6..8 => scratch.change(&app).await?,
                _ => scratch.look(&app).await?,
            }
        }

        let is_listed = app.stream_names().await?.contains(&scratch.name());
        Rule::Changes.check(is_listed == scratch.exists, || {
            format!("{} exists: {is_listed}", scratch.name())
        })?;
    }
    Ok(())
}

/// Perhaps the client asks for the stream's state right behind its message.
fn publish(app: &App) {
    let name = app.pick(&["N0", "N1"]);
    let client = app.some_client();
    if app.is_waiting(name) {
        return;
    }
    let stored = app.store(name, app.new_message(name, Message::to(name), 20), client);
    let asks = app.plan.is_single() && app.chance(30);
    let subject = format!("$JS.API.STREAM.INFO.{name}");
    let info = asks.then(|| app.ask(name, client, [&subject, ""], b""));
    app.spawn(async move {
        let sequence = stored.await;
        let Some(info) = info else {
            return sequence.map(drop);
        };
        let last = info
            .await
            .and_then(|it| it.json()["state"]["last_seq"].as_u64());
        let sequence = sequence?;
        Rule::Order.check(last.is_none() || last >= sequence, || {
            format!("a request behind {sequence:?} of {name} has seen only {last:?}")
        })
    });
}

impl Scratch {
    fn name(&self) -> String {
        format!("T{}", self.number)
    }

    async fn change(&mut self, app: &App) -> Checked {
        let name = self.name();
        let answer = if self.exists {
            app.call(&format!("STREAM.DELETE.{name}"), &Value::Null)
        } else {
            app.call(
                &format!("STREAM.CREATE.{name}"),
                &app.stream_config(json!({"name": name})),
            )
        };
        if app.plan.mutant == Mutant::AnswerBeforeSubjects && !self.exists {
            self.probe(app).await?;
        }
        let answer = answer.await;
        Rule::Linearizable.check(answer["error"]["err_code"] != NO_STREAM, || {
            format!("{name}: {answer}")
        })?;
        if !answer.is_object() || answer["error"].is_object() {
            *self = Scratch {
                number: self.number + 1,
                exists: false,
            };
            return Ok(());
        }

        app.count("creations and deletions");
        self.exists = !self.exists;
        if self.exists && app.plan.is_single() {
            self.probe(app).await
        } else {
            Ok(())
        }
    }

    /// Some client publishes to the new stream, which refuses the message and stays empty.
    async fn probe(&self, app: &App) -> Checked {
        let words = [&*self.name(), "Nats-Expected-Stream: none\r\n"];
        let answer = app.request(app.some_client(), words, b"").await;
        Rule::Ready.check(answer.is_none_or(|it| it.status() != 503), || {
            format!("{} does not get its messages", self.name())
        })
    }

    async fn look(&self, app: &App) -> Checked {
        let info = app
            .call(&format!("STREAM.INFO.{}", self.name()), &Value::Null)
            .await;
        let exists = info["config"].is_object();
        // Replicas that are cut off from the catalog's leader learn of a deletion later.
        let mut others = info["cluster"]["replicas"].as_array().into_iter().flatten();
        let may_be_stale = others.any(|it| it["offline"] == true)
            || app.plan.replicas == 1 && app.plan.loses_bytes();
        let is_clear = exists && !may_be_stale || info["error"]["err_code"] == NO_STREAM;
        Rule::Linearizable.check(!is_clear || exists == self.exists, || {
            format!("{}: {info}", self.name())
        })
    }
}
