//! Logs and counts what an account's streams refuse because a limit is reached. *Control path.*

use super::Home;
use crate::capacity::Shortage;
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
}

/// The refusals of an account, in the order of [`Limit::ALL`].
#[derive(Debug, Default)]
pub(super) struct Refusals {
    pub(super) counts: [u64; Limit::ALL.len()],
    /// The limits that the log has not heard of since their last refusal.
    unreported: Vec<Limit>,
}

impl Limit {
    pub const ALL: [Limit; 6] = [
        Limit::AccountMemory,
        Limit::AccountFiles,
        Limit::ServerMemory,
        Limit::ServerFiles,
        Limit::Index,
        Limit::Assets,
    ];

    /// Its key in the configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Limit::AccountMemory => "max_memory",
            Limit::AccountFiles => "max_file",
            Limit::ServerMemory => "max_memory_store",
            Limit::ServerFiles => "max_file_store",
            Limit::Index => "max_index",
            Limit::Assets => "max_asset_memory",
        }
    }

    /// A line for the log about a refusal in an account. It begins as nats-server's.
    pub fn line(self, account: &str) -> String {
        let (whose, what) = match self {
            Limit::AccountMemory | Limit::AccountFiles => ("account", "messages"),
            Limit::Assets => ("server", "streams and consumers"),
            _ => ("server", "messages"),
        };
        format!(
            "JetStream resource limits exceeded for {whose}: {} is reached, so {what} of account \
             {account:?} are refused",
            self.name()
        )
    }
}

impl Home {
    /// Notes `count` refusals of a stream with this storage.
    #[cold]
    pub(super) fn note_shortage(&mut self, shortage: Shortage, storage: Storage, count: u64) {
        let limit = match (shortage, storage) {
            (Shortage::Assets, _) => Limit::Assets,
            (Shortage::Account, Storage::Memory) => Limit::AccountMemory,
            (Shortage::Account, Storage::File) => Limit::AccountFiles,
            (Shortage::Server, _) if self.usage.index.allowance() == 0 => Limit::Index,
            (Shortage::Server, Storage::Memory) => Limit::ServerMemory,
            (Shortage::Server, Storage::File) => Limit::ServerFiles,
        };
        self.refusals.counts[limit as usize] += count;
        if !self.refusals.unreported.contains(&limit) {
            self.refusals.unreported.push(limit);
        }
    }

    /// Takes over the refusals that a stream has noted.
    #[inline]
    pub(super) fn collect_shortages(&mut self, key: u32) {
        if let Some(held) = self.streams.get(key)
            && let Some((shortage, count)) = held.stream.shortages.take()
        {
            self.note_shortage(shortage, held.stream.config().storage, count);
        }
    }

    /// A limit at which something was refused since the last call.
    #[inline]
    pub fn next_reached_limit(&mut self) -> Option<Limit> {
        self.refusals.unreported.pop()
    }
}
