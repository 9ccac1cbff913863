//! Clusters of real processes: Trunkline alone, mixed with nats-server, and nats-server alone. The
//! last shows that a test asks for nats-server's behaviour.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[path = "cluster/claims.rs"]
mod claims;
#[path = "cluster/dialogues.rs"]
mod dialogues;
#[path = "cluster/examples.rs"]
mod examples;
#[path = "cluster/hostile.rs"]
mod hostile;
#[path = "cluster/latency.rs"]
mod latency;
#[path = "cluster/membership.rs"]
mod membership;
#[path = "cluster/mesh.rs"]
mod mesh;
#[path = "cluster/messages.rs"]
mod messages;
#[path = "cluster/monitoring.rs"]
mod monitoring;
#[path = "cluster/security.rs"]
mod security;
mod support;
#[path = "cluster/system.rs"]
mod system;
#[path = "cluster/traces.rs"]
mod traces;
