//! The history of streams: who changed what, and which unfinished messages were discarded (*lost
//! work*). *Control path.*
//!
//! ```text
//! shards ──channel──▶ History ──▶ EventTable ──▶ console, $TRUNKLINE.HISTORY, alerts
//!                       │  ▲          └────────▶ the file %history
//!                       ▼  │
//!                  other servers (through the system services)
//! ```
//!
//! Every server keeps the events of the whole cluster, so they outlive a stream and its servers
//! (docs/decisions/0066).
//!
//! | file | contents |
//! |---|---|
//! | this one | receives events, and schedules their storage and logging |
//! | `table` | the bounded set of events, and its digest |
//! | `text` | describes an event in words |

mod table;
mod text;

pub use table::{Digest, EventTable, is_major};
pub(crate) use text::pluralize;
pub use text::{public_json, summary};

use crate::context::MonitorContext;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::sleep;
use trunkline_base::log::{Level, Record};
use trunkline_disk::history_file::HistoryFile;
use trunkline_jetstream::history::Event;
use trunkline_protocols::events::server_hash;

/// Capacity of the channel from the shards. The purge of a large account sends one event for each
/// of its streams at once.
pub const CHANNEL_CAPACITY: usize = 1 << 16;
/// The channel is read at most this often, so that a stream that keeps discarding messages does
/// not wake the monitor in every turn.
const RECEIVE_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after writing the file is this interval, plus a microsecond per byte. That limits the
/// write rate to 1 MB/s.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a log line about lost work is delayed. By then a burst has been totalled, and the
/// client behind a request from another server is known.
const LOG_DELAY: Duration = Duration::from_secs(1);
const LOST_WORK_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of log lines per account within [`LOST_WORK_LOG_INTERVAL`].
const LOG_LINES_MAX: usize = 10;

/// Where the events of this server come from, and where they are stored.
#[derive(Debug)]
pub struct HistorySource {
    pub events: mpsc::Receiver<Box<Event>>,
    pub file: HistoryFile,
}

#[derive(Debug, Default)]
pub struct History {
    /// `None` without JetStream.
    source: RefCell<Option<HistorySource>>,
    table: RefCell<EventTable>,
    last_event_number: Cell<u64>,
    /// New and extended events for the other servers, by account and id.
    unsent: RefCell<BTreeMap<(String, String), Arc<Event>>>,
    unsent_notify: Notify,
    /// The amount of lost work that has not been logged yet, by account and event id.
    unlogged: RefCell<BTreeMap<String, BTreeMap<String, u64>>>,
    unlogged_notify: Notify,
    is_dirty: Cell<bool>,
    unsaved_notify: Notify,
    /// Held while the file is written. The value says whether the last write failed.
    write_lock: Mutex<bool>,
}

/// Loads the stored history, and starts the tasks that maintain it.
pub(crate) fn start(context: &Rc<MonitorContext>, source: HistorySource) {
    load(context, &source.file);
    *context.history.source.borrow_mut() = Some(source);
    spawn_local(receive_loop(Rc::clone(context)));
    spawn_local(save_loop(Rc::clone(context)));
    spawn_local(log_loop(Rc::clone(context)));
}

fn load(context: &MonitorContext, file: &HistoryFile) {
    let content = file.read().unwrap_or_else(|error| {
        let text = format!("The history of streams cannot be read: {error}");
        context.log(Level::Warn, text);
        Vec::new()
    });
    let mut table = context.history.table.borrow_mut();
    let mut damaged_lines = 0;
    for line in content
        .split(|data| *data == b'\n')
        .filter(|data| !data.is_empty())
    {
        match serde_json::from_slice(line) {
            Ok(event) => _ = table.merge(event, context.wall_nanos()),
            Err(_) => damaged_lines += 1,
        }
    }
    if damaged_lines > 0 {
        let text = format!(
            "Skipped {} in the history of streams",
            pluralize(damaged_lines, "damaged line")
        );
        context.log(Level::Warn, text);
    }
}

async fn receive_loop(context: Rc<MonitorContext>) {
    let source = &context.history.source;
    while let Some(event) = poll_fn(|cx| {
        let mut source = source.borrow_mut();
        source
            .as_mut()
            .expect("the source is set before this task starts")
            .events
            .poll_recv(cx)
    })
    .await
    {
        context.add_event(*event);
        context.receive_events();
        sleep(RECEIVE_INTERVAL).await;
    }
}

async fn save_loop(context: Rc<MonitorContext>) {
    loop {
        context.history.unsaved_notify.notified().await;
        let bytes = context.save_history().await;
        sleep(MIN_SAVE_INTERVAL + Duration::from_micros(bytes)).await;
    }
}

async fn log_loop(context: Rc<MonitorContext>) {
    loop {
        context.history.unlogged_notify.notified().await;
        sleep(LOG_DELAY).await;
        if context.log_lost_work() {
            sleep(LOST_WORK_LOG_INTERVAL - LOG_DELAY).await;
        }
    }
}

