//! The services for account tokens (JWTs), as used by `nsc push`, `nsc pull` and account servers.
//!
//! Subjects, messages and errors are nats-server's (`accounts.go`, `events.go`). Unlike in
//! nats-server, a token is stored only if a trusted operator has signed it.

use super::cluster::CLOSED_AT_ONCE;
use super::envelope::{SystemRejection, json, object};
use super::handler::{Publication, RequestHandler};
use crate::lookup::token_files;
use serde::Serialize;
use sha2::{Digest, Sha256};
use std::fmt;
use std::ops::Deref;
use tokio::sync::oneshot;
use trunkline_configuration::model::{Auth, Resolver, TokenDirectory};
use trunkline_net::conversation::ReceivedMessage;

/// A service for account tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenService {
    /// Replaces the token of an account.
    Update,
    /// Like `Update`, with the account named in the subject.
    UpdateOf,
    Delete,
    /// The public nkeys of all accounts.
    List,
    /// The token of one account.
    Lookup,
    /// The tokens of all accounts.
    Pack,
}

pub(super) const PACK: &str = "$SYS.REQ.CLAIMS.PACK";

/// The services of every resolver. `OF_DIRECTORY` and `OF_FULL` add those of directory resolvers
/// and of full resolvers.
const OF_ALL: &[(&str, TokenService)] = &[
    ("$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE", TokenService::UpdateOf),
    ("$SYS.ACCOUNT.*.CLAIMS.UPDATE", TokenService::UpdateOf),
];
const OF_DIRECTORY: &[(&str, TokenService)] = &[
    ("$SYS.REQ.CLAIMS.UPDATE", TokenService::Update),
    ("$SYS.REQ.CLAIMS.DELETE", TokenService::Delete),
    ("$SYS.REQ.CLAIMS.LIST", TokenService::List),
];
const OF_FULL: &[(&str, TokenService)] = &[
    (PACK, TokenService::Pack),
    ("$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP", TokenService::Lookup),
];

/// The token services that a server with this configuration offers.
pub(super) fn services(auth: &Auth) -> impl Iterator<Item = &'static (&'static str, TokenService)> {
    let lists: &[&[_]] = match auth {
        Auth::Operators(trust) => match trust.resolver {
            Resolver::Memory | Resolver::Url { .. } => &[OF_ALL],
            Resolver::Cache { .. } => &[OF_ALL, OF_DIRECTORY],
            Resolver::Full { .. } => &[OF_ALL, OF_DIRECTORY, OF_FULL],
        },
        _ => &[],
    };
    lists.iter().copied().flatten()
}

/// A request for the supervisor (the main thread) to change accounts.
#[derive(Debug)]
pub struct ClaimsRequest {
    pub change: ClaimsChange,
    pub reply: oneshot::Sender<ClaimsAnswer>,
}

#[derive(Debug)]
pub enum ClaimsChange {
    /// A new token. `account` is the account that the subject names.
    Update {
        account: Option<String>,
        token: Vec<u8>,
    },
    /// Another server's token for `account`. It is applied only if it is newer.
    Merge { account: String, token: String },
    /// An operator's token that lists the accounts to delete.
    Delete { token: Vec<u8> },
}

/// The result of a `ClaimsRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimsAnswer {
    /// Empty if the response is not about a single account.
    pub account: String,
    pub message: String,
    /// Why the change was rejected.
    pub error: Option<String>,
}

/// Hands a request to the supervisor.
pub struct AskClaims(pub Box<dyn Fn(ClaimsRequest) + Send>);

impl Deref for AskClaims {
    type Target = dyn Fn(ClaimsRequest) + Send;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for AskClaims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AskClaims")
    }
}

impl ClaimsAnswer {
    /// Formats the result for the log.
    pub fn line(&self) -> String {
        let parts = [
            Some(&self.message),
            Some(&self.account),
            self.error.as_ref(),
        ];
        let parts = parts.into_iter().flatten().filter(|part| !part.is_empty());
        parts.cloned().collect::<Vec<String>>().join(" - ")
    }

    /// The name and value of the response's `data` or `error` field.
    fn field(&self) -> (&'static str, Vec<u8>) {
        #[derive(Serialize)]
        struct Done<'a> {
            #[serde(skip_serializing_if = "str::is_empty")]
            account: &'a str,
            code: u16,
            message: &'a str,
        }
        #[derive(Serialize)]
        struct Refused<'a> {
            #[serde(skip_serializing_if = "str::is_empty")]
            account: &'a str,
            code: u16,
            description: &'a str,
        }
        let account = &*self.account;
        let message = &*self.message;
        match &self.error {
            None => (
                "data",
                json(&Done {
                    account,
                    code: 200,
                    message,
                }),
            ),
            Some(error) => (
                "error",
                json(&Refused {
                    account,
                    code: 500,
                    description: &format!("{message} - {error}"),
                }),
            ),
        }
    }
}

