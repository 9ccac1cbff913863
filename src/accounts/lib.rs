//! Accounts and users as an operator defines them, in a configuration file or in tokens. It does no
//! I/O. The crate `configuration` re-exports both modules.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
//!
//! | module | what is in it |
//! |---|---|
//! | [`claims`] | signed tokens of operators, accounts and users |
//! | [`model`] | accounts and users as plain values |
#![forbid(unsafe_code)]

pub mod claims;
pub mod model;
