//! The limits at which an account's streams reject messages, and the counts of those rejections.

use crate::config::Storage;

/// A limit of an account or of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    AccountMemory,
    AccountFiles,
    ServerMemory,
    ServerFiles,
    Index,
    Assets,
    /// The limit on messages queued for a stream, while they wait for its disk or for it to load.
    Backlog,
}

/// An account's rejection counts, in the order of [`Limit::ALL`].
#[derive(Debug, Default)]
pub(super) struct Rejections {
    pub(super) counts: [u64; Limit::ALL.len()],
    /// Number of consistent gets that failed because a majority of replicas did not confirm the
    /// read in time.
    pub(super) unconfirmed_gets: u64,
    /// Warnings for the log, without duplicates.
    pub(super) warnings: Vec<String>,
    /// Informational lines for the log.
    pub(super) notices: Vec<String>,
    pub(super) debug_lines: Vec<String>,
}

impl Limit {
    /// The limits in the order of their declaration, because counts are indexed by discriminant.
    pub const ALL: [Limit; 7] = [
        Limit::AccountMemory,
        Limit::AccountFiles,
        Limit::ServerMemory,
        Limit::ServerFiles,
        Limit::Index,
        Limit::Assets,
        Limit::Backlog,
    ];

    pub(super) fn for_server(storage: Storage) -> Limit {
        match storage {
            Storage::Memory => Limit::ServerMemory,
            Storage::File => Limit::ServerFiles,
        }
    }

    /// The limit's key in the configuration file, or a descriptive name if it has no key.
    pub fn name(self) -> &'static str {
        match self {
            Limit::AccountMemory => "max_memory",
            Limit::AccountFiles => "max_file",
            Limit::ServerMemory => "max_memory_store",
            Limit::ServerFiles => "max_file_store",
            Limit::Index => "max_index",
            Limit::Assets => "max_asset_memory",
            Limit::Backlog => "backlog",
        }
    }

    /// The log line for a rejection in `account`. It starts with the same words as nats-server's
    /// line.
    pub(super) fn log_line(self, account: &str) -> String {
        let (scope, rejected_items) = match self {
            Limit::AccountMemory | Limit::AccountFiles => ("account", "messages"),
            Limit::Assets => ("server", "streams and consumers"),
            _ => ("server", "messages"),
        };
        format!(
            "JetStream resource limits exceeded for {scope}: {} is reached, so {rejected_items} of \
             account {account:?} are rejected",
            self.name()
        )
    }
}

impl Rejections {
    pub(super) fn record(&mut self, limit: Limit, count: u64, line: String) {
        self.counts[limit as usize] += count;
        if !self.warnings.contains(&line) {
            self.warnings.push(line);
        }
    }
}
