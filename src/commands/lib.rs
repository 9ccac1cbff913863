//! The commands of the binary other than the server itself. Each runs in a process that is no
//! broker.
//!
//! | module | command |
//! |---|---|
//! | [`command_line`] | the list of the commands; the help, suggestions and completions |
//! | `description` | how each command describes itself for those |
//! | [`top`] | `trunkline top`: a live view of a server in the terminal |
//! | [`health`] | `trunkline health`: asks a running server |
//! | [`signal`] | `--signal`: sends a signal to running servers |
//! | `running_servers` | how those two find a server |
//! | [`doctor`] | `trunkline doctor`: whether this machine can run the broker |
//! | [`store`] | `trunkline store`: checks, repairs and converts the store of a stopped server |
//! | [`migrate`] | `trunkline migrate`: converts the store of another server in its place |
//! | [`archive`] | `trunkline archive`: lists, checks and restores the archive in a bucket |
//! | [`explain`] | `trunkline explain`: why a user may publish or subscribe, or may not |
//! | [`jwt`] | `trunkline jwt`: shows and verifies tokens |
//! | [`output`] | what they all print with |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod archive;
pub mod command_line;
mod description;
pub mod doctor;
pub mod explain;
pub mod health;
pub mod jwt;
pub mod migrate;
pub mod output;
mod running_servers;
pub mod signal;
pub mod store;
pub mod top;
