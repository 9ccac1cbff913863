//! The saved states of a stream that does not run: at a start, and in the commands for a store.

mod portable;
mod repair;
mod unloaded;

pub use repair::{Mended, States};
pub use unloaded::Resting;
