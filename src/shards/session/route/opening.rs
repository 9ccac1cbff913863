//! Opens a link of any kind: determines its policy, and whether it is allowed. *Control path.*

use super::leaf::Leaf;
use super::listing::Listing;
use super::peer_monitor::PeerMonitor;
use super::pings::Pings;
use super::remote_interest::RemoteInterest;
use super::{FIRST_PING_DELAY, LinkState, Route};
use crate::session::carry::{self, Carry};
use crate::session::client::Client;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::role::{Context, Handled};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::ConnectionId;
use trunkline_base::log::Level;
use trunkline_base::peer_address::PeerAddress;
use trunkline_protocols::events::server_hash;
use trunkline_protocols::protocol::route::marks::name_hash;
use trunkline_protocols::protocol::route::writer::are_valid_args;
use trunkline_routing::interest::CacheHint;
use trunkline_routing::links::{LinkInfo, LinkKind};
use trunkline_routing::router::{
    DirtyInterest, Edge, OpenLink, Traffic, link_directory, link_preparation,
};

/// Maximum input from a leaf node before its `CONNECT` is answered. It may send a few pings while
/// it waits.
const MAX_EARLY_BYTES: usize = 4096;

impl Route {
    /// Creates a link whose outbox is open. If the link is not allowed, its first [`Role::tick`]
    /// fails.
    ///
    /// [`Role::tick`]: crate::session::role::Role::tick
    pub(in crate::session) fn from_handshake(
        id: ConnectionId,
        info: LinkInfo,
        context: &mut Context<'_>,
    ) -> Route {
        let mut route = Route::new(id, info, None, context);
        route.failure = route.open_if_prepared(context).err();
        route
    }

    /// `client` is the session through which an inbound leaf node logged in.
    fn new(
        id: ConnectionId,
        mut info: LinkInfo,
        client: Option<Box<Client>>,
        context: &mut Context<'_>,
    ) -> Route {
        info.link.shard = context.router.lanes.shard();
        let now = context.now;
        let settings = context.settings.link_settings(&info);
        let kind = info.kind();

        let address = PeerAddress::Network(info.address);
        let endpoint = Endpoint {
            link: Some(kind.family()),
            identity: client
                .as_ref()
                .and_then(|client| client.user().endpoint.identity.clone()),
            ..Endpoint::new(id, info.link.number, address, now)
        };

        let first_ping_delay = if info.is_trunkline {
            Duration::ZERO
        } else {
            FIRST_PING_DELAY.min(settings.ping_interval)
        };
        let has_pinged = info.is_dialled && kind == LinkKind::Route;

        Route {
            endpoint,
            kind,
            state: LinkState::Waiting,
            leaf: client.map(Leaf::new),
            failure: None,
            carry: Carry::default(),
            has_early_bytes: false,
            remote_interest: RemoteInterest::new(
                id.slot,
                kind,
                origin_of(&info),
                settings.interest_max,
            ),
            listing: Some(Listing::new(kind)),
            changed_names: DirtyInterest::default(),
            work_at: now,
            pings: Pings::new(has_pinged, now.after(first_ping_delay)),
            monitor: PeerMonitor::new(&info, context.settings, now),
            pongs_owed: 0,
            cached_account: None,
            cache_hint: CacheHint::default(),
            delivery_batch: None,
            tail_buffer: Vec::new(),
            received: Traffic::default(),
            active_at: now,
            info_bytes: 0,
            api_subscriptions: Default::default(),
            drops_logged: 0,
            info,
        }
    }

    /// Creates the link of an admitted leaf node.
    pub(in crate::session) fn from_leaf(
        mut client: Box<Client>,
        context: &mut Context<'_>,
    ) -> Route {
        let (info, early_input) = client.take_link(context.settings, context.router.lanes.shard());
        let id = client.user().endpoint.id;
        let mut route = Route::new(id, info, Some(client), context);
        let buffered = route.buffer_early(&early_input, context);
        route.failure = buffered
            .and_then(|()| route.open_if_prepared(context))
            .err();
        route
    }

    /// Whether the link is waiting for its shard to prepare for links.
    pub fn is_waiting(&self) -> bool {
        self.state == LinkState::Waiting
    }

