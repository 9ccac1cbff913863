//! What each link must have been told once all is quiet. It follows from the subscriptions of the
//! clients and from the map, and shares no code with the broker.

use super::map::Map;
use crate::geography::{imported_service, shadow_of};
use crate::oracle::matches;
use std::collections::BTreeMap;

/// Subscriptions of one kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Wish {
    /// On a route: the site of a leaf node.
    pub(super) origin: String,
    pub(super) account: usize,
    pub(super) pattern: String,
    /// Empty for none.
    pub(super) group: String,
}

/// Wishes with their weights. That of plain subscriptions is 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wishes(pub(super) BTreeMap<Wish, u32>);

/// Stands for the names that servers make up for leaf nodes outside any cluster.
pub(super) const NAMELESS: &str = "?";

#[derive(Debug)]
pub(super) struct Model<'a> {
    pub(super) map: &'a Map,
    /// By server.
    pub(super) clients: &'a [Wishes],
    /// By server: the server that is its hub now.
    pub(super) hubs: Vec<Option<usize>>,
}

impl Wish {
    pub(super) fn new(account: usize, pattern: &str, group: &str) -> Wish {
        Wish {
            origin: String::new(),
            account,
            pattern: pattern.to_owned(),
            group: group.to_owned(),
        }
    }
}

impl Extend<(Wish, u32)> for Wishes {
    fn extend<T: IntoIterator<Item = (Wish, u32)>>(&mut self, all: T) {
        for (wish, weight) in all {
            let most = if wish.group.is_empty() { 1 } else { u32::MAX };
            let sum = self.0.entry(wish).or_default();
            *sum = most.min(*sum + weight);
        }
    }
}

impl Wishes {
    /// Without origins and weights.
    pub(super) fn names(&self) -> Wishes {
        let name = |wish: &Wish| (Wish::new(wish.account, &wish.pattern, &wish.group), 1);
        Wishes(self.0.keys().map(name).collect())
    }

    /// Without the patterns of which every subject is denied.
    pub(super) fn without(mut self, denied: Option<&str>) -> Wishes {
        let covers = |rule: &str, pattern: &str| {
            matches(rule, pattern) && (rule.ends_with('>') || !pattern.ends_with('>'))
        };
        self.0
            .retain(|wish, _| !denied.is_some_and(|rule| covers(rule, &wish.pattern)));
        self
    }
}

impl Model<'_> {
    /// What a server tells its routes, of all accounts.
    pub(super) fn for_routes(&self, host: usize) -> Wishes {
        let mut all = self.of_clients(host);
        for spoke in self.spokes(host) {
            let name = &self.map.sites[self.map.site_of(spoke)].name;
            let origin = if name.is_empty() { NAMELESS } else { name };
            all.extend(self.of_spoke(spoke).0.into_iter().map(|(wish, weight)| {
                let origin = origin.to_owned();
                (Wish { origin, ..wish }, weight)
            }));
        }
        all
    }

    /// What each server of a site tells the gateways that dial it.
    pub(super) fn for_gateways(&self, site: usize) -> Wishes {
        let mut all = self.of_site(site, |_| true);
        all.0.values_mut().for_each(|weight| *weight = 1);
        all
    }

    /// What a server tells its hub.
    pub(super) fn for_hub(&self, host: usize) -> Wishes {
        let mut all = self.of_clients(host);
        self.spokes(host)
            .for_each(|spoke| all.extend(self.of_spoke(spoke).0));
        all.without(self.map.uplink_of(host).and_then(|it| it.denied_down))
    }

    /// What its hub tells a server.
    pub(super) fn for_spoke(&self, host: usize) -> Wishes {
        let (Some(hub), Some(uplink)) = (self.hubs[host], self.map.uplink_of(host)) else {
            return Wishes::default();
        };
        let own = self.map.site_of(host);
        let mut all = self.of_site(uplink.hub, |site| site != own && !uplink.is_isolated);
        if uplink.hub < self.map.tops {
            let others = (0..self.map.tops).filter(|site| *site != uplink.hub);
            others.for_each(|site| all.extend(self.for_gateways(site).0));
            let service = imported_service(uplink.account);
            all.extend([(Wish::new(uplink.account, service, ""), 1)]);
        } else if !uplink.is_isolated {
            all.extend(self.for_spoke(hub).0);
        }
        all.0.retain(|wish, _| wish.account == uplink.account);
        all.without(uplink.denied_up)
    }

    /// The clients of a site, and those of its leaf sites that count.
    fn of_site(&self, site: usize, counts: impl Fn(usize) -> bool) -> Wishes {
        let mut all = Wishes::default();
        for host in self.map.sites[site].hosts.clone() {
            all.extend(self.of_clients(host).0);
            let spokes = self.spokes(host).filter(|it| counts(self.map.site_of(*it)));
            spokes.for_each(|spoke| all.extend(self.of_spoke(spoke).0));
        }
        all
    }

    fn spokes(&self, hub: usize) -> impl Iterator<Item = usize> {
        (0..self.hubs.len()).filter(move |host| self.hubs[*host] == Some(hub))
    }

    fn of_clients(&self, host: usize) -> Wishes {
        self.with_shadows(Some(host), self.clients[host].clone())
    }

    fn of_spoke(&self, spoke: usize) -> Wishes {
        self.with_shadows(self.hubs[spoke], self.for_hub(spoke))
    }

    /// With what the stream imports of a server make of them.
    fn with_shadows(&self, host: Option<usize>, mut all: Wishes) -> Wishes {
        if host.is_some_and(|host| self.map.uplink_of(host).is_none()) {
            let shadows = all.0.iter().filter_map(|(wish, weight)| {
                let (account, pattern) = shadow_of(wish.account, &wish.pattern)?;
                Some((Wish::new(account, pattern, &wish.group), *weight))
            });
            all.extend(shadows.collect::<Vec<_>>());
        }
        all
    }
}
