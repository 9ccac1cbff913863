//! The servers of a plan, all of one brand.

use super::accounts::Keys;
use super::plan::Plan;
use crate::links::nodes::{Brand, Node, cluster, gateway};
use crate::links::operator::Operator;
use crate::support::cluster::{eventually, require};

#[derive(Debug)]
pub(super) struct System {
    /// By site. They end before the files of their keys are removed.
    pub(super) sites: Vec<Vec<Node>>,
    pub(super) keys: Keys,
}

impl System {
    pub(super) fn start(plan: &Plan, brand: Brand) -> System {
        let nodes_of = |site: usize| -> Vec<Node> {
            let servers = 0..plan.sites[site].servers;
            servers
                .map(|it| Node::plan(brand, &format!("s{site}n{it}")))
                .collect()
        };
        let mut system = System {
            sites: (0..plan.sites.len()).map(nodes_of).collect(),
            keys: Keys::new(),
        };
        for (site, own) in plan.sites.iter().enumerate() {
            for server in 0..own.servers {
                let config = system.config(plan, site, server);
                system.sites[site][server].run(&config);
            }
        }
        system
    }

    fn config(&self, plan: &Plan, site: usize, server: usize) -> String {
        let own = &plan.sites[site];
        let nodes = &self.sites[site];
        let name = format!("s{site}");
        let mut config = self.keys.config(own.rules, &nodes[server].name);
        if own.servers > 1 {
            config += &cluster(&name, nodes);
        }
        if own.rules.has_domain {
            config += &format!("jetstream {{ @store, domain: {name} }}\n");
        }
        if site < plan.tops && plan.tops > 1 {
            // The other clusters learn of each other from the first one.
            let first = [("s0", &self.sites[0][0])];
            config += &gateway(&name, &first[..usize::from(site > 0)], "");
        }
        let mut leafnodes = Vec::new();
        let mut uplinks = plan.sites.iter().filter_map(|other| other.uplink.as_ref());
        if uplinks.any(|uplink| uplink.hub == site) {
            leafnodes.push("@leaf".to_owned());
        }
        if let Some(uplink) = &own.uplink {
            let hub = &self.sites[uplink.hub][uplink.dialled[server]];
            let rules = [own.rules, plan.sites[uplink.hub].rules];
            let remotes = uplink
                .accounts
                .iter()
                .map(|it| self.keys.remote(rules, hub, *it));
            leafnodes.push(format!(
                "remotes: [{}]",
                remotes.collect::<Vec<_>>().join(",")
            ));
        }
        if !leafnodes.is_empty() {
            config += &format!("leafnodes {{ {} }}\n", leafnodes.join(", "));
        }
        config
    }

    /// One for each server that is a Trunkline.
    pub(super) fn operators(&self, plan: &Plan) -> Vec<Operator> {
        let mut all = Vec::new();
        for (nodes, site) in self.sites.iter().zip(&plan.sites) {
            let login = self.keys.system_login(site.rules);
            let join = |node| Operator::join_with(node, &login);
            all.extend(nodes.iter().filter_map(join));
        }
        all
    }

    /// It asks the monitor, since a client would make a server load its account.
    pub(super) fn await_links(&self, plan: &Plan) {
        let links = plan
            .sites
            .iter()
            .filter_map(|site| Some(site.servers * site.uplink.as_ref()?.accounts.len()));
        let leaf_ends = u64::try_from(2 * links.sum::<usize>()).expect("a small number");
        eventually("all links are up", || {
            let mut found = 0;
            for (site, nodes) in self.sites.iter().enumerate() {
                for node in nodes {
                    let varz = node.page("/varz");
                    found += varz["leafnodes"].as_u64().unwrap_or(0);
                    require(varz["remotes"] == nodes.len() - 1, &node.name)?;
                    if site < plan.tops && plan.tops > 1 {
                        let page = node.page("/gatewayz");
                        let outbound = page["outbound_gateways"].as_object();
                        let linked = outbound.into_iter().flat_map(|all| all.values());
                        let count = linked.filter(|it| it["connection"].is_object()).count();
                        require(count == plan.tops - 1, &node.name)?;
                    }
                }
            }
            require(found == leaf_ends, found)
        });
    }
}
