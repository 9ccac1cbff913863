//! The handshake of a replica link, a connection between shards of two servers over which streams
//! are replicated. The handshake starts like that of a route, on the same port. *Control path.*
//!
//! ```text
//! dialled server                     server that dials
//!   TLS, if both have it
//!   INFO ────────────────────────►
//!        ◄──────────────────────── CONNECT, INFO with both shards and the route's compression
//!   INFO ────────────────────────►
//!   records, in S2 if the route has it
//! ```

use super::Shared;
use super::connection::{Connection, HandshakeError};
use super::handshakes::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, connect_op, s2_stage, tls_handshake};
use std::rc::Rc;
use tokio::time::timeout;
use trunkline_configuration::config::cluster::Compression;
use trunkline_protocols::protocol::route::greeting::{PortKind, RouteInfo};
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{Handshake, LinkEvent, Rejection, ReplicaDial};
use trunkline_runtime::directive::Directive;

/// The result of a completed handshake, ready to be handed to its shard.
pub(super) struct ReplicaHandshake {
    peer: Handshake,
    /// The local shard and the remote shard.
    shards: [u8; 2],
    rules_version: u64,
}

/// Responds to an authenticated server that has requested a link between `requested_shards`.
pub(super) async fn handshake_inbound(
    shared: &Shared,
    connection: &mut Connection,
    mut peer: Handshake,
    requested_shards: [u8; 2],
    rules_version: u64,
) -> Result<ReplicaHandshake, HandshakeError> {
    peer.compression =
        Compression::from_name(&peer.info.compression).ok_or(HandshakeError::Unexpected)?;
    let local_info = shared.membership().borrow().local_info();
    connection.send(&local_info.line()).await?;
    if let Some(s2) = s2_stage(peer.compression) {
        connection.enable_compression(s2)?;
    }

    Ok(ReplicaHandshake {
        peer,
        // The dialling server lists its own shard first, so swap them.
        shards: [requested_shards[1], requested_shards[0]],
        rules_version,
    })
}

/// Establishes one outbound replica link.
pub(super) async fn dial(shared: Rc<Shared>, dial: ReplicaDial) {
    let connected = handshake_outbound(&shared, &dial).await;
    let result =
        connected.and_then(|(connection, handshake)| hand_over(&shared, connection, handshake));
    let failure = result.err().map(|error| error.to_string());
    shared.update_membership(|membership, _| {
        membership.handle_replica_dial_end(&dial, failure.as_deref())
    });
}

async fn handshake_outbound(
    shared: &Shared,
    dial: &ReplicaDial,
) -> Result<(Connection, ReplicaHandshake), HandshakeError> {
    let (mut connection, _) = shared.connect_to(dial.address, CONNECT_TIMEOUT).await?;
    let rules_version = shared.rules_version.get();
    let certificate = tls_handshake(shared, &mut connection, Some(&dial.url.host)).await?;

    let exchange = async {
        let info = connection.expect_info().await?;
        // Never send the route's password to a different server.
        if info.port_kind() != PortKind::Route || info.server_id != dial.server_id {
            let text = "a different server responded";
            return Err(HandshakeError::Failed(text.to_owned()));
        }

        let request = RouteInfo {
            trunkline_replica_link: Some(dial.shards),
            compression: dial.compression.name().to_owned(),
            ..shared.membership().borrow().local_info()
        };
        let lines = [connect_op(&request, &dial.url).line(), request.line()].concat();
        let started_at = shared.clock.now();
        connection.send(&lines).await?;
        connection.expect_info().await?;
        Ok((info, shared.clock.now().since(started_at)))
    };
    let exchanged = timeout(HANDSHAKE_TIMEOUT, exchange).await;
    let (info, round_trip) = exchanged.map_err(|_| HandshakeError::timed_out())??;
    if let Some(s2) = s2_stage(dial.compression) {
        connection.enable_compression(s2)?;
    }

    let peer = Handshake {
        info,
        address: connection.address,
        compression: dial.compression,
        round_trip,
        credentials: ServerCredentials {
            login: None,
            certificate,
        },
    };
    let handshake = ReplicaHandshake {
        peer,
        shards: dial.shards,
        rules_version,
    };
    Ok((connection, handshake))
}

/// Registers a link and hands it to its shard without yielding in between, so that no command about
/// the link can overtake it.
pub(super) fn hand_over(
    shared: &Shared,
    connection: Connection,
    handshake: ReplicaHandshake,
) -> Result<(), HandshakeError> {
    shared.check_rules_version(handshake.rules_version)?;
    let ReplicaHandshake { peer, shards, .. } = handshake;
    let result = shared
        .update_membership(|membership, now| membership.register_replica_link(peer, shards, now));
    let info = result.map_err(|rejection| match rejection {
        Rejection::Duplicate => HandshakeError::Closed,
        other => HandshakeError::RejectedLocally(other.to_string()),
    })?;

    let link = info.link;
    match connection.into_link(info) {
        Ok(new_link) => shared.post(link.shard, Directive::ReplicaLink(Box::new(new_link))),
        Err(_) => shared.handle_link_event(link.number, LinkEvent::Ended { was_silent: false }),
    }
    Ok(())
}
