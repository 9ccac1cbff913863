//! Gives the threads of the archive (the continuous copy of streams in a bucket) access to the
//! shards and the store directory. Any call may block.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use trunkline_archive::archiver::Deletions;
use trunkline_archive::format::keys::random;
use trunkline_archive::{Error, Host, StreamListing};
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_disk::archive_files::{CLAIM, DELETED, read_line, write_line};
use trunkline_disk::offline::staging::STORE;
use trunkline_jetstream::ids::StreamId;
use trunkline_log::tap::{Chunk, TapError, TapRequest, TappedStream};
use trunkline_os::clock::Clock;
use trunkline_runtime::directive::{Directive, ShardCall};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_shards::shard::{Shard, TapCursor};

const PAUSE: Duration = Duration::from_micros(500);

#[derive(Clone)]
pub(super) struct ShardHost {
    bells: Doorbells,
    clock: Clock,
    store: PathBuf,
    pub(super) is_in_cluster: bool,
    /// Each stream's shard and account in the last listing, by stream number.
    places: Arc<BTreeMap<u64, (ShardId, AccountId)>>,
    /// The streams that have since been found on another shard.
    moved: RefCell<BTreeMap<u64, ShardId>>,
    /// The revision of the meta group in the last snapshot, or `None` if streams were still
    /// awaiting adoption.
    pub(super) known_catalog: Option<u64>,
}

impl ShardHost {
    pub(super) fn new(
        bells: Doorbells,
        clock: Clock,
        store_dir: &Path,
        is_in_cluster: bool,
    ) -> ShardHost {
        ShardHost {
            bells,
            clock,
            store: store_dir.join(STORE),
            is_in_cluster,
            places: Arc::default(),
            moved: RefCell::default(),
            known_catalog: None,
        }
    }

    pub(super) fn cluster(&self) -> Option<u64> {
        self.call(ShardId(0), |shard| shard.coordinator()?.cluster_number())?
    }

    pub(super) fn census(&mut self) -> StreamListing {
        let time = self.time_of_day();
        let known = self.known_catalog;
        let streams = self.list();
        let catalog = self.call(ShardId(0), move |shard| {
            shard.coordinator()?.catalog_for_archive(known)
        });
        let catalog = catalog.flatten();
        if let Some(new) = &catalog {
            // A stream has no creation time while it is awaiting adoption.
            let is_settled = new.streams.iter().all(|it| it.created > 0);
            self.known_catalog = is_settled.then_some(new.revision);
        }
        StreamListing {
            time,
            streams,
            catalog,
        }
    }

    fn list(&mut self) -> Vec<TappedStream> {
        let mut all = Vec::new();
        let mut places = BTreeMap::new();
        for shard in self.shards() {
            let mut from = TapCursor::default();
            while let Some(Some(page)) = self.call(shard, move |shard| shard.list_for_archive(from))
            {
                places.extend(
                    page.streams
                        .iter()
                        .map(|it| (it.number, (shard, page.account))),
                );
                all.extend(page.streams);
                from = page.next;
            }
        }
        self.places = Arc::new(places);
        // Also ask the coordinator, because all servers of a deleted stream may be down.
        let deleted = self.call(ShardId(0), |shard| {
            // `true` selects the deleted streams.
            shard.coordinator()?.stream_numbers(true)
        });
        all.extend(
            deleted
                .flatten()
                .into_iter()
                .flatten()
                .map(|it| TappedStream::deleted(it, Vec::new())),
        );
        all
    }

    /// Loads the saved deletions. Errors are ignored: they only leave deleted streams in the
    /// archive.
    pub(super) fn saved_deletions(&self) -> Deletions {
        let text = read_line(&self.store, DELETED).ok().flatten();
        text.and_then(|it| serde_json::from_str(&it).ok())
            .unwrap_or_default()
    }

    pub(super) fn save_deletions(&self, deletions: &Deletions) -> io::Result<()> {
        write_line(&self.store, DELETED, &serde_json::to_string(deletions)?)
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..=u8::MAX).take(self.bells.shards()).map(ShardId)
    }

    /// Runs `function` on a shard. Returns `None` if the shard has stopped. There is no timeout,
    /// because a response carries changes that the stream has then forgotten. Abandoning the
    /// response would lose them.
    fn call<T: Send + 'static>(
        &self,
        shard: ShardId,
        function: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, answer) = mpsc::sync_channel(1);
        let call = ShardCall(Box::new(move |shard| drop(sender.send(function(shard)))));
        self.bells.send_blocking(shard, Directive::Call(call));
        answer.recv().ok()
    }

    fn file_error(&self, error: &io::Error) -> Error {
        Error::Unavailable(format!(
            "{} cannot be used: {error}",
            self.store.join(CLAIM).display()
        ))
    }
}

impl Host for ShardHost {
    fn ask(&self, stream: u64, request: TapRequest) -> Result<Chunk, TapError> {
        let (listed, account) = *self.places.get(&stream).ok_or(TapError::Elsewhere)?;
        let first = self.moved.borrow().get(&stream).copied().unwrap_or(listed);
        for shard in std::iter::once(first).chain(self.shards().filter(|it| *it != first)) {
            match self.call(shard, move |shard| {
                shard.answer_tap(account, StreamId(stream), request)
            }) {
                None | Some(Err(TapError::Elsewhere)) => {}
                Some(answer) => {
                    self.moved
                        .borrow_mut()
                        .extend((shard != first).then_some((stream, shard)));
                    return answer;
                }
            }
        }
        Err(TapError::Elsewhere)
    }

    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    fn pause(&self) {
        std::thread::sleep(PAUSE);
    }

    fn now(&self) -> Now {
        self.clock.now()
    }

    fn time_of_day(&self) -> u64 {
        u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0)
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(random())
    }

    fn saved_claim(&self) -> Result<Option<String>, Error> {
        read_line(&self.store, CLAIM).map_err(|error| self.file_error(&error))
    }

    fn save_claim(&self, claim: &str) -> Result<(), Error> {
        write_line(&self.store, CLAIM, claim).map_err(|error| self.file_error(&error))
    }

    fn all_streams(&self) -> Option<Vec<u64>> {
        if self.is_in_cluster {
            self.call(ShardId(0), |shard| {
                // `false` selects the streams that exist.
                shard.coordinator()?.stream_numbers(false)
            })?
        } else {
            Some(self.places.keys().copied().collect())
        }
    }
}
