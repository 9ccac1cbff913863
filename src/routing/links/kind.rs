//! The kinds of links, what each is told, and which messages it gets. *Hot path* of a server with
//! leaf nodes or gateways.
//!
//! The two tables here are all that keeps messages from circling, and from coming twice. Beside
//! them, nothing goes back to the cluster that it has come from.

/// What is at the other end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// A server of the same cluster.
    Route,
    /// A leaf node whose hub this server is.
    Spoke,
    /// The hub of this server.
    Hub,
    /// A server of another cluster that has dialled this one. It hears interest and sends messages.
    GatewayIn,
    /// A server of another cluster that this one has dialled. It tells interest and gets messages.
    GatewayOut,
}

/// The kinds of links as the monitor counts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Routes,
    Leafs,
    Gateways,
}

/// Where subscriptions are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Clients,
    /// The service imports and mappings of an account, and its subject that finds loops.
    Account,
    Route,
    Gateway,
    /// The leaf nodes of another server of the cluster.
    RoutedSpoke,
    Spoke,
    Hub,
}

impl LinkKind {
    /// Whether such a link hears of these subscriptions.
    pub fn is_told_of(self, source: Source) -> bool {
        use Source::{Account, Clients, Route, RoutedSpoke, Spoke};
        match self {
            LinkKind::Route => matches!(source, Clients | Spoke),
            LinkKind::Spoke => true,
            LinkKind::Hub => matches!(source, Clients | Account | Spoke),
            LinkKind::GatewayIn => matches!(source, Clients | Route | RoutedSpoke | Spoke),
            LinkKind::GatewayOut => false,
        }
    }

    /// Whether such a link gets the messages of that one. `None` stands for a client.
    #[inline]
    pub fn gets_from(self, sender: Option<LinkKind>) -> bool {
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
    pub fn family(self) -> Family {
        match self {
            LinkKind::Route => Family::Routes,
            LinkKind::Spoke | LinkKind::Hub => Family::Leafs,
            LinkKind::GatewayIn | LinkKind::GatewayOut => Family::Gateways,
        }
    }

    #[inline]
    pub fn is_leaf(self) -> bool {
        self.family() == Family::Leafs
    }
}

impl Source {
    /// Whether the subscriptions are those of leaf nodes, which have an origin.
    pub fn is_leaf(self) -> bool {
        matches!(self, Source::RoutedSpoke | Source::Spoke | Source::Hub)
    }
}

#[cfg(test)]
mod tests {
    use super::LinkKind::{GatewayIn, GatewayOut, Hub, Route, Spoke};
    use super::{LinkKind, Source};

    const KINDS: [LinkKind; 5] = [Route, Spoke, Hub, GatewayIn, GatewayOut];

    fn row(cell: impl Fn(LinkKind) -> bool) -> String {
        let mark = |kind| if cell(kind) { 'x' } else { '.' };
        KINDS.map(mark).iter().collect()
    }

    #[test]
    fn each_kind_hears_of_these_subscriptions() {
        for (source, told) in [
            (Source::Clients, "xxxx."),
            (Source::Account, ".xx.."),
            (Source::Route, ".x.x."),
            (Source::RoutedSpoke, ".x.x."),
            (Source::Spoke, "xxxx."),
            (Source::Hub, ".x..."),
            (Source::Gateway, ".x..."),
        ] {
            assert_eq!(row(|kind| kind.is_told_of(source)), told, "{source:?}");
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
            assert_eq!(row(|kind| kind.gets_from(sender)), gets, "{sender:?}");
        }
    }
}
