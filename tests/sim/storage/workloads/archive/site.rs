//! The archiver of one server, driven as `server::archive` drives it.

use super::bucket::Objects;
use super::threads::{Remote, run_job};
use crate::storage::app::{App, nanos};
use crate::storage::mutant::Mutant;
use crate::storage::rules::Checked;
use crate::storage::seen::trace;
use crate::storage::server::{EPOCH, Server};
use std::cell::{Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use trunkline::archive::archiver::{Archiver, ArchiverConfig, Deletions};
use trunkline::archive::{Error, Settings, StreamListing};
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::AccountId;
use trunkline::jetstream::ids::StreamId;
use trunkline::log::tap::{TapChunk, TapError, TapRequest, TappedStream};
use trunkline::shard::TapCursor;

#[derive(Default)]
pub(super) struct Shared {
    pub(super) objects: Objects,
    /// By the number of a stream, the highest sequence that it has called archived.
    pub(super) claimed: BTreeMap<u64, u64>,
    pub(super) is_over: bool,
}

/// One start of a server.
pub(super) struct Site {
    pub(super) app: App,
    shared: Rc<RefCell<Shared>>,
    place: usize,
    boot: u32,
    /// `None` until the server knows its cluster.
    archiver: Option<Archiver>,
    /// The numbers of the streams of the last list, and when that was taken.
    listed: (Vec<u64>, MonoTime),
    /// These two are in files of the store.
    pub(super) claim: Option<String>,
    deletions: Deletions,
}

/// The site of a server's latest start.
pub(super) type Latest = Rc<RefCell<Rc<RefCell<Site>>>>;

const SETTINGS: Settings = Settings {
    interval: Duration::from_secs(1),
    history: Duration::from_secs(24 * 3600),
    object_bytes: 6_000,
    max_uploads: 2,
};

impl Site {
    pub(super) fn start(app: &App, place: usize, shared: &Rc<RefCell<Shared>>) -> Latest {
        let site = Site {
            app: app.clone(),
            shared: Rc::clone(shared),
            place,
            boot: 0,
            archiver: None,
            listed: Default::default(),
            claim: None,
            deletions: Deletions::new(),
        };
        let latest = Rc::new(RefCell::new(Rc::new(RefCell::new(site))));
        app.spawn(drive(app.clone(), Rc::clone(&latest)));
        latest
    }

    fn server(&self) -> RefMut<'_, Server> {
        RefMut::map(self.app.stage(), |stage| {
            &mut stage.cluster.servers[self.place]
        })
    }

    pub(super) fn is_running(&self) -> bool {
        let server = self.server();
        server.is_up() && server.boot == self.boot && !self.shared.borrow().is_over
    }

    pub(super) fn is_paused(&self) -> bool {
        let now = self.app.now();
        self.server().paused_until > now
    }

    /// Why it does not call all changes archived that its streams had at this time.
    pub(super) fn lag(&self, since: MonoTime) -> Option<String> {
        let is_level = self.is_running()
            && self.listed.1 > since.after(SETTINGS.interval)
            && (self.archiver.as_ref())
                .is_some_and(|it| it.behind_since().is_none() && !it.has_jobs_in_flight());
        (!is_level).then(|| {
            format!(
                "the archive of n{} is behind: {:?}",
                self.place, self.archiver
            )
        })
    }

    /// What the next start finds in the store.
    fn successor(&self) -> Site {
        Site {
            app: self.app.clone(),
            shared: Rc::clone(&self.shared),
            place: self.place,
            boot: self.server().boot,
            archiver: None,
            listed: Default::default(),
            claim: self.claim.clone(),
            deletions: self.deletions.clone(),
        }
    }

    fn follow_list(&mut self) {
        let now = self.app.now();
        let is_single = self.app.plan.is_single();
        let cluster = self.server().host.shards[0]
            .coordinator()
            .and_then(|it| it.cluster_number());
        if self.archiver.is_none() && (is_single || cluster.is_some()) {
            let mut archiver = Archiver::new(ArchiverConfig {
                bucket: Arc::new(Remote),
                key: None,
                cluster,
                writer: self.app.rng().next_u64(),
                settings: SETTINGS,
            });
            archiver.restore_deletions(&self.deletions, now);
            self.archiver = Some(archiver);
        }
        if self.archiver.is_none() {
            return;
        }
        let snapshot = self.snapshot();
        self.listed.1 = now;
        let archiver = self.archiver.as_mut().expect("it is made");
        archiver.start_round(snapshot, now);
    }

    fn snapshot(&mut self) -> StreamListing {
        let time = self.time_of_day();
        let mut all = Vec::new();
        for shard in &mut self.server().host.shards {
            let mut from = TapCursor::default();
            while let Some(page) = shard.list_for_archive(from) {
                all.extend(page.streams);
                from = page.next;
            }
        }
        self.listed.0 = all.iter().map(|it| it.number).collect();
        let deleted = self.server().host.shards[0]
            .coordinator()
            .and_then(|it| it.stream_numbers(true));
        all.extend(
            deleted
                .into_iter()
                .flatten()
                .map(|it| TappedStream::deleted(it, Vec::new())),
        );
        let catalog = self.server().host.shards[0]
            .coordinator()
            .and_then(|it| it.catalog_for_archive(None));
        StreamListing {
            time,
            streams: all,
            catalog,
        }
    }

    pub(super) fn all_streams(&self) -> Option<Vec<u64>> {
        if self.app.plan.is_single() {
            Some(self.listed.0.clone())
        } else {
            self.server().host.shards[0]
                .coordinator()?
                .stream_numbers(false)
        }
    }

    pub(super) fn ask(&mut self, stream: u64, request: TapRequest) -> Result<TapChunk, TapError> {
        if let TapRequest::Stored {
            archived: Some(archived),
            ..
        } = request
        {
            let claimed = &mut self.shared.borrow_mut().claimed;
            let last = claimed.entry(stream).or_default();
            *last = archived.last.max(*last);
        }
        let mut server = self.server();
        let shards = server.host.shards.iter_mut();
        let mut answers =
            shards.map(|it| it.handle_tap_request(AccountId::GLOBAL, StreamId(stream), request));
        let answer = answers.find(|it| !matches!(it, Err(TapError::NotServedHere)));
        answer.unwrap_or(Err(TapError::NotServedHere))
    }

    pub(super) fn time_of_day(&self) -> u64 {
        let now = self.app.now();
        nanos(self.server().time_of_day(now))
    }

    fn fails(&self) -> bool {
        let until = self.app.stage().faults.bucket_fails_until;
        until > self.app.now() && self.app.chance(60)
    }

    pub(super) fn reach(&self) -> Result<Ref<'_, Objects>, Error> {
        if self.fails() {
            Err(Error::Unavailable("refused".to_owned()))
        } else {
            Ok(Ref::map(self.shared.borrow(), |it| &it.objects))
        }
    }

    /// A write that fails may still have happened. `None` deletes the object.
    pub(super) fn write(&self, name: String, bytes: Option<Vec<u8>>) -> Result<(), Error> {
        self.reach()?;
        let now = self.app.now();
        trace(now, || {
            format!(
                "n{} writes {name}: {:?}",
                self.place,
                bytes.as_ref().map(Vec::len)
            )
        });
        let is_lost = self.app.plan.mutant == Mutant::LostSegments && name.contains("segments/");
        let objects = &mut self.shared.borrow_mut().objects.0;
        match bytes {
            Some(_) if is_lost => None,
            Some(bytes) => objects.insert(name, (bytes, nanos(EPOCH + now.since(MonoTime::ZERO)))),
            None => objects.remove(&name),
        };
        if self.fails() {
            Err(Error::Unavailable("no answer".to_owned()))
        } else {
            Ok(())
        }
    }
}

