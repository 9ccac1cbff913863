//! Simulates days of a deployment, with crashes, elections, running copies of its volume, and an
//! unreliable bucket.
//!
//! The oracle checks that each restore point equals a committed state, that each point reported as
//! stored is kept for the whole history, and that everything else is eventually deleted.

use super::Mutant;
use super::bucket::{HOUR, SECOND, SimBucket};
use super::store::{Store, Stream};
use crate::archiver::{Archiver, ArchiverConfig, Job};
use crate::checkpoint_scan::{ArchiveStatus, CheckpointScan, StreamReport, complete_until};
use crate::collector::mark_deleted;
use crate::deployment::Deployment;
use crate::format::names::ManifestKind;
use crate::format::points::{Point, encoded_messages};
use crate::losses::dismiss;
use crate::reader::Reader;
use crate::{Host, Settings, claims, verify};
use std::collections::BTreeSet;
use std::io::Cursor;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::rng::Rng;
use trunkline_log::testing::model::{Message, Model};

const CLUSTER: u64 = 7;
pub(super) const HISTORY: u64 = 24 * HOUR;
const FOREIGN: [&str; 2] = [
    "0000000000000008/bundles/0000000000000001-0000000000000001-0000000000000001",
    "0000000000000007/bundles/notes.txt",
];

pub(super) struct Server {
    pub store: Store,
    pub archiver: Archiver,
    writer: u64,
    jobs: Vec<Job>,
}

pub(super) struct World {
    pub bucket: Arc<SimBucket>,
    pub server: Server,
    deposed: Option<Server>,
    copy: Option<Server>,
    /// The writer ids of all copies that were started.
    copies: BTreeSet<u64>,
    earlier_volume: Option<Store>,
    has_forks: bool,
    checked: BTreeSet<u64>,
    mutant: Option<Mutant>,
    rng: Rng,
}

impl Server {
    fn start(store: Store, bucket: &Arc<SimBucket>) -> Server {
        store
            .streams
            .borrow_mut()
            .values_mut()
            .for_each(|it| it.publish_at(store.wall_clock()));
        let settings = Settings {
            interval: Duration::from_secs(10),
            history: Duration::from_nanos(HISTORY),
            object_bytes: 6000,
            max_uploads: 2,
        };
        let writer = store.random();
        let bucket = Arc::clone(bucket);
        let archiver = Archiver::new(ArchiverConfig {
            bucket,
            key: None,
            cluster: Some(CLUSTER),
            writer,
            settings,
        });
        Server {
            store,
            archiver,
            writer,
            jobs: Vec::new(),
        }
    }

    /// Runs one interval, in which at most `jobs` jobs complete, in random order.
    fn work(&mut self, jobs: u32, rng: &mut Rng) {
        self.archiver
            .start_round(self.store.snapshot(), self.store.now());
        for _ in 0..jobs {
            if self.archiver.needs_list() {
                self.archiver.finish_round(self.store.snapshot());
            }
            self.jobs.extend(std::iter::from_fn(|| {
                self.archiver.take_job(self.store.now())
            }));
            if self.jobs.is_empty() {
                break;
            }
            let mut job = self
                .jobs
                .swap_remove(rng.below(64) as usize % self.jobs.len());
            job.run(&self.store);
            self.archiver.check_invariants();
            self.archiver.finish(job, self.store.now());
            self.archiver.check_invariants();
        }
    }

    fn serve_clients(&mut self, rng: &mut Rng) {
        // Each stream is idle for about a day at a time.
        let period = self.store.now().nanos() / (30 * HOUR);
        for (_, stream) in self
            .store
            .streams
            .get_mut()
            .iter_mut()
            .filter(|it| !(it.0 + period).is_multiple_of(3))
        {
            let removals = if stream.run.model.messages.len() > 120 {
                10
            } else {
                4
            };
            (0..[0, 0, 1, 3, 30][rng.below(5) as usize])
                .for_each(|_| stream.run.apply_random_op(removals));
        }
    }
}

