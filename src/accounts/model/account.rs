//! Accounts: isolated subject spaces, and the subjects that they share with each other.
//!
//! *Control path.* Subjects and patterns are validated strings, which the routing code's `account`
//! module compiles. Modelled on nats-server's `opts.go` and `accounts.go`.

use super::JetstreamLimits;
use super::{Permissions, TrustedAccount};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    /// The name in the account's JWT. Empty for accounts from a configuration file, in which case
    /// events use `name`.
    pub name_tag: String,
    /// The account's public nkey (`A…`), if it has one.
    pub nkey: Option<String>,
    pub limits: AccountLimits,
    /// `None` if the account has no JetStream.
    pub jetstream: Option<JetstreamLimits>,
    pub exports: Vec<Export>,
    pub imports: Vec<Import>,
    pub mappings: Vec<Mapping>,
    /// Applied to users of the account that have no permissions of their own.
    pub default_permissions: Option<Permissions>,
    /// Where the server sends traces of messages with a sampled `traceparent` header.
    pub message_trace: Option<MessageTrace>,
    /// Whether each client message gets a header with the sending user's name.
    pub stamps_sender: bool,
    /// Whether the account was removed. It keeps its ID, so that the ID is never reused.
    pub is_removed: bool,
    /// In operator mode, the JWT that defines the account.
    pub token: Option<Arc<TrustedAccount>>,
    /// Log lines for settings in the JWT that were not applied.
    pub ignored_settings: Vec<String>,
}

impl Account {
    /// The human-readable name of the account. For an account defined by a JWT, `name` is its
    /// public nkey.
    pub fn display_name(&self) -> &str {
        match self.name_tag.as_str() {
            "" => &self.name,
            tag => tag,
        }
    }

    /// The stream imports, in configuration order.
    pub fn stream_imports(&self) -> impl Iterator<Item = &Import> {
        let is_stream = |import: &&Import| matches!(import.kind, ImportKind::Stream { .. });
        self.imports.iter().filter(is_stream)
    }
}

/// Per-account limits. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccountLimits {
    pub connections_max: Option<u32>,
    /// Maximum number of subscriptions per connection.
    pub subscriptions_max: Option<u32>,
    /// Maximum message size in bytes.
    pub payload_max: Option<u32>,
    pub leafnodes_max: Option<u32>,
}

/// Subjects that an account offers to other accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// A pattern in the exporting account.
    pub subject: String,
    /// The accounts that may import it. `None` means all accounts.
    pub accounts: Option<Vec<AccountId>>,
    /// The 1-based position of the subject token that must equal the importing account's name or
    /// key. 0 disables the check.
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

/// Latency tracking for a service. The server publishes the measurements in the exporting account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceLatency {
    pub sampling: Sampling,
    pub subject: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sampling {
    /// The percentage of requests, 1 to 100.
    Percent(u8),
    /// Sample the requests whose headers ask for it.
    Headers,
}

/// Subjects that an account imports from another account.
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

/// A subject mapping, applied to a published message before it is routed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// The pattern of subjects to map.
    pub source: String,
    /// If the weights add up to less than 100, the remaining messages keep their subject.
    pub destinations: Vec<Destination>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// A subject with mapping functions (`subject::transform`).
    pub subject: String,
    /// The percentage of messages, 0 to 100.
    pub weight: u8,
    /// If set, the destination applies only in this cluster.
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
pub fn builtin_accounts() -> Vec<Account> {
    let named = |name: &str| Account {
        name: name.to_owned(),
        ..Account::default()
    };
    vec![named("$G"), named("$SYS")]
}
