//! What a seed says about a system. It is the same for both brands.

use super::accounts::{Account, Rules};
use std::fmt;
use trunkline::base::rng::Rng;

#[derive(Debug)]
pub(super) struct Plan {
    /// The first `tops` are joined by gateways. The others are leaf nodes of earlier ones.
    pub(super) sites: Vec<Site>,
    pub(super) tops: usize,
    pub(super) places: Vec<Place>,
    pub(super) shards: u32,
}

/// A server, or a cluster.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) servers: usize,
    pub(super) rules: Rules,
    pub(super) uplink: Option<Uplink>,
}

#[derive(Debug)]
pub(super) struct Uplink {
    pub(super) hub: usize,
    pub(super) accounts: &'static [Account],
    /// For each server, the one of the hub that it dials.
    pub(super) dialled: Vec<usize>,
}

/// A client. Many servers have none in an account, so that some never load it.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) site: usize,
    pub(super) server: usize,
    pub(super) account: Account,
    /// Each may name a queue group.
    pub(super) subscriptions: Vec<&'static str>,
}

struct Dice(Rng);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        let drawn = self.0.below(u32::try_from(bound).expect("a small number"));
        usize::try_from(drawn).expect("a small number")
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn rules(&mut self, may_have_domain: bool) -> Rules {
        Rules {
            has_tokens: self.one_in(2),
            imports_service: !self.one_in(3),
            imports_stream: self.one_in(2),
            has_domain: may_have_domain && self.one_in(4),
        }
    }
}

impl Plan {
    pub(super) fn of(seed: u64) -> Plan {
        use Account::{A, B};
        let mut dice = Dice(Rng::from_seed(seed));
        let tops = dice.pick(&[1, 1, 1, 2, 2, 3]);
        let of_tops = dice.rules(tops == 1);
        let leafs = dice.below(3).max(usize::from(tops == 1));
        let mut sites: Vec<Site> = Vec::new();
        for index in 0..tops + leafs {
            let servers = dice.pick(&[1, 1, 2, 2, 3]);
            let uplink = (index >= tops).then(|| {
                let hub = dice.below(index);
                Uplink {
                    hub,
                    accounts: dice.pick::<&[Account]>(&[&[A], &[B], &[B], &[A, B]]),
                    dialled: (0..servers)
                        .map(|_| dice.below(sites[hub].servers))
                        .collect(),
                }
            });
            let rules = if index < tops {
                of_tops
            } else {
                dice.rules(true)
            };
            sites.push(Site {
                servers,
                rules,
                uplink,
            });
        }
        let mut places = Vec::new();
        for (site, own) in sites.iter().enumerate() {
            for (server, account) in (0..own.servers).flat_map(|it| [(it, A), (it, B)]) {
                if own.servers > 1 && dice.one_in(2) {
                    continue;
                }
                let all: &[&'static str] = match account {
                    A => &["all.*", "work.* w", "svc.plain", "svc.queue q", "news.*"],
                    B => &["all.*", "work.* w", "a.news.*"],
                };
                let subscriptions = all.iter().copied().filter(|_| dice.one_in(2)).collect();
                places.push(Place {
                    site,
                    server,
                    account,
                    subscriptions,
                });
            }
        }
        let shards = dice.pick(&[2, 3, 4]);
        Plan {
            sites,
            tops,
            places,
            shards,
        }
    }

    pub(super) fn summary(&self) -> String {
        let servers: Vec<usize> = self.sites.iter().map(|site| site.servers).collect();
        let (tops, leafs) = servers.split_at(self.tops);
        format!(
            "clusters {tops:?}, leaf nodes {leafs:?}, {} clients",
            self.places.len()
        )
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, site) in self.sites.iter().enumerate() {
            writeln!(f, "  s{index}: {site:?}")?;
        }
        for place in &self.places {
            writeln!(f, "  {place}: {:?}", place.subscriptions)?;
        }
        Ok(())
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}n{}{:?}", self.site, self.server, self.account)
    }
}
