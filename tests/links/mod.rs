//! Servers that are linked by routes, leaf nodes and gateways. `mesh` starts clusters, `nodes`
//! starts servers of any shape, and `peers` plays the other end of a link.

mod leaf_nodes_and_gateways;
pub(crate) mod mesh;
pub(crate) mod nodes;
pub(crate) mod peers;
pub(crate) mod routes;
