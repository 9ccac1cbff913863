//! A simulated bucket that fails, stalls, drops responses, and applies writes hours late. It also
//! owns the clock.

use crate::{Bucket, Error, ListedObject};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use trunkline_base::rng::Rng;

pub(super) const SECOND: u64 = 1_000_000_000;
pub(super) const HOUR: u64 = 3600 * SECOND;
const WRITE_PRICE: f64 = 0.005 / 1000.0;
const READ_PRICE: f64 = 0.0004 / 1000.0;

#[derive(Debug)]
pub(super) struct SimBucket(Mutex<State>);

#[derive(Debug)]
pub(super) struct State {
    pub now: u64,
    pub objects: BTreeMap<String, (Vec<u8>, u64)>,
    /// Percentage of requests that fail.
    pub faults: u32,
    pub away_until: u64,
    /// A mutant that acknowledges some segments without storing them.
    pub loses_segments: bool,
    pub writes_of_streams: usize,
    /// Total cost of all requests, in dollars.
    pub price: f64,
    late: Vec<(u64, String, Option<Vec<u8>>)>,
    rng: Rng,
}

impl SimBucket {
    pub(super) fn new(seed: u64) -> SimBucket {
        SimBucket(Mutex::new(State {
            now: 1000 * HOUR,
            objects: BTreeMap::new(),
            faults: 0,
            away_until: 0,
            loses_segments: false,
            writes_of_streams: 0,
            price: 0.0,
            late: Vec::new(),
            rng: Rng::from_seed(seed),
        }))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Advances the clock, and returns the new time.
    pub(super) fn pass(&self, nanos: u64) -> u64 {
        let mut state = self.state();
        state.now += nanos;
        let now = state.now;
        for (_, name, bytes) in state
            .late
            .extract_if(.., |it| it.0 <= now)
            .collect::<Vec<_>>()
        {
            state.apply(name, bytes);
        }
        now
    }

    fn request(&self) -> Result<MutexGuard<'_, State>, Error> {
        let stalls = self.state().goes_wrong();
        self.pass(if stalls { 25 * SECOND } else { 1000 });
        let mut state = self.state();
        if state.now < state.away_until || state.goes_wrong() {
            Err(Error::Unavailable("refused".to_owned()))
        } else {
            Ok(state)
        }
    }

    fn write(&self, name: &str, bytes: Option<Vec<u8>>) -> Result<(), Error> {
        let mut state = self.request()?;
        if !state.goes_wrong() {
            state.apply(name.to_owned(), bytes);
            return Ok(());
        }
        let delay = [0, 60 * SECOND, 2 * HOUR, 10 * HOUR][state.rng.below(4) as usize];
        let at = state.now + delay;
        state.late.push((at, name.to_owned(), bytes));
        Err(Error::Unavailable("no answer".to_owned()))
    }
}

impl State {
    fn goes_wrong(&mut self) -> bool {
        self.faults > 0 && self.rng.below(100) < self.faults
    }

    fn apply(&mut self, name: String, bytes: Option<Vec<u8>>) {
        let Some(bytes) = bytes else {
            return drop(self.objects.remove(&name));
        };
        self.writes_of_streams +=
            usize::from(name.contains("streams/") || name.contains("bundles/"));
        let length = bytes.len();
        if !(self.loses_segments && name.contains("segments/") && self.rng.below(4) == 0) {
            let before = self.objects.insert(name, (bytes, self.now));
            assert!(
                before.is_none_or(|it| it.0.len() == length),
                "a name has two contents"
            );
        }
    }
}

impl Bucket for SimBucket {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.state().price += WRITE_PRICE;
        self.write(name, Some(bytes.to_vec()))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Error> {
        self.state().price += READ_PRICE;
        let found = self.request()?.objects.get(name).map(|it| it.0.clone());
        found.ok_or_else(|| Error::Missing(name.to_owned()))
    }

    fn list(&self, folder: &str, enough: usize) -> Result<Vec<ListedObject>, Error> {
        self.state().price += WRITE_PRICE;
        let state = self.request()?;
        let below = state
            .objects
            .range(folder.to_owned()..)
            .map_while(|(name, (_, modified))| {
                Some(ListedObject {
                    name: name.strip_prefix(folder)?.to_owned(),
                    modified: *modified,
                })
            });
        Ok(below.take(enough).collect())
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let all = self.list(folder, usize::MAX)?.into_iter();
        let names: BTreeSet<_> = all
            .filter_map(|it| Some(it.name.split_once('/')?.0.to_owned()))
            .collect();
        Ok(names.into_iter().collect())
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        self.write(name, None)
    }
}
