//! Opens a link of any kind: determines its policy, and whether it is allowed. *Control path.*

use super::leaf::Leaf;
use super::listing::Listing;
use super::pings::Pings;
use super::remote_interest::RemoteInterest;
use super::watch::Watch;
use super::{FIRST_PING_AFTER, Route, Stage};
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
use trunkline_protocols::protocol::route::marks::hash_of;
use trunkline_protocols::protocol::route::writer::are_words;
use trunkline_routing::interest::Memo;
use trunkline_routing::links::{LinkInfo, LinkKind};
use trunkline_routing::router::{
    Edge, OpenLink, Touched, Traffic, link_directory, link_preparation,
};

/// Maximum input from a leaf node before its `CONNECT` is answered. It may send a few pings while
/// it waits.
const EARLY_BYTES_MAX: usize = 4096;

impl Route {
    /// Creates a link whose outbox is open. If the link is not allowed, its first [`Role::tick`]
    /// fails.
    ///
    /// [`Role::tick`]: crate::session::role::Role::tick
    pub(in crate::session) fn of_handshake(
        id: ConnectionId,
        facts: LinkInfo,
        context: &mut Context<'_>,
    ) -> Route {
        let mut route = Route::new(id, facts, None, context);
        route.failure = route.open_if_prepared(context).err();
        route
    }

    /// `client` is the session through which an inbound leaf node logged in.
    fn new(
        id: ConnectionId,
        mut facts: LinkInfo,
        client: Option<Box<Client>>,
        context: &mut Context<'_>,
    ) -> Route {
        facts.link.shard = context.router.lanes.shard();
        let now = context.now;
        let settings = context.settings.links(&facts);
        let kind = facts.kind();
        let address = PeerAddress::Network(facts.address);
        let endpoint = Endpoint {
            link: Some(kind.family()),
            party: client
                .as_ref()
                .and_then(|it| it.user().endpoint.party.clone()),
            ..Endpoint::new(id, facts.link.number, address, now)
        };
        let first_ping_after = if facts.is_trunkline {
            Duration::ZERO
        } else {
            FIRST_PING_AFTER.min(settings.ping_interval)
        };
        let has_pinged = facts.is_dialled && kind == LinkKind::Route;
        Route {
            endpoint,
            kind,
            stage: Stage::Waiting,
            leaf: client.map(Leaf::new),
            failure: None,
            carry: Carry::default(),
            has_early_bytes: false,
            remote_interest: RemoteInterest::new(
                id.slot,
                kind,
                origin_of(&facts),
                settings.interest_max,
            ),
            listing: Some(Listing::new(kind)),
            touched: Touched::default(),
            works_at: now,
            pings: Pings::new(has_pinged, now.after(first_ping_after)),
            watch: Watch::new(&facts, context.settings, now),
            pongs_owed: 0,
            account: None,
            memo: Memo::default(),
            batch: None,
            tail: Vec::new(),
            received: Traffic::default(),
            active_at: now,
            info_bytes: 0,
            fronts: Default::default(),
            drops_logged: 0,
            facts,
        }
    }

    /// Creates the link of an admitted leaf node.
    pub(in crate::session) fn of_leaf(mut client: Box<Client>, context: &mut Context<'_>) -> Route {
        let (facts, early) = client.take_link(context.settings, context.router.lanes.shard());
        let id = client.user().endpoint.id;
        let mut route = Route::new(id, facts, Some(client), context);
        let kept = route.keep_early(&early, context);
        route.failure = kept.and_then(|()| route.open_if_prepared(context)).err();
        route
    }

    /// Whether the link is waiting for its shard to prepare for links.
    pub fn is_waiting(&self) -> bool {
        self.stage == Stage::Waiting
    }

