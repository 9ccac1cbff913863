//! Deletes the objects that no point within the history needs.
//!
//! The *base* of a stream is its newest manifest that is older than the history. Each later
//! manifest, written or not, descends from one of the base's generation. So a segment of an earlier
//! generation is garbage unless one of those lists it.
//!
//! Invariants
//! - An object is old only if the clocks of the server and of the bucket both say so.
//! - Nothing is deleted during a fork, or from a stream whose base cannot be read.
//! - A collection may end at any step, and may run beside another one.

use crate::bucket::Error;
use crate::claims::{Claim, forked_stores};
use crate::deployment::{Deployment, tolerate};
use crate::format::names::{BUNDLES, BundleName, CLAIMS, ManifestKind, ManifestName, manifests_of};
use crate::host::Settings;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub struct Collection {
    pub deleted: u64,
    /// Sentences about objects that are missing or damaged.
    pub faults: BTreeSet<String>,
    /// The archived streams that are not deleted, and that the deployment does not have: number,
    /// account and name.
    pub absent: Vec<(u64, String, String)>,
}

struct Collector<'a> {
    deployment: &'a Deployment,
    /// The history begins at this time.
    horizon: u64,
    /// The ends of the windows of kept manifests, by their writers and first bundles.
    windows: BTreeMap<(u64, u64), u64>,
    report: Collection,
}

/// `own` is a recent claim of this server, and `streams` are those that the deployment has now.
pub(crate) fn collect(
    deployment: &Deployment,
    own: Claim,
    streams: &BTreeSet<u64>,
    settings: &Settings,
) -> Result<Collection, Error> {
    let claims = deployment.dated(CLAIMS, Claim::parse)?;
    let is_forked = !forked_stores(&claims.iter().map(|it| it.0).collect()).is_empty();
    let Some((_, uploaded)) = claims.iter().find(|it| it.0 == own).filter(|_| !is_forked) else {
        return Ok(Collection::default());
    };
    let horizon = own
        .time
        .min(*uploaded)
        .saturating_sub(settings.history_nanos());
    let mut collector = Collector {
        deployment,
        horizon,
        windows: BTreeMap::new(),
        report: Collection::default(),
    };
    for stream in deployment.streams()? {
        let manifests =
            deployment.dated(&manifests_of(stream), |it| ManifestName::parse(stream, it))?;
        collector.check_newest(&manifests, |newest| {
            streams.contains(&stream) || newest.time > own.time
        })?;
        let result = collector.collect_stream(stream, &manifests);
        let kept_from = tolerate(result, &mut collector.report.faults)?.unwrap_or(0);
        for (name, _) in &manifests[kept_from..] {
            collector
                .windows
                .insert((name.writer, name.window().start), name.window().end);
        }
    }
    for (name, uploaded) in deployment.dated(BUNDLES, BundleName::parse)? {
        let mut windows = collector
            .windows
            .range((name.writer, 0)..=(name.writer, name.number));
        let is_needed = windows
            .next_back()
            .is_some_and(|(_, end)| name.number < *end);
        if !is_needed && name.time.max(uploaded) < horizon {
            collector.delete(&name.path())?;
        }
    }
    for of_store in claims.chunk_by(|one, other| one.0.store == other.0.store) {
        let older = of_store[..of_store.len() - 1].iter();
        for (claim, _) in older.take_while(|(_, uploaded)| *uploaded < horizon) {
            collector.delete(&claim.path())?;
        }
    }
    Ok(collector.report)
}

impl Collector<'_> {
    /// Reports what the newest manifest lacks, and whether its stream is gone without an end.
    fn check_newest(
        &mut self,
        manifests: &[(ManifestName, u64)],
        exists: impl Fn(&ManifestName) -> bool,
    ) -> Result<(), Error> {
        let newest = manifests.iter().map(|it| &it.0).rfind(|it| self.counts(it));
        if let Some(name) = newest.filter(|it| it.kind != ManifestKind::End)
            && let Some(point) = tolerate(self.deployment.manifest(name), &mut self.report.faults)?
        {
            let (stored, own) = (self.deployment.segments(name.stream)?, point.inventory);
            for lost in own.segments.iter().filter(|it| !stored.contains(&it.name)) {
                self.report
                    .faults
                    .insert(self.deployment.missing(&lost.name.path(name.stream)).into());
            }
            // Memory streams have no messages here, and each restart of a single server takes them.
            if !exists(name) && point.next > 1 {
                self.report
                    .absent
                    .push((name.stream, own.account, own.stream));
            }
        }
        Ok(())
    }

    /// Returns the place of the first manifest that stays.
    fn collect_stream(
        &mut self,
        stream: u64,
        manifests: &[(ManifestName, u64)],
    ) -> Result<usize, Error> {
        let is_old =
            |(name, uploaded): &(ManifestName, u64)| name.time.max(*uploaded) < self.horizon;
        let Some((base, _)) = manifests
            .iter()
            .rfind(|it| self.counts(&it.0) && is_old(it))
        else {
            return Ok(0);
        };
        let mut kept_from = manifests.partition_point(|it| it.0.generation < base.generation);
        let has_ended =
            base.kind == ManifestKind::End && manifests.last().is_some_and(|it| it.0 == *base);
        if has_ended {
            kept_from = manifests.len() - 1;
        }
        let (stored, mut needed) = (self.deployment.segments(stream)?, BTreeSet::new());
        for (name, _) in &manifests[kept_from..] {
            if name.generation == base.generation && name.kind != ManifestKind::End {
                needed.extend(
                    self.deployment
                        .manifest(name)?
                        .inventory
                        .segments
                        .iter()
                        .map(|it| it.name),
                );
            }
        }
        for (name, _) in &manifests[..kept_from] {
            self.delete(&name.path())?;
        }
        for name in stored
            .iter()
            .filter(|it| it.generation < base.generation && !needed.contains(it))
        {
            self.delete(&name.path(stream))?;
        }
        if has_ended {
            self.delete(&base.path())?;
        }
        Ok(kept_from)
    }

    fn counts(&self, name: &ManifestName) -> bool {
        !self.deployment.discarded.contains(&name.writer)
    }

    fn delete(&mut self, path: &str) -> Result<(), Error> {
        self.report.deleted += 1;
        self.deployment.delete(path)
    }
}
