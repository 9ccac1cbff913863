//! Table layout: columns, cells and widths. No I/O.
//!
//! A column is as wide as its widest cell, up to a limit. A narrow screen drops whole columns
//! instead of truncating numbers, because a truncated number would be wrong.

use super::state::{Options, Rates, Row, State};
use super::{edges, number_format};
use unicode_width::UnicodeWidthStr;

/// A column for rows of type `R`: its heading, and the function that formats a cell.
pub(super) type Column<R> = (Heading, fn(&R, &Options) -> String);

#[derive(Clone, Copy, Debug)]
pub(super) struct Heading {
    pub(super) title: &'static str,
    /// Numbers are right-aligned.
    pub(super) is_number: bool,
    /// On a screen, longer cells are truncated.
    width_max: usize,
    /// A narrow screen drops the column with the highest rank first.
    drop_rank: u8,
    /// Whether the column takes whatever width the others leave.
    is_elastic: bool,
}

pub(super) const fn number<R>(
    title: &'static str,
    drop_rank: u8,
    cell: fn(&R, &Options) -> String,
) -> Column<R> {
    let heading = Heading {
        title,
        is_number: true,
        width_max: 20,
        drop_rank,
        is_elastic: false,
    };
    (heading, cell)
}

pub(super) const fn text<R>(
    title: &'static str,
    width_max: usize,
    drop_rank: u8,
    cell: fn(&R, &Options) -> String,
) -> Column<R> {
    let heading = Heading {
        title,
        is_number: false,
        width_max,
        drop_rank,
        is_elastic: false,
    };
    (heading, cell)
}

/// The first columns. The order is nats-top's, with the account and the rates added.
const IDENTITY: &[Column<Row>] = &[
    text("HOST", 47, 0, host),
    number("CID", 1, |row, _| row.connection.cid.to_string()),
    text("NAME", 24, 2, |row, _| row.connection.name.clone()),
    text("ACCOUNT", 16, 10, |row, _| {
        row.connection.account().to_owned()
    }),
    number("SUBS", 8, |row, options| {
        number_format::count(row.connection.subscriptions, options.raw_counts)
    }),
    number("PENDING", 3, |row, options| {
        number_format::bytes(row.connection.pending_bytes, options.raw_bytes)
    }),
];

/// Total traffic since the connection was opened, and messages per second.
const TRAFFIC: &[Column<Row>] = &[
    number("MSGS_TO", 6, |row, options| {
        number_format::count(row.connection.traffic.out_msgs, options.raw_counts)
    }),
    number("MSGS_FROM", 7, |row, options| {
        number_format::count(row.connection.traffic.in_msgs, options.raw_counts)
    }),
    number("BYTES_TO", 11, |row, options| {
        number_format::bytes(row.connection.traffic.out_bytes, options.raw_bytes)
    }),
    number("BYTES_FROM", 12, |row, options| {
        number_format::bytes(row.connection.traffic.in_bytes, options.raw_bytes)
    }),
    number("TO/S", 4, |row, options| {
        count_rate(row, options, |rates| rates.out_msgs)
    }),
    number("FROM/S", 5, |row, options| {
        count_rate(row, options, |rates| rates.in_msgs)
    }),
];

/// Traffic per second, instead of [`TRAFFIC`].
const RATES: &[Column<Row>] = &[
    number("MSGS_TO/S", 4, |row, options| {
        count_rate(row, options, |rates| rates.out_msgs)
    }),
    number("MSGS_FROM/S", 5, |row, options| {
        count_rate(row, options, |rates| rates.in_msgs)
    }),
    number("BYTES_TO/S", 6, |row, options| {
        byte_rate(row, options, |rates| rates.out_bytes)
    }),
    number("BYTES_FROM/S", 7, |row, options| {
        byte_rate(row, options, |rates| rates.in_bytes)
    }),
];

const DETAILS: &[Column<Row>] = &[
    text("RTT", 12, 9, |row, _| row.connection.rtt.clone()),
    text("LANG", 12, 15, |row, _| row.connection.lang.clone()),
    text("VERSION", 12, 16, |row, _| row.connection.version.clone()),
    text("UPTIME", 14, 14, |row, _| row.connection.uptime.clone()),
    text("IDLE", 14, 13, |row, _| row.connection.idle.clone()),
];

