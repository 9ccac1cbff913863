//! A simulated disk and a model of the log, for the tests of this crate and its dependents. The
//! broker does not use them.
//!
//! They are always compiled. If they were behind a Cargo feature, every dependent crate would be
//! built twice: with and without that feature.

pub(crate) mod disk;
pub mod model;
pub(crate) mod operations;
pub mod run;

pub use disk::Disk;
pub use run::{Harness, directory, seeds};