impl History {
    fn mark_dirty(&self) {
        self.is_dirty.set(true);
        self.unsaved_notify.notify_one();
    }

    /// Waits until [`History::take_unsent`] may have events.
    pub async fn wait_for_unsent(&self) {
        self.unsent_notify.notified().await;
    }

    pub fn take_unsent(&self) -> Vec<Arc<Event>> {
        self.unsent.take().into_values().collect()
    }
}

impl MonitorContext {
    /// The current history, including the events that the shards have just sent.
    pub fn events(&self) -> Ref<'_, EventTable> {
        self.receive_events();
        self.history.table.borrow_mut().expire(self.wall_nanos());
        self.history.table.borrow()
    }

    /// Adds events that another server has sent.
    pub fn merge_events(&self, events: impl Iterator<Item = Event>) {
        for event in events {
            if self
                .history
                .table
                .borrow_mut()
                .merge(event, self.wall_nanos())
            {
                self.history.mark_dirty();
            }
        }
    }

    /// Writes the file if it is out of date. Returns the number of bytes written.
    pub async fn save_history(&self) -> u64 {
        let history = &self.history;
        let mut has_failed = history.write_lock.lock().await;
        let file = history
            .source
            .borrow()
            .as_ref()
            .map(|source| source.file.clone());
        let Some(file) = file.filter(|_| history.is_dirty.take()) else {
            return 0;
        };
        let events: Vec<Arc<Event>> = self.events().all().cloned().collect();
        let write_task = spawn_blocking(move || {
            let mut content = Vec::new();
            for event in events {
                serde_json::to_writer(&mut content, &*event)?;
                content.push(b'\n');
            }
            let bytes = content.len() as u64;
            file.write(content).map(|()| bytes)
        });
        match write_task.await.map_err(std::io::Error::other).flatten() {
            Ok(bytes) => {
                *has_failed = false;
                bytes
            }
            Err(error) => {
                if !std::mem::replace(&mut *has_failed, true) {
                    let text = format!("The history of streams cannot be stored: {error}");
                    self.log(Level::Warn, text);
                }
                history.mark_dirty();
                0
            }
        }
    }

    /// Logs the work that was discarded since the last call. Returns whether there was any.
    pub fn log_lost_work(&self) -> bool {
        let table = self.events();
        let unlogged = self.history.unlogged.take();
        for (account, counts) in &unlogged {
            let mut events = table
                .account_events(account)
                .filter_map(|event| Some((event, *counts.get(&event.id)?)))
                .filter(|(event, count)| {
                    if event.intended {
                        self.log(Level::Debug, text::log_line(event, *count));
                    }
                    !event.intended
                });
            for (event, count) in events.by_ref().take(LOG_LINES_MAX) {
                self.log(Level::Warn, text::log_line(event, count));
            }
            let omitted = events.count();
            if omitted > 0 {
                let text = format!(
                    "Account {account:?}: {omitted} more events discarded unfinished messages; \
                     see the history of its streams"
                );
                self.log(Level::Warn, text);
            }
        }
        !unlogged.is_empty()
    }

    fn receive_events(&self) {
        let next = || {
            self.history
                .source
                .borrow_mut()
                .as_mut()?
                .events
                .try_recv()
                .ok()
        };
        std::iter::from_fn(next).for_each(|event| self.add_event(*event));
    }

    /// Adds an event of this server.
    fn add_event(&self, mut event: Event) {
        if event.is_noop() {
            return;
        }
        let history = &self.history;
        let info = &self.server_state.info;
        event.server.clone_from(&info.server_name);
        if event.id.is_empty() {
            // The server id is new after each start. The number orders events with equal times.
            history.last_event_number.update(|number| number + 1);
            let run_id = server_hash(&info.server_id);
            event.id = format!("{run_id}-{:010}", history.last_event_number.get());
        }

        let lost_work = event.lost_work();
        let event = history.table.borrow_mut().add(event, self.wall_nanos());
        history.mark_dirty();
        if lost_work > 0 {
            let mut unlogged = history.unlogged.borrow_mut();
            let account_counts = unlogged.entry(event.account.clone()).or_default();
            let count = account_counts.entry(event.id.clone()).or_default();
            *count = count.saturating_add(lost_work);
            history.unlogged_notify.notify_one();
        }
        let options = &self.server_state.options;
        if options.cluster.is_some() && !options.no_system_account {
            let key = (event.account.clone(), event.id.clone());
            history.unsent.borrow_mut().insert(key, event);
            history.unsent_notify.notify_one();
        }
    }

    fn wall_nanos(&self) -> u64 {
        u64::try_from(self.since_epoch().as_nanos()).unwrap_or(u64::MAX)
    }

    fn log(&self, level: Level, text: String) {
        self.server_state.logger.log(Record::new(level, text));
    }
}
