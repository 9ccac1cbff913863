//! Loads the history from its file at startup, and writes its changes.

use super::text::pluralize;
use crate::context::MonitorContext;
use std::io::{self, Write};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use trunkline_base::fair_queue::Queued;
use trunkline_base::log::Level;
use trunkline_disk::history_file::HistoryFile;
use trunkline_jetstream::history::Event;

/// The delay after writing the file is this interval, plus a microsecond per byte. That limits the
/// write rate to 1 MB/s.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Storage {
    file: HistoryFile,
    /// Whether the last write failed. Only the first of a series of failures is logged.
    has_failed: bool,
}

pub(super) fn load(context: &MonitorContext, mut file: HistoryFile) -> Storage {
    let mut damaged_lines = 0;
    let result = file.read(|line| match serde_json::from_slice::<Event>(line) {
        Ok(event) if context.history.keeps(&event.account) => {
            let mut table = context.history.table.borrow_mut();
            table.merge(event, context.wall_nanos());
        }
        Ok(_) => context.history.request_rewrite(),
        Err(_) if line.is_empty() => {}
        Err(_) => damaged_lines += 1,
    });
    context.history.table.borrow_mut().unsaved.clear();

    if let Err(error) = result {
        let text = format!("The history of streams cannot be read: {error}");
        context.log(Level::Warn, text);
    }
    if damaged_lines > 0 {
        let lines = pluralize(damaged_lines, "damaged line");
        let text = format!("Skipped {lines} in the history of streams");
        context.log(Level::Warn, text);
    }
    Storage {
        file,
        has_failed: false,
    }
}

pub(super) async fn save_loop(context: Rc<MonitorContext>) {
    loop {
        context.history.unsaved_notify.notified().await;
        let bytes = context.save_history().await;
        sleep(MIN_SAVE_INTERVAL + Duration::from_micros(bytes)).await;
    }
}

/// An estimate of the events' size in the file.
fn stored_bytes(events: &[Arc<Event>]) -> u64 {
    events.iter().map(|event| event.bytes() as u64).sum()
}

fn write_lines(events: &[Arc<Event>], output: &mut dyn Write) -> io::Result<()> {
    for event in events {
        serde_json::to_writer(&mut *output, &**event)?;
        output.write_all(b"\n")?;
    }
    Ok(())
}

impl MonitorContext {
    /// Writes what the file lacks. Returns about how many bytes that was.
    pub async fn save_history(&self) -> u64 {
        let history = &self.history;
        let Some(storage) = history.storage.get() else {
            return 0;
        };
        let mut storage = Arc::clone(storage).lock_owned().await;

        self.receive_events();
        let unsaved = std::mem::take(&mut history.table.borrow_mut().unsaved);
        let mut events = Vec::from_iter(unsaved.into_values());
        let needs_rewrite = history.needs_rewrite.take();
        if events.is_empty() && !needs_rewrite {
            return 0;
        }

        let is_append = !needs_rewrite && storage.file.accepts(stored_bytes(&events));
        if !is_append {
            events = Vec::from_iter(self.events().all().cloned());
        }

        let bytes = stored_bytes(&events);
        let write = spawn_blocking(move || {
            let file = &mut storage.file;
            let result = if is_append {
                file.append(bytes, |output| write_lines(&events, output))
            } else {
                file.rewrite(bytes, |output| write_lines(&events, output))
            };
            (storage, result)
        });
        // The task is cancelled only when the server stops.
        let Ok((mut storage, result)) = write.await else {
            return 0;
        };

        if let Err(error) = &result {
            history.request_rewrite();
            if !storage.has_failed {
                let text = format!("The history of streams cannot be stored: {error}");
                self.log(Level::Warn, text);
            }
        }
        storage.has_failed = result.is_err();
        bytes
    }
}
