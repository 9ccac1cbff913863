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
    pub(super) stamp: Option<Stamp>,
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
            stamp: options.logtime.then(|| Stamp::new(options.logtime_utc)),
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
            LogFormat::Json => block.push_str(&self.object(entry)),
        }
        block.push('\n');
    }

    /// Formats the message for syslog, which adds the process id, time and level itself.
    pub(super) fn message<'a>(&self, entry: &'a Entry) -> Cow<'a, str> {
        match self.format {
            LogFormat::Text => printable(ended(&entry.record.text)),
            LogFormat::Json => Cow::Owned(self.object(entry)),
        }
    }

    fn push_text(&mut self, block: &mut String, entry: &Entry) {
        let Record { level, text, .. } = &entry.record;
        let _ = write!(block, "[{}] ", self.pid);
        if let Some(stamp) = &mut self.stamp {
            stamp.push(block, entry.when);
        }
        let label = level.label();
        let _ = if self.coloured {
            write!(block, "[\x1b[{}m{label}\x1b[0m] ", colour(*level))
        } else {
            write!(block, "[{label}] ")
        };
        block.push_str(&printable(ended(text)));
    }

    /// Formats a JSON line. The keys are documented in docs/reference/endpoints.md, and must not
    /// change.
    fn object(&self, entry: &Entry) -> String {
        let Entry {
            when,
            shard,
            record,
        } = entry;
        let about = record.about.as_deref();
        let party = about.and_then(|about| about.party.as_deref());
        let object = Object {
            time: self.stamp.as_ref().map(|stamp| stamp.rfc_3339(*when)),
            level: record.level.name(),
            pid: self.pid,
            shard: shard.map(|shard| shard.0),
            kind: about.map(|_| "client"),
            cid: about.map(|about| about.number.0),
            address: about.map(|about| about.origin.to_string()),
            account: party.and_then(|party| known_text(party.account())),
            user: party.and_then(|party| known_text(party.user())),
            program: party.and_then(|party| known_text(party.program())),
            message: ended(&record.text[about.map_or(0, |about| about.prefix)..]),
        };
        // Serializing strings and numbers cannot fail.
        in_visible_json(serde_json::to_string(&object).unwrap_or_default())
    }
}

/// The fields of a line as JSON.
#[derive(Serialize)]
struct Object<'a> {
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

fn known_text(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Escapes line breaks and terminal control characters. Log texts contain names chosen by clients,
/// other servers and tokens, and none of them must be able to forge a line.
fn printable(text: &str) -> Cow<'_, str> {
    let does_something = |one: char| is_hidden(one) && one != '\t';
    if !text.contains(does_something) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for one in text.chars() {
        if does_something(one) {
            let _ = match u32::from(one) {
                code @ 0..=0xff => write!(shown, "\\x{code:02x}"),
                code @ 0x100..=0xffff => write!(shown, "\\u{code:04x}"),
                code => write!(shown, "\\U{code:08x}"),
            };
        } else {
            shown.push(one);
        }
    }
    Cow::Owned(shown)
}

/// Like `printable`, for JSON, in which non-ASCII characters can occur only inside strings.
fn in_visible_json(json: String) -> String {
    if !json.contains(is_hidden) {
        return json;
    }
    let mut shown = String::with_capacity(json.len() + 16);
    for one in json.chars() {
        if is_hidden(one) {
            for unit in one.encode_utf16(&mut [0; 2]) {
                let _ = write!(shown, "\\u{unit:04x}");
            }
        } else {
            shown.push(one);
        }
    }
    shown
}

fn ended(text: &str) -> &str {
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
pub(super) struct Stamp {
    zone: TimeZone,
    second: Option<i64>,
    /// The cached `YYYY/MM/DD hh:mm:ss.` for `cached_second`.
    shown: String,
}

impl Stamp {
    pub(super) fn new(utc: bool) -> Stamp {
        let zone = if utc {
            TimeZone::UTC
        } else {
            TimeZone::system()
        };
        Stamp::in_zone(zone)
    }

    pub(super) fn in_zone(zone: TimeZone) -> Stamp {
        Stamp {
            zone,
            second: None,
            shown: String::new(),
        }
    }

    /// Formats as `2006-01-02T15:04:05.000000Z`, or with the time zone's offset.
    pub(super) fn rfc_3339(&self, when: SystemTime) -> String {
        let when = Timestamp::try_from(when).unwrap_or(Timestamp::UNIX_EPOCH);
        match self.zone.to_offset(when) {
            Offset::UTC => format!("{when:.6}"),
            offset => format!("{:.6}", when.display_with_offset(offset)),
        }
    }

    fn push(&mut self, block: &mut String, when: SystemTime) {
        let when = Timestamp::try_from(when).unwrap_or(Timestamp::UNIX_EPOCH);
        if self.second != Some(when.as_second()) {
            self.second = Some(when.as_second());
            let day = self.zone.to_datetime(when);
            self.shown.clear();
            let _ = write!(
                self.shown,
                "{:04}/{:02}/{:02} {:02}:{:02}:{:02}.",
                day.year(),
                day.month(),
                day.day(),
                day.hour(),
                day.minute(),
                day.second()
            );
        }
        block.push_str(&self.shown);
        let _ = write!(block, "{:06} ", when.subsec_microsecond().max(0));
    }
}
