//! The kinds of links (connections to other servers), and which subscriptions and messages each
//! kind receives. *Hot path* on a server with leaf nodes or gateways.
//!
//! The rules in `receives_interest_from` and `receives_messages_from` prevent loops and duplicate
//! deliveries. The only other rule is that nothing is sent back to the cluster that it came from.

/// What is at the other end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// A server of the same cluster.
    Route,
    /// A leaf node that uses this server as its hub.
    Spoke,
    /// The hub of this server.
    Hub,
    /// An inbound link from a server in another cluster. That server receives interest and sends
    /// messages.
    GatewayIn,
    /// An outbound link to a server in another cluster. That server sends interest and receives
    /// messages.
    GatewayOut,
}

/// The kinds of links, as grouped in monitoring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFamily {
    Routes,
    Leafs,
    Gateways,
}

/// The origin of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterestSource {
    Clients,
    /// An account's service imports and mappings, and its loop detection subject.
    Account,
    Route,
    Gateway,
    /// The leaf nodes of another server of the cluster.
    RoutedSpoke,
    Spoke,
    Hub,
}

impl LinkKind {
    /// Whether subscriptions from `source` are announced on a link of this kind.
    pub fn receives_interest_from(self, source: InterestSource) -> bool {
        use InterestSource::{Account, Clients, Route, RoutedSpoke, Spoke};
        match self {
            LinkKind::Route => matches!(source, Clients | Spoke),
            LinkKind::Spoke => true,
            LinkKind::Hub => matches!(source, Clients | Account | Spoke),
            LinkKind::GatewayIn => matches!(source, Clients | Route | RoutedSpoke | Spoke),
            LinkKind::GatewayOut => false,
        }
    }

    /// Whether a link of this kind receives messages from `sender`. `None` stands for a client.
    #[inline]
    pub fn receives_messages_from(self, sender: Option<LinkKind>) -> bool {
        use LinkKind::{GatewayIn, GatewayOut, Hub, Route, Spoke};
        match self {
            Route => matches!(sender, None | Some(Spoke | GatewayIn)),
            Spoke => true,
            Hub => sender != Some(Route),
            GatewayIn => false,
            GatewayOut => matches!(sender, None | Some(Spoke | Hub)),
        }
    }

    #[inline]
    pub fn family(self) -> LinkFamily {
        match self {
            LinkKind::Route => LinkFamily::Routes,
            LinkKind::Spoke | LinkKind::Hub => LinkFamily::Leafs,
            LinkKind::GatewayIn | LinkKind::GatewayOut => LinkFamily::Gateways,
        }
    }

    #[inline]
    pub fn is_leaf(self) -> bool {
        self.family() == LinkFamily::Leafs
    }
}

impl InterestSource {
    /// Whether the subscriptions are those of leaf nodes, which are tagged with the cluster that
    /// they originate from.
    pub fn is_leaf(self) -> bool {
        matches!(
            self,
            InterestSource::RoutedSpoke | InterestSource::Spoke | InterestSource::Hub
        )
    }
}

#[cfg(test)]
mod tests {
    use super::LinkKind::{GatewayIn, GatewayOut, Hub, Route, Spoke};
    use super::{InterestSource, LinkKind};

    const KINDS: [LinkKind; 5] = [Route, Spoke, Hub, GatewayIn, GatewayOut];

    fn row(cell: impl Fn(LinkKind) -> bool) -> String {
        let mark = |kind| if cell(kind) { 'x' } else { '.' };
        KINDS.map(mark).iter().collect()
    }

    #[test]
    fn each_kind_learns_of_these_subscriptions() {
        for (source, told) in [
            (InterestSource::Clients, "xxxx."),
            (InterestSource::Account, ".xx.."),
            (InterestSource::Route, ".x.x."),
            (InterestSource::RoutedSpoke, ".x.x."),
            (InterestSource::Spoke, "xxxx."),
            (InterestSource::Hub, ".x..."),
            (InterestSource::Gateway, ".x..."),
        ] {
            assert_eq!(
                row(|kind| kind.receives_interest_from(source)),
                told,
                "{source:?}"
            );
        }
    }

    #[test]
    fn each_kind_gets_these_messages() {
        for (sender, gets) in [
            (None, "xxx.x"),
            (Some(Route), ".x..."),
            (Some(Spoke), "xxx.x"),
            (Some(Hub), ".xx.x"),
            (Some(GatewayIn), "xxx.."),
        ] {
            assert_eq!(
                row(|kind| kind.receives_messages_from(sender)),
                gets,
                "{sender:?}"
            );
        }
    }
}
