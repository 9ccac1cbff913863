//! The store of a simulated server: real logs on simulated disks, which clients modify between any
//! two archive requests.

use super::Mutant;
use super::bucket::{SECOND, SimBucket};
use crate::{Error, Host, StreamListing};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;
use trunkline_log::tap::{
    Catalog, CatalogStream, ERASED_STATE, TapChunk, TapError, TapRequest, TapState, TappedStream,
};
use trunkline_log::testing::Harness;
use trunkline_log::testing::model::{Message, Model};
use trunkline_log::{Applied, Change, Position, RemovalMode};

/// The oracle's record: the state at each durable cut, keyed by time, and the stream and time of
/// each cut that the archive reported as stored.
#[derive(Default)]
pub(super) struct Ledger {
    pub committed: BTreeMap<u64, Model>,
    pub stored: Vec<(u64, u64)>,
}

pub(super) struct Stream {
    pub run: Harness,
    pub erased: Vec<Rc<Message>>,
    cuts: Vec<(Position, u64, Model)>,
}

pub(super) struct Store {
    pub streams: RefCell<BTreeMap<u64, Stream>>,
    pub deleted: Vec<u64>,
    pub claim: RefCell<Option<String>>,
    pub ledger: Rc<RefCell<Ledger>>,
    pub is_busy: bool,
    /// How far the store's wall clock runs ahead.
    pub skew: u64,
    mutant: Option<Mutant>,
    bucket: Arc<SimBucket>,
    seed: Cell<u64>,
}

impl Stream {
    pub(super) fn new(seed: u64) -> Stream {
        let mut run = Harness::new(seed);
        run.removal_mode = RemovalMode::Plain;
        Stream {
            run,
            erased: Vec::new(),
            cuts: Vec::new(),
        }
    }

    pub(super) fn flush(&mut self) {
        self.run.log.flush();
        self.run.run_until_idle();
    }

    /// Publishes a message at `time`. Later messages of `Harness` continue from that timestamp, so
    /// diverging histories have different messages.
    pub(super) fn publish_at(&mut self, time: u64) {
        let message = Message::random(&mut self.run.rng, time, 20);
        self.run.store(message);
    }

    pub(super) fn erase_any(&mut self, is_noted: bool) {
        if let Some(message) = self
            .run
            .model
            .messages
            .get(self.run.model.messages.len() / 3)
            .cloned()
        {
            self.run.remove(message.sequence);
            if is_noted {
                self.run.log.record_erasure(message.sequence);
            }
            self.flush();
            self.erased.push(message);
        }
    }

    pub(super) fn crash(&mut self) {
        let run = &mut self.run;
        run.interrupt();
        let mut opened = run.open();
        opened.states.remove(ERASED_STATE);
        run.log = opened.log;
        run.model = run.read_all(opened.states);
        run.history.clear();
        run.configure();
        self.cuts.clear();
    }

    /// Turns the stream into a deposed leader, which keeps running but commits nothing.
    pub(super) fn depose(&mut self) {
        self.run.log.start_replication(Applied::default(), None);
        self.run.log.replicator().become_leader();
    }

    fn copy(&mut self, seed: u64) -> Stream {
        self.flush();
        let mut copy = Stream::new(seed);
        let mut states = Vec::new();
        for message in &self.run.model.messages {
            copy.run
                .log
                .apply(&Change::Append(message.sequence, message.as_new_message()));
        }
        self.run.log.copy_states(&mut states);
        let mut rest = &states[..];
        while let Some(change) = Change::read(&mut rest) {
            copy.run.log.apply(&change);
        }
        copy.run.model = self.run.model.clone();
        copy.erased = self.erased.clone();
        copy.flush();
        copy
    }
}

impl Store {
    pub(super) fn new(bucket: &Arc<SimBucket>, seed: u64, mutant: Option<Mutant>) -> Store {
        let (streams, deleted, claim, ledger) = Default::default();
        Store {
            streams,
            deleted,
            claim,
            ledger,
            is_busy: true,
            skew: 0,
            mutant,
            bucket: Arc::clone(bucket),
            seed: Cell::new(seed),
        }
    }

