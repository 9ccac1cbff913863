//! Makes a log of its files.

pub(crate) mod doubts;
pub(crate) mod opening;
pub(crate) mod salvage;
