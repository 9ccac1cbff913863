//! Leaf nodes and gateways with real processes, and each brand of server in each position.
//!
//! The combinations of one test run at the same time, since they mostly wait.
//! `EDGES_ON_NATS_SERVER=1` puts nats-server in all positions, which shows that a test asks for its
//! behaviour. Tests of what only Trunkline promises then fail.

mod ack_subjects;
mod domains;
mod hostile;
mod hub_streams;
mod leaf_clusters;
mod logins;
mod membership;
mod narrow;
mod queues;
mod reports;
mod rules;
mod services;
mod shapes;
mod shards;
mod super_cluster;
mod system_requests;
mod tolerance;
mod topologies;
mod transports;
mod unknown_interest;
