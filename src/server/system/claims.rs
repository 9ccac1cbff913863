//! The services for account tokens (JWTs), as used by `nsc push`, `nsc pull` and account servers.
//!
//! Subjects, messages and errors are nats-server's (`accounts.go`, `events.go`). Unlike in
//! nats-server, a token is stored only if a trusted operator has signed it.
//!
//! A full resolver serves `$SYS.REQ.CLAIMS.UPDATE`, `LIST`, `PACK` and `DELETE`. A push or a
//! deletion reaches all running servers, and each one responds. With any resolver,
//! `$SYS.REQ.ACCOUNT.<account>.CLAIMS.UPDATE` updates a loaded account. The `MEMORY` resolver loses
//! such an update on restart or reload.

use super::cluster::CLOSE_BATCH_SIZE;
use super::envelope::{SystemRejection, json, json_object};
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
    UpdateAccount,
    Delete,
    /// The public nkeys of all accounts.
    List,
    /// The token of one account.
    Lookup,
    /// The tokens of all accounts.
    Pack,
}

pub(super) const PACK: &str = "$SYS.REQ.CLAIMS.PACK";

/// The services of every resolver. `DIRECTORY_SERVICES` and `FULL_RESOLVER_SERVICES` add those of
/// directory resolvers and of full resolvers.
const COMMON_SERVICES: &[(&str, TokenService)] = &[
    (
        "$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE",
        TokenService::UpdateAccount,
    ),
    ("$SYS.ACCOUNT.*.CLAIMS.UPDATE", TokenService::UpdateAccount),
];
const DIRECTORY_SERVICES: &[(&str, TokenService)] = &[
    ("$SYS.REQ.CLAIMS.UPDATE", TokenService::Update),
    ("$SYS.REQ.CLAIMS.DELETE", TokenService::Delete),
    ("$SYS.REQ.CLAIMS.LIST", TokenService::List),
];
const FULL_RESOLVER_SERVICES: &[(&str, TokenService)] = &[
    (PACK, TokenService::Pack),
    ("$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP", TokenService::Lookup),
];

/// The token services that a server with this configuration offers.
pub(super) fn services(auth: &Auth) -> impl Iterator<Item = &'static (&'static str, TokenService)> {
    let lists: &[&[_]] = match auth {
        Auth::Operators(trust) => match trust.resolver {
            Resolver::Memory | Resolver::Url { .. } => &[COMMON_SERVICES],
            Resolver::Cache { .. } => &[COMMON_SERVICES, DIRECTORY_SERVICES],
            Resolver::Full { .. } => &[COMMON_SERVICES, DIRECTORY_SERVICES, FULL_RESOLVER_SERVICES],
        },
        _ => &[],
    };
    lists.iter().copied().flatten()
}

/// A request for the supervisor (the main thread) to change accounts.
#[derive(Debug)]
pub struct ClaimsRequest {
    pub change: ClaimsChange,
    pub reply: oneshot::Sender<ClaimsResponse>,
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
pub struct ClaimsResponse {
    /// Empty if the response is not about a single account.
    pub account: String,
    pub message: String,
    /// Why the change was rejected.
    pub error: Option<String>,
}

/// Hands a request to the supervisor.
pub struct ClaimsSender(pub Box<dyn Fn(ClaimsRequest) + Send>);

impl Deref for ClaimsSender {
    type Target = dyn Fn(ClaimsRequest) + Send;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for ClaimsSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClaimsSender")
    }
}

impl ClaimsResponse {
    /// Formats the result for the log.
    pub fn log_line(&self) -> String {
        let parts = [
            Some(&self.message),
            Some(&self.account),
            self.error.as_ref(),
        ];
        let parts = parts.into_iter().flatten().filter(|part| !part.is_empty());
        parts.cloned().collect::<Vec<String>>().join(" - ")
    }