    /// Buffers input that arrives before the link is open. Only an inbound leaf node is still read
    /// in that state.
    pub(super) fn keep_early(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Handled {
        self.carry.keep_all(bytes);
        if self.leaf.is_some() && self.carry.len() > EARLY_BYTES_MAX {
            Err(self.refuse("Too much data before the login was answered", context))
        } else {
            Ok(())
        }
    }

    /// Opens a waiting link if its shard is prepared for links. Otherwise, starts that preparation.
    pub(super) fn open_if_prepared(&mut self, context: &mut Context<'_>) -> Handled {
        if self.stage != Stage::Waiting {
            return Ok(());
        }
        if !context.router.links.takes_links() {
            link_preparation::prepare(context.router);
            return Ok(());
        }
        self.stage = Stage::Open;
        self.open(context)?;
        self.has_early_bytes = !self.carry.is_empty();
        Ok(())
    }

    /// Handles the input received before the link was open, as far as the budget allows. This input
    /// can be as large as all of the shard's receive buffers.
    #[cold]
    pub(super) fn ingest_early(&mut self, context: &mut Context<'_>) -> Handled {
        self.has_early_bytes = !carry::ingest_kept(self, context)?;
        Ok(())
    }

    fn open(&mut self, context: &mut Context<'_>) -> Handled {
        let origin = origin_of(&self.facts);
        if self.kind != LinkKind::Route && !context.router.links.relays() {
            return Err(self.refuse("This server takes no leaf nodes or gateways here", context));
        }
        let (terms, opened_at) = if self.kind.is_leaf() {
            self.admit_leaf(&origin, context)?
        } else {
            (
                context.settings.links(&self.facts).terms.clone(),
                context.now,
            )
        };
        let facts = &self.facts;
        let edge = facts.edge.as_ref().map(|edge| Edge {
            account: self.leaf.as_ref().map(|leaf| leaf.account()),
            is_cluster: *origin == *edge.cluster.as_bytes(),
            origin,
            is_isolated: edge.is_isolated,
            is_dialled: facts.is_dialled,
            server_name: facts.server_name.as_str().into(),
            remote_account: edge.remote_account.as_str().into(),
            round_trip: facts.round_trip,
            opened_at,
            has_list_begun: false,
            is_listed: false,
            begun: BTreeSet::new(),
        });
        let cluster = facts.edge.as_ref().map(|edge| &edge.cluster);
        link_directory::open_link(
            context.router,
            OpenLink {
                id: self.endpoint.id,
                number: facts.link.number,
                kind: self.kind,
                edge,
                hash: hash_of(cluster.unwrap_or(&facts.server_id)),
                share: facts.share.clone(),
                has_headers: facts.has_headers,
                is_trunkline: facts.is_trunkline,
                has_traces: facts.has_traces,
                terms,
                dropped: 0,
            },
        );
        let name = &facts.server_name;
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
                let account = facts.share.pinned_account().unwrap_or_default();
                format!("Leafnode connection created for account: {account} - Remote: {name:?}")
            }
        };
        self.log(Level::Info, &text, context);
        self.begin_leaf(context);
        Ok(())
    }

    /// Takes the pending reason to close the link, if any.
    pub(super) fn check(&mut self) -> Result<(), CloseReason> {
        self.failure.take().map_or(Ok(()), Err)
    }
}

/// Returns the link's origin, which is the name of the remote server's cluster. A remote server
/// without a cluster gets a generated name that is stable across reconnects. A route's origin is
/// empty.
fn origin_of(facts: &LinkInfo) -> Arc<[u8]> {
    let Some(edge) = &facts.edge else {
        return Arc::default();
    };
    let cluster = edge.cluster.as_bytes();
    if !cluster.is_empty() && are_words([cluster, b"", b""]) {
        return cluster.into();
    }
    let made_up = if facts.server_id.is_empty() && facts.server_name.is_empty() {
        server_hash(&facts.link.number.0.to_string())
    } else {
        server_hash(&format!(
            "{} {} {}",
            facts.server_id, facts.server_name, edge.remote_account
        ))
    };
    made_up.as_bytes().into()
}
