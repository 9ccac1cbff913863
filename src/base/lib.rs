//! The values that all other crates build on: identifiers, time, random numbers, limits, records
//! for the server's log, and subjects. It does no I/O, and only [`subject`] knows NATS.
//!
//! | modules | what is in them |
//! |---|---|
//! | [`subject`] | subjects, patterns, and their transformations |
//! | [`ids`], [`peer_address`] | identifiers as types, and the origin of a connection |
//! | [`clock`], [`sequence`] | time as a value, and numbers for events |
//! | [`backoff`] | pauses between the attempts of a retry loop |
//! | [`cold`] | sorting and collecting that share their machine code |
//! | [`limits`], [`budget`] | limits that are no options, and a client's share of a turn |
//! | [`rng`], [`secrets`] | random numbers, and names that clients must not guess |
//! | [`keyed`], [`fnv`] | hashes with a secret seed, and hashes that all servers share |
//! | [`slab`], [`key_table`], [`key_map`] | containers with small keys |
//! | [`fair_queue`] | a bounded queue that accounts share |
//! | [`bytes`], [`small_bytes`] | short byte strings |
//! | [`codec`], [`encoding`] | numbers and strings in files and frames, and compressed bodies |
//! | [`go_json`], [`json_errors`], [`go_text`] | JSON and texts as Go reads and prints them |
//! | [`log`], [`visible`] | records for the server's log, and what a terminal may show |
//! | [`failures`] | counts of work that was refused, dropped or given up |
//! | [`histogram`] | durations in classes that double |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod backoff;
pub mod budget;
pub mod bytes;
pub mod clock;
pub mod codec;
pub mod cold;
pub mod encoding;
pub mod failures;
pub mod fair_queue;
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
