//! Formats the snapshots that `-o` writes. No I/O.
//!
//! - For humans: the server summary, and a table with aligned columns.
//! - For programs, with a delimiter (`-l`): only the table, with the snapshot number in the first
//!   column. Numbers have all digits. A cell that contains the delimiter, a quote or a newline is
//!   quoted as in RFC 4180. Text that a spreadsheet would interpret as a formula is prefixed with
//!   `'`.

use super::state::State;
use super::summary;
use super::table::Table;
use std::borrow::Cow;

/// Formats one snapshot. `round` starts at 0.
pub(super) fn text(state: &State, delimiter: Option<&str>, round: u32) -> String {
    let table = Table::from_state(state);
    let mut text = String::new();
    let mut push = |line: &str| {
        text.push_str(line);
        text.push('\n');
    };

    match delimiter {
        None => {
            let (titles, lines) = table.aligned(None);
            if round > 0 {
                push("");
            }
            summary::server(state).iter().for_each(|line| push(line));
            push(&summary::unassigned_alerts(state));
            push(&summary::table_heading(state));
            push(&titles);
            lines.iter().for_each(|line| push(line));
        }
        Some(delimiter) => {
            if round == 0 {
                let titles = table.columns.iter().map(|column| column.title);
                let titles: Vec<&str> = std::iter::once("ROUND").chain(titles).collect();
                push(&join_cells(&titles, delimiter));
            }

            let number = (u64::from(round) + 1).to_string();
            for cells in &table.lines {
                let cells = cells.iter().zip(&table.columns);
                let cells = cells.map(|(cell, column)| {
                    if column.is_number {
                        Cow::from(cell)
                    } else {
                        escape_formula(cell)
                    }
                });
                let cells: Vec<_> = std::iter::once(Cow::from(&number)).chain(cells).collect();
                push(&join_cells(&cells, delimiter));
            }
        }
    }
    text
}

/// Prevents formula injection. Clients choose their own names, and spreadsheets evaluate a cell
/// that starts with one of these characters.
fn escape_formula(text: &str) -> Cow<'_, str> {
    const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
    if text.trim_start().starts_with(FORMULA_PREFIXES) {
        Cow::Owned(format!("'{text}"))
    } else {
        Cow::Borrowed(text)
    }
}

fn join_cells(cells: &[impl AsRef<str>], delimiter: &str) -> String {
    // Quote a cell that contains any character of the delimiter. Otherwise, part of a
    // multi-character delimiter at the cell's edge would shift the cell boundary.
    let is_special =
        |character: char| matches!(character, '"' | '\n' | '\r') || delimiter.contains(character);
    let quoted = |cell: &str| {
        if !cell.contains(is_special) {
            cell.to_owned()
        } else {
            format!("\"{}\"", cell.replace('"', "\"\""))
        }
    };
    let cells: Vec<String> = cells.iter().map(|cell| quoted(cell.as_ref())).collect();
    cells.join(delimiter)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::top::sample::{Connections, Sample, Server};
    use crate::top::state::tests::options;
    use std::time::Duration;

    /// Returns a state that has received two samples.
    pub(in crate::top) fn state() -> State {
        let interval = Duration::from_secs(2);
        let mut state = State::new("http://127.0.0.1:8222".to_owned(), options(), interval);
        for (seconds, sum) in [(1, 0), (3, 2_000_000)] {
            state.update(sample(seconds, sum));
        }
        state
    }

    pub(in crate::top) fn sample(seconds: u64, sum: u64) -> Sample {
        let server = format!(
            r#"{{"server_id":"NA","server_name":"main","version":"2.15.1","uptime":"3m34s","cpu":58.25,"mem":8650752,
               "slow_consumers":2,"subscriptions":3,"in_msgs":{sum},"in_bytes":{sum},"out_msgs":{sum},"out_bytes":{sum}}}"#
        );
        let connections = format!(
            r#"{{"total":2,"connections":[
               {{"cid":5,"ip":"127.0.0.1","port":57487,"name":"ann, \"the\" one","subscriptions":1,"pending_bytes":12288,
                 "in_msgs":0,"out_msgs":{sum},"lang":"go","version":"1.52.0","uptime":"17s","idle":"0s","rtt":"133µs"}},
               {{"cid":6,"ip":"127.0.0.1","port":57488,"subscriptions":2,"account":"ACME","in_msgs":{sum}}}]}}"#
        );
        let server: Server = serde_json::from_str(&server).unwrap();
        let connections: Connections = serde_json::from_str(&connections).unwrap();
        Sample {
            at: Duration::from_secs(seconds),
            server,
            connections,
            streams: crate::top::streams::tests::page(sum + 10),
            edges: crate::top::edges::Edges::default(),
        }
    }

    #[test]
    fn columns_are_aligned_without_a_delimiter() {
        let text = text(&state(), None, 0);
        let expected = "\
NATS server version 2.15.1  main  (uptime: 3m34s)
Server: NA
  Load: CPU: 58.2%  Memory: 8.2M  Slow Consumers: 2  Subscriptions: 3
  In:  Msgs: 2.0M  Bytes: 1.9M  Msgs/Sec: 1.0M  Bytes/Sec: 976.6K
  Out: Msgs: 2.0M  Bytes: 1.9M  Msgs/Sec: 1.0M  Bytes/Sec: 976.6K

Connections: 2
HOST             CID  NAME            ACCOUNT  SUBS  PENDING  MSGS_TO  MSGS_FROM  BYTES_TO  BYTES_FROM  TO/S  FROM/S  RTT    LANG  VERSION  UPTIME  IDLE
127.0.0.1:57487    5  ann, \"the\" one              1    12.0K     2.0M          0         0           0  1.0M       0  133µs  go    1.52.0   17s     0s
127.0.0.1:57488    6                  ACME        2        0        0       2.0M         0           0     0    1.0M
";
        assert_eq!(text, expected);
    }

    #[test]
    fn a_delimiter_makes_one_table_with_all_digits_and_quotes() {
        let mut state = state();
        state.options.raw_counts = true;
        state.options.raw_bytes = true;
        let first = text(&state, Some(","), 0);
        let lines: Vec<&str> = first.lines().collect();
        assert!(lines[0].starts_with("ROUND,HOST,CID,NAME,ACCOUNT,SUBS,PENDING,"));
        assert_eq!(
            lines[1],
            "1,127.0.0.1:57487,5,\"ann, \"\"the\"\" one\",,1,12288,2000000,0,0,0,1000000.0,0.0,133µs,go,1.52.0,17s,0s"
        );
        assert_eq!(lines.len(), 3);
        assert!(lines[0].matches(',').count() == lines[2].matches(',').count());
        // The second snapshot has no titles.
        let second = text(&state, Some(","), 1);
        assert!(second.starts_with("2,127.0.0.1:57487,"), "{second}");
        assert_eq!(second.lines().count(), 2);
    }
}
