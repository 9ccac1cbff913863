//! The server's options, typed and checked, with nats-server's names and defaults.
//!
//! *Control path.* Pure: nothing here reads a file, a clock or the environment.
//!
//! - One table ([`table`]) declares the options: flags, keys, types, defaults, help, reload.
//! - An [`Options`] value is checked when it is made. Its users do not check it again.
//! - An option of nats-server that Trunkline does not support is refused by name, never ignored.
//!
//! | from text to options | |
//! |---|---|
//! | `table` | one row for each option |
//! | `command_line`, `flags` | the command line, whose flags win over the file at each reload |
//! | `source` | the configuration file that the options come from |
//! | `language` | turns the text of a file into a tree of values |
//! | `file` | turns these values into options |
//! | `finish` | the checks that look at more than one option |
//! | `options` | facts that follow from the options, such as who may connect, and warnings |
//! | `reload` | which options a reload changes, and whether it may |
//!
//! | groups of options | |
//! |---|---|
//! | `cluster`, `gateway`, `leafnodes` | routes, gateways, and leaf nodes with their hubs |
//! | `jetstream`, `mqtt`, `streaming` | JetStream, MQTT and NATS Streaming |
//! | `tls`, `websocket` | TLS; WebSocket and HTTP for clients |
//! | `console` | the console's own port |
//! | `crossings` | exports and imports between accounts |
//! | `flow` | rate limits, and the policies for slow consumers |
//! | `memory` | the memory limit of the server, and its parts |
//! | `io`, `pin`, `placement` | how shards use sockets and cores, and get their connections |
//! | `log` | where the log goes, and how its lines look |
//! | `labels` | the tags and metadata of the server |
//!
//! | single values | |
//! |---|---|
//! | `duration`, `size` | durations such as `1h30m`, and byte counts with a suffix |
//! | `host_port` | a host with or without a port |
//! | `subjects` | whether a text is a subject or a pattern |
//! | `system_names` | the numbers of the machine's users and groups |
//!
//! | texts for people | |
//! |---|---|
//! | `help`, `reference` | the help text and the manual's tables of options, made from `table` |
//! | `arguments` | flags and operands for the help of the other commands |
//! | `identity` | the name that the program was started by, which decides its texts |
//! | `quoting` | how error messages show the texts of a configuration |

pub mod archive;
pub mod arguments;
pub mod cluster;
pub mod command_line;
pub mod console;
pub mod crossings;
pub mod duration;
pub mod file;
mod finish;
mod flags;
pub mod flow;
pub mod gateway;
pub mod help;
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
pub use console::Console;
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
