//! NATS JWTs: the signed claims of operators, accounts and users. *Control path.*
//!
//! The module is pure: time is passed in, and no files are read. The one exception is jiff, which
//! loads time zones from the system database and caches them.
//!
//! | JWT types | |
//! |---|---|
//! | `operator`, `account`, `user` | operator, account and user claims |
//! | `activation` | the token that authorizes an import |
//! | `authorization` | the request and the response of an auth callout |
//!
//! | parts of claims | |
//! |---|---|
//! | `imports_exports` | the exports and imports of an account |
//! | `keys` | public nkeys |
//! | `sources`, `times` | source address and time-of-day restrictions for users |
//! | `template` | templates in the subjects of a signing key, such as `{{name()}}` |
//!
//! | decoding and validation | |
//! |---|---|
//! | `decorated` | JWTs in files, bare or as in `.creds` files |
//! | `token` | decodes JWTs and verifies their signatures |
//! | `canonical` | normalizes the JSON of a JWT |
//! | `checks`, `issues` | validation shared by several types of claims, and its results |
//! | `report` | the output of `trunkline jwt` |
//!
//! Invariants
//! - The signature of a [`Signed`] value is valid, because only [`Token::decode`] creates one. That
//!   does not make its issuer trusted: `config` and `auth` decide that.
//! - Formats, limits and error messages match nats-server's library (`jwt/v2`). Unknown fields are
//!   ignored, field names are case-insensitive, and `null` is treated as absent.
//! - A limit of -1 means unlimited. An absent limit is 0, which allows nothing.
//! - Errors never quote a JWT.

mod account;
mod activation;
pub mod authorization;
mod canonical;
mod checks;
mod decorated;
mod imports_exports;
mod issues;
mod keys;
mod operator;
mod report;
mod sources;
mod template;
mod times;
mod token;
mod user;

#[cfg(test)]
#[path = "../../../tests/support/tokens.rs"]
pub(crate) mod minted;
#[cfg(test)]
mod tests;

pub use account::{Account, JetstreamLimits, Limits, MessageTrace, Scope, WeightedSubject};
pub use activation::Activation;
pub use decorated::{extract_seed, extract_token};
pub use imports_exports::{Export, Import, Kind, Latency, ResponseType};
pub use issues::{Issue, Issues, Severity};
pub use keys::is_public_key;
pub use operator::Operator;
pub use report::report;
pub use sources::is_allowed_source;
pub use template::{AccountNames, expand};
pub use times::{Window, time_left};
pub use token::{
    Base, Body, Signed, TOKEN_BYTES_MAX, TOKEN_PREFIX, Token, TokenError, unverified_claims,
};
pub use user::{Responses, Rights, Rules, User};