    pub(super) fn copy(&self) -> Store {
        let mut streams = self.streams.borrow_mut();
        let copies = streams
            .iter_mut()
            .map(|(number, it)| (*number, it.copy(self.random())));
        Store {
            streams: RefCell::new(copies.collect()),
            claim: self.claim.clone(),
            ledger: Rc::clone(&self.ledger),
            ..Store::new(&self.bucket, !self.random(), self.mutant)
        }
    }

    pub(super) fn snapshot(&mut self) -> StreamListing {
        let time = self.wall_clock();
        let listed = |number: &u64| CatalogStream {
            number: *number,
            account: "A".to_owned(),
            name: number.to_string(),
            created: 1,
            is_excluded: false,
        };
        let streams = self.streams.get_mut().keys().map(listed).collect();
        StreamListing {
            time,
            streams: self.list(),
            catalog: Some(Catalog {
                revision: time,
                streams,
            }),
        }
    }

    fn list(&mut self) -> Vec<TappedStream> {
        let deleted = self
            .deleted
            .drain(..)
            .map(|number| (number, TapState::Deleted));
        let all = self
            .streams
            .get_mut()
            .iter()
            .map(|(number, it)| (*number, it.run.log.tap_state()));
        let listed = |(number, state): (u64, _)| TappedStream {
            number,
            account: "A".to_owned(),
            name: number.to_string(),
            created: 1,
            erasures: Vec::new(),
            state,
        };
        all.chain(deleted).map(listed).collect()
    }
}

impl Host for Store {
    fn request_tap(&self, number: u64, request: TapRequest) -> Result<TapChunk, TapError> {
        let mut streams = self.streams.borrow_mut();
        let mut ledger = self.ledger.borrow_mut();
        let stream = streams.get_mut(&number).ok_or(TapError::NotServedHere)?;
        if self.is_busy && self.random().is_multiple_of(3) {
            stream.run.apply_random_op(6);
        }
        match request {
            TapRequest::Confirm if self.mutant == Some(Mutant::ConfirmsAtOnce) => {
                return Ok(TapChunk::default());
            }
            TapRequest::Stored {
                archived: Some(archived),
                ..
            } => ledger.stored.push((number, archived.time)),
            _ => {}
        }
        let mut answer = stream
            .run
            .log
            .handle_tap_request(request, self.wall_clock());
        match &mut answer {
            Ok(TapChunk {
                cut: Some(cut),
                states,
                ..
            }) => {
                stream
                    .cuts
                    .push((stream.run.log.end(), cut.time, stream.run.model.clone()));
                states.retain(|_| self.mutant != Some(Mutant::HidesStates));
            }
            Err(TapError::Wait) if !self.is_busy || self.random().is_multiple_of(2) => {
                stream.flush()
            }
            _ => {}
        }
        let durable = stream
            .cuts
            .extract_if(.., |it| it.0 <= stream.run.log.durable());
        ledger
            .committed
            .extend(durable.map(|(_, time, model)| (time, model)));
        answer
    }

    fn sleep_before_retry(&self) {
        self.bucket.pass(SECOND / 3);
    }

    fn now(&self) -> MonoTime {
        MonoTime::from_duration(Duration::from_nanos(self.bucket.state().now))
    }

    fn wall_clock(&self) -> u64 {
        self.bucket.pass(1000) + self.skew
    }

    fn random(&self) -> u64 {
        self.seed.set(Rng::from_seed(self.seed.get()).next_u64());
        self.seed.get()
    }

    fn saved_claim(&self) -> Result<Option<String>, Error> {
        Ok(self.claim.borrow().clone())
    }

    fn save_claim(&self, claim: &str) -> Result<(), Error> {
        self.claim.replace(Some(claim.to_owned()));
        Ok(())
    }

    fn all_streams(&self) -> Option<Vec<u64>> {
        Some(self.streams.borrow().keys().copied().collect())
    }
}
