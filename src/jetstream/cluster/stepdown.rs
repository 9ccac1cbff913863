//! Chooses the successor of a leader that is asked to step down. *Control path.*

use crate::api::Server;
use crate::catalog::read;
use crate::config::Placement;
use crate::errors::{ApiError, CLUSTER_NO_PEERS};
use crate::json;
use serde::Deserialize;
use trunkline_base::clock::Now;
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
    now: Now,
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
    let refuse = |why: String| ApiError {
        description: why.into(),
        ..CLUSTER_NO_PEERS
    };
    let mut wanted = None;
    if !preferred.is_empty() {
        let is_member = |peer: &Peer| group.members().voters().any(|voter| voter.peer == *peer);
        wanted = known_peers.find(&preferred).filter(is_member);
        match wanted {
            None => return Err(refuse(format!("preferred server {preferred:?} not known"))),
            Some(peer) if peer == known_peers.me => {
                return Err(refuse(format!(
                    "preferred server {preferred:?} is already leader"
                )));
            }
            Some(_) => {}
        }
    }
    let suits = |peer: Peer| match wanted {
        Some(wanted) => peer == wanted,
        None => known_peers.servers.get(&peer).is_some_and(|it| {
            tags.iter().all(|tag| it.has_tag(tag))
                && (cluster.is_empty() || cluster == it.cluster_name)
        }),
    };
    let member = group.successor(known_peers, now, suits);
    member
        .map(|member| Some(member.id))
        .ok_or_else(|| refuse("no replacement peer connected".to_owned()))
}
