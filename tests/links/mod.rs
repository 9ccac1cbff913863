//! Servers that are linked by routes, leaf nodes and gateways. `mesh` starts clusters, `nodes`
//! starts servers of any shape, `peers` plays the other end of a link, and `operator` moves links
//! between shards.

mod leaf_nodes_and_gateways;
pub(crate) mod mesh;
mod moves;
pub(crate) mod nodes;
mod operator;
pub(crate) mod peers;
pub(crate) mod routes;