/// Only with [`Options::with_subscriptions`].
const SUBSCRIPTIONS: Column<Row> = {
    let (heading, cell) = text::<Row>("SUBSCRIPTIONS", 1000, 6, |row, _| {
        row.connection.subscriptions_list.join(", ")
    });
    let heading = Heading {
        is_elastic: true,
        ..heading
    };
    (heading, cell)
};

/// The placeholder for a rate before the second sample. A known rate of zero is shown as `0`.
fn unknown_rate() -> String {
    "-".to_owned()
}

fn count_rate(row: &Row, options: &Options, field: fn(Rates) -> f64) -> String {
    row.rates.map_or_else(unknown_rate, |rates| {
        number_format::rate(field(rates), options.raw_counts)
    })
}

fn byte_rate(row: &Row, options: &Options, field: fn(Rates) -> f64) -> String {
    row.rates.map_or_else(unknown_rate, |rates| {
        number_format::byte_rate(field(rates), options.raw_bytes)
    })
}

fn host(row: &Row, options: &Options) -> String {
    let ip = &row.connection.ip;
    let port = row.connection.port;
    match &row.host_name {
        Some(name) if options.with_names && port != 0 => format!("{name}:{port}"),
        _ => address(ip, port),
    }
}

pub(super) fn address(ip: &str, port: u32) -> String {
    if port == 0 {
        // A client on a Unix socket has no port.
        ip.to_owned()
    } else if ip.contains(':') {
        format!("[{ip}]:{port}")
    } else {
        format!("{ip}:{port}")
    }
}

fn columns(options: &Options) -> Vec<Column<Row>> {
    let traffic = if options.as_rates { RATES } else { TRAFFIC };
    let mut columns = [IDENTITY, traffic, DETAILS].concat();
    if options.with_subscriptions {
        columns.push(SUBSCRIPTIONS);
    }
    columns
}

/// The formatted cells. Every row has one cell per column.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) columns: Vec<Heading>,
    pub(super) lines: Vec<Vec<String>>,
}

impl Table {
    /// Builds the table that the options select.
    pub(super) fn from_state(state: &State) -> Table {
        let options = &state.options;
        if options.with_edges {
            Table::from_rows(edges::COLUMNS, &state.edges().rows, options)
        } else if options.with_streams {
            Table::from_rows(&state.stream_totals().columns(), state.streams(), options)
        } else {
            Table::of_connections(state.rows(), options)
        }
    }

    /// Builds the table of connections.
    fn of_connections(rows: &[Row], options: &Options) -> Table {
        Table::from_rows(&columns(options), rows, options)
    }

    pub(super) fn from_rows<R>(columns: &[Column<R>], rows: &[R], options: &Options) -> Table {
        let line = |row| columns.iter().map(|(_, cell)| cell(row, options)).collect();
        Table {
            lines: rows.iter().map(line).collect(),
            columns: columns.iter().map(|(heading, _)| *heading).collect(),
        }
    }

    /// Returns the title line and the rows, padded and truncated to `width`. Without a width,
    /// nothing is truncated.
    pub(super) fn aligned(&self, width: Option<usize>) -> (String, Vec<String>) {
        let mut widths = self.widths(width.is_some());
        if let Some(width) = width {
            self.fit(&mut widths, width);
        }
        let titles: Vec<&str> = self.columns.iter().map(|column| column.title).collect();
        let lines = self.lines.iter();
        (
            self.line(&titles, &widths),
            lines.map(|cells| self.line(cells, &widths)).collect(),
        )
    }

    /// The width that each column needs.
    fn widths(&self, truncate: bool) -> Vec<Option<usize>> {
        let width_of = |(index, column): (usize, &Heading)| {
            let cells = self.lines.iter().map(|cells| cells[index].width());
            let max_width = if truncate {
                column.width_max
            } else {
                usize::MAX
            };
            Some(cells.fold(column.title.width(), usize::max).min(max_width))
        };
        self.columns.iter().enumerate().map(width_of).collect()
    }

