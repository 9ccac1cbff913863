//! The broker's configuration. It does no I/O.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
//!
//! | module | what is in it |
//! |---|---|
//! | [`claims`] | signed tokens of operators, accounts and users |
//! | [`model`] | accounts and users as plain values |
//! | [`config`] | options, typed and checked; one table drives flags, defaults, help and reload |
#![forbid(unsafe_code)]

pub mod claims;
pub mod config;
pub mod model;
