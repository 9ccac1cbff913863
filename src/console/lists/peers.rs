//! Requests the other servers' parts (their first rows) of a cluster-wide list through the system
//! account.
//!
//! If a server does not respond within `PEER_TIMEOUT`, the page names it. Its streams, consumers
//! and connections are then missing from the list even if they are working, and only its own
//! console shows them.

use super::listing::Part;
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::sync::Semaphore;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;
use trunkline_net::conversation::{ClientEvent, LocalClient};

pub const SUBJECT: &str = "$SYS.REQ.SERVER.PING.CONSOLE";

/// Maximum number of concurrent requests to peers. Each holds a connection to a shard.
const PEER_QUERIES_MAX: usize = 16;
static QUERY_PERMITS: Semaphore = Semaphore::const_new(PEER_QUERIES_MAX);

/// How long to wait for the peers. nats-server never responds, so in a mixed cluster every page
/// takes this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct PeerResponse {
    server: RespondingServer,
    data: Option<Part>,
}

#[derive(Deserialize)]
struct RespondingServer {
    id: String,
}

/// Returns the peers' parts, and the IDs of the servers that did not send one.
pub(super) async fn fetch_parts(
    context: &MonitorContext,
    query: &Query,
) -> (Vec<Part>, BTreeSet<String>) {
    let state = &context.server_state;
    let mut parts = BTreeMap::new();
    let peer_count = state.mesh.server_ids.len();
    if peer_count > 0 && !state.options.no_system_account {
        // Ignore the error: the page lists the servers whose parts are missing, whatever the cause.
        let _ = tokio::time::timeout(PEER_TIMEOUT, gather(context, query, peer_count, &mut parts))
            .await;
    }

    let mut unresponsive = state.mesh.server_ids.clone();
    unresponsive.retain(|id| !parts.contains_key(id));
    (parts.into_values().collect(), unresponsive)
}

/// Returns the names of the servers with these IDs, as known from the routes.
pub(super) async fn names(
    context: &MonitorContext,
    ids: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Rejection> {
    if ids.is_empty() {
        return Ok(BTreeSet::new());
    }
    let links = context.links().await?.into_iter().map(|link| link.info);
    let matching = links.filter(|info| ids.contains(&info.server_id));
    Ok(matching.map(|info| info.server_name).collect())
}

/// Broadcasts the query, and collects the peers' responses into `parts`, keyed by server ID.
async fn gather(
    context: &MonitorContext,
    query: &Query,
    peer_count: usize,
    parts: &mut BTreeMap<String, Part>,
) -> io::Result<()> {
    let state = &context.server_state;
    let _permit = QUERY_PERMITS.acquire().await;
    let mut client = LocalClient::internal(&state.doorbells, state.options.system_account).await?;
    let now = context.clock().nanos();
    let inbox = format!("$SYS._CONSOLE.{}.{now}", state.info.server_id);
    client.subscribe(std::slice::from_ref(&inbox)).await?;

    let request = json!({
        "cluster": state.info.topology.cluster,
        "exact_match": true,
        "asker": state.info.server_id,
        "query": query.encoded(),
    });
    client.queue_request(SUBJECT, &inbox, b"", request.to_string().as_bytes());

    let mut response_count = 0;
    while response_count < peer_count {
        if let ClientEvent::Message(message) = client.next_event().await? {
            if let Ok(response) = serde_json::from_slice::<PeerResponse>(&message.body)
                && let Some(part) = response.data
            {
                parts.insert(response.server.id, part);
            }
            response_count += 1;
        }
    }
    Ok(())
}
