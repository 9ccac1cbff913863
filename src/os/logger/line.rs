//! Formats a log line: process id, time, level and text as nats-server prints them, or a JSON
//! object. Unlike nats-server, it escapes control characters, so a record is always one line.
//!
//! *Control path.* Used only by the log thread.

use super::entry::Entry;
use super::output::{self, Output};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use serde::Serialize;
use std::borrow::Cow;
use std::fmt::Write;
use std::io::IsTerminal;
use std::time::SystemTime;
use trunkline_base::log::{Level, Record};
use trunkline_base::visible::is_hidden;
use trunkline_configuration::config::{LogFormat, Options};

/// Formats log lines.
#[derive(Debug)]
pub(super) struct LineFormatter {
    pub(super) pid: u32,
    /// `None` if lines have no timestamp.
    pub(super) timestamps: Option<TimestampFormatter>,
    pub(super) coloured: bool,
    /// Whether lines start with a priority prefix for systemd's journal, which strips it.
    pub(super) for_journal: bool,
    pub(super) format: LogFormat,
}

impl LineFormatter {
    /// Creates the formatter that `options` specify for `output`.
    pub(super) fn new(output: &Output, options: &Options) -> LineFormatter {
        LineFormatter {
            pid: std::process::id(),
            timestamps: options
                .logtime
                .then(|| TimestampFormatter::new(options.logtime_utc)),
            coloured: matches!(output, Output::Stderr) && std::io::stderr().is_terminal(),
            for_journal: matches!(output, Output::Stderr) && output::stderr_is_journal(),
            format: options.log_format,
        }
    }

    /// Appends a complete line. As in Go's `log`, a trailing newline in the text is not doubled.
    pub(super) fn push_line(&mut self, block: &mut String, entry: &Entry) {
        if self.for_journal {
            let _ = write!(block, "<{}>", journal_priority(entry.record.level));
        }
        match self.format {
            LogFormat::Text => self.push_text(block, entry),
            LogFormat::Json => block.push_str(&self.json_line(entry)),
        }
        block.push('\n');
    }

    /// Formats the message for syslog, which adds the process id, time and level itself.
    pub(super) fn syslog_message<'a>(&self, entry: &'a Entry) -> Cow<'a, str> {
        match self.format {
            LogFormat::Text => escape_hidden(trim_newline(&entry.record.text)),
            LogFormat::Json => Cow::Owned(self.json_line(entry)),
        }
    }

    fn push_text(&mut self, block: &mut String, entry: &Entry) {
        let Record { level, text, .. } = &entry.record;
        let _ = write!(block, "[{}] ", self.pid);
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.push(block, entry.time);
        }
        let label = level.label();
        let _ = if self.coloured {
            write!(block, "[\x1b[{}m{label}\x1b[0m] ", colour(*level))
        } else {
            write!(block, "[{label}] ")
        };
        block.push_str(&escape_hidden(trim_newline(text)));
    }

    /// Formats a JSON line. The keys are documented in docs/reference/endpoints.md, and must not
    /// change.
    fn json_line(&self, entry: &Entry) -> String {
        let Entry {
            time,
            shard,
            record,
        } = entry;
        let context = record.connection.as_deref();
        let client = context.and_then(|context| context.identity.as_deref());
        let object = JsonLine {
            time: self
                .timestamps
                .as_ref()
                .map(|timestamps| timestamps.rfc_3339(*time)),
            level: record.level.name(),
            pid: self.pid,
            shard: shard.map(|shard| shard.0),
            kind: context.map(|_| "client"),
            cid: context.map(|context| context.number.0),
            address: context.map(|context| context.origin.to_string()),
            account: client.and_then(|client| non_empty(client.account())),
            user: client.and_then(|client| non_empty(client.user())),
            program: client.and_then(|client| non_empty(client.program())),
            message: trim_newline(&record.text[context.map_or(0, |context| context.prefix_len)..]),
        };

        // Serializing strings and numbers cannot fail.
        escape_hidden_json(serde_json::to_string(&object).unwrap_or_default())
    }
}

