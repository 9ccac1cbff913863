//! The program as operators run it: its flags and subcommands, its configuration files and its
//! packages. Each module has a folder in `tests`.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

mod clients;
mod command_line;
mod config_files;
mod packaging;
mod top;
