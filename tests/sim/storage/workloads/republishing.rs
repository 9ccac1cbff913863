//! The stream `R` publishes each message again, and the stream `A` stores these. A subscriber
//! listens too.
//!
//! A message is published again only when it is durable, and at most once. Without faults, each one
//! is.

use crate::storage::app::App;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use serde_json::json;

pub(super) async fn run(app: App) -> Checked {
    let republish = match app.plan.mutant {
        Mutant::RepublishSome => json!({"src": "re.0", "dest": "again.0"}),
        _ => json!({"src": "re.>", "dest": "again.>"}),
    };
    let origin = json!({"name": "R", "subjects": ["re.*"], "republish": republish});
    app.create_stream(origin).await?;
    app.create_stream(json!({"name": "A", "subjects": ["again.*"]}))
        .await?;
    app.record("A").is_fed = true;
    app.spawn(listen(app.clone()));

    while app.storm_begins().await {
        while app.acts().await {
            app.publish("R", &format!("re.{}", app.range(0, 3)));
        }

        // It serves again, so it gets all that comes now.
        app.look("A").await?;
        let mut wanted = Vec::new();
        for subject in ["re.0", "re.1"] {
            let sequence = app.store_surely("R", subject).await?;
            wanted.push(("R".to_owned(), app.record("R").seen[&sequence].message));
        }
        app.await_copies("A", &wanted, Rule::Copied).await?;
    }
    Ok(())
}

/// What the subscriber sees must outlast each fault.
async fn listen(app: App) -> Checked {
    let inbox = Inbox::default();
    app.subscribe(app.some_client(), "again.*", &inbox);
    while let Some(mut heard) = inbox.next().await {
        app.count("republished messages");
        let sequence = heard.header("Nats-Sequence").parse().expect("a sequence");
        heard.subject = heard.header("Nats-Subject").to_owned();
        app.stage().model.read("R", sequence, &heard)?;
    }
    Ok(())
}