    /// Drops columns (sets them to `None`) until the rest fit. A column with a `drop_rank` of 0
    /// always stays.
    fn fit(&self, widths: &mut [Option<usize>], width: usize) {
        let desired = widths.to_vec();
        for (column, width) in self.columns.iter().zip(&mut *widths) {
            if column.is_elastic {
                *width = Some(column.title.width());
            }
        }
        while total_width(widths) > width {
            let remaining = (0..widths.len()).filter(|index| widths[*index].is_some());
            let next_to_drop = remaining.max_by_key(|index| self.columns[*index].drop_rank);
            match next_to_drop {
                Some(index) if self.columns[index].drop_rank > 0 => widths[index] = None,
                _ => break,
            }
        }
        // Give the remaining width to the elastic column, which was shrunk to its title above.
        let mut spare = width.saturating_sub(total_width(widths));
        for (current, desired) in widths.iter_mut().zip(desired) {
            if let (Some(current), Some(desired)) = (current, desired) {
                let extra = spare.min(desired - *current);
                *current += extra;
                spare -= extra;
            }
        }
    }

    fn line(&self, cells: &[impl AsRef<str>], widths: &[Option<usize>]) -> String {
        let mut line = String::new();
        for ((column, cell), width) in self.columns.iter().zip(cells).zip(widths) {
            let Some(width) = *width else { continue };
            if !line.is_empty() {
                line.push_str(GAP);
            }
            let cell = truncate_cell(cell.as_ref(), width);
            let padding = " ".repeat(width - cell.width());
            if column.is_number {
                line.push_str(&padding);
                line.push_str(&cell);
            } else {
                line.push_str(&cell);
                line.push_str(&padding);
            }
        }
        line.truncate(line.trim_end().len());
        line
    }
}

/// The width of a line with columns of these widths.
fn total_width(widths: &[Option<usize>]) -> usize {
    let padded = widths.iter().flatten().map(|width| width + GAP.len());
    padded.sum::<usize>().saturating_sub(GAP.len())
}

/// The space between two columns.
const GAP: &str = "  ";

