//! The binary's commands other than the server itself. None of them runs inside a broker process.
//!
//! | module | command |
//! |---|---|
//! | [`command_line`] | the command table; help, suggestions and completions |
//! | `description` | the command descriptions from which those are generated |
//! | [`top`] | `trunkline top`: a live view of a server in the terminal |
//! | `operations` | `alerts`, `silence`, `history`, `dead-letters` and `rebalance` |
//! | [`health`] | `trunkline health`: checks a running server |
//! | [`signal`] | `--signal`: sends a signal to running servers |
//! | `running_servers` | finds server processes for `health` and `--signal` |
//! | [`doctor`] | `trunkline doctor`: checks whether this machine can run the broker |
//! | [`store`] | `trunkline store`: checks, repairs and converts the store of a stopped server |
//! | [`migrate`] | `trunkline migrate`: converts another server's store in place |
//! | [`archive`] | `trunkline archive`: lists, checks and restores the archive in a bucket |
//! | [`explain`] | `trunkline explain`: explains a user's publish and subscribe permissions |
//! | [`jwt`] | `trunkline jwt`: displays and verifies tokens |
//! | [`output`] | the printing functions that all commands use |
//!
//! This crate is internal to the Trunkline broker, and is not a stable API: any release may change
//! it.
#![forbid(unsafe_code)]

pub mod archive;
pub mod command_line;
mod description;
pub mod doctor;
pub mod explain;
pub mod health;
pub mod jwt;
pub mod migrate;
mod operations;
pub mod output;
mod running_servers;
pub mod signal;
pub mod store;
pub mod top;
