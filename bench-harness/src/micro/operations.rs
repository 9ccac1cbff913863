//! The one thing that the benchmarks share with the program that reads their counts. They include
//! this file, so that they need no release build of the load generator.

/// Every benchmark repeats its operation so many times. The count is divided by this number.
pub(crate) const OPERATIONS: usize = 1_000;
