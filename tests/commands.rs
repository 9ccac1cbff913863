//! The program as operators run it: its flags and subcommands, its configuration files and its
//! packages. The modules are in `tests/commands`, apart from `tests/clients`.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

#[path = "commands/archive/mod.rs"]
mod archive;
mod clients;
#[path = "commands/command_line.rs"]
mod command_line;
#[path = "commands/completions.rs"]
mod completions;
#[path = "commands/config_files/mod.rs"]
mod config_files;
#[path = "commands/doctor.rs"]
mod doctor;
#[path = "commands/help.rs"]
mod help;
#[path = "commands/packaging.rs"]
mod packaging;
#[path = "commands/top/mod.rs"]
mod top;
