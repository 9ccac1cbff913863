//! The command's output: text with a progress bar, or one JSON object per line.

use crate::failure::Failure;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;
use trunkline_base::visible::is_hidden;

/// An output handle scoped to one account, or to the whole run.
#[derive(Debug)]
pub(crate) struct Report {
    account: Option<String>,
    output: Rc<Output>,
}

#[derive(Debug)]
struct Output {
    is_json: bool,
    print: fn(&str),
    is_terminal: bool,
    has_bar: Cell<bool>,
    progress_shown_at: Cell<Option<Instant>>,
    /// The latest progress of each account.
    progress: RefCell<BTreeMap<Option<String>, Progress>>,
    /// When each warning was last shown.
    warnings: RefCell<BTreeMap<String, Instant>>,
}

/// Copy progress of one account.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) streams: usize,
    /// Number of messages in the new streams.
    pub(crate) copied: u64,
    /// Number of messages still to be copied.
    pub(crate) lag: u64,
    pub(crate) messages_per_second: u64,
    pub(crate) bytes_per_second: u64,
}

const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const BAR_CELLS: u64 = 20;

impl Report {
    pub(crate) fn new(is_json: bool, print: fn(&str)) -> Report {
        let output = Output {
            is_json,
            print,
            is_terminal: !is_json && std::io::stdout().is_terminal(),
            has_bar: Cell::new(false),
            progress_shown_at: Cell::new(None),
            progress: RefCell::default(),
            warnings: RefCell::default(),
        };
        Report {
            account: None,
            output: Rc::new(output),
        }
    }

    pub(crate) fn for_account(&self, account: Option<String>) -> Report {
        Report {
            account,
            output: Rc::clone(&self.output),
        }
    }

    pub(crate) fn account(&self) -> Option<&str> {
        self.account.as_deref()
    }

    /// Prefixes a failure with this report's account, for use in a report on the whole run.
    pub(crate) fn with_account(&self, failure: Failure) -> Failure {
        self.account().into_iter().fold(failure, Failure::context)
    }

    /// Emits an event. `event` and `fields` are a documented interface for scripts.
    pub(crate) fn emit(&self, event: &str, text: impl AsRef<str>, mut fields: Value) {
        let mut text = text.as_ref().to_owned();
        if let Some(account) = &self.account {
            fields["account"] = account.as_str().into();
            text = format!("{account}: {text}");
        }

        if self.output.has_bar.replace(false) {
            redraw_last_line("");
        }
        if self.output.is_json {
            fields["event"] = event.into();
            fields["text"] = text.into();
            return (self.output.print)(&fields.to_string());
        }

        let escape = |ch: char| {
            if is_hidden(ch) {
                ch.escape_default().to_string()
            } else {
                ch.to_string()
            }
        };
        (self.output.print)(&text.chars().map(escape).collect::<String>());
    }

    /// Emits an event about one stream.
    pub(crate) fn emit_for_stream(&self, event: &str, stream: &str, text: impl AsRef<str>) {
        let text = format!("{stream}: {}", text.as_ref());
        self.emit(event, text, json!({ "stream": stream }));
    }

    /// Warns of a problem that the command waits out. The same warning appears at most every 30 s.
    pub(crate) fn warn(&self, problem: impl ToString) {
        let mut warned_at = self.output.warnings.borrow_mut();
        let text = problem.to_string();
        warned_at.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        warned_at
            .entry(format!("{:?}{text}", self.account))
            .or_insert_with(|| {
                self.emit("warning", format!("Warning: {text}"), json!({}));
                Instant::now()
            });
    }

    /// Reports a fatal error, and returns the exit code.
    pub(crate) fn fail(&self, failure: &Failure) -> u8 {
        self.emit("error", format!("Error: {failure}"), json!({}));
        if failure.is_blocker { 1 } else { 2 }
    }

    /// Updates this account's progress, and shows the total of all accounts.
    pub(crate) fn show_progress(&self, account_progress: &Progress) {
        let output = &*self.output;
        let mut by_account = output.progress.borrow_mut();
        by_account.insert(self.account.clone(), *account_progress);

        let sum = |field: fn(&Progress) -> u64| by_account.values().map(field).sum();
        let progress = &Progress {
            streams: by_account.values().map(|entry| entry.streams).sum(),
            copied: sum(|entry| entry.copied),
            lag: sum(|entry| entry.lag),
            messages_per_second: sum(|entry| entry.messages_per_second),
            bytes_per_second: sum(|entry| entry.bytes_per_second),
        };

        let interval = Duration::from_secs(if output.is_json { 1 } else { 10 });
        let is_due = (output.progress_shown_at.get()).is_none_or(|at| at.elapsed() >= interval);
        let percent = percent_of(progress);
        let text = format!(
            "{percent:3} %  {}  {}/s  {}/s  lag {}",
            pluralize(progress.copied, "message"),
            format_count(progress.messages_per_second),
            format_bytes(progress.bytes_per_second),
            format_count(progress.lag),
        );

        if output.is_terminal {
            let is_done = |cell| cell < percent * BAR_CELLS / 100;
            let cells = (0..BAR_CELLS).map(|cell| if is_done(cell) { '#' } else { '-' });
            redraw_last_line(&format!("[{}] {text}", cells.collect::<String>()));
            output.has_bar.set(true);
        } else if is_due {
            output.progress_shown_at.set(Some(Instant::now()));
            let fields = json!({
                "streams": progress.streams,
                "messages": progress.copied,
                "lag": progress.lag,
                "messages_per_second": progress.messages_per_second,
                "bytes_per_second": progress.bytes_per_second,
            });
            self.for_account(None).emit("progress", text, fields);
        }
    }
}

fn percent_of(progress: &Progress) -> u64 {
    let total = progress.copied.saturating_add(progress.lag);
    (progress.copied.saturating_mul(100).checked_div(total)).unwrap_or(100)
}

/// Redraws the terminal's last line. Wrapping is disabled, so that a long line does not leave a
/// second row behind.
fn redraw_last_line(line: &str) {
    let mut terminal = std::io::stdout();
    let _ = write!(terminal, "\r\x1b[K\x1b[?7l{line}\x1b[?7h").and_then(|()| terminal.flush());
}

/// Formats a number with thousands separators.
pub(crate) fn format_count(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", format_count(number / 1000), number % 1000),
    }
}

/// Formats a number and a noun, pluralized as needed.
pub(crate) fn pluralize(number: impl TryInto<u64>, noun: &str) -> String {
    match number.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {noun}"),
        number => format!("{} {noun}s", format_count(number)),
    }
}

pub(crate) fn format_bytes(number: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match number.checked_ilog(1024).unwrap_or(0) {
        0 => format!("{number} B"),
        power => {
            let scaled = number as f64 / 1024_u64.pow(power) as f64;
            format!("{scaled:.1} {}", units[power as usize - 1])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_easy_to_read() {
        assert_eq!(format_count(1_002_003), "1,002,003");
        assert_eq!(pluralize(1, "stream"), "1 stream");
        assert_eq!(pluralize(0, "stream"), "0 streams");
        assert_eq!([0, 1536].map(format_bytes), ["0 B", "1.5 KiB"]);
        assert_eq!(format_bytes(u64::MAX), "16.0 EiB");
    }
}
