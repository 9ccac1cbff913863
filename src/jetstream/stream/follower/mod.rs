//! A stream that applies the changes of its leader.

mod activity;
mod copied_ids;

pub(super) use activity::Activity;
pub use activity::Recollection;
pub(super) use copied_ids::NO_SEQUENCE;
