//! How started servers are connected: by routes, as a leaf node and its hub, or by gateways.
//!
//! Leaf nodes and gateways have no command-line flags, so their blocks go into a configuration
//! file. The first server dials the last one, which starts first and is not given any other
//! server's address.

use super::cluster::Member;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topology {
    #[default]
    Routes,
    /// The last server is the hub.
    Leaf,
    /// Each server is a cluster of its own.
    Gateway,
}

impl Topology {
    pub fn is_routes(&self) -> bool {
        *self == Topology::Routes
    }

    /// Describes this topology with `servers` servers, such as `a cluster of 3`.
    pub(crate) fn describe(self, servers: usize) -> String {
        match (self, servers) {
            (Topology::Routes, _) => format!("a cluster of {servers}"),
            (Topology::Leaf, 1) => "a hub".to_owned(),
            (Topology::Leaf, _) => "a leaf node and its hub".to_owned(),
            (Topology::Gateway, _) => "two servers with gateways".to_owned(),
        }
    }

    /// The lines for the configuration file of one of the `members`. Routes need none.
    pub(super) fn config(self, member: &Member, members: &[Member]) -> String {
        let Member {
            name, link_port, ..
        } = member;
        let dialled = members.last().filter(|last| last.name != *name);
        let url = |member: &Member| format!("url: \"nats://127.0.0.1:{}\"", member.link_port);
        let listen = format!("listen: \"127.0.0.1:{link_port}\"");
        let block = match (self, dialled) {
            (Topology::Routes, _) => return String::new(),
            (Topology::Leaf, None) => format!("leafnodes {{ {listen} }}"),
            (Topology::Leaf, Some(hub)) => {
                format!("leafnodes {{ remotes: [{{ {} }}] }}", url(hub))
            }
            (Topology::Gateway, None) => format!("gateway {{ name: {name}, {listen} }}"),
            (Topology::Gateway, Some(other)) => format!(
                "gateway {{ name: {name}, {listen}, gateways: [{{ name: {}, {} }}] }}",
                other.name,
                url(other)
            ),
        };
        format!("\nserver_name: {name}\n{block}\n")
    }
}
