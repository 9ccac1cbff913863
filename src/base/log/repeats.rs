//! Rate-limits the log lines that clients can cause, and counts the suppressed ones.
//!
//! *Control path.* Sans-IO.
//!
//! - Among identical lines, only the first in each second is logged. The number of repeats is
//!   logged when the second ends.
//! - Lines about a client are compared by their text. Per second, at most [`LINES_PER_CLIENT_MAX`]
//!   distinct lines are logged per client, and [`LINES_MAX`] for all clients. A client that varies
//!   its lines can therefore neither flood the log nor hide other lines.
//! - Lines that are not about one client have keys chosen by the server, and a separate limit.
//! - Each one-second period starts with its first line, so no timer runs while the log is quiet.

use super::{About, Level, Line, Record};
use crate::clock::Now;
use crate::ids::ClientNumber;
use std::collections::BTreeMap;
use std::time::Duration;

/// The rate limiting period, as in nats-server.
const PERIOD: Duration = Duration::from_secs(1);
/// Maximum distinct lines per second. Applies separately to lines about clients and to all others.
const LINES_MAX: usize = 256;
/// Maximum distinct lines per second about one client.
const LINES_OF_ONE_MAX: usize = 32;

/// The lines seen in the current second.
#[derive(Debug, Default)]
pub(super) struct Repeats {
    /// When the second ends; `None` before its first line.
    ends: Option<Now>,
    /// Lines about clients, keyed by text. `server_lines` has the other lines, by key.
    of_clients: BTreeMap<Box<str>, Seen>,
    of_all: BTreeMap<Box<str>, Seen>,
    clients: BTreeMap<ClientNumber, ClientLines>,
    /// Number of lines suppressed by [`LINES_MAX`].
    others: u64,
    left_out: bool,
}

#[derive(Debug)]
struct Seen {
    level: Level,
    about: Option<Box<About>>,
    left_out: u64,
}

/// The line counts of one client.
#[derive(Debug)]
struct ClientLines {
    about: Box<About>,
    /// The prefix of the client's lines.
    label: Box<str>,
    lines: usize,
    /// Number of lines suppressed by [`LINES_OF_ONE_MAX`].
    others: u64,
}

impl Repeats {
    /// Counts a line with this key, and returns whether it may be logged now. Call
    /// [`RateLimiter::finish_period`] first.
    pub(super) fn admits(&mut self, now: Now, level: Level, key: &str) -> bool {
        self.ends.get_or_insert_with(|| now.after(PERIOD));
        if let Some(seen) = self.of_all.get_mut(key) {
            seen.left_out += 1;
        } else if self.of_all.len() >= LINES_MAX {
            self.others += 1;
        } else {
            self.of_all.insert(key.into(), Seen::first(level, None));
            return true;
        }
        self.left_out = true;
        false
    }

    /// Counts a line about a client, and returns whether it may be logged now. Call
    /// [`RateLimiter::finish_period`] first.
    pub(super) fn admits_of_client(&mut self, now: Now, level: Level, line: &Line) -> bool {
        let Some(about) = &line.about else {
            return self.admits(now, level, line.text());
        };
        self.ends.get_or_insert_with(|| now.after(PERIOD));
        let is_full = self.of_clients.len() >= LINES_MAX;
        let talker = self.clients.get_mut(&about.number);
        if let Some(seen) = self.of_clients.get_mut(line.text()) {
            seen.left_out += 1;
        } else if let Some(talker) = talker.filter(|it| is_full || it.lines >= LINES_OF_ONE_MAX) {
            talker.others += 1;
        } else if is_full {
            self.others += 1;
        } else {
            let seen = Seen::first(level, Some(about.clone()));
            self.of_clients.insert(line.text().into(), seen);
            let talker = self.clients.entry(about.number);
            talker
                .or_insert_with(|| ClientLines::new(line, about))
                .lines += 1;
            return true;
        }
        self.left_out = true;
        false
    }

    pub(super) fn deadline(&self) -> Option<Now> {
        self.ends.filter(|_| self.left_out)
    }

    /// If the second has ended, logs how many lines were suppressed.
    pub(super) fn end(&mut self, now: Now, into: &mut Vec<Record>) {
        if self.ends.is_none_or(|ends| now < ends) {
            return;
        }
        let ended = std::mem::take(self);
        for (key, seen) in ended.of_all.into_iter().chain(ended.of_clients) {
            let Seen {
                level,
                about,
                left_out,
            } = seen;
            if left_out > 0 {
                let text = format!("{key} ({left_out} more within one second)");
                into.push(Record { level, text, about });
            }
        }
        for talker in ended.clients.into_values().filter(|it| it.others > 0) {
            let label = &talker.label;
            let others = talker.others;
            into.push(Record {
                level: Level::Error,
                text: format!("{label}{others} more lines of other kinds within one second"),
                about: Some(talker.about),
            });
        }
        if ended.others > 0 {
            let text = format!(
                "{} more lines of other kinds within one second",
                ended.others
            );
            into.push(Record::new(Level::Error, text));
        }
    }
}