impl World {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>) -> World {
        let bucket = Arc::new(SimBucket::new(!seed));
        bucket.state().loses_segments = mutant == Some(Mutant::LosesSegments);
        bucket
            .state()
            .objects
            .extend(FOREIGN.map(|name| (name.to_owned(), Default::default())));
        let mut store = Store::new(&bucket, seed, mutant);
        store
            .streams
            .get_mut()
            .extend((1..=3).map(|number| (number, Stream::new(seed + number))));
        let (deposed, copy, copies, earlier_volume, checked) = Default::default();
        World {
            server: Server::start(store, &bucket),
            bucket,
            deposed,
            copy,
            copies,
            earlier_volume,
            has_forks: seed.is_multiple_of(2),
            checked,
            mutant,
            rng: Rng::from_seed(seed),
        }
    }

    pub(super) fn run(seed: u64, mutant: Option<Mutant>) {
        println!("STORE_SEEDS={seed}..{}", seed + 1);
        let mut world = World::new(seed, mutant);
        world.live(3, SECOND);
        for step in 0..400 {
            world.bucket.state().faults = [0, 2, 6][(seed % 3) as usize];
            world.disturb();
            let pause = [10 * SECOND, HOUR / 2][world.rng.below(2) as usize];
            world.live(1, pause);
            if step % 50 == 49 {
                world.check();
                world.dismiss_setbacks();
            }
        }
        world.end();
    }

    pub(super) fn live(&mut self, intervals: usize, pause: u64) {
        for _ in 0..intervals {
            for server in [
                Some(&mut self.server),
                self.deposed.as_mut(),
                self.copy.as_mut(),
            ]
            .into_iter()
            .flatten()
            {
                if server.store.is_busy {
                    server.serve_clients(&mut self.rng);
                }
                let jobs = if server.store.is_busy {
                    3 + self.rng.below(12)
                } else {
                    1000
                };
                server.work(jobs, &mut self.rng);
            }
            self.bucket.pass(pause);
        }
    }

    /// Starts a server on `store`, and returns the previous one.
    fn replace_server(&mut self, store: Store) -> Server {
        std::mem::replace(&mut self.server, Server::start(store, &self.bucket))
    }

    pub(super) fn crash(&mut self) {
        let mut store =
            std::mem::replace(&mut self.server.store, Store::new(&self.bucket, 0, None));
        store.streams.get_mut().values_mut().for_each(Stream::crash);
        self.replace_server(store);
    }

    fn disturb(&mut self) {
        let has_forks = self.has_forks;
        let store = &mut self.server.store;
        match self.rng.below(200) {
            0..4 => self.crash(),
            // Only the server whose store was copied can detect the copy.
            4..7 if self.copy.is_none() => {
                let next = store.copy();
                next.claim.take();
                store
                    .streams
                    .get_mut()
                    .values_mut()
                    .for_each(Stream::depose);
                self.deposed = Some(self.replace_server(next));
            }
            7..20 => self.deposed = None,
            20..26 => store
                .streams
                .get_mut()
                .values_mut()
                .for_each(|it| it.erase_any(self.mutant != Some(Mutant::ForgetsErasures))),
            26 => {
                store
                    .deleted
                    .extend(store.streams.get_mut().pop_last().map(|it| it.0));
                store
                    .streams
                    .get_mut()
                    .insert(self.rng.next_u64() >> 1, Stream::new(self.rng.next_u64()));
            }
            27 | 28 => {
                let until = self.bucket.pass(0) + [1, 2, 8, 30][self.rng.below(4) as usize] * HOUR;
                self.bucket.state().away_until = until;
            }
            29..33 if has_forks && self.copy.is_none() && store.claim.borrow().is_some() => {
                self.start_copy()
            }
            33 if has_forks && self.copy.is_none() => match self.earlier_volume.take() {
                Some(earlier) => drop(self.replace_server(earlier)),
                None => self.earlier_volume = Some(store.copy()),
            },
            34 => self.resolve(),
            _ => {}
        }
    }

    pub(super) fn start_copy(&mut self) {
        let mut store = self.server.store.copy();
        store.ledger = Rc::default();
        store
            .claim
            .get_mut()
            .take_if(|_| self.mutant == Some(Mutant::CopyHidesItsOrigin));
        store
            .deleted
            .extend(store.streams.get_mut().pop_first().map(|it| it.0));
        self.copies
            .insert(self.copy.insert(Server::start(store, &self.bucket)).writer);
    }

    pub(super) fn resolve(&mut self) {
        self.copy = None;
        self.bucket.state().away_until = 0;
        claims::resolve(&self.deployment()).unwrap();
    }

    /// Opens the archive with the copies' points discarded, and stops injecting bucket faults.
    pub(super) fn deployment(&self) -> Deployment {
        self.bucket.state().faults = 0;
        let mut deployment =
            Deployment::open(Arc::clone(&self.bucket) as _, CLUSTER, None).unwrap();
        deployment.discarded.extend(&self.copies);
        deployment
    }

    pub(super) fn check(&mut self) {
        let away_until = std::mem::take(&mut self.bucket.state().away_until);
        let deployment = self.deployment();
        let ledger = self.server.store.ledger.borrow();
        let mut reader = reader_of(&deployment);
        let now = self.bucket.pass(0);
        let is_kept = |time: u64| (now - HISTORY..=now).contains(&time);
        for stream in deployment.streams().unwrap() {
            let manifests = deployment.manifests(stream).unwrap();
            for name in manifests
                .iter()
                .filter(|it| is_kept(it.time) && self.checked.insert(it.time))
            {
                if let Some(point) = reader.point(&[*name], u64::MAX).unwrap() {
                    let restored = model_of(&mut reader, stream, &point);
                    assert!(
                        ledger.committed.get(&point.time) == Some(&restored),
                        "a point is no committed state"
                    );
                }
            }
        }
        // The collector is most likely to get the oldest points wrong.
        let kept = ledger.stored.iter().filter(|it| is_kept(it.1)).enumerate();
        for (_, (stream, time)) in kept.filter(|(place, _)| *place < 10 || place % 8 == 0) {
            let point = reader
                .point(&deployment.manifests(*stream).unwrap(), *time)
                .unwrap();
            let point = point
                .filter(|it| it.time == *time)
                .expect("a kept point is lost");
            assert!(
                ledger.committed.get(time) == Some(&model_of(&mut reader, *stream, &point)),
                "a point is no committed state"
            );
        }
        assert!(
            reader.problems.is_empty(),
            "a kept point is lost: {:?}",
            reader.problems
        );
        self.bucket.state().away_until = away_until;
    }

    /// Pauses the clients, and checks that the archive catches up.
    pub(super) fn catch_up(&mut self) {
        self.server.store.is_busy = false;
        // A log may repeat the removal of a state for each file that it retires.
        for stream in self.server.store.streams.get_mut().values_mut() {
            (0..20).for_each(|_| stream.flush());
        }
        self.live(6, HOUR / 10);
        assert_eq!(self.server.archiver.behind_since(), None);
        let deployment = self.deployment();
        let mut reader = reader_of(&deployment);
        for (number, stream) in self.server.store.streams.get_mut() {
            let point = reader
                .point(&deployment.manifests(*number).unwrap(), u64::MAX)
                .unwrap();
            let restored = model_of(&mut reader, *number, &point.expect("a kept point is lost"));
            assert!(
                restored == stream.run.model,
                "the last point is not the last state"
            );
        }
    }

    pub(super) fn findings(&self, at: u64) -> Vec<StreamReport> {
        let deployment = self.deployment();
        let mut reader = reader_of(&deployment);
        let survey = CheckpointScan::read(&deployment, at, &mut reader.problems).unwrap();
        survey.all_streams(&mut reader, true).unwrap()
    }

    /// Dismisses all setbacks. Only a rolled-back volume or a copy may cause one, never a crash or
    /// an election.
    fn dismiss_setbacks(&mut self) {
        let away_until = std::mem::take(&mut self.bucket.state().away_until);
        for loss in self.findings(u64::MAX).iter().flat_map(|it| &it.losses) {
            assert!(self.has_forks, "a false loss: {loss:?}");
            dismiss(&self.deployment(), loss.id).unwrap();
        }
        self.bucket.state().away_until = away_until;
    }

    fn end(&mut self) {
        self.deposed = None;
        self.resolve();
        self.catch_up();
        // A claim that lands late looks like a fork.
        self.live(14, HOUR);
        self.resolve();
        self.catch_up();
        self.dismiss_setbacks();
        // A crash may have lost some pending deletions.
        for one in self.findings(u64::MAX) {
            if matches!(one.status, ArchiveStatus::Gone(_)) {
                mark_deleted(&self.deployment(), one.number, self.bucket.pass(0)).unwrap();
            }
        }
        let writes = self.bucket.state().writes_of_streams;
        self.live(52, HOUR);
        self.catch_up();
        assert_eq!(
            self.bucket.state().writes_of_streams,
            writes,
            "idle streams write"
        );
        assert!(
            FOREIGN
                .iter()
                .all(|name| self.bucket.state().objects.contains_key(*name))
        );
        let deployment = self.deployment();
        assert_eq!(
            verify::verify(&deployment, &mut |_| {}),
            Ok(BTreeSet::new())
        );
        if self.copies.is_empty() {
            self.check_garbage(&deployment);
            let findings = self.findings(u64::MAX);
            assert!(complete_until(&findings).is_some(), "{findings:?}");
        }
    }

    fn check_garbage(&self, deployment: &Deployment) {
        for number in deployment.streams().unwrap() {
            let manifests = deployment.manifests(number).unwrap();
            assert!(
                manifests
                    .last()
                    .is_none_or(|it| it.kind != ManifestKind::End),
                "a deleted stream stays"
            );
        }
        for (number, stream) in &*self.server.store.streams.borrow() {
            let [only] = deployment.manifests(*number).unwrap()[..] else {
                panic!("an old manifest stays");
            };
            let point = deployment.manifest(&only).unwrap();
            let stored = deployment.segments(*number).unwrap();
            assert_eq!(
                stored,
                point.inventory.segments.iter().map(|it| it.name).collect()
            );
            for content in stored
                .iter()
                .map(|it| deployment.get(&it.path(*number)).unwrap())
                .chain([point.tail])
            {
                let is_erased = |sequence| stream.erased.iter().any(|it| it.sequence == sequence);
                assert!(
                    !encoded_messages(&content).any(|it| is_erased(it.0)),
                    "an erased message stays"
                );
            }
        }
    }
}

pub(super) fn reader_of(deployment: &Deployment) -> Reader<'_> {
    Reader::new(deployment, Box::new(Cursor::new(Vec::new()))).unwrap()
}

fn model_of(reader: &mut Reader<'_>, stream: u64, point: &Point) -> Model {
    let mut messages = Vec::new();
    let lost = reader.messages(stream, point, &mut |sequence, it| {
        let [subject, headers, payload] =
            [it.subject.as_bytes(), it.headers, it.payload].map(Vec::from);
        messages.push(Rc::new(Message {
            sequence,
            time: it.time,
            subject,
            headers,
            payload,
        }));
        Ok(())
    });
    assert_eq!(lost, Ok(0), "a kept point is lost: {:?}", reader.problems);
    Model {
        messages,
        last: point.next_sequence - 1,
        last_time: point.last_time,
        states: point.states.clone(),
    }
}
