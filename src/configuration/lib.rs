//! The broker's configuration. This crate does no I/O, and runs only at startup and on reload.
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
//!
//! | module | contents |
//! |---|---|
//! | [`config`] | typed, validated options; one table drives flags, defaults, help and reload |
//! | [`claims`], [`model`] | JWTs, accounts and users, from the `accounts` crate |
#![forbid(unsafe_code)]

pub mod config;

pub use trunkline_accounts::{claims, model};
