//! Accessors that monitoring needs for a leaf node or gateway, in addition to its `RouteRecord`.
//! *Control path.*

use super::Route;
use crate::session::description::ClientView;
use std::time::Duration;
use trunkline_base::ids::ConnectionId;
use trunkline_routing::interest::AnnouncedPattern;
use trunkline_routing::router::{LinkKey, Traffic};

impl Route {
    pub fn id(&self) -> ConnectionId {
        self.endpoint.id
    }

    pub fn name(&self) -> LinkKey {
        self.info.key()
    }

    /// Describes a leaf node as a connection with a user.
    pub fn describe_leaf(&self) -> Option<ClientView<'_>> {
        Some(ClientView {
            active_at: &self.active_at,
            link: Some(self),
            ..self.leaf.as_ref()?.description()
        })
    }

    /// The subscriptions of a leaf node or gateway from `first` on, ordered by account and name. A
    /// leaf node's subscriptions in other accounts come from stream imports.
    pub fn subscriptions_from(
        &self,
        first: AnnouncedPattern<'_>,
    ) -> impl Iterator<Item = AnnouncedPattern<'_>> + use<'_> {
        self.remote_interest.relayed().iter_from(first)
    }

    pub(in crate::session) fn round_trip(&self) -> Duration {
        self.info.round_trip
    }

    pub(in crate::session) fn received(&self) -> Traffic {
        self.received
    }

    pub(in crate::session) fn subscription_count(&self) -> usize {
        self.remote_interest.direct_count()
    }
}
