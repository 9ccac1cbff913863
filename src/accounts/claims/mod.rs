//! Signed tokens: what operators, accounts and users claim (the JWTs of NATS). *Control path.*
//!
//! Pure: time is an argument, and nothing here reads files. One exception: jiff looks up time zones
//! in the system's database, and remembers them.
//!
//! | kinds of tokens | |
//! |---|---|
//! | `operator`, `account`, `user` | the claims of an operator, an account and a user |
//! | `activation` | the token that lets an account import something |
//! | `authorization` | the request and the response of an auth callout |
//!
//! | parts of claims | |
//! |---|---|
//! | `exchange` | the exports and imports of an account |
//! | `keys` | public nkeys |
//! | `sources`, `times` | the addresses from which a user may connect, and the times of the day |
//! | `template` | templates in the subjects of a signing key, such as `{{name()}}` |
//!
//! | reading and checking | |
//! |---|---|
//! | `decorated` | tokens in files, bare or as in `.creds` files |
//! | `token` | decodes tokens and verifies their signatures |
//! | `canonical` | brings the JSON of a token into one form |
//! | `checks`, `issues` | the checks that several types of claims share, and the faults found |
//! | `report` | the text of `trunkline jwt` |
//!
//! Invariants
//! - The signature of a [`Signed`] value is valid, because only [`Token::decode`] makes one. It
//!   does not follow that its issuer is trusted: `config` and `auth` decide that.
//! - Formats, limits and texts are those of nats-server's library (`jwt/v2`). Unknown fields are
//!   ignored, the case of a field's name does not matter, and `null` is as good as absent.
//! - A limit of -1 means unlimited. An absent limit is 0: nothing is allowed.
//! - No error quotes a token.

mod account;
mod activation;
pub mod authorization;
mod canonical;
mod checks;
mod decorated;
mod exchange;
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
pub use decorated::{seed_in, token_in};
pub use exchange::{Export, Import, Kind, Latency, ResponseType};
pub use issues::{Issue, Issues, Severity};
pub use keys::is_public_key;
pub use operator::Operator;
pub use report::report;
pub use sources::is_from;
pub use template::{AccountNames, expand};
pub use times::{Window, time_left};
pub use token::{
    Base, Body, Signed, TOKEN_BYTES_MAX, TOKEN_PREFIX, Token, TokenError, unverified_claims,
};
pub use user::{Responses, Rights, Rules, User};