impl Seen {
    fn first(level: Level, about: Option<Box<About>>) -> Seen {
        Seen {
            level,
            about,
            left_out: 0,
        }
    }
}

impl ClientLines {
    fn new(line: &Line, about: &About) -> ClientLines {
        ClientLines {
            about: Box::new(about.clone()),
            label: line.text()[..about.prefix].into(),
            lines: 0,
            others: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Log;
    use super::*;
    use std::net::SocketAddr;

    fn texts(log: &mut Log) -> Vec<String> {
        log.take().into_iter().map(|record| record.text).collect()
    }

    fn at(millis: u64) -> Now {
        Now::ZERO.after(Duration::from_millis(millis))
    }

    #[test]
    fn equal_lines_are_logged_once_a_second_and_counted() {
        let mut log = Log::default();
        for millis in 0..4 {
            let line = format!("cid:{millis} - too many");
            log.add_rate_limited(at(millis), Level::Error, "too many", line);
        }
        log.add_rate_limited(at(5), Level::Error, "too large", "cid:9 - too large");
        assert_eq!(
            texts(&mut log),
            ["cid:0 - too many", "cid:9 - too large"],
            "the first of each"
        );
        assert_eq!(log.deadline(), Some(at(1000)));
        log.tell_repeats(at(999));
        assert!(log.is_empty(), "the second is not over");
        log.tell_repeats(at(1000));
        assert_eq!(texts(&mut log), ["too many (3 more within one second)"]);
        assert_eq!(log.deadline(), None);
        log.add_rate_limited(at(1001), Level::Error, "too many", "cid:5 - too many");
        assert_eq!(texts(&mut log), ["cid:5 - too many"], "a new second");
        assert_eq!(log.deadline(), None, "nothing was left out");
    }

    #[test]
    fn the_count_precedes_the_first_line_of_the_next_second() {
        let mut log = Log::default();
        for _ in 0..2 {
            log.add_rate_limited(at(0), Level::Warn, "key", "line");
        }
        log.add_rate_limited(at(5000), Level::Warn, "key", "line");
        let wanted = ["line", "key (1 more within one second)", "line"];
        assert_eq!(texts(&mut log), wanted);
    }

    fn line_of(number: u64, text: &str) -> Line {
        let label = format!("cid:{number} - ");
        let about = About {
            number: ClientNumber(number),
            origin: SocketAddr::from(([192, 0, 2, 1], 7)).into(),
            party: None,
            prefix: label.len(),
        };
        Line::about(about, label + text)
    }

    #[test]
    fn lines_of_one_client_are_limited_and_hide_no_others() {
        let mut log = Log::default();
        for number in 0..LINES_OF_ONE_MAX + 2 {
            log.add_rate_limited_for_client(
                at(0),
                Level::Error,
                line_of(1, &format!("subject {number}")),
            );
        }
        assert_eq!(texts(&mut log).len(), LINES_OF_ONE_MAX);
        log.add_rate_limited_for_client(at(0), Level::Error, line_of(1, "subject 0"));
        assert!(log.is_empty(), "an equal one is counted with its equals");
        log.add_rate_limited_for_client(at(0), Level::Error, line_of(2, "another"));
        log.add_rate_limited(at(0), Level::Error, "full", "the server is full");
        assert_eq!(texts(&mut log), ["cid:2 - another", "the server is full"]);
        log.tell_repeats(at(1000));
        let told = log.take();
        let about: Vec<_> = told.iter().map(|one| one.about.as_ref()).collect();
        assert!(about.iter().all(|about| {
            about.is_some_and(|about| about.number == ClientNumber(1) && about.prefix == 8)
        }));
        let told: Vec<String> = told.into_iter().map(|record| record.text).collect();
        assert_eq!(
            told,
            [
                "cid:1 - subject 0 (1 more within one second)",
                "cid:1 - 2 more lines of other kinds within one second",
            ]
        );
    }

    #[test]
    fn lines_of_all_clients_are_limited() {
        let mut log = Log::default();
        let clients = (LINES_MAX / LINES_OF_ONE_MAX) as u64;
        for number in 0..LINES_OF_ONE_MAX {
            for client in 0..clients {
                let text = format!("subject {number}");
                log.add_rate_limited_for_client(at(0), Level::Error, line_of(client, &text));
            }
        }
        assert_eq!(texts(&mut log).len(), LINES_MAX);
        log.add_rate_limited_for_client(at(0), Level::Error, line_of(clients, "late"));
        for number in 0..=LINES_MAX {
            log.add_rate_limited(at(0), Level::Error, &format!("key {number}"), "ours");
        }
        assert_eq!(
            texts(&mut log).len(),
            LINES_MAX,
            "they have a limit of their own"
        );
        log.tell_repeats(at(1000));
        let told = texts(&mut log);
        assert_eq!(told, ["2 more lines of other kinds within one second"]);
    }
}
