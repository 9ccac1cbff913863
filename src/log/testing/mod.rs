//! A simulated disk and a model of the log, for the tests of this crate and of those above it. The
//! broker does not use them.
//!
//! They are always compiled. As a feature, they would make cargo build every crate above this one
//! twice: once for the tests, and once without them.

pub(crate) mod disk;
pub mod model;
pub(crate) mod operations;
pub mod run;

pub use disk::Disk;
pub use run::{Run, directory, seeds};
