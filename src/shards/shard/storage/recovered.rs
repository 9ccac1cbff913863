//! Gives the streams that startup found in the store to their hosts, and deletes all streams of an
//! account. *Control path.*
//!
//! A stream is *unhosted* while its account has no JetStream, or is not known yet.

use super::Storage;
use super::host::Host;
use crate::shard::Shard;
use crate::shard::common::Common;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::log::Level;
use trunkline_jetstream::catalog::ClaimStatus;
use trunkline_jetstream::file_work::{FileCompletion, WalRequest};
use trunkline_jetstream::host::{PurgeProgress, RecoveredPart};
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_log::Log;
use trunkline_wal::Deferral;

/// The owner of the file operations of unhosted streams. No slot has this ID.
pub(super) const UNHOSTED: ConnectionId = ConnectionId {
    slot: Slot(u32::MAX),
    generation: 0,
};

/// Maximum number of unhosted streams whose files are removed concurrently.
const MAX_CONCURRENT_PURGES: usize = 8;

/// The unhosted streams of a shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Unhosted {
    /// By account name.
    waiting: BTreeMap<String, Vec<RecoveredPart>>,
    /// The streams whose files are being removed.
    purging: BTreeMap<StreamId, RecoveredPart>,
    /// The accounts for which such a removal failed. An entry stays until the next purge step
    /// reports the failure.
    failed_purges: BTreeSet<String>,
}

/// What became of a recovered part of a stream.
enum Adoption {
    /// The host of its account has it.
    Hosted(ClaimStatus),
    /// The stream does not run, for this reason. Its files are kept.
    NotLoaded(&'static str),
    /// An unhosted part of a stream, without files. The part with the files is `NotLoaded`, so that
    /// the stream is reported once.
    WaitingWithoutFiles,
}

impl Unhosted {
    /// Iterates over the accounts with their streams, in name order, starting after `account`.
    pub(in crate::shard) fn after(
        &self,
        account: &str,
    ) -> impl Iterator<Item = (&str, &[RecoveredPart])> {
        self.waiting
            .range::<str, _>((Bound::Excluded(account), Bound::Unbounded))
            .map(|(name, streams)| (&**name, &**streams))
    }

    pub(super) fn contains(&self, account: &str) -> bool {
        self.waiting.contains_key(account)
    }

    pub(super) fn take(&mut self, account: &str) -> Vec<RecoveredPart> {
        self.waiting.remove(account).unwrap_or_default()
    }

    fn add(&mut self, recovered: RecoveredPart) {
        let account = recovered.directory.account.clone();
        let waiting = self.waiting.entry(account).or_default();
        if recovered.is_end_of_listing() {
            waiting.retain(|part| !part.is_unlisted());
        } else {
            waiting.push(recovered);
        }
    }

    /// Performs the next step of deleting an account's streams.
    fn purge_some(&mut self, common: &mut Common, account: &str) -> PurgeProgress {
        if self.failed_purges.remove(account) {
            return PurgeProgress::Failed;
        }
        if self.purging.len() >= MAX_CONCURRENT_PURGES {
            return PurgeProgress::Waiting;
        }

        if let Some(waiting) = self.waiting.get_mut(account)
            && let Some(index) = waiting.iter().position(RecoveredPart::has_files)
        {
            let stream = waiting.remove(index);
            self.start_purge(common, stream);
            return PurgeProgress::More;
        }

        let mut remaining = self.waiting.get(account).into_iter().flatten();
        if (self.purging.values()).any(|part| part.directory.account == account) {
            PurgeProgress::Waiting
        } else if remaining.any(RecoveredPart::is_unlisted) {
            PurgeProgress::Failed
        } else {
            PurgeProgress::Done
        }
    }

