//! The system account: every service and every event, compared with `nats-server` field by field.
//!
//! Values that differ in every run (times, numbers, names) are removed first, and so are fields
//! that only one of the servers has ([`LEFT_OUT`]).

mod abuse;
mod console;
mod edges;
mod events;
mod labels;
mod moves;
mod services;
mod slow_consumer;
mod stage;
