//! Chooses the successor of a leader that is asked to step down. *Control path.*

use crate::api::Server;
use crate::catalog::read;
use crate::config::Placement;
use crate::errors::{ApiError, CLUSTER_NO_PEERS};
use crate::json;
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
    let mut request = StepdownRequest::default();
    if json::has_options(body) {
        request = read(body, server)?;
    }
    let Some(Placement {
        cluster,
        tags,
        preferred,
    }) = request.placement
    else {
        return Ok(group
            .successor(known_peers, now, |_| true)
            .map(|member| member.id));
    };
    let reject = |description: String| ApiError {
        description: description.into(),
        ..CLUSTER_NO_PEERS
    };
    let mut preferred_peer = None;
    if !preferred.is_empty() {
        let is_voter = |peer: &Peer| group.members().voters().any(|voter| voter.peer == *peer);
        preferred_peer = known_peers.find(&preferred).filter(is_voter);
        match preferred_peer {
            None => return Err(reject(format!("preferred server {preferred:?} not known"))),
            Some(peer) if peer == known_peers.me => {
                return Err(reject(format!(
                    "preferred server {preferred:?} is already leader"
                )));
            }
            Some(_) => {}
        }
    }
    let is_eligible = |peer: Peer| match preferred_peer {
        Some(preferred_peer) => peer == preferred_peer,
        None => known_peers.servers.get(&peer).is_some_and(|info| {
            tags.iter().all(|tag| info.has_tag(tag))
                && (cluster.is_empty() || cluster == info.cluster_name)
        }),
    };
    let member = group.successor(known_peers, now, is_eligible);
    member
        .map(|member| Some(member.id))
        .ok_or_else(|| reject("no replacement peer connected".to_owned()))
}