    fn start_purge(&mut self, common: &mut Common, stream: RecoveredPart) {
        let id = StreamId(stream.directory.number);
        let mut log = Log::in_files(Arc::clone(&stream.directory), 1, 0);
        let mut file_ops = Vec::new();
        log.delete();
        log.take_requests(&mut file_ops);
        debug_assert_eq!(file_ops.len(), 1, "a deletion is one file operation");

        self.purging.insert(id, stream.purge());
        for op in file_ops {
            let request = WalRequest::File {
                log: LogId::Stream(id),
                op,
                deferral: Deferral::None,
            };
            common.requests.wal.push((UNHOSTED, request));
        }
    }
}

impl Storage {
    fn inherit(&mut self, common: &mut Common, recovered: RecoveredPart) -> Adoption {
        let name = &recovered.directory.account;
        if let Some(account) = common.settings.accounts.find_by_name(name.as_bytes())
            && let Some(key) = self.find_or_start_host(common, account)
        {
            let adopted = self.with_host(common, key, |host, context| {
                host.adopt_recovered(recovered, context)
            });
            return adopted.map_or_else(Adoption::NotLoaded, Adoption::Hosted);
        }

        let has_files = recovered.has_files() || recovered.is_unlisted();
        self.unhosted.add(recovered);
        if has_files {
            Adoption::NotLoaded("its account has no JetStream")
        } else {
            Adoption::WaitingWithoutFiles
        }
    }

    pub(super) fn inherit_or_warn(&mut self, common: &mut Common, recovered: RecoveredPart) {
        let directory = Arc::clone(&recovered.directory);
        let problem = match self.inherit(common, recovered) {
            Adoption::Hosted(ClaimStatus::Exclusive) | Adoption::WaitingWithoutFiles => return,
            Adoption::Hosted(ClaimStatus::Shared) => {
                "shares subjects with another stream: update or delete one of them".to_owned()
            }
            Adoption::NotLoaded(reason) => {
                format!("is not loaded, and its files are kept: {reason}")
            }
        };

        let stream = &directory.stream;
        let account = &directory.account;
        let text = format!("Stream {stream:?} of account {account:?} {problem}");
        common.log.add(Level::Warn, text);
    }

    /// Handles the completed removal of an unhosted stream.
    pub(super) fn handle_purged(&mut self, common: &mut Common, done: &FileCompletion) {
        if let Some(stream) = self.unhosted.purging.remove(&done.log.stream())
            && done.result.is_err()
        {
            let account = stream.directory.account.clone();
            self.unhosted.failed_purges.insert(account);
            // The stream waits for its account again, or goes to a host that has started in the
            // meantime.
            self.inherit_or_warn(common, stream);
        }
    }
}

impl Shard {
    /// Adopts a stream that was recovered after a restart. [`distribute_streams`] decides which
    /// shard gets it. If its account has no JetStream or is not known yet, the stream waits until
    /// the account gets a host.
    ///
    /// # Errors
    /// If the stream cannot be used, with the reason. Its files are left untouched.
    ///
    /// [`distribute_streams`]: super::distribute_streams
    pub fn inherit(&mut self, recovered: RecoveredPart) -> Result<ClaimStatus, &'static str> {
        match self.storage.inherit(&mut self.common, recovered) {
            Adoption::Hosted(status) => Ok(status),
            Adoption::NotLoaded(reason) => Err(reason),
            // It claims no subjects yet, so it shares none.
            Adoption::WaitingWithoutFiles => Ok(ClaimStatus::Exclusive),
        }
    }

    /// Like [`Shard::inherit`], but logs any problem.
    pub fn inherit_or_warn(&mut self, recovered: RecoveredPart) {
        self.storage.inherit_or_warn(&mut self.common, recovered);
    }

    /// Performs the next step of deleting all streams of an account. The account need not have
    /// JetStream, or even exist.
    pub fn purge_some_streams(&mut self, account: &str) -> PurgeProgress {
        let common = &mut self.common;
        let mut progress = self.storage.unhosted.purge_some(common, account);
        if matches!(progress, PurgeProgress::Done)
            && let Some(account) = common.settings.accounts.find_by_name(account.as_bytes())
            && let Some(key) = self.storage.find_host(account)
        {
            progress = self.storage.with_host(common, key, Host::purge_some);
        }

        self.settle();
        progress
    }
}
