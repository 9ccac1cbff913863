//! Claims detect a *fork*: two copies of one store that have both written to its archive.
//!
//! A claim is an empty object whose name holds a store's id and a counter. A store persists each
//! claim before uploading it, and uploads it before making the next. Its claims in the bucket
//! therefore form a sequence without gaps or duplicates. Starting a copy of the store, or rolling
//! back its volume, breaks that sequence.

use crate::bucket::Error;
use crate::deployment::Deployment;
use crate::format::names::{CLAIMS, DISCARDED, join_numbers, split_numbers};
use crate::host::Host;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// The store's random id. For a standalone server, this is also the deployment id.
    pub store: u64,
    /// The claim's number in the store's sequence of claims.
    pub count: u64,
    pub time: u64,
    pub writer: u64,
}

impl Claim {
    /// Loads the store's last claim, or creates its first.
    pub(crate) fn load(host: &dyn Host, writer: u64) -> Result<Claim, Error> {
        let Some(text) = host.saved_claim()? else {
            return Claim {
                store: host.random(),
                count: 0,
                time: 0,
                writer,
            }
            .save_next(host, writer);
        };
        let damaged = "the file %archive of the store is damaged. Remove it, and all streams are archived again";
        Claim::parse(text.trim()).ok_or_else(|| Error::Unavailable(damaged.to_owned()))
    }

    /// Creates and uploads the next claim.
    pub(crate) fn renew(
        deployment: &Deployment,
        host: &dyn Host,
        writer: u64,
    ) -> Result<Claim, Error> {
        // Upload the last claim again, since it may have been persisted but never uploaded.
        let last = Claim::load(host, writer)?;
        deployment.put_empty(&last.path())?;
        let next = last.save_next(host, writer)?;
        deployment.put_empty(&next.path()).map(|()| next)
    }

    fn save_next(self, host: &dyn Host, writer: u64) -> Result<Claim, Error> {
        let next = Claim {
            count: self.count.wrapping_add(1),
            time: host.wall_clock(),
            writer,
            ..self
        };
        host.save_claim(&next.path()[CLAIMS.len()..]).map(|()| next)
    }

    pub(crate) fn path(&self) -> String {
        CLAIMS.to_owned() + &join_numbers(&[self.store, self.count, self.time, self.writer])
    }

    pub(crate) fn parse(name: &str) -> Option<Claim> {
        split_numbers(name).map(|[store, count, time, writer]| Claim {
            store,
            count,
            time,
            writer,
        })
    }
}

pub fn list(deployment: &Deployment) -> Result<BTreeSet<Claim>, Error> {
    deployment.list_names(CLAIMS, Claim::parse)
}

/// Returns the stores whose claims show a fork.
pub fn forked_stores(claims: &BTreeSet<Claim>) -> BTreeSet<u64> {
    let pairs = claims.iter().zip(claims.iter().skip(1));
    let breaks = pairs.filter(|(previous, next)| {
        previous.store == next.store && next.count - previous.count != 1
    });
    breaks.map(|(previous, _)| previous.store).collect()
}

/// Ends a fork, and permanently records the discarded writers of `deployment` (the server runs
/// whose restore points are ignored). Deletes all claims. Each running server then finds its claim
/// missing, and compares its streams with the archive again.
pub fn resolve(deployment: &Deployment) -> Result<(), Error> {
    for writer in &deployment.discarded {
        deployment.put_empty(&format!("{DISCARDED}{writer:016x}"))?;
    }
    list(deployment)?
        .iter()
        .try_for_each(|claim| deployment.delete(&claim.path()))
}