/// Lists the streams once an interval, which is short in a storm.
async fn drive(app: App, latest: Latest) -> Checked {
    loop {
        let site = Rc::clone(&latest.borrow());
        if site.borrow().shared.borrow().is_over {
            return Ok(());
        }
        if !site.borrow().is_running() {
            let successor = site.borrow().successor();
            latest.replace(Rc::new(RefCell::new(successor)));
        } else if !site.borrow().is_paused() {
            site.borrow_mut().follow_list();
            begin_jobs(&app, &site);
        }
        app.sleep(if app.is_stormy() {
            15 * app.plan.pace
        } else {
            SETTINGS.interval
        })
        .await;
    }
}

fn begin_jobs(app: &App, site: &Rc<RefCell<Site>>) {
    let own = &mut *site.borrow_mut();
    let wants_list = own.archiver.as_ref().is_some_and(Archiver::needs_list);
    let snapshot = (wants_list && own.is_running() && !own.is_paused()).then(|| own.snapshot());
    let Some(archiver) = &mut own.archiver else {
        return;
    };
    snapshot
        .into_iter()
        .for_each(|it| archiver.finish_round(it));
    archiver.check_invariants();
    own.deletions = archiver.deletions();
    for record in archiver.log_records.drain(..) {
        trace(app.now(), || format!("n{}: {}", own.place, record.text));
    }

    while let Some(job) = archiver.take_job(app.now()) {
        let own = app.clone();
        let site = Rc::clone(site);
        app.spawn(async move {
            if let Some(job) = run_job(&own, &site, job).await {
                site.borrow_mut()
                    .archiver
                    .as_mut()
                    .expect("it has given the job")
                    .finish(job, own.now());
                begin_jobs(&own, &site);
            }
            Ok(())
        });
    }
}
