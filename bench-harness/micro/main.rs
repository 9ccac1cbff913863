//! Instruction counts of the broker's pure parts, from parsing a line to a whole turn of a shard.
//! `trunkline-bench micro` runs this and compares the counts. `micro --bench` only prints them.
//!
//! | file | what is counted |
//! |---|---|
//! | `parser` | bytes to operations |
//! | `interest` | who wants a subject; subscriptions that come and go |
//! | `router` | a publish into outboxes, with the answer known |
//! | `mesh` | a message into a parcel, over a lane, and out again |
//! | `shard` | all of it: bytes of publishers in, batches for subscribers out |
//! | `scaling` | the same with up to 64 shards; an idle turn; subscriptions |
//! | `streams` | a publish into a full stream; a delivery with its ack |
//! | `traffic` | what clients send, as bytes |
//!
//! - Every benchmark repeats its operation `OPERATIONS` times.
//! - Preparation is not counted. Caches and buffers are warm, as on a busy broker.
//! - Seeds are fixed and the time stands still, so two runs of one binary have equal counts.
//! - The allocator and the compiled library are those of the broker's release build.
//!
//! Each preparation checks that the benchmark does what its name says.

mod interest;
mod mesh;
mod operations;
mod parser;
mod router;
mod scaling;
mod shard;
mod streams;
mod traffic;

use gungraun::{Callgrind, LibraryBenchmarkConfig, main};
use interest::{lookup, subscription};
use mesh::lane;
use parser::parse;
use router::delivery;
use scaling::shards;
use shard::publish;
use streams::stream;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

main!(
    // Simulated caches would double the time, and only instructions are compared.
    config = LibraryBenchmarkConfig::default().tool(Callgrind::with_args(["--cache-sim=no"])),
    library_benchmark_groups = [
        parse,
        lookup,
        subscription,
        delivery,
        lane,
        publish,
        shards,
        stream
    ]
);
