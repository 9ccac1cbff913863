//! The streams of a server over starts, reloads and limits.

mod offline;
mod purge;
mod tools;
