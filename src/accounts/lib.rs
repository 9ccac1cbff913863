//! Accounts and users, as defined in a configuration file or in JWTs. This crate does no I/O. The
//! `configuration` crate re-exports both modules.
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
//!
//! | module | contents |
//! |---|---|
//! | [`claims`] | operator, account and user JWTs |
//! | [`model`] | accounts and users as plain values |
#![forbid(unsafe_code)]

pub mod claims;
pub mod model;
