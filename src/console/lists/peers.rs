//! Requests the other servers' parts (their first rows) of a cluster-wide list through the system
//! account.

use super::listing::Part;
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::sync::Semaphore;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Refusal;
use trunkline_net::conversation::{ClientEvent, LocalClient};

pub const SUBJECT: &str = "$SYS.REQ.SERVER.PING.CONSOLE";

/// Maximum number of concurrent requests to peers. Each holds a connection to a shard.
const PEER_QUERIES_MAX: usize = 16;
static ASKING: Semaphore = Semaphore::const_new(PEER_QUERIES_MAX);

/// How long to wait for the peers. nats-server never responds, so in a mixed cluster every page
/// takes this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Answer {
    server: Origin,
    data: Option<Part>,
}

#[derive(Deserialize)]
struct Origin {
    id: String,
}

/// Returns the peers' parts, and the IDs of the servers that did not send one.
pub(super) async fn ask(context: &MonitorContext, query: &Query) -> (Vec<Part>, BTreeSet<String>) {
    let state = &context.server_state;
    let mut parts = BTreeMap::new();
    let others = state.mesh.server_ids.len();
    if others > 0 && !state.options.no_system_account {
        // Ignore the error: the page lists the servers whose parts are missing, whatever the cause.
        let _ =
            tokio::time::timeout(PEER_TIMEOUT, gather(context, query, others, &mut parts)).await;
    }
    let mut silent = state.mesh.server_ids.clone();
    silent.retain(|id| !parts.contains_key(id));
    (parts.into_values().collect(), silent)
}

/// Returns the names of the servers with these IDs, as known from the routes.
pub(super) async fn names(
    context: &MonitorContext,
    ids: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Refusal> {
    if ids.is_empty() {
        return Ok(BTreeSet::new());
    }
    let links = context.links().await?.into_iter().map(|link| link.facts);
    let found = links.filter(|facts| ids.contains(&facts.server_id));
    Ok(found.map(|facts| facts.server_name).collect())
}

/// Broadcasts the query, and collects the peers' responses into `parts`, keyed by server ID.
async fn gather(
    context: &MonitorContext,
    query: &Query,
    others: usize,
    parts: &mut BTreeMap<String, Part>,
) -> io::Result<()> {
    let state = &context.server_state;
    let _permit = ASKING.acquire().await;
    let mut conversation =
        LocalClient::internal(&state.bells, state.options.system_account).await?;
    let inbox = format!(
        "$SYS._CONSOLE.{}.{}",
        state.info.server_id,
        context.clock().nanos()
    );
    conversation.subscribe(std::slice::from_ref(&inbox)).await?;
    let request = json!({
        "cluster": state.info.topology.cluster,
        "exact_match": true,
        "asker": state.info.server_id,
        "query": query.encoded(),
    });
    conversation.queue_request(SUBJECT, &inbox, b"", request.to_string().as_bytes());
    let mut answers = 0;
    while answers < others {
        if let ClientEvent::Message(message) = conversation.hear().await? {
            let answer = serde_json::from_slice::<Answer>(&message.body).ok();
            parts.extend(answer.and_then(|answer| Some((answer.server.id, answer.data?))));
            answers += 1;
        }
    }
    Ok(())
}
