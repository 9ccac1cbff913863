//! Servers for a run: their table ([`table`]), a running one ([`process`]), its port ([`port`]),
//! its TLS certificate ([`certificate`]), its monitoring pages (`monitor`), and several of them
//! ([`cluster`]) with their links ([`topology`]).

pub mod certificate;
pub mod cluster;
pub(crate) mod monitor;
pub mod port;
pub mod process;
pub mod table;
pub mod topology;

pub use cluster::Cluster;
pub use port::free_port;
pub use process::{RunningServer, StartError};
pub use table::{Capability, Server, ServerTable, Wire};
pub use topology::Topology;
