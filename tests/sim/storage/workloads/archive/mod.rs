//! Each server archives its streams, whichever workload they belong to, in a bucket that fails.
//!
//! Each point that a stream calls archived can be restored. When no server is behind, a restore
//! equals the model, and hides no message that a client has had acknowledged. Then anything
//! happens to any object: `harm`.

mod acknowledged;
mod bucket;
mod harm;
mod site;
mod threads;

use crate::storage::app::App;
use crate::storage::clients::Heard;
use crate::storage::rules::{Checked, Rule};
use bucket::Objects;
use serde_json::json;
use site::{Latest, Shared, Site};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use trunkline::archive::Error;
use trunkline::archive::deployment::Deployment;
use trunkline::archive::format::names::ManifestKind;
use trunkline::archive::reader::Reader;
use trunkline::archive::verify::verify;

/// After many failures, an archiver waits so long before it tries the bucket again.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Clocks that differ by up to two intervals make no gap.
const SKEW_MAX: Duration = Duration::from_secs(2);
/// Each server has compared the bucket with its record by then.
const AUDITS: Duration = Duration::from_secs(35);

/// By stream and sequence, the messages that a restore brings back.
type Restored = BTreeMap<String, BTreeMap<u64, Heard>>;

/// The archivers of all servers, and their bucket.
pub(in crate::storage) struct Archive {
    shared: Rc<RefCell<Shared>>,
    sites: Vec<Latest>,
}

impl Archive {
    pub(in crate::storage) fn start(app: &App) -> Archive {
        let shared = Rc::new(RefCell::new(Shared::default()));
        let sites = (0..app.plan.servers).map(|place| Site::start(app, place, &shared));
        Archive {
            sites: sites.collect(),
            shared,
        }
    }

    /// Waits until no server is behind, and compares the archive with what clients were told.
    pub(in crate::storage) async fn check(&self, app: &App) -> Checked {
        await_level(app, &self.sites).await?;
        acknowledged::check(app, &self.shared.borrow().objects)
    }

    pub(in crate::storage) fn stop(self) {
        self.shared.borrow_mut().is_over = true;
    }
}

pub(super) async fn run(app: App) -> Checked {
    app.create_stream(json!({"name": "Z", "subjects": ["z.*"]}))
        .await?;
    let Archive { shared, sites } = Archive::start(&app);

    while app.storm_begins().await {
        while app.acts().await {
            app.publish("Z", &format!("z.{}", app.range(0, 3)));
        }
        check_claims(&shared.borrow())?;
    }

    await_level(&app, &sites).await?;
    let whole = shared.borrow().objects.clone();
    acknowledged::check(&app, &whole)?;
    let times = sites.iter().map(|it| it.borrow().borrow().time_of_day());
    let times: BTreeSet<u64> = times.collect();
    let skew = times.last().zip(times.first()).map_or(0, |(a, b)| a - b);
    let has_skew = Duration::from_nanos(skew) > SKEW_MAX;
    harm::check_verdicts(&app, &whole, has_skew)?;
    // So long a calm takes most of the time of a run.
    if app.chance(if app.plan.is_single() { 20 } else { 4 }) {
        harm::lose_objects(&app, &mut shared.borrow_mut().objects);
        app.sleep(AUDITS).await;
        await_level(&app, &sites).await?;
        harm::check_whole(&shared.borrow().objects, has_skew)?;
        shared.borrow_mut().objects.0.extend(whole.0);
    }
    shared.borrow_mut().is_over = true;
    let numbers = sites
        .iter()
        .find_map(|it| it.borrow().borrow().all_streams())
        .unwrap_or_default();
    let restored = restore(&shared.borrow().objects, &numbers);
    let restored = restored.or_else(|error| Rule::Archived.broken(error))?;
    compare(&app, restored).await
}