/// Truncates `text` to at most `width` terminal cells. Truncated text ends in `…`.
fn truncate_cell(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let mut truncated = String::new();
    for c in text.chars() {
        truncated.push(c);
        if truncated.width() >= width {
            truncated.pop();
            break;
        }
    }
    truncated.push('…');
    truncated
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::sample::{Connection, Connections};
    use crate::top::state::tests::options;

    fn row(page: &str) -> Row {
        let page = format!(r#"{{"connections":[{page}]}}"#);
        let page: Connections = serde_json::from_str(&page).unwrap();
        let connection: Connection = page.list.into_iter().next().unwrap();
        Row {
            connection,
            rates: None,
            host_name: None,
        }
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [
            row(r#"{"cid":5,"ip":"127.0.0.1","port":38000,"name":"ann","out_msgs":161600}"#),
            row(r#"{"cid":123456,"ip":"::1","port":1,"pending_bytes":12288}"#),
            row(r#"{"cid":7,"ip":"unix:pid=4,uid=0","port":0}"#),
        ];
        let (titles, lines) = Table::of_connections(&rows, &options()).aligned(None);
        assert_eq!(
            titles,
            "HOST                 CID  NAME  ACCOUNT  SUBS  PENDING  MSGS_TO  MSGS_FROM  BYTES_TO  BYTES_FROM  TO/S  \
             FROM/S  RTT  LANG  VERSION  UPTIME  IDLE"
        );
        assert_eq!(
            lines[0],
            "127.0.0.1:38000        5  ann               0        0   161.6K          0         0           0     -       -"
        );
        assert!(
            lines[1].starts_with("[::1]:1           123456        "),
            "{}",
            lines[1]
        );
        assert!(lines[1].contains("  12.0K"), "{}", lines[1]);
        assert!(lines[2].starts_with("unix:pid=4,uid=0 "), "{}", lines[2]);
    }

    #[test]
    fn options_show_host_names_and_traffic_per_second() {
        let mut rows = [row(
            r#"{"cid":5,"ip":"127.0.0.1","port":38000,"out_msgs":7}"#,
        )];
        rows[0].host_name = Some("ann.example.org".into());
        rows[0].rates = Some(Rates {
            in_msgs: 10.0,
            out_msgs: 20.0,
            in_bytes: 4096.0,
            out_bytes: 8192.0,
        });
        let mut options = options();
        let text = |options: &Options| Table::of_connections(&rows, options).aligned(None);
        assert!(text(&options).1[0].starts_with("127.0.0.1:38000 "));
        options.with_names = true;
        options.as_rates = true;
        let (titles, lines) = text(&options);
        let titles: Vec<&str> = titles.split_whitespace().collect();
        assert_eq!(
            titles[4..10],
            [
                "SUBS",
                "PENDING",
                "MSGS_TO/S",
                "MSGS_FROM/S",
                "BYTES_TO/S",
                "BYTES_FROM/S"
            ]
        );
        let cells: Vec<&str> = lines[0].split_whitespace().collect();
        assert_eq!(cells[0], "ann.example.org:38000");
        assert_eq!(cells[4..8], ["20", "10", "8.0K", "4.0K"]);
    }

    #[test]
    fn a_narrow_screen_leaves_out_whole_columns() {
        let rows = [row(
            r#"{"cid":5,"ip":"127.0.0.1","port":38000,"name":"ann"}"#,
        )];
        let table = Table::of_connections(&rows, &options());
        for width in 0..250 {
            let (titles, lines) = table.aligned(Some(width));
            let current: Vec<&str> = titles.split_whitespace().collect();
            assert!(
                titles.len() <= width || current == ["HOST"],
                "{width}: {titles}"
            );
            assert!(lines[0].starts_with("127.0.0.1:38000"));
        }
        let (titles, _) = table.aligned(Some(60));
        let current: Vec<&str> = titles.split_whitespace().collect();
        assert_eq!(
            current,
            [
                "HOST", "CID", "NAME", "PENDING", "MSGS_TO", "TO/S", "FROM/S"
            ]
        );
    }

    #[test]
    fn text_is_cut_by_its_width_on_the_screen() {
        assert_eq!(truncate_cell("abcdef", 6), "abcdef");
        assert_eq!(truncate_cell("abcdefg", 6), "abcde…");
        // Each of these characters is two cells wide.
        assert_eq!(truncate_cell("消息总线", 8), "消息总线");
        assert_eq!(truncate_cell("消息总线", 7), "消息总…");
        assert_eq!(truncate_cell("消息总线", 6), "消息…");
        assert_eq!(truncate_cell("ab", 1), "…");
        let rows = [row(&format!(
            r#"{{"ip":"::","name":"{}"}}"#,
            "n".repeat(40)
        ))];
        let table = Table::of_connections(&rows, &options());
        assert!(
            table.aligned(Some(250)).1[0].contains(&format!("  {}…  ", "n".repeat(23))),
            "cut on a screen"
        );
        assert!(
            table.aligned(None).1[0].contains(&"n".repeat(40)),
            "whole in a file"
        );
    }

    #[test]
    fn subscriptions_are_an_option() {
        let rows = [row(
            r#"{"cid":5,"subscriptions_list":["a.>","b"],"account":"ACME"}"#,
        )];
        let mut options = options();
        assert!(!Table::of_connections(&rows, &options).aligned(None).1[0].contains("a.>"));
        options.with_subscriptions = true;
        let (titles, lines) = Table::of_connections(&rows, &options).aligned(None);
        assert!(
            titles.ends_with("SUBSCRIPTIONS") && lines[0].ends_with("a.>, b"),
            "{lines:?}"
        );
        assert!(lines[0].contains("ACME"));
    }

    #[test]
    fn subscriptions_fill_the_rest_of_the_line() {
        let page = format!(
            r#"{{"cid":5,"subscriptions_list":["{}"]}}"#,
            "s".repeat(300)
        );
        let mut options = options();
        options.with_subscriptions = true;
        let table = Table::of_connections(&[row(&page)], &options);
        let (titles, lines) = table.aligned(Some(170));
        assert!(titles.contains("VERSION"), "{titles}");
        assert_eq!(lines[0].width(), 170);
        assert!(lines[0].ends_with("sss…"));
    }
}
