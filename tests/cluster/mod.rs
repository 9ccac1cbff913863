//! Clusters of real processes: Trunkline alone, mixed with nats-server, and nats-server alone. The
//! last shows that a test asks for nats-server's behaviour.

pub(crate) mod claims;
mod dialogues;
mod examples;
mod hostile;
mod latency;
mod membership;
pub(crate) mod mesh;
mod messages;
mod monitoring;
mod resolvers;
mod security;
mod system;
mod traces;
