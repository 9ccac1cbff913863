//! Chooses the successor of a leader that is asked to step down. *Control path.*

use crate::api::Server;
use crate::catalog::read_options;
use crate::config::Placement;
use crate::errors::{ApiError, CLUSTER_NO_PEERS};
use serde::Deserialize;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Group, Peer, Peers};

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiLeaderStepdownRequest")]
struct StepdownRequest {
    placement: Option<Placement>,
}

/// Returns the id of a member that satisfies the placement in the request `body`. Returns `None` if
/// the request has no placement, and no other member can lead.
///
/// # Errors
/// The same errors as nats-server, if the request is invalid or no member satisfies it.
pub fn successor(
    group: &Group,
    body: &[u8],
    known_peers: &Peers,
    server: &Server,
    now: MonoTime,
) -> Result<Option<u64>, ApiError> {
    let request: StepdownRequest = read_options(body, server)?;
    let Some(placement) = request.placement else {
        let member = group.successor(known_peers, now, |_| true);
        return Ok(member.map(|member| member.id));
    };

    let member = if placement.preferred.is_empty() {
        group.successor(known_peers, now, |peer| {
            known_peers.servers.get(&peer).is_some_and(|info| {
                placement.tags.iter().all(|tag| info.has_tag(tag))
                    && (placement.cluster.is_empty() || placement.cluster == info.cluster_name)
            })
        })
    } else {
        let preferred = find_preferred(&placement.preferred, group, known_peers)?;
        group.successor(known_peers, now, |peer| peer == preferred)
    };
    let member = member.ok_or_else(|| no_peers("no replacement peer connected".to_owned()))?;
    Ok(Some(member.id))
}

/// Finds the voter that a request names as the preferred leader.
fn find_preferred(name: &str, group: &Group, known_peers: &Peers) -> Result<Peer, ApiError> {
    let peer = known_peers
        .find(name)
        .filter(|peer| group.members().voters().any(|voter| voter.peer == *peer))
        .ok_or_else(|| no_peers(format!("preferred server {name:?} not known")))?;
    if peer == known_peers.me {
        let text = format!("preferred server {name:?} is already leader");
        return Err(no_peers(text));
    }
    Ok(peer)
}

fn no_peers(description: String) -> ApiError {
    ApiError {
        description: description.into(),
        ..CLUSTER_NO_PEERS
    }
}
