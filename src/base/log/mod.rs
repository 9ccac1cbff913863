//! Log records: a level, a text, and the connection that the text is about. `logger` adds
//! the time and writes them.
//!
//! Texts are nats-server's where it has one, because tools and test suites search for them.

mod repeats;

use crate::clock::Now;
use crate::ids::ClientNumber;
use crate::peer_address::PeerAddress;
use repeats::Repeats;
use std::sync::Arc;

/// nats-server's levels. `Error` means that a person should look.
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
    /// The three letters between brackets in a log line.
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

/// One line for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub level: Level,
    pub text: String,
    /// The connection that the text begins with, if it is about one.
    pub about: Option<Box<About>>,
}

impl Record {
    pub fn new(level: Level, line: impl Into<Line>) -> Record {
        let Line { text, about } = line.into();
        Record { level, text, about }
    }
}

/// The text of a record, and the connection that its beginning names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    text: String,
    about: Option<Box<About>>,
}

impl Line {
    /// A text whose first `about.prefix` bytes name the connection.
    pub fn about(about: About, text: String) -> Line {
        assert!(
            text.is_char_boundary(about.prefix),
            "the prefix is a part of the text"
        );
        Line {
            text,
            about: Some(Box::new(about)),
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }
}

impl From<String> for Line {
    fn from(text: String) -> Line {
        Line { text, about: None }
    }
}

impl From<&str> for Line {
    fn from(text: &str) -> Line {
        Line::from(text.to_owned())
    }
}

/// Which connection a line is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct About {
    pub number: ClientNumber,
    pub origin: PeerAddress,
    /// `None` until the client has logged in.
    pub party: Option<Arc<Party>>,
    /// Length of the text's beginning that repeats these fields.
    pub prefix: usize,
}

/// The client of a connection. Unknown fields are empty, and none is secret.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Party {
    /// The fields, one after the other. Each connection keeps one of these, so it is small.
    text: Box<str>,
    /// Where the second, the third and the fourth field begin.
    starts: [u32; 3],
}

impl Party {
    pub fn new(shown: &str, program: &str, account: &str, user: &str) -> Party {
        let mut end = 0;
        let starts = [shown, program, account].map(|field| {
            end += field.len();
            u32::try_from(end).expect("names fit a control line")
        });
        let text = [shown, program, account, user].concat().into();
        Party { text, starts }
    }

    /// As nats-server's lines show it, with quotes: `"v1.0:go:name" - "$G/user:bob"`.
    pub fn shown(&self) -> &str {
        &self.text[..self.starts[0] as usize]
    }

    /// `v1.0:go:name`
    pub fn program(&self) -> &str {
        &self.text[self.starts[0] as usize..self.starts[1] as usize]
    }

    pub fn account(&self) -> &str {
        &self.text[self.starts[1] as usize..self.starts[2] as usize]
    }

    /// A user's name, or the public key of an nkey.
    pub fn user(&self) -> &str {
        &self.text[self.starts[2] as usize..]
    }
}

/// The records of a shard's current turn, and the levels that are switched on.
#[derive(Debug, Default)]
pub struct Log {
    pub debug: bool,
    pub trace: bool,
    records: Vec<Record>,
    repeats: Repeats,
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

    /// Adds a line that a client can cause a million times a second. Of lines with the same key,
    /// one is logged each second, and then the number of the others, under the key.
    pub fn add_seldom(&mut self, now: Now, level: Level, key: &str, line: impl Into<Line>) {
        self.tell_repeats(now);
        if self.repeats.admits(now, level, key) {
            self.add(level, line);
        }
    }

    /// The same for a line about one client. Its text is the key, and the number of keys of a
    /// client is limited.
    pub fn add_seldom_of_client(&mut self, now: Now, level: Level, line: Line) {
        self.tell_repeats(now);
        if self.repeats.admits_of_client(now, level, &line) {
            self.add(level, line);
        }
    }

    /// When [`Log::tell_repeats`] has lines to add, if ever.
    pub fn deadline(&self) -> Option<Now> {
        self.repeats.deadline()
    }

    /// At the end of a second, adds the numbers of lines that were left out.
    pub fn tell_repeats(&mut self, now: Now) {
        self.repeats.end(now, &mut self.records);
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

    /// What has been added since the last call.
    pub fn take(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.records)
    }
}