    /// Buffers input that arrives before the link is open. Only an inbound leaf node is still read
    /// in that state.
    pub(super) fn buffer_early(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Handled {
        self.carry.buffer_all(bytes);
        if self.leaf.is_some() && self.carry.len() > MAX_EARLY_BYTES {
            Err(self.reject("Too much data before the login was answered", context))
        } else {
            Ok(())
        }
    }

    /// Opens a waiting link if its shard is prepared for links. Otherwise, starts that preparation.
    pub(super) fn open_if_prepared(&mut self, context: &mut Context<'_>) -> Handled {
        if self.state != LinkState::Waiting {
            return Ok(());
        }
        if !context.router.links.accepts_links() {
            link_preparation::prepare(context.router);
            return Ok(());
        }

        self.state = LinkState::Open;
        self.open(context)?;
        self.has_early_bytes = !self.carry.is_empty();
        Ok(())
    }

    /// Handles the input received before the link was open, as far as the budget allows. This input
    /// can be as large as all of the shard's receive buffers.
    #[cold]
    pub(super) fn ingest_early(&mut self, context: &mut Context<'_>) -> Handled {
        self.has_early_bytes = !carry::ingest_buffered(self, context)?;
        Ok(())
    }

    fn open(&mut self, context: &mut Context<'_>) -> Handled {
        let origin = origin_of(&self.info);
        if self.kind != LinkKind::Route && !context.router.links.relays() {
            return Err(self.reject("This server takes no leaf nodes or gateways here", context));
        }

        let (policy, opened_at) = if self.kind.is_leaf() {
            self.admit_leaf(&origin, context)?
        } else {
            let settings = context.settings.link_settings(&self.info);
            (settings.policy.clone(), context.now)
        };

        let info = &self.info;
        let edge = info.edge.as_ref().map(|edge| Edge {
            account: self.leaf.as_ref().map(|leaf| leaf.account()),
            is_cluster: *origin == *edge.cluster.as_bytes(),
            origin,
            is_isolated: edge.is_isolated,
            is_dialled: info.is_dialled,
            server_name: info.server_name.as_str().into(),
            remote_account: edge.remote_account.as_str().into(),
            round_trip: info.round_trip,
            opened_at,
            has_list_started: false,
            is_synced: false,
            announced_accounts: BTreeSet::new(),
        });
        let cluster = info.edge.as_ref().map(|edge| &edge.cluster);
        let link = OpenLink {
            id: self.endpoint.id,
            number: info.link.number,
            kind: self.kind,
            edge,
            hash: name_hash(cluster.unwrap_or(&info.server_id)),
            share: info.share.clone(),
            has_headers: info.has_headers,
            is_trunkline: info.is_trunkline,
            has_traces: info.has_traces,
            policy,
            dropped: 0,
        };
        link_directory::open_link(context.router, link);

        let name = &info.server_name;
        let cluster = cluster.map_or("", String::as_str);
        let text = match self.kind {
            LinkKind::Route => "Route connection created".to_owned(),
            LinkKind::GatewayIn => {
                format!("Inbound gateway connection from {cluster:?} ({name}) registered")
            }
            LinkKind::GatewayOut => {
                format!("Outbound gateway connection to {cluster:?} ({name}) registered")
            }
            LinkKind::Spoke | LinkKind::Hub => {
                let account = info.share.pinned_account().unwrap_or_default();
                format!("Leafnode connection created for account: {account} - Remote: {name:?}")
            }
        };
        self.log(Level::Info, &text, context);
        self.start_leaf(context);
        Ok(())
    }

    /// Takes the pending reason to close the link, if any.
    pub(super) fn take_failure(&mut self) -> Result<(), CloseReason> {
        self.failure.take().map_or(Ok(()), Err)
    }
}

/// Returns the link's origin, which is the name of the remote server's cluster. A remote server
/// without a cluster gets a generated name that is stable across reconnects. A route's origin is
/// empty.
fn origin_of(info: &LinkInfo) -> Arc<[u8]> {
    let Some(edge) = &info.edge else {
        return Arc::default();
    };
    let cluster = edge.cluster.as_bytes();
    if !cluster.is_empty() && are_valid_args([cluster, b"", b""]) {
        return cluster.into();
    }

    let generated = if info.server_id.is_empty() && info.server_name.is_empty() {
        server_hash(&info.link.number.0.to_string())
    } else {
        server_hash(&format!(
            "{} {} {}",
            info.server_id, info.server_name, edge.remote_account
        ))
    };
    generated.as_bytes().into()
}
