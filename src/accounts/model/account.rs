//! Accounts: separate subject spaces, and the subjects that they share with each other.
//!
//! *Control path.* Subjects and patterns are checked texts. `account` compiles them. After
//! nats-server's `opts.go` and `accounts.go`.

use super::JetstreamLimits;
use super::{Permissions, TrustedAccount};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;

/// One account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    /// What the token of the account calls it. Empty for accounts of a configuration file, and then
    /// events have the name.
    pub name_tag: String,
    /// The account's public nkey (`A…`), if it has one.
    pub nkey: Option<String>,
    pub limits: AccountLimits,
    /// `None` if the account has no JetStream.
    pub jetstream: Option<JetstreamLimits>,
    pub exports: Vec<Export>,
    pub imports: Vec<Import>,
    pub mappings: Vec<Mapping>,
    /// For users of the account that have no permissions of their own.
    pub default_permissions: Option<Permissions>,
    /// Where the server sends traces of messages with a sampled `traceparent` header.
    pub message_trace: Option<MessageTrace>,
    /// Each message of a client gets a header with the name of its user.
    pub stamps_sender: bool,
    /// The account was removed. It keeps its number, so that no later account gets it.
    pub is_former: bool,
    /// In operator mode: the token that the account was made of.
    pub token: Option<Arc<TrustedAccount>>,
    /// What the token asks for and the account does not have, as lines for the log.
    pub omissions: Vec<String>,
}

impl Account {
    /// The account for people. The name of an account with a token is its public nkey.
    pub fn tag(&self) -> &str {
        match self.name_tag.as_str() {
            "" => &self.name,
            tag => tag,
        }
    }

    /// The stream imports, in their order.
    pub fn streams(&self) -> impl Iterator<Item = &Import> {
        let is_stream = |import: &&Import| matches!(import.kind, ImportKind::Stream { .. });
        self.imports.iter().filter(is_stream)
    }
}

/// `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccountLimits {
    pub connections_max: Option<u32>,
    /// Subscriptions of one connection.
    pub subscriptions_max: Option<u32>,
    /// Bytes of one message.
    pub payload_max: Option<u32>,
    pub leafnodes_max: Option<u32>,
}

/// Subjects that an account offers to other accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// A pattern of the exporting account.
    pub subject: String,
    /// The accounts that may import it. `None` means all accounts.
    pub accounts: Option<Vec<AccountId>>,
    /// The token that must be the name or key of the importing account, counted from 1. 0 means no
    /// token.
    pub account_token_position: usize,
    pub kind: ExportKind,
    /// Whether message traces continue in the exporting account.
    pub allow_trace: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportKind {
    Stream,
    Service {
        responses: ResponseKind,
        /// How long the server waits for a response, and for the next one if there are several.
        response_threshold: Duration,
        latency: Option<ServiceLatency>,
    },
}

/// nats-server's default for the response threshold.
pub const RESPONSE_THRESHOLD: Duration = Duration::from_secs(120);

/// How many responses a request through a service export gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResponseKind {
    #[default]
    Singleton,
    Stream,
    Chunked,
}

/// Latency measurements of a service. The server publishes them in the exporting account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceLatency {
    pub sampling: Sampling,
    pub subject: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sampling {
    /// The percentage of requests, 1 to 100.
    Percent(u8),
    /// Requests whose headers ask for it.
    Headers,
}

/// Subjects that an account takes from another account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// The exporting account.
    pub from: AccountId,
    /// The subject in the exporting account.
    pub subject: String,
    pub kind: ImportKind,
    pub allow_trace: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportKind {
    Stream {
        /// The pattern in the importing account. `None` means the same subject. A configured
        /// `prefix` is already part of it.
        to: Option<String>,
    },
    Service {
        /// The pattern in the importing account. `None` means the same subject.
        to: Option<String>,
        /// Whether the exporting account learns which client sends a request.
        share: bool,
    },
}

/// A published subject that the server replaces before it routes the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// A pattern.
    pub source: String,
    /// If the weights add up to less than 100, the rest of the messages keeps its subject.
    pub destinations: Vec<Destination>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// A subject with mapping functions (`subject::transform`).
    pub subject: String,
    /// The percentage of messages, 0 to 100.
    pub weight: u8,
    /// The destination counts only in this cluster.
    pub cluster: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageTrace {
    /// A literal subject.
    pub destination: String,
    /// The percentage of messages, 1 to 100.
    pub sampling: u8,
}

/// The accounts that every server has: `$G` and `$SYS`, at [`AccountId::GLOBAL`] and
/// [`AccountId::SYSTEM`].
pub fn predefined() -> Vec<Account> {
    let named = |name: &str| Account {
        name: name.to_owned(),
        ..Account::default()
    };
    vec![named("$G"), named("$SYS")]
}
