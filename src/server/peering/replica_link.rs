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
use super::connection::{Broken, Connection};
use super::handshakes::{CONNECT_WITHIN, HANDSHAKE_WITHIN, login, secure, stage_for};
use std::rc::Rc;
use tokio::time::timeout;
use trunkline_configuration::config::cluster::Compression;
use trunkline_protocols::protocol::route::greeting::{PortKind, RouteInfo};
use trunkline_routing::auth::ServerCredentials;
use trunkline_routing::links::{Introduction, LinkEvent, Refusal, ReplicaDial};
use trunkline_runtime::directive::Directive;

/// The result of a completed handshake, ready to be handed to its shard.
pub(super) struct Agreed {
    met: Introduction,
    /// The local shard and the remote shard.
    shards: [u8; 2],
    rules_number: u64,
}

/// Responds to an authenticated server that has requested a link between `requested_shards`.
pub(super) async fn welcome(
    shared: &Shared,
    connection: &mut Connection,
    mut met: Introduction,
    asked: [u8; 2],
    rules_number: u64,
) -> Result<Agreed, Broken> {
    met.compression = Compression::named(&met.info.compression).ok_or(Broken::Unexpected)?;
    let own = shared.membership().borrow().own_info();
    connection.send(&own.line()).await?;
    if let Some(s2) = stage_for(met.compression) {
        connection.compress(s2)?;
    }
    Ok(Agreed {
        met,
        // The dialling server lists its own shard first, so swap them.
        shards: [asked[1], asked[0]],
        rules_number,
    })
}

/// Establishes one outbound replica link.
pub(super) async fn dial(shared: Rc<Shared>, dial: ReplicaDial) {
    let joined = join(&shared, &dial).await;
    let made = joined.and_then(|(connection, agreed)| hand_over(&shared, connection, agreed));
    let failure = made.err().map(|broken| broken.to_string());
    shared.change(|membership, _| membership.replica_dial_ended(&dial, failure.as_deref()));
}

async fn join(shared: &Shared, dial: &ReplicaDial) -> Result<(Connection, Agreed), Broken> {
    let (mut connection, _) = shared.connect_to(dial.address, CONNECT_WITHIN).await?;
    let rules_number = shared.rules_number.get();
    let certificate = secure(shared, &mut connection, Some(&dial.url.host)).await?;
    let greetings = async {
        let info = connection.expect_info().await?;
        // Never send the route's password to a different server.
        if info.port_kind() != PortKind::Route || info.server_id != dial.server_id {
            return Err(Broken::Failed("a different server responded".to_owned()));
        }
        let request = RouteInfo {
            trunkline_replica_link: Some(dial.shards),
            compression: dial.compression.name().to_owned(),
            ..shared.membership().borrow().own_info()
        };
        let lines = [login(&request, &dial.url).line(), request.line()].concat();
        let began = shared.clock.now();
        connection.send(&lines).await?;
        connection.expect_info().await?;
        Ok((info, shared.clock.now().since(began)))
    };
    let greeted = timeout(HANDSHAKE_WITHIN, greetings).await;
    let (info, round_trip) = greeted.map_err(|_| Broken::late())??;
    if let Some(s2) = stage_for(dial.compression) {
        connection.compress(s2)?;
    }
    let met = Introduction {
        info,
        address: connection.address,
        compression: dial.compression,
        round_trip,
        credentials: ServerCredentials {
            login: None,
            certificate,
        },
    };
    let agreed = Agreed {
        met,
        shards: dial.shards,
        rules_number,
    };
    Ok((connection, agreed))
}

/// Registers a link and hands it to its shard without yielding in between, so that no command about
/// the link can overtake it.
pub(super) fn hand_over(
    shared: &Shared,
    connection: Connection,
    agreed: Agreed,
) -> Result<(), Broken> {
    shared.check_rules(agreed.rules_number)?;
    let Agreed { met, shards, .. } = agreed;
    let made = shared.change(|membership, now| membership.replica_link_made(met, shards, now));
    let facts = made.map_err(|refusal| match refusal {
        Refusal::Duplicate => Broken::Closed,
        other => Broken::Unwanted(other.to_string()),
    })?;
    let link = facts.link;
    match connection.into_link(facts) {
        Ok(new) => shared.post(link.shard, Directive::ReplicaLink(Box::new(new))),
        Err(_) => shared.hear(link.number, LinkEvent::Ended { was_silent: false }),
    }
    Ok(())
}
