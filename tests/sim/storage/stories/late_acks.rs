//! A single server forgets its last deliveries in a crash, and then gets an ack for one of them.

use super::{SEEDS, create, publish};
use crate::storage::app::App;
use crate::storage::app::consuming::{Reply, Workers};
use crate::storage::rules::Checked;
use crate::storage::server::End;
use serde_json::json;
use trunkline::base::clock::MonoTime;

#[test]
fn an_ack_from_before_a_crash_counts_no_deliveries() {
    let tell = |world: &mut crate::storage::World| world.block_on(late_ack(world.app.clone()));
    crate::storage::search(SEEDS, |plan| plan.only(1, &[], &[]), tell);
}

async fn late_ack(app: App) -> Checked {
    create(&app, json!({})).await?;
    let workers = Workers::new(&app, "S");
    workers
        .create_surely(&json!({"durable_name": "C", "ack_policy": "explicit"}))
        .await?;
    for _ in 0..3 {
        publish(&app).await?;
    }
    workers.pull_from("C", 3);
    let mut last = workers.next().await;
    while last.numbers.sequence < 3 {
        last = workers.next().await;
    }

    app.stage().cluster.end(0, End::PowerCut, MonoTime::ZERO);
    app.await_health().await?;
    workers.reply(&last, Reply::Ack);
    app.look("S").await.map(drop)
}