/// The fields of a line as JSON.
#[derive(Serialize)]
struct JsonLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    level: &'a str,
    pid: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cid: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    program: Option<&'a str>,
    message: &'a str,
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Escapes line breaks and terminal control characters. Log texts contain names chosen by clients,
/// other servers and tokens, and none of them must be able to forge a line.
fn escape_hidden(text: &str) -> Cow<'_, str> {
    let needs_escape = |ch: char| is_hidden(ch) && ch != '\t';
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len() + 16);
    for ch in text.chars() {
        if needs_escape(ch) {
            let _ = match u32::from(ch) {
                code @ 0..=0xff => write!(escaped, "\\x{code:02x}"),
                code @ 0x100..=0xffff => write!(escaped, "\\u{code:04x}"),
                code => write!(escaped, "\\U{code:08x}"),
            };
        } else {
            escaped.push(ch);
        }
    }
    Cow::Owned(escaped)
}

/// Like `escape_hidden`, for JSON, in which non-ASCII characters can occur only inside strings.
fn escape_hidden_json(json: String) -> String {
    if !json.contains(is_hidden) {
        return json;
    }
    let mut escaped = String::with_capacity(json.len() + 16);
    for ch in json.chars() {
        if is_hidden(ch) {
            for unit in ch.encode_utf16(&mut [0; 2]) {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(ch);
        }
    }
    escaped
}

fn trim_newline(text: &str) -> &str {
    text.strip_suffix('\n').unwrap_or(text)
}

/// The ANSI colour that nats-server uses for a level.
fn colour(level: Level) -> &'static str {
    match level {
        Level::Fatal | Level::Error => "31",
        Level::Warn => "0;93",
        Level::Info => "32",
        Level::Debug => "36",
        Level::Trace => "33",
    }
}

/// The level's priority in `sd-daemon(3)`.
fn journal_priority(level: Level) -> u8 {
    match level {
        Level::Fatal => 2,
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    }
}

/// Formats timestamps. The date is cached for each second, because it costs more than the rest of a
/// line.
#[derive(Debug)]
pub(super) struct TimestampFormatter {
    zone: TimeZone,
    cached_second: Option<i64>,
    /// The cached `YYYY/MM/DD hh:mm:ss.` for `cached_second`.
    cached: String,
}

impl TimestampFormatter {
    pub(super) fn new(utc: bool) -> TimestampFormatter {
        let zone = if utc {
            TimeZone::UTC
        } else {
            TimeZone::system()
        };
        TimestampFormatter::in_zone(zone)
    }

    pub(super) fn in_zone(zone: TimeZone) -> TimestampFormatter {
        TimestampFormatter {
            zone,
            cached_second: None,
            cached: String::new(),
        }
    }

    /// Formats as `2006-01-02T15:04:05.000000Z`, or with the time zone's offset.
    pub(super) fn rfc_3339(&self, time: SystemTime) -> String {
        let time = Timestamp::try_from(time).unwrap_or(Timestamp::UNIX_EPOCH);
        match self.zone.to_offset(time) {
            Offset::UTC => format!("{time:.6}"),
            offset => format!("{:.6}", time.display_with_offset(offset)),
        }
    }

    fn push(&mut self, block: &mut String, time: SystemTime) {
        let time = Timestamp::try_from(time).unwrap_or(Timestamp::UNIX_EPOCH);
        if self.cached_second != Some(time.as_second()) {
            self.cached_second = Some(time.as_second());
            let datetime = self.zone.to_datetime(time);
            self.cached.clear();
            let _ = write!(
                self.cached,
                "{:04}/{:02}/{:02} {:02}:{:02}:{:02}.",
                datetime.year(),
                datetime.month(),
                datetime.day(),
                datetime.hour(),
                datetime.minute(),
                datetime.second()
            );
        }
        block.push_str(&self.cached);
        let _ = write!(block, "{:06} ", time.subsec_microsecond().max(0));
    }
}
