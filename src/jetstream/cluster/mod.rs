//! JetStream in a cluster.

pub mod report;
