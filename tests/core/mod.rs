//! Core NATS on the real binary, mostly with one, two and four shards. `tests/transcripts` has the
//! wire dialogues.
//!
//! No test checks speed. Time limits are generous: they should catch a hanging broker, not a busy
//! machine.

mod connections;
mod delivery;
mod flow_control;
mod listeners;
mod message_trace;
mod shards;
pub(crate) mod tls;
mod transforms;
