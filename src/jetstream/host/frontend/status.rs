//! Catalog changes that do not come from requests: startup, streams that load or fail, and purging
//! the account. *Control path.*

use super::{Frontend, PendingChange, Purpose, UNLISTED_REASON};
use crate::catalog::{ClaimStatus, Entry};
use crate::host::PurgeProgress;
use crate::host::interests::api_patterns;
use crate::host::messages::{OpenStatus, ToHost};
use crate::host::startup::CatalogPart;
use crate::ids::StreamId;
use trunkline_base::ids::ShardId;

impl Frontend {
    /// Registers a stream that existed before a restart.
    pub(in crate::host) fn restore(
        &mut self,
        id: StreamId,
        listing: CatalogPart,
    ) -> Result<ClaimStatus, &'static str> {
        let outage = listing.outage.map(|outage| outage.text());
        self.adopt(listing.entry, id, listing.host, outage)
    }

    /// Adds a stream that is not open yet to the catalog and the placement. With an `outage`, the
    /// stream is offline for that reason.
    fn adopt(
        &mut self,
        entry: Entry,
        id: StreamId,
        host: ShardId,
        outage: Option<&'static str>,
    ) -> Result<ClaimStatus, &'static str> {
        let name = entry.config.name.clone();
        let status = self.catalog.restore(entry, &self.responder.meter)?;
        self.placement.insert(&name, id, host, false);
        if let Some(reason) = outage {
            self.catalog.set_offline(&name, reason);
        }
        Ok(status)
    }

    /// Sets whether the account's directory cannot be listed. In that case any stream may exist,
    /// and all count as offline.
    pub(in crate::host) fn set_unlisted(&mut self, is_unlisted: bool) {
        self.is_unlisted = is_unlisted;
        let suffixes = ["CONSUMER.MSG.NEXT.*.*", "DIRECT.GET.>"];
        let patterns = api_patterns(&self.responder.server.domain, &suffixes);
        let patterns = if is_unlisted { &patterns[..] } else { &[] };
        self.interests.set(Purpose::Unlisted, patterns);
    }

    /// Handles a report from a host (which runs the account's streams on one shard) that a stream
    /// has opened or failed.
    pub(super) fn handle_status(&mut self, host: ShardId, status: OpenStatus) {
        let OpenStatus {
            id,
            name,
            entry,
            outage,
        } = status;
        if matches!(self.pending_change, Some(PendingChange::Delete(deleted)) if deleted == id) {
            return;
        }

        let is_misnamed = entry.config.name != name;
        let Some(location) = self.placement.get_mut(&name, id) else {
            if outage.is_some() && !is_misnamed {
                // The stream is unknown: a purge could not remove its files while the account had
                // no JetStream. Register it as offline.
                let _ = self.adopt(entry, id, host, outage);
            }
            return;
        };

        location.is_open = outage.is_none();
        let has_no_requests = location.requests_in_flight == 0;
        let Some(reason) = outage else {
            return self.handle_opened(&name, entry);
        };
        self.catalog.set_offline(&name, reason);

        // The files hold a stream with a different name. Adopt that name if it is free.
        if is_misnamed && has_no_requests && self.catalog.entry(&entry.config.name).is_none() {
            self.catalog.remove(&name);
            self.placement.remove(&name);
            let adopted = self.adopt(entry.clone(), id, host, outage);
            assert!(adopted.is_ok(), "the name is free");
            let message = ToHost::Rename(id, Box::new(entry));
            self.outbox.push_back((host, message));
        }
    }

    /// Updates the catalog's entry from the opened files. Until now, the entry only held what was
    /// known before they were opened.
    fn handle_opened(&mut self, name: &str, entry: Entry) {
        let was_offline = self.catalog.offline().contains_key(name);
        if !was_offline && self.catalog.entry(name) == Some(&entry) {
            return;
        }

        self.catalog.remove(name);
        let status = self
            .catalog
            .restore(entry, &self.responder.meter)
            .expect("the stream's old entry was just removed");

        let text = match (was_offline, status) {
            (true, ClaimStatus::Exclusive) => "is online again",
            (true, ClaimStatus::Shared) => {
                "is online again, and shares subjects with another stream"
            }
            (false, ClaimStatus::Shared) => "shares subjects with another stream",
            (false, ClaimStatus::Exclusive) => return,
        };
        self.responder.raise_alert(name, text);
    }

    /// Deletes one more stream. The purge is done when the catalog is empty and the hosts have
    /// confirmed that.
    pub(in crate::host) fn purge_step(&mut self) -> PurgeProgress {
        if self.is_unlisted {
            return PurgeProgress::Failed;
        }
        if self.pending_change.is_some() {
            return PurgeProgress::Waiting;
        }
        match self.catalog.first_name().map(str::to_owned) {
            Some(name) => {
                self.delete(&name, None);
                PurgeProgress::More
            }
            None => PurgeProgress::Done,
        }
    }

    /// The offline streams, each with text to follow its name in a message. The empty name stands
    /// for unknown streams.
    pub(in crate::host) fn offline_streams(&self) -> impl Iterator<Item = (&str, String)> {
        let unlisted = self.is_unlisted.then_some(("", UNLISTED_REASON));
        let named = self.catalog.offline().iter();
        unlisted
            .into_iter()
            .chain(named.map(|(name, reason)| (&**name, *reason)))
            .map(|(name, reason)| (name, format!("is offline: {reason}")))
    }
}
