//! Log records, each with a level, a message and optionally the connection that it concerns.
//! `logger` adds the timestamp and writes them.
//!
//! Messages match nats-server's where it has an equivalent, because tools and test suites search
//! for them.
//!
//! Only trace lines show payloads, and no line shows a signature or the credentials in a URL.

mod repeats;

use crate::clock::MonoTime;
use crate::ids::ClientNumber;
use crate::peer_address::PeerAddress;
use repeats::RateLimiter;
use std::sync::Arc;

/// nats-server's log levels. `Error` means that a person should investigate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Fatal,
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl Level {
    /// The three-letter tag in a log line.
    pub fn label(self) -> &'static str {
        match self {
            Level::Fatal => "FTL",
            Level::Error => "ERR",
            Level::Warn => "WRN",
            Level::Info => "INF",
            Level::Debug => "DBG",
            Level::Trace => "TRC",
        }
    }

    /// The level as a word.
    pub fn name(self) -> &'static str {
        match self {
            Level::Fatal => "fatal",
            Level::Error => "error",
            Level::Warn => "warn",
            Level::Info => "info",
            Level::Debug => "debug",
            Level::Trace => "trace",
        }
    }
}

/// One log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub level: Level,
    pub text: String,
    /// The connection named at the start of the text, if any.
    pub connection: Option<Box<ConnectionInfo>>,
}

impl Record {
    pub fn new(level: Level, line: impl Into<Line>) -> Record {
        let Line { text, connection } = line.into();
        Record {
            level,
            text,
            connection,
        }
    }
}

/// The text of a record, and the connection named at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    text: String,
    connection: Option<Box<ConnectionInfo>>,
}

impl Line {
    /// Creates a line whose first `connection.prefix_len` bytes name the connection.
    pub fn for_connection(connection: ConnectionInfo, text: String) -> Line {
        assert!(
            text.is_char_boundary(connection.prefix_len),
            "the prefix is a part of the text"
        );
        Line {
            text,
            connection: Some(Box::new(connection)),
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }
}

impl From<String> for Line {
    fn from(text: String) -> Line {
        Line {
            text,
            connection: None,
        }
    }
}

impl From<&str> for Line {
    fn from(text: &str) -> Line {
        Line::from(text.to_owned())
    }
}

/// The connection that a log line concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    pub number: ClientNumber,
    pub origin: PeerAddress,
    /// `None` until the client has logged in.
    pub identity: Option<Arc<ClientIdentity>>,
    /// Length of the text prefix that repeats these fields.
    pub prefix_len: usize,
}

/// The identity of a connection's client. Unknown fields are empty, and none is secret.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The concatenated fields. Every connection holds a `ClientIdentity`, so it must be small.
    text: Box<str>,
    /// The offsets of the second, third and fourth fields.
    field_starts: [u32; 3],
}

impl ClientIdentity {
    pub fn new(display_name: &str, program: &str, account: &str, user: &str) -> ClientIdentity {
        let mut end = 0;
        let field_starts = [display_name, program, account].map(|field| {
            end += field.len();
            u32::try_from(end).expect("the fields are no longer than a control line")
        });
        let text = [display_name, program, account, user].concat().into();
        ClientIdentity { text, field_starts }
    }

    /// The client as nats-server logs it, with quotes: `"v1.0:go:name" - "$G/user:bob"`.
    pub fn display_name(&self) -> &str {
        &self.text[..self.field_starts[0] as usize]
    }

    /// The client's version, language and name, such as `v1.0:go:name`.
    pub fn program(&self) -> &str {
        &self.text[self.field_starts[0] as usize..self.field_starts[1] as usize]
    }

    pub fn account(&self) -> &str {
        &self.text[self.field_starts[1] as usize..self.field_starts[2] as usize]
    }

    /// A user's name, or the public key of an nkey.
    pub fn user(&self) -> &str {
        &self.text[self.field_starts[2] as usize..]
    }
}

/// The records that a shard has produced in the current pass of its event loop, and the enabled
/// levels.
#[derive(Debug, Default)]
pub struct Log {
    pub debug: bool,
    pub trace: bool,
    records: Vec<Record>,
    rate_limiter: RateLimiter,
}

impl Log {
    pub fn new(debug: bool, trace: bool) -> Log {
        Log {
            debug,
            trace,
            ..Log::default()
        }
    }

    pub fn add(&mut self, level: Level, line: impl Into<Line>) {
        self.records.push(Record::new(level, line));
    }

    /// Adds a rate-limited line, for events that a client can trigger a million times per second.
    /// Only the first line per key is logged in each second. When the second ends, another line
    /// reports the key and the number of suppressed lines.
    pub fn add_rate_limited(
        &mut self,
        now: MonoTime,
        level: Level,
        key: &str,
        line: impl Into<Line>,
    ) {
        self.flush_repeats(now);
        if self.rate_limiter.try_admit(now, level, key) {
            self.add(level, line);
        }
    }

    /// Like `add_rate_limited`, for a line about one client. The text is the key, and the number of
    /// keys per client is limited.
    pub fn add_rate_limited_for_client(&mut self, now: MonoTime, level: Level, line: Line) {
        self.flush_repeats(now);
        if self.rate_limiter.try_admit_for_client(now, level, &line) {
            self.add(level, line);
        }
    }

    /// When [`Log::flush_repeats`] will have lines to add, if ever.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.rate_limiter.deadline()
    }

    /// Logs the numbers of suppressed lines, if the current second has ended.
    pub fn flush_repeats(&mut self, now: MonoTime) {
        self.rate_limiter.finish_period(now, &mut self.records);
    }

    pub fn debug<L: Into<Line>>(&mut self, line: impl FnOnce() -> L) {
        if self.debug {
            self.add(Level::Debug, line());
        }
    }

    pub fn trace<L: Into<Line>>(&mut self, line: impl FnOnce() -> L) {
        if self.trace {
            self.add(Level::Trace, line());
        }
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Takes the records added since the last call.
    pub fn take(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.records)
    }
}
