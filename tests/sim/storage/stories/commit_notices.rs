//! A busy leader lets its next append carry the commit index, and an idle one sends it alone.
//!
//! A leader counts as busy if a publish follows a commit within a millisecond. Only a simulated
//! clock can guarantee that.

use super::operator::servers_of_stream;
use super::{create, keeps_its_rules_in};
use crate::storage::app::App;
use crate::storage::model::stream::Message;
use crate::storage::plan::Plan;
use crate::storage::rules::Checked;
use serde_json::json;
use std::time::Duration;

const PUBLISHES: u64 = 100;
const FOLLOWERS: u64 = 2;

#[test]
fn a_busy_leader_sends_no_frame_for_the_commit_alone() {
    let prompt_clients = |plan: &mut Plan| {
        plan.reads = 100;
        plan.moves = 0;
    };
    keeps_its_rules_in(4, 3, prompt_clients, async |app: App| {
        create(&app, json!({"storage": "memory"})).await?;
        app.stage().cluster.step_micros = 20;

        let busy = count_empty_appends(&app, Duration::ZERO).await?;
        let idle = count_empty_appends(&app, Duration::from_millis(10)).await?;
        assert!(busy <= PUBLISHES / 10, "{busy} while busy");
        assert!(idle >= FOLLOWERS * PUBLISHES, "{idle} while idle");
        Ok(())
    });
}

/// Publishes through the leader with a `pause` after each ack. Returns the number of appends that
/// carried no entry.
async fn count_empty_appends(app: &App, pause: Duration) -> Checked<u64> {
    // The first clients are connected to the server of the same index.
    let client = servers_of_stream(app).await?[0];
    let before = app.stage().cluster.links.wiretap.empty_appends;

    for _ in 0..PUBLISHES {
        let number = app.new_message("S", Message::to("s.0"), 9);
        let sequence = app.store("S", number, client).await?;
        assert!(sequence.is_some(), "message {number} has no ack");
        app.sleep(pause).await;
    }
    Ok(app.stage().cluster.links.wiretap.empty_appends - before)
}
