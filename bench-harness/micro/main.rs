//! Instruction-count benchmarks for the broker's sans-IO parts, from parsing a line to a whole turn
//! (event loop iteration) of a shard. `trunkline-bench micro` runs them and compares the counts.
//! `micro --bench` only prints them.
//!
//! | file | what is counted |
//! |---|---|
//! | `parser` | parsing bytes into operations |
//! | `interest` | subject lookups and subscription churn |
//! | `router` | routing a publish into outboxes, with the recipients cached |
//! | `mesh` | passing a message to another shard, in a parcel (batch) on a lane (queue) |
//! | `shard` | end to end, from publisher bytes to subscriber batches |
//! | `scaling` | the same with up to 64 shards; an idle turn; subscriptions |
//! | `streams` | a publish into a full stream; a delivery with its ack |
//! | `traffic` | client traffic, as bytes |
//!
//! - Every benchmark repeats its operation `OPERATIONS` times.
//! - Setup is not counted. Caches and buffers are warm, as on a busy broker.
//! - Seeds are fixed and the clock is frozen, so two runs of one binary give equal counts.
//! - The allocator and the compiled library match the broker's release build.
//!
//! Each setup function asserts that the benchmark does what its name says.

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
    // Cache simulation would double the run time, and only instructions are compared.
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
