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
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_disk::archive_files::{CLAIM_FILE, DELETED_LIST_FILE, read_line, write_line};
use trunkline_disk::offline::staging::STORE;
use trunkline_jetstream::ids::StreamId;
use trunkline_log::tap::{TapChunk, TapError, TapRequest, TappedStream};
use trunkline_os::clock::Clock;
use trunkline_runtime::directive::{Directive, ShardCall};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_shards::shard::{Shard, TapCursor};

const POLL_INTERVAL: Duration = Duration::from_micros(500);

#[derive(Clone)]
pub(super) struct ShardHost {
    doorbells: Doorbells,
    clock: Clock,
    store_dir: PathBuf,
    pub(super) is_in_cluster: bool,
    /// Each stream's location in the last listing, by stream number.
    locations: Arc<BTreeMap<u64, Location>>,
    /// The streams that have since been found on another shard.
    moved: RefCell<BTreeMap<u64, ShardId>>,
    /// The revision of the meta group in the last snapshot, or `None` if streams were still
    /// awaiting adoption.
    pub(super) known_revision: Option<u64>,
}

#[derive(Clone, Copy)]
struct Location {
    shard: ShardId,
    account: AccountId,
}

impl ShardHost {
    pub(super) fn new(
        doorbells: Doorbells,
        clock: Clock,
        store_dir: &Path,
        is_in_cluster: bool,
    ) -> ShardHost {
        ShardHost {
            doorbells,
            clock,
            store_dir: store_dir.join(STORE),
            is_in_cluster,
            locations: Arc::default(),
            moved: RefCell::default(),
            known_revision: None,
        }
    }

    pub(super) fn cluster_number(&self) -> Option<u64> {
        self.call(ShardId(0), |shard| shard.coordinator()?.cluster_number())?
    }

    pub(super) fn list_snapshot(&mut self) -> StreamListing {
        let time = self.wall_clock();
        let known_revision = self.known_revision;
        let streams = self.list();

        let catalog = self.call(ShardId(0), move |shard| {
            shard.coordinator()?.catalog_for_archive(known_revision)
        });
        let catalog = catalog.flatten();
        if let Some(new_catalog) = &catalog {
            // A stream has no creation time while it is awaiting adoption.
            let is_settled = new_catalog.streams.iter().all(|stream| stream.created > 0);
            self.known_revision = is_settled.then_some(new_catalog.revision);
        }

        StreamListing {
            time,
            streams,
            catalog,
        }
    }

    fn list(&mut self) -> Vec<TappedStream> {
        let mut streams = Vec::new();
        let mut locations = BTreeMap::new();
        for shard in self.shards() {
            let mut from = TapCursor::default();
            while let Some(Some(page)) = self.call(shard, move |shard| shard.list_for_archive(from))
            {
                let account = page.account;
                for stream in &page.streams {
                    locations.insert(stream.number, Location { shard, account });
                }
                streams.extend(page.streams);
                from = page.next;
            }
        }
        self.locations = Arc::new(locations);

        // Also ask the coordinator, because all servers of a deleted stream may be down.
        let deleted = self.call(ShardId(0), |shard| {
            // `true` selects the deleted streams.
            shard.coordinator()?.stream_numbers(true)
        });
        for number in deleted.flatten().unwrap_or_default() {
            streams.push(TappedStream::deleted(number, Vec::new()));
        }
        streams
    }

    /// Loads the saved deletions. Errors are ignored: they only leave deleted streams in the
    /// archive.
    pub(super) fn saved_deletions(&self) -> Deletions {
        let text = read_line(&self.store_dir, DELETED_LIST_FILE).ok().flatten();
        text.and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default()
    }

    pub(super) fn save_deletions(&self, deletions: &Deletions) -> io::Result<()> {
        let text = serde_json::to_string(deletions)?;
        write_line(&self.store_dir, DELETED_LIST_FILE, &text)
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..=u8::MAX).take(self.doorbells.shards()).map(ShardId)
    }

    /// Runs `function` on a shard. Returns `None` if the shard has stopped. There is no timeout,
    /// because a response carries changes that the stream has then forgotten. Abandoning the
    /// response would lose them.
    fn call<T: Send + 'static>(
        &self,
        shard: ShardId,
        function: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, response) = mpsc::sync_channel(1);
        let call = ShardCall(Box::new(move |shard| drop(sender.send(function(shard)))));
        self.doorbells.send_blocking(shard, Directive::Call(call));
        response.recv().ok()
    }

    fn file_error(&self, error: &io::Error) -> Error {
        let path = self.store_dir.join(CLAIM_FILE);
        Error::Unavailable(format!("{} cannot be used: {error}", path.display()))
    }
}

impl Host for ShardHost {
    fn request_tap(&self, stream: u64, request: TapRequest) -> Result<TapChunk, TapError> {
        let listed = *self.locations.get(&stream).ok_or(TapError::NotServedHere)?;
        let first_shard = *self.moved.borrow().get(&stream).unwrap_or(&listed.shard);

        // Start where the stream was last seen. It may have moved to any other shard since.
        let other_shards = self.shards().filter(|shard| *shard != first_shard);
        for shard in std::iter::once(first_shard).chain(other_shards) {
            let response = self.call(shard, move |shard| {
                shard.handle_tap_request(listed.account, StreamId(stream), request)
            });
            match response {
                None | Some(Err(TapError::NotServedHere)) => {}
                Some(response) => {
                    if shard != first_shard {
                        self.moved.borrow_mut().insert(stream, shard);
                    }
                    return response;
                }
            }
        }
        Err(TapError::NotServedHere)
    }

    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    fn sleep_before_retry(&self) {
        std::thread::sleep(POLL_INTERVAL);
    }

    fn now(&self) -> MonoTime {
        self.clock.now()
    }

    fn wall_clock(&self) -> u64 {
        u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0)
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(random())
    }

    fn saved_claim(&self) -> Result<Option<String>, Error> {
        read_line(&self.store_dir, CLAIM_FILE).map_err(|error| self.file_error(&error))
    }

    fn save_claim(&self, claim: &str) -> Result<(), Error> {
        write_line(&self.store_dir, CLAIM_FILE, claim).map_err(|error| self.file_error(&error))
    }

    fn all_streams(&self) -> Option<Vec<u64>> {
        if self.is_in_cluster {
            self.call(ShardId(0), |shard| {
                // `false` selects the streams that exist.
                shard.coordinator()?.stream_numbers(false)
            })?
        } else {
            Some(self.locations.keys().copied().collect())
        }
    }
}
