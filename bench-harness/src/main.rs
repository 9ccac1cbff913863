//! The load generator's binary. All code is in the library.

use std::process::ExitCode;

// A fast allocator helps when opening tens of thousands of connections. The load itself does not
// allocate.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    bench_harness::cli::main()
}
