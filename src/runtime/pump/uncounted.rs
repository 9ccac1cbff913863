//! Connections that are not clients, and so are not counted by the acceptor. *Control path.*

use super::shard_io::ShardIo;
use crate::directive::NewLink;
use crate::inbox::{InputPart, OwnedBytes};
use crate::socket::Transport;
use std::os::fd::OwnedFd;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_protocols::wire::handshake::Greeting;
use trunkline_protocols::wire::s2::S2;
use trunkline_shards::shard::Shard;

/// Adopts one of the server's internal connections.
pub(super) fn adopt_internal(io: &mut ShardIo, socket: OwnedFd, account: AccountId) {
    if !io.is_stopping {
        let id = io.shard.add_internal_client(account);
        register(io, id, Transport::new(socket));
    }
}

/// Adopts a link to another server.
pub(super) fn adopt_link<Info>(
    io: &mut ShardIo,
    link: NewLink<Info>,
    adopt: fn(&mut Shard, Info) -> ConnectionId,
) {
    if io.is_stopping {
        return;
    }

    let id = adopt(&mut io.shard, link.info);
    let mut transport = Transport::new(link.socket);
    transport.stages = link.stages;
    transport.is_link = true;
    register(io, id, transport);

    if !link.decoded.is_empty() {
        // Process the other shards' messages first. These bytes may have arrived after this turn's
        // drain, and may depend on messages that it did not see.
        io.drain_lanes();
        io.queue_first(id, InputPart::Decoded(OwnedBytes::new(link.decoded)));
    }
}

/// Turns a client connection into a link, after it logged in as a leaf node.
pub(super) fn convert_to_link(io: &mut ShardIo, id: ConnectionId) {
    let Some(socket) = io.sockets.get(id) else {
        return;
    };
    socket.transport.is_link = true;
    if std::mem::take(&mut socket.transport.is_counted) {
        io.doorbells.count_departure(io.id());
    }
    io.resume_reading(id);
}

/// Enables S2 framing for a leaf node that negotiated it. The leaf node sends nothing more until it
/// gets the greeting, which is framed.
pub(super) fn start_framing(io: &mut ShardIo, id: ConnectionId, compresses: bool) {
    if let Some(socket) = io.sockets.get(id) {
        let stages = socket.transport.stages.get_or_insert_default();
        stages.enable_s2(S2::new(compresses));
        io.shard.greet(id, Greeting::PLAIN);
    }
}

/// Adds the socket as uncounted, and starts receiving.
fn register(io: &mut ShardIo, id: ConnectionId, mut transport: Transport) {
    transport.is_counted = false;
    let socket = io.sockets.insert(id, transport);
    socket.is_receiving = true;
    io.driver.receive(socket.descriptor(), id);
}
