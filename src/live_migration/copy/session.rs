//! The client side of a `STREAM.FILL` session, which writes records into a *copy*: a stream on the
//! new servers that is not open to clients yet. *Hot path* of a migration.

use crate::client::{Connection, PendingReply, Side, StreamInfo, read_answer};
use crate::failure::{Failure, Result};
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;
use trunkline_api::config::filling::FILLING_KEY;
use trunkline_api::config::{Storage, StreamConfig};
use trunkline_api::requests::{FillOrder, FillRecord, FillShown, FoundMessages};
use trunkline_base::subject::is_publishable;

pub(crate) struct Session {
    connection: Rc<Connection>,
    subject: String,
    next_chunk: u64,
    /// Buffered records that have not been sent yet.
    records: Vec<u8>,
    unanswered: VecDeque<PendingReply>,
    /// The copy's state in the last response.
    pub(crate) state: FillShown,
    answered_at: Instant,
}

const CHUNK_BYTES: usize = 128 << 10;
/// Maximum number of unacknowledged chunks.
const WINDOW: usize = 64;
/// How long an idle session is reused. The server ends it after twice this time.
const IDLE_MAX: Duration = Duration::from_secs(30);

impl Session {
    pub(crate) async fn begin(new: &Side, stream: &str) -> Result<Session> {
        let state: FillShown = new
            .ask(&format!("STREAM.FILL.{stream}"), &Value::Null)
            .await?;
        if !is_publishable(state.deliver_subject.as_bytes()) {
            return Err(Failure::permanent(
                "the new side did not return a subject for chunks",
            ));
        }
        Ok(Session {
            connection: new.connection().await?,
            subject: state.deliver_subject.clone(),
            next_chunk: 0,
            records: Vec::new(),
            unanswered: VecDeque::new(),
            state,
            answered_at: Instant::now(),
        })
    }

    /// Whether the session is likely to still exist on the server.
    pub(super) fn is_fresh(&self) -> bool {
        self.answered_at.elapsed() < IDLE_MAX && self.connection.check().is_ok()
    }

    /// Buffers a record, which the next async call sends.
    pub(crate) fn write(&mut self, record: &FillRecord<'_>) {
        record.write(&mut self.records);
    }

    /// Sends the buffered records, then `records`. Waits only if too many chunks are in flight.
    pub(super) async fn send(&mut self, records: &[u8]) -> Result<()> {
        let written = std::mem::take(&mut self.records);
        // Each chunk starts with its 8-byte number.
        let bytes_max = self.connection.info.max_payload.saturating_sub(8);
        let bytes_max = bytes_max.clamp(1, CHUNK_BYTES);
        for bytes in written.chunks(bytes_max).chain(records.chunks(bytes_max)) {
            while self.unanswered.len() >= WINDOW {
                self.take_answer().await?;
            }
            self.send_chunk(bytes);
        }
        Ok(())
    }

    /// Waits until all records are durable.
    pub(crate) async fn finish(&mut self) -> Result<()> {
        self.send(b"").await?;
        while !self.unanswered.is_empty() {
            self.take_answer().await?;
        }
        Ok(())
    }

    /// Returns the first ranges of messages from `first` to `last` that match `filters`.
    pub(super) async fn find(
        &mut self,
        first: u64,
        last: u64,
        filters: &[String],
    ) -> Result<FoundMessages> {
        let filters = filters.to_vec();
        self.write(&FillRecord::Order(Box::new(FillOrder::Find {
            first,
            last,
            filters,
        })));
        self.finish().await?;
        let found = self.state.found.take();
        found.ok_or_else(|| Failure::permanent("the new side did not respond to a search"))
    }

    fn send_chunk(&mut self, bytes: &[u8]) {
        let chunk = [&self.next_chunk.to_le_bytes(), bytes].concat();
        (self.unanswered).push_back(self.connection.request(&self.subject, b"", &chunk));
        self.next_chunk += 1;
    }

    async fn take_answer(&mut self) -> Result<()> {
        if let Some(pending) = self.unanswered.pop_front() {
            let answer = pending.payload().await.and_then(|it| read_answer(&it));
            self.state = answer.map_err(|failure| failure.at("the new side"))?;
            self.answered_at = Instant::now();
        }
        Ok(())
    }
}

/// The new side's free capacity and wall-clock time, which only a stream leader reports.
pub(crate) struct Probe {
    /// The number of bytes that one stream could store.
    pub(crate) room: u64,
    pub(crate) stream: StreamInfo,
}

pub(crate) const PROBE_NAME: &str = "TRUNKLINE_MIGRATE_PROBE";

/// The configuration of an internal stream of the migration, which is never opened.
pub(crate) fn own_config(name: &str, storage: Storage, replicas: i64) -> StreamConfig {
    StreamConfig {
        name: name.to_owned(),
        storage,
        num_replicas: replicas,
        // An account may require `max_bytes`.
        max_bytes: 1,
        metadata: [(FILLING_KEY.to_owned(), "2000-01-01T00:00:00Z".to_owned())].into(),
        ..StreamConfig::default()
    }
}

/// Measures the new side by briefly creating an empty stream with the storage, replicas and
/// placement of `template`.
pub(crate) async fn probe(new: &Side, like: &StreamConfig) -> Result<Probe> {
    let mut config = own_config(PROBE_NAME, like.storage, like.num_replicas.max(1));
    config.placement.clone_from(&like.placement);
    let deletion = format!("STREAM.DELETE.{PROBE_NAME}");
    if (new.stream(PROBE_NAME).await?).is_some_and(|it| it.config.known.is_filling()) {
        new.order(&deletion, &Value::Null).await?;
    }
    let creation = format!("STREAM.CREATE.{PROBE_NAME}");
    let stream = new.ask(&creation, &json!(config)).await?;
    let room = async {
        let mut session = Session::begin(new, PROBE_NAME).await?;
        session.send_chunk(b"");
        session.finish().await.map(|()| session.state.room)
    };
    let room = room.await;
    new.order(&deletion, &Value::Null).await?;
    room.map(|room| Probe { room, stream })
}
