//! Catalog changes that do not come from requests: startup, streams that load or fail, and purging
//! the account. *Control path.*

use super::{Front, Purpose, UNLISTED, Unconfirmed};
use crate::catalog::{Claimed, Entry};
use crate::host::Purging;
use crate::host::interests::api_patterns;
use crate::host::messages::{Status, ToHost};
use crate::host::startup::Listed;
use crate::ids::StreamId;
use trunkline_base::ids::ShardId;

impl Front {
    /// Registers a stream that existed before a restart.
    pub(in crate::host) fn restore(
        &mut self,
        id: StreamId,
        listed: Listed,
    ) -> Result<Claimed, &'static str> {
        let outage = listed.outage.map(|outage| outage.text());
        self.adopt(listed.entry, id, listed.host, outage)
    }

    /// Adds a stream that is not open yet to the catalog and the placement. With an `outage`, the
    /// stream is offline for that reason.
    fn adopt(
        &mut self,
        entry: Entry,
        id: StreamId,
        host: ShardId,
        outage: Option<&'static str>,
    ) -> Result<Claimed, &'static str> {
        let name = entry.config.name.clone();
        let claimed = self.catalog.restore(entry)?;
        self.placement.insert(&name, id, host, false);
        if let Some(why) = outage {
            self.catalog.set_offline(&name, why);
        }
        Ok(claimed)
    }

    /// Sets whether the account's directory cannot be listed. In that case any stream may exist,
    /// and all count as offline.
    pub(in crate::host) fn set_unlisted(&mut self, is_unlisted: bool) {
        self.is_unlisted = is_unlisted;
        let endings = ["CONSUMER.MSG.NEXT.*.*", "DIRECT.GET.>"];
        let patterns = api_patterns(&self.responder.server.domain, &endings);
        let patterns = if is_unlisted { &patterns[..] } else { &[] };
        self.interests.set(Purpose::Unlisted, patterns);
    }

    /// Handles a report from a host (which runs the account's streams on one shard) that a stream
    /// has opened or failed.
    pub(super) fn note_status(&mut self, host: ShardId, status: Status) {
        let Status {
            id,
            name,
            entry,
            outage,
        } = status;
        if matches!(self.unconfirmed, Some(Unconfirmed::Delete(deleted)) if deleted == id) {
            return;
        }
        let is_misnamed = entry.config.name != name;
        let Some(placed) = self.placement.get_mut(&name, id) else {
            if outage.is_some() && !is_misnamed {
                // The stream is unknown: a purge could not remove its files while the account had
                // no JetStream. Register it as offline.
                let _ = self.adopt(entry, id, host, outage);
            }
            return;
        };
        placed.is_open = outage.is_none();
        let is_unused = placed.requests_away == 0;
        match outage {
            None => self.note_open(&name, entry),
            Some(why) => {
                self.catalog.set_offline(&name, why);
                // The files hold a stream with a different name. Adopt that name if it is free.
                if is_misnamed && is_unused && self.catalog.entry(&entry.config.name).is_none() {
                    self.catalog.remove(&name);
                    self.placement.remove(&name);
                    let adopted = self.adopt(entry.clone(), id, host, outage);
                    assert!(adopted.is_ok(), "the name is free");
                    let message = ToHost::Rename(id, Box::new(entry));
                    self.outbox.push_back((host, message));
                }
            }
        }
    }

    /// Updates the catalog's entry from the opened files. Until now, the entry only held what was
    /// known before they were opened.
    fn note_open(&mut self, name: &str, entry: Entry) {
        let was_offline = self.catalog.offline().contains_key(name);
        if !was_offline && self.catalog.entry(name) == Some(&entry) {
            return;
        }
        self.catalog.remove(name);
        let claimed = self.catalog.restore(entry).expect("the stream's old entry was just removed");
        let what = match (was_offline, claimed) {
            (true, Claimed::Alone) => "is online again",
            (true, Claimed::Shared) => "is online again, and shares subjects with another stream",
            (false, Claimed::Shared) => "shares subjects with another stream",
            (false, Claimed::Alone) => return,
        };
        self.responder.report(name, what);
    }

    /// Deletes one more stream. The purge is done when the catalog is empty and the hosts have
    /// confirmed that.
    pub(in crate::host) fn purge_some(&mut self) -> Purging {
        if self.is_unlisted {
            return Purging::Failed;
        }
        if self.unconfirmed.is_some() {
            return Purging::Waiting;
        }
        match self.catalog.first_name().map(str::to_owned) {
            Some(name) => {
                self.catalog.remove(&name);
                self.delete(&name, None);
                Purging::More
            }
            None => Purging::Done,
        }
    }

    /// The offline streams, each with text to follow its name in a message. The empty name stands
    /// for unknown streams.
    pub(in crate::host) fn offline_streams(&self) -> impl Iterator<Item = (&str, String)> {
        let unlisted = self.is_unlisted.then_some(("", UNLISTED));
        let known = self.catalog.offline().iter();
        let offline = unlisted
            .into_iter()
            .chain(known.map(|(name, why)| (&**name, *why)));
        offline.map(|(name, why)| (name, format!("is offline: {why}")))
    }
}
