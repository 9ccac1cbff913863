//! The values that all other crates build on: identifiers, time, random numbers, limits, records
//! for the server's log, and subjects. It does no I/O, and only [`subject`] knows NATS.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod budget;
pub mod bytes;
pub mod clock;
pub mod codec;
pub mod encoding;
pub mod fnv;
pub mod go_json;
pub mod go_text;
pub mod histogram;
pub mod ids;
pub mod json_errors;
pub mod key_map;
pub mod key_table;
pub mod keyed;
pub mod limits;
pub mod log;
pub mod peer_address;
pub mod rng;
pub mod secrets;
pub mod sequence;
pub mod slab;
pub mod small_bytes;
pub mod subject;
pub mod visible;
