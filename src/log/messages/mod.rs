//! The messages of a log, as memory knows them.

pub(crate) mod audit;
pub(crate) mod content;
pub(crate) mod filter;
pub(crate) mod finding;
pub(crate) mod saving;
pub(crate) mod search;
pub(crate) mod segment;
pub(crate) mod segments;
pub(crate) mod subjects;
pub(crate) mod tally;
pub(crate) mod walking;
