//! The constant shared by the benchmarks and the program that reads their counts. The benchmarks
//! include this file directly, so they need no release build of the load generator.

/// Number of times each benchmark repeats its operation. Instruction counts are divided by it.
pub(crate) const OPERATIONS: usize = 1_000;
