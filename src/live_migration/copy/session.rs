//! The client side of a `STREAM.FILL` session, which writes records into a *copy*: a stream on the
//! new servers that is not open to clients yet. *Hot path* of a migration.

use crate::client::{Connection, PendingReply, Side, StreamInfo, parse_response};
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
    in_flight: VecDeque<PendingReply>,
    /// The copy's state in the last response.
    pub(crate) state: FillShown,
    last_response_at: Instant,
}

const CHUNK_BYTES: usize = 128 << 10;
/// Maximum number of unacknowledged chunks.
const CHUNKS_IN_FLIGHT_MAX: usize = 64;
/// How long an idle session is reused. The server ends it after twice this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

impl Session {
    pub(crate) async fn start(new: &Side, stream: &str) -> Result<Session> {
        let state: FillShown = new
            .request(&format!("STREAM.FILL.{stream}"), &Value::Null)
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
            in_flight: VecDeque::new(),
            state,
            last_response_at: Instant::now(),
        })
    }

    /// Whether the session is likely to still exist on the server.
    pub(super) fn is_fresh(&self) -> bool {
        self.last_response_at.elapsed() < IDLE_TIMEOUT && self.connection.check_open().is_ok()
    }

    /// Buffers a record, which the next async call sends.
    pub(crate) fn write(&mut self, record: &FillRecord<'_>) {
        record.write(&mut self.records);
    }

    /// Buffers a control record.
    pub(super) fn write_order(&mut self, order: FillOrder) {
        self.write(&FillRecord::Control(Box::new(order)));
    }

    /// Sends the buffered records, then `records`. Waits only if too many chunks are in flight.
    pub(super) async fn send(&mut self, records: &[u8]) -> Result<()> {
        let buffered = std::mem::take(&mut self.records);
        // Each chunk starts with its 8-byte number.
        let bytes_max = self.connection.info.max_payload.saturating_sub(8);
        let bytes_max = bytes_max.clamp(1, CHUNK_BYTES);
        for bytes in buffered.chunks(bytes_max).chain(records.chunks(bytes_max)) {
            while self.in_flight.len() >= CHUNKS_IN_FLIGHT_MAX {
                self.await_response().await?;
            }
            self.send_chunk(bytes);
        }
        Ok(())
    }

    /// Waits until all records are durable.
    pub(crate) async fn finish(&mut self) -> Result<()> {
        self.send(b"").await?;
        while !self.in_flight.is_empty() {
            self.await_response().await?;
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
        self.write_order(FillOrder::Find {
            first,
            last,
            filters,
        });
        self.finish().await?;
        let found = self.state.found.take();
        found.ok_or_else(|| Failure::permanent("the new side did not respond to a search"))
    }

    fn send_chunk(&mut self, bytes: &[u8]) {
        let chunk = [&self.next_chunk.to_le_bytes(), bytes].concat();
        (self.in_flight).push_back(self.connection.request(&self.subject, b"", &chunk));
        self.next_chunk += 1;
    }

    async fn await_response(&mut self) -> Result<()> {
        if let Some(pending) = self.in_flight.pop_front() {
            let response = pending
                .payload()
                .await
                .and_then(|payload| parse_response(&payload));
            self.state = response.map_err(|failure| failure.context("the new side"))?;
            self.last_response_at = Instant::now();
        }
        Ok(())
    }
}

/// The new side's free capacity and wall-clock time, which only a stream leader reports.
pub(crate) struct Probe {
    /// The number of bytes that one stream could store.
    pub(crate) capacity: u64,
    pub(crate) stream: StreamInfo,
}

pub(crate) const PROBE_NAME: &str = "TRUNKLINE_MIGRATE_PROBE";

/// The configuration of an internal stream of the migration, which is never opened.
pub(crate) fn internal_config(name: &str, storage: Storage, replicas: i64) -> StreamConfig {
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
pub(crate) async fn probe(new: &Side, template: &StreamConfig) -> Result<Probe> {
    let mut config = internal_config(PROBE_NAME, template.storage, template.num_replicas.max(1));
    config.placement.clone_from(&template.placement);
    let delete_request = format!("STREAM.DELETE.{PROBE_NAME}");

    if (new.stream(PROBE_NAME).await?).is_some_and(|existing| existing.config.parsed.is_filling()) {
        new.execute(&delete_request, &Value::Null).await?;
    }

    let create_request = format!("STREAM.CREATE.{PROBE_NAME}");
    let stream = new.request(&create_request, &json!(config)).await?;
    let capacity = async {
        let mut session = Session::start(new, PROBE_NAME).await?;
        session.send_chunk(b"");
        session.finish().await.map(|()| session.state.room)
    };
    let capacity = capacity.await;
    new.execute(&delete_request, &Value::Null).await?;
    capacity.map(|capacity| Probe { capacity, stream })
}
