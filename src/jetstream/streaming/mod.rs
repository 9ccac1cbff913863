//! Serves the clients of NATS Streaming from streams and consumers.

pub mod mapping;
pub mod report;
