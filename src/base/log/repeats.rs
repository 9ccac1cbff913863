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
//!
//! Authentication failures and failed TLS handshakes are always logged.

use super::{ConnectionInfo, Level, Line, Record};
use crate::clock::MonoTime;
use crate::ids::ClientNumber;
use std::collections::BTreeMap;
use std::time::Duration;

/// The rate limiting period, as in nats-server.
const PERIOD: Duration = Duration::from_secs(1);
/// Maximum distinct lines per second. Applies separately to lines about clients and to all others.
const LINES_MAX: usize = 256;
/// Maximum distinct lines per second about one client.
const LINES_PER_CLIENT_MAX: usize = 32;

/// The lines seen in the current second.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    /// When the second ends; `None` before its first line.
    period_end: Option<MonoTime>,
    /// Lines about clients, keyed by text. `server_lines` has the other lines, by key.
    client_lines: BTreeMap<Box<str>, SeenLine>,
    server_lines: BTreeMap<Box<str>, SeenLine>,
    clients: BTreeMap<ClientNumber, ClientLines>,
    /// Number of lines suppressed by [`LINES_MAX`].
    over_limit: u64,
    has_suppressed: bool,
}

#[derive(Debug)]
struct SeenLine {
    level: Level,
    connection: Option<Box<ConnectionInfo>>,
    suppressed: u64,
}

/// The line counts of one client.
#[derive(Debug)]
struct ClientLines {
    connection: Box<ConnectionInfo>,
    /// The prefix of the client's lines.
    prefix: Box<str>,
    lines: usize,
    /// Number of lines suppressed by [`LINES_PER_CLIENT_MAX`].
    over_limit: u64,
}

impl RateLimiter {
    /// Counts a line with this key, and returns whether it may be logged now. Call
    /// [`RateLimiter::finish_period`] first.
    pub(super) fn try_admit(&mut self, now: MonoTime, level: Level, key: &str) -> bool {
        self.period_end.get_or_insert_with(|| now.after(PERIOD));
        if let Some(seen) = self.server_lines.get_mut(key) {
            seen.suppressed += 1;
        } else if self.server_lines.len() >= LINES_MAX {
            self.over_limit += 1;
        } else {
            self.server_lines
                .insert(key.into(), SeenLine::new(level, None));
            return true;
        }
        self.has_suppressed = true;
        false
    }

    /// Counts a line about a client, and returns whether it may be logged now. Call
    /// [`RateLimiter::finish_period`] first.
    pub(super) fn try_admit_for_client(
        &mut self,
        now: MonoTime,
        level: Level,
        line: &Line,
    ) -> bool {
        let Some(connection) = &line.connection else {
            return self.try_admit(now, level, line.text());
        };

        self.period_end.get_or_insert_with(|| now.after(PERIOD));
        let is_full = self.client_lines.len() >= LINES_MAX;
        let client = self.clients.get_mut(&connection.number);
        if let Some(seen) = self.client_lines.get_mut(line.text()) {
            seen.suppressed += 1;
        } else if let Some(client) =
            client.filter(|counts| is_full || counts.lines >= LINES_PER_CLIENT_MAX)
        {
            client.over_limit += 1;
        } else if is_full {
            self.over_limit += 1;
        } else {
            let seen = SeenLine::new(level, Some(connection.clone()));
            self.client_lines.insert(line.text().into(), seen);
            let client = self.clients.entry(connection.number);
            client
                .or_insert_with(|| ClientLines::new(line, connection))
                .lines += 1;
            return true;
        }

        self.has_suppressed = true;
        false
    }

    pub(super) fn deadline(&self) -> Option<MonoTime> {
        if self.has_suppressed {
            self.period_end
        } else {
            None
        }
    }

    /// If the second has ended, logs how many lines were suppressed.
    pub(super) fn finish_period(&mut self, now: MonoTime, out: &mut Vec<Record>) {
        if self.period_end.is_none_or(|period_end| now < period_end) {
            return;
        }

        let ended = std::mem::take(self);
        for (key, seen) in ended.server_lines.into_iter().chain(ended.client_lines) {
            let SeenLine {
                level,
                connection,
                suppressed,
            } = seen;
            if suppressed > 0 {
                let text = format!("{key} ({suppressed} more within one second)");
                out.push(Record {
                    level,
                    text,
                    connection,
                });
            }
        }

        // Report the lines that exceeded a limit: first each client's, then the overall one.
        for client in ended
            .clients
            .into_values()
            .filter(|counts| counts.over_limit > 0)
        {
            let prefix = &client.prefix;
            let over_limit = client.over_limit;
            out.push(Record {
                level: Level::Error,
                text: format!("{prefix}{over_limit} more lines of other kinds within one second"),
                connection: Some(client.connection),
            });
        }
        if ended.over_limit > 0 {
            let text = format!(
                "{} more lines of other kinds within one second",
                ended.over_limit
            );
            out.push(Record::new(Level::Error, text));
        }
    }
}

impl SeenLine {
    fn new(level: Level, connection: Option<Box<ConnectionInfo>>) -> SeenLine {
        SeenLine {
            level,
            connection,
            suppressed: 0,
        }
    }
}

impl ClientLines {
    fn new(line: &Line, connection: &ConnectionInfo) -> ClientLines {
        ClientLines {
            connection: Box::new(connection.clone()),
            prefix: line.text()[..connection.prefix_len].into(),
            lines: 0,
            over_limit: 0,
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

    fn at(millis: u64) -> MonoTime {
        MonoTime::ZERO.after(Duration::from_millis(millis))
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
        log.flush_repeats(at(999));
        assert!(log.is_empty(), "the second is not over");
        log.flush_repeats(at(1000));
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
        let connection = ConnectionInfo {
            number: ClientNumber(number),
            origin: SocketAddr::from(([192, 0, 2, 1], 7)).into(),
            identity: None,
            prefix_len: label.len(),
        };
        Line::for_connection(connection, label + text)
    }

    #[test]
    fn lines_of_one_client_are_limited_and_hide_no_others() {
        let mut log = Log::default();
        for number in 0..LINES_PER_CLIENT_MAX + 2 {
            log.add_rate_limited_for_client(
                at(0),
                Level::Error,
                line_of(1, &format!("subject {number}")),
            );
        }
        assert_eq!(texts(&mut log).len(), LINES_PER_CLIENT_MAX);
        log.add_rate_limited_for_client(at(0), Level::Error, line_of(1, "subject 0"));
        assert!(log.is_empty(), "an equal one is counted with its equals");
        log.add_rate_limited_for_client(at(0), Level::Error, line_of(2, "another"));
        log.add_rate_limited(at(0), Level::Error, "full", "the server is full");
        assert_eq!(texts(&mut log), ["cid:2 - another", "the server is full"]);
        log.flush_repeats(at(1000));
        let told = log.take();
        let connection: Vec<_> = told.iter().map(|one| one.connection.as_ref()).collect();
        assert!(connection.iter().all(|connection| {
            connection.is_some_and(|connection| {
                connection.number == ClientNumber(1) && connection.prefix_len == 8
            })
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
        let clients = (LINES_MAX / LINES_PER_CLIENT_MAX) as u64;
        for number in 0..LINES_PER_CLIENT_MAX {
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
        log.flush_repeats(at(1000));
        let told = texts(&mut log);
        assert_eq!(told, ["2 more lines of other kinds within one second"]);
    }
}
