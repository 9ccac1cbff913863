//! The streams of a server over starts, reloads and limits.

mod directories;
mod hosts;
mod limits;
mod offline;
mod purge;
mod stop;
mod tools;