async fn await_level(app: &App, sites: &[Latest]) -> Checked {
    let began = app.now();
    let mut deadline = app.deadline().extend(RETRY_MAX);
    while let Some(text) = sites.iter().find_map(|it| it.borrow().borrow().lag(began)) {
        deadline.pause(Rule::Archived, || text).await?;
    }
    Ok(())
}

fn open(objects: &Objects) -> Result<Option<Deployment>, Error> {
    let ids = Deployment::list_ids(objects)?;
    assert!(ids.len() <= 1, "a run has one deployment: {ids:x?}");
    let open = |id: &u64| Deployment::open(Arc::new(objects.clone()), *id, None);
    ids.first().map(open).transpose()
}

fn reader_of(deployment: &Deployment) -> Result<Reader<'_>, Error> {
    Reader::new(deployment, Box::new(Cursor::new(Vec::new())))
}

/// The newest point of each stream has all that the stream has ever called archived.
fn check_claims(shared: &Shared) -> Checked {
    let check = || -> Result<(), String> {
        let deployment = open(&shared.objects)?;
        for (stream, claimed) in &shared.claimed {
            let deployment = deployment.as_ref().ok_or("the bucket is empty")?;
            let manifests = deployment.manifests(*stream)?;
            if manifests.iter().any(|it| it.kind == ManifestKind::End) {
                continue;
            }
            let mut reader = reader_of(deployment)?;
            let point = reader.point(&manifests, u64::MAX)?.unwrap_or_default();
            let lost = reader.messages(*stream, &point, &mut |_, _| Ok(()))?;
            if point.next_sequence <= *claimed || lost > 0 {
                let name = point.inventory.stream;
                let next = point.next_sequence;
                return Err(format!(
                    "{name} calls {claimed} archived, and the archive has {lost} gaps before {next}"
                ));
            }
        }
        Ok(())
    };
    check().or_else(|text| Rule::Archived.broken(text))
}

fn restore(objects: &Objects, numbers: &[u64]) -> Result<Restored, String> {
    let deployment = open(objects)?.ok_or("the bucket is empty")?;
    let mut reader = reader_of(&deployment)?;
    let mut restored = Restored::new();
    for &number in numbers {
        let Some(point) = reader.point(&deployment.manifests(number)?, u64::MAX)? else {
            continue;
        };
        let mut messages = BTreeMap::new();
        reader.messages(number, &point, &mut |sequence, message| {
            let heard = Heard {
                subject: String::from_utf8_lossy(message.subject.as_bytes()).into_owned(),
                headers: String::from_utf8_lossy(message.headers).into_owned(),
                payload: message.payload.to_vec(),
                ..Heard::default()
            };
            messages.insert(sequence, heard);
            Ok(())
        })?;
        if restored
            .insert(point.inventory.stream.clone(), messages)
            .is_some()
        {
            return Err(format!(
                "the archive has two streams {}",
                point.inventory.stream
            ));
        }
    }

    let mut faults = verify(&deployment, &mut |_| {})?;
    faults.append(&mut reader.problems);
    faults.pop_first().map_or(Ok(restored), Err)
}

async fn compare(app: &App, mut restored: Restored) -> Checked {
    let names: Vec<String> = app.stage().model.streams.keys().cloned().collect();
    for name in names {
        let messages = restored.remove(&name);
        Rule::Archived.check(messages.is_some(), || format!("the archive lacks {name}"))?;
        let messages = messages.unwrap_or_default();
        let picture = app.look(&name).await?;
        let is_file = app.record(&name).limits.is_file;
        let sequences = picture.messages.keys().filter(|_| is_file);
        Rule::Archived.check(sequences.eq(messages.keys()), || {
            format!(
                "the archive has {:?} of {name}, which has {picture:?}",
                messages.keys()
            )
        })?;
        for (sequence, message) in &messages {
            app.stage().model.read(&name, *sequence, message)?;
        }
    }
    app.count("restores from the archive");
    Ok(())
}
