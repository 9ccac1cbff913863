//! The broker's configuration. It does no I/O, and runs only at a start or a reload.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
//!
//! | module | what is in it |
//! |---|---|
//! | [`config`] | options, typed and checked; one table drives flags, defaults, help and reload |
//! | [`claims`], [`model`] | tokens, accounts and users, from the crate `accounts` |
#![forbid(unsafe_code)]

pub mod config;

pub use trunkline_accounts::{claims, model};