/// Responds to a request to a token service. Returns `None` if the server stops in the meantime.
pub(super) async fn answer(
    handler: &RequestHandler,
    service: TokenService,
    message: &ReceivedMessage,
) -> Option<Publication> {
    let account = || account_in(&message.subject).map(str::to_owned);
    let body = match service {
        TokenService::List => {
            let keys = in_directory(handler, token_files::list).await?;
            let server = handler.envelope.server(&handler.context);
            object(&[("data", json(&keys)), ("server", server)])
        }
        TokenService::Lookup => {
            let key = account()?;
            let read =
                move |directory: &_| Ok(token_files::read(directory, &key).unwrap_or_default());
            in_directory(handler, read).await?.into_bytes()
        }
        TokenService::Pack => {
            let hash = message.body.clone();
            let before = in_directory(handler, move |directory| pack(directory, &hash)).await?;
            // An empty message terminates the response.
            return Some(Publication {
                before,
                ..Publication::plain(&message.reply, Vec::new())
            });
        }
        TokenService::Update => {
            let token = message.body.clone();
            let change = ClaimsChange::Update {
                account: None,
                token,
            };
            change_claims(handler, change).await?
        }
        TokenService::UpdateOf => {
            let change = ClaimsChange::Update {
                account: account(),
                token: message.body.clone(),
            };
            change_claims(handler, change).await?
        }
        TokenService::Delete => {
            let token = message.body.clone();
            change_claims(handler, ClaimsChange::Delete { token }).await?
        }
    };
    Some(Publication::plain(&message.reply, body))
}

/// Asks the supervisor to change accounts. Completes once the change is in effect on all shards.
pub(super) async fn ask_supervisor(
    handler: &RequestHandler,
    change: ClaimsChange,
) -> Option<ClaimsAnswer> {
    let (reply, answer) = oneshot::channel();
    (handler.claims)(ClaimsRequest { change, reply });
    answer.await.ok()
}

/// Applies a client's change, and returns the body of the response.
async fn change_claims(handler: &RequestHandler, change: ClaimsChange) -> Option<Vec<u8>> {
    let answer = ask_supervisor(handler, change).await?;
    if answer.error.is_some() {
        handler
            .envelope
            .count_refusal(SystemRejection::AccountUpdate, &answer.line());
    }
    // Enforce a lowered connection limit before responding. If very many clients must be closed,
    // only the first batch is closed now.
    let context = handler.context.current();
    if let Some((account, _)) = context.account_named(&answer.account) {
        handler.or_log(context.close_surplus(account, CLOSED_AT_ONCE).await);
    }
    let server = handler.envelope.server(&handler.context);
    Some(object(&[("server", server), answer.field()]))
}

/// Runs `read` on the resolver's directory, on a blocking thread. Errors are logged.
pub(super) async fn in_directory<T: Send + 'static>(
    handler: &RequestHandler,
    read: impl FnOnce(&TokenDirectory) -> Result<T, String> + Send + 'static,
) -> Option<T> {
    let trust = handler.context.server_state().options.trust()?;
    let directory = trust.resolver.directory()?.clone();
    handler.or_log(
        tokio::task::spawn_blocking(move || read(&directory))
            .await
            .ok()?,
    )
}

/// Builds one message per account, or none if the requester's hash shows that it has the same
/// tokens.
fn pack(directory: &TokenDirectory, their_hash: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    if their_hash == hash_of(directory)? {
        return Ok(Vec::new());
    }
    let messages = tokens(directory)?.map(|(key, token)| format!("{key}|{token}").into_bytes());
    Ok(messages.collect())
}

/// An order-independent hash of all tokens in a directory.
pub(super) fn hash_of(directory: &TokenDirectory) -> Result<[u8; 32], String> {
    let mut hash = [0; 32];
    for (_, token) in tokens(directory)? {
        let pairs = hash.iter_mut().zip(Sha256::digest(&token));
        pairs.for_each(|(all, one)| *all ^= one);
    }
    Ok(hash)
}

/// A directory's accounts with their tokens, skipping unreadable ones.
fn tokens(directory: &TokenDirectory) -> Result<impl Iterator<Item = (String, String)>, String> {
    let keys = token_files::list(directory)?.into_iter();
    Ok(keys.filter_map(|key| {
        let token = token_files::read(directory, &key).ok()?;
        Some((key, token))
    }))
}

/// The account in `$SYS.REQ.ACCOUNT.<account>.CLAIMS.…`, or in the older
/// `$SYS.ACCOUNT.<account>.…`.
fn account_in(subject: &str) -> Option<&str> {
    let after = subject.split_once("ACCOUNT.")?.1;
    after.split('.').next()
}
