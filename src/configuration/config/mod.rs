//! The server's options, typed and checked, with nats-server's names and defaults.
//!
//! *Control path.* Pure: nothing here reads a file, a clock or the environment.
//!
//! - One table ([`table`]) declares the options: flags, keys, types, defaults, help, reload.
//! - An [`Options`] value is checked when it is made. Its users do not check it again.
//! - An option of nats-server that Trunkline does not support is refused by name, never ignored.

pub mod cluster;
pub mod command_line;
pub mod crossings;
pub mod duration;
pub mod file;
mod finish;
mod flags;
pub mod flow;
pub mod gateway;
mod help;
mod host_port;
pub mod identity;
pub mod io;
pub mod jetstream;
pub mod labels;
pub mod language;
pub mod leafnodes;
pub mod log;
pub mod memory;
pub mod mqtt;
mod options;
pub mod pin;
pub mod placement;
mod quoting;
pub mod reference;
pub mod reload;
pub mod size;
mod source;
pub mod streaming;
pub mod subjects;
pub mod system_names;
pub mod table;
pub mod tls;
pub mod websocket;

#[cfg(test)]
mod tests;

pub use cluster::Cluster;
pub use command_line::{
    Action, CommandLineError, SignalCommand, SignalRequest, parse_command_line,
};
pub use file::{Configured, FileRequest, StoreCipher, StoreKeys};
pub use gateway::Gateway;
pub use host_port::{HostPort, host_port, listening_host};
pub use identity::{Identity, JETSTREAM_API_LEVEL, NATS_SERVER_VERSION};
pub use io::Io;
pub use jetstream::{Jetstream, RAFT_ACCOUNT};
pub use labels::Labels;
pub use leafnodes::Leafnodes;
pub use log::{LogFormat, RemoteSyslog};
pub use pin::Pin;
pub use placement::Placement;
pub use quoting::shown;
pub use source::ConfigFile;
pub use table::Options;
pub use tls::Tls;
pub use websocket::{HttpGateway, Websocket};
