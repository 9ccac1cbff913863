//! Clusters of real processes: Trunkline alone, mixed with nats-server, and nats-server alone. The
//! last shows that a test asks for nats-server's behaviour.

mod certificates;
pub(crate) mod claims;
mod dialogues;
mod examples;
mod hostile;
mod imports;
mod latency;
mod links;
mod lockouts;
mod membership;
mod messages;
mod mixed_jetstream;
mod monitoring;
mod names;
mod queue_groups;
mod resolvers;
mod security;
mod system;
mod traces;