    /// The name and value of the response's `data` or `error` field.
    fn response_field(&self) -> (&'static str, Vec<u8>) {
        #[derive(Serialize)]
        struct SuccessBody<'a> {
            #[serde(skip_serializing_if = "str::is_empty")]
            account: &'a str,
            code: u16,
            message: &'a str,
        }
        #[derive(Serialize)]
        struct ErrorBody<'a> {
            #[serde(skip_serializing_if = "str::is_empty")]
            account: &'a str,
            code: u16,
            description: &'a str,
        }

        let account = &*self.account;
        let message = &*self.message;
        let Some(error) = &self.error else {
            let body = SuccessBody {
                account,
                code: 200,
                message,
            };
            return ("data", json(&body));
        };
        let body = ErrorBody {
            account,
            code: 500,
            description: &format!("{message} - {error}"),
        };
        ("error", json(&body))
    }
}

/// Responds to a request to a token service. Returns `None` if the server stops in the meantime.
pub(super) async fn respond(
    handler: &RequestHandler,
    service: TokenService,
    message: &ReceivedMessage,
) -> Option<Publication> {
    let account = || account_from_subject(&message.subject).map(str::to_owned);
    let body = match service {
        TokenService::List => {
            let keys = read_directory(handler, token_files::list).await?;
            let server = handler.envelope.server_json(&handler.context);
            json_object(&[("data", json(&keys)), ("server", server)])
        }
        TokenService::Lookup => {
            let key = account()?;
            let read =
                move |directory: &_| Ok(token_files::read(directory, &key).unwrap_or_default());
            read_directory(handler, read).await?.into_bytes()
        }
        TokenService::Pack => {
            let hash = message.body.clone();
            let token_messages =
                read_directory(handler, move |directory| pack(directory, &hash)).await?;
            // An empty message terminates the response.
            return Some(Publication {
                preceding_bodies: token_messages,
                ..Publication::plain(&message.reply, Vec::new())
            });
        }
        TokenService::Update => {
            let change = ClaimsChange::Update {
                account: None,
                token: message.body.clone(),
            };
            change_claims(handler, change).await?
        }
        TokenService::UpdateAccount => {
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
pub(super) async fn request_change(
    handler: &RequestHandler,
    change: ClaimsChange,
) -> Option<ClaimsResponse> {
    let (reply, receiver) = oneshot::channel();
    (handler.claims)(ClaimsRequest { change, reply });
    receiver.await.ok()
}

/// Applies a client's change, and returns the body of the response.
async fn change_claims(handler: &RequestHandler, change: ClaimsChange) -> Option<Vec<u8>> {
    let response = request_change(handler, change).await?;
    if response.error.is_some() {
        handler
            .envelope
            .count_rejection(SystemRejection::AccountUpdate, &response.log_line());
    }

    // Enforce a lowered connection limit before responding. If very many clients must be closed,
    // only the first batch is closed now.
    let context = handler.context.current();
    if let Some((account, _)) = context.account_named(&response.account) {
        handler.ok_or_log(context.close_surplus(account, CLOSE_BATCH_SIZE).await);
    }

    let server = handler.envelope.server_json(&handler.context);
    let fields = [("server", server), response.response_field()];
    Some(json_object(&fields))
}

/// Runs `read` on the resolver's directory, on a blocking thread. Errors are logged.
pub(super) async fn read_directory<T: Send + 'static>(
    handler: &RequestHandler,
    read: impl FnOnce(&TokenDirectory) -> Result<T, String> + Send + 'static,
) -> Option<T> {
    let trust = handler.context.server_state().options.trust()?;
    let directory = trust.resolver.directory()?.clone();
    let result = tokio::task::spawn_blocking(move || read(&directory)).await;
    handler.ok_or_log(result.ok()?)
}

/// Builds one message per account, or none if the requester's hash shows that it has the same
/// tokens.
fn pack(directory: &TokenDirectory, requester_hash: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    if requester_hash == directory_hash(directory)? {
        return Ok(Vec::new());
    }
    let messages = tokens(directory)?.map(|(key, token)| format!("{key}|{token}").into_bytes());
    Ok(messages.collect())
}

/// An order-independent hash of all tokens in a directory.
pub(super) fn directory_hash(directory: &TokenDirectory) -> Result<[u8; 32], String> {
    let mut hash = [0; 32];
    for (_, token) in tokens(directory)? {
        for (hash_byte, token_byte) in hash.iter_mut().zip(Sha256::digest(&token)) {
            *hash_byte ^= token_byte;
        }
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
fn account_from_subject(subject: &str) -> Option<&str> {
    let rest = subject.split_once("ACCOUNT.")?.1;
    rest.split('.').next()
}
