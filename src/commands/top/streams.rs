//! The table of streams and consumers, and the fields of `/jsz` that it shows. No I/O.
//!
//! In a cluster, it lists only the streams that have a replica on the monitored server. Each row
//! shows at most one alert.

use super::alerts::{Alert, Disk};
use super::number_format;
use super::replicas::Group;
use super::sample::{list, text as printed};
use super::state::Options;
use super::table::{Column, number, text};
use serde::Deserialize;
use std::collections::HashMap;
use trunkline_base::cold::SortCold;

/// From `/jsz`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Streams {
    /// Whether JetStream is disabled on the server.
    pub(super) disabled: bool,
    #[serde(rename = "streams")]
    pub(super) count: u64,
    pub(super) consumers: u64,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// The meta group, if the server is clustered.
    #[serde(rename = "meta_cluster")]
    pub(super) catalog: Option<Group>,
    #[serde(rename = "account_details", deserialize_with = "list")]
    accounts: Vec<Account>,
    /// The alerts of the whole cluster, worst first. [`Streams::take_rows`] moves out those that
    /// belong to a row.
    #[serde(skip)]
    pub(super) troubles: Vec<Alert>,
    #[serde(skip)]
    pub(super) disks: Vec<Disk>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Account {
    /// The account id. In operator mode this is its key, which is unique and which alerts refer to.
    #[serde(rename = "id", deserialize_with = "printed")]
    name: String,
    #[serde(rename = "stream_detail", deserialize_with = "list")]
    streams: Vec<Stream>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Stream {
    #[serde(deserialize_with = "printed")]
    name: String,
    state: StreamState,
    cluster: Option<Group>,
    #[serde(rename = "consumer_detail", deserialize_with = "list")]
    consumers: Vec<Consumer>,
    /// Alerts by consumer name. The stream's own alert has an empty name. nats-server reports none.
    troubles: HashMap<String, Alert>,
    /// The stream's account of lost messages. Only Trunkline reports it.
    ledger: Option<Ledger>,
    consumer_ledgers: HashMap<String, Ledger>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Ledger {
    lost: Vec<Lost>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Lost {
    messages: u64,
}

impl Ledger {
    fn lost(&self) -> u64 {
        self.lost.iter().map(|lost| lost.messages).sum()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct StreamState {
    messages: u64,
    bytes: u64,
    last_seq: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Consumer {
    #[serde(deserialize_with = "printed")]
    name: String,
    delivered: Delivered,
    num_ack_pending: u64,
    num_redelivered: u64,
    num_pending: u64,
    num_waiting: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Delivered {
    consumer_seq: u64,
}

/// Identifies a row across samples: account, stream and consumer.
type RowKey = [String; 3];

/// The cumulative message count of each stream and consumer.
pub(super) type MessageCounts = HashMap<RowKey, u64>;

/// A row of the table: a stream, or one of its consumers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct StreamRow {
    /// For a stream, the consumer name is empty.
    key: RowKey,
    /// Messages that the stream has stored, or the consumer has delivered, since it was created.
    total_messages: u64,
    /// The growth of `total_messages` per second, known from the second sample on.
    rate: Option<f64>,
    messages: Option<u64>,
    bytes: Option<u64>,
    /// A consumer's undelivered messages.
    lag: Option<u64>,
    unacked: Option<u64>,
    redelivered: Option<u64>,
    waiting: Option<u64>,
    lost: Option<u64>,
    replica_lag: Option<u64>,
    group: Option<Group>,
    alert: Option<Alert>,
}

impl Streams {
    pub(super) fn columns(&self) -> Vec<Column<StreamRow>> {
        match self.catalog {
            Some(_) => [COLUMNS, CLUSTER_COLUMNS, LEDGER_COLUMNS].concat(),
            None => [COLUMNS, LEDGER_COLUMNS].concat(),
        }
    }

    /// Extracts the rows: each stream followed by its consumers, ordered by alert severity, and
    /// then by account and name. `server` is the name of the server that responded.
    pub(super) fn take_rows(&mut self, server: &str) -> Vec<StreamRow> {
        let mut rows = Vec::new();
        for account in std::mem::take(&mut self.accounts) {
            for mut stream in account.streams {
                rows.push(StreamRow {
                    key: [account.name.clone(), stream.name.clone(), String::new()],
                    total_messages: stream.state.last_seq,
                    messages: Some(stream.state.messages),
                    bytes: Some(stream.state.bytes),
                    replica_lag: stream
                        .cluster
                        .as_ref()
                        .and_then(|group| group.max_lag(server)),
                    group: stream.cluster,
                    alert: stream.troubles.remove(""),
                    lost: stream.ledger.as_ref().map(Ledger::lost),
                    ..StreamRow::default()
                });
                rows.extend(stream.consumers.into_iter().map(|consumer| {
                    StreamRow {
                        alert: stream.troubles.remove(&consumer.name),
                        lost: stream
                            .consumer_ledgers
                            .get(&consumer.name)
                            .map(Ledger::lost),
                        key: [account.name.clone(), stream.name.clone(), consumer.name],
                        total_messages: consumer.delivered.consumer_seq,
                        lag: Some(consumer.num_pending),
                        unacked: Some(consumer.num_ack_pending),
                        redelivered: Some(consumer.num_redelivered),
                        waiting: Some(consumer.num_waiting),
                        ..StreamRow::default()
                    }
                }));
            }
        }

        // nats-server lists streams in random order.
        rows.sort_cold_by(|left, right| left.key.cmp(&right.key));

        // Move each alert that concerns a row into that row, and keep the others. Iterate in
        // reverse, so that a row's worst alert is applied last and wins.
        self.troubles.reverse();
        self.troubles.retain(|alert| {
            let key = alert.key();
            let Ok(index) = rows.binary_search_by(|row| row.key.cmp(&key)) else {
                return true;
            };
            rows[index].alert = Some(alert.clone());
            false
        });
        self.troubles.reverse();

        // Order the streams by the worst alert of the stream or its consumers.
        let mut stream_groups: Vec<&[StreamRow]> = rows
            .chunk_by(|left, right| left.key[..2] == right.key[..2])
            .collect();
        stream_groups.sort_cold_by_key(|rows| rows.iter().map(StreamRow::alert_rank).min());
        let mut sorted = Vec::with_capacity(rows.len());
        for rows in stream_groups {
            let first = sorted.len();
            sorted.extend_from_slice(rows);
            // Consumers stay below their stream.
            sorted[first + 1..].sort_cold_by_key(StreamRow::alert_rank);
        }
        sorted
    }
}

impl StreamRow {
    /// A sort key that puts the worst alert first.
    fn alert_rank(&self) -> u8 {
        match &self.alert {
            Some(alert) if alert.level == "critical" => 0,
            Some(_) => 1,
            None => 2,
        }
    }

    pub(super) fn message_count(&self) -> (RowKey, u64) {
        (self.key.clone(), self.total_messages)
    }

    /// Computes the rate from `before`, the counts taken `seconds` ago. If the count has dropped,
    /// the stream or consumer was recreated, and there is no rate.
    pub(super) fn set_rate(&mut self, before: &MessageCounts, seconds: f64) {
        let before = before.get(&self.key);
        let delta = before.and_then(|before| self.total_messages.checked_sub(*before));
        self.rate = match delta {
            Some(delta) if seconds > 0.0 => Some(number_format::as_float(delta) / seconds),
            _ => None,
        };
    }
}

/// Formats a count, or an empty cell if the column does not apply to this kind of row.
fn count(value: Option<u64>, options: &Options) -> String {
    value.map_or_else(String::new, |count| {
        number_format::count(count, options.raw_counts)
    })
}

const COLUMNS: &[Column<StreamRow>] = &[
    text("STREAM", 20, 0, |row, _| row.key[1].clone()),
    text("CONSUMER", 20, 1, |row, _| row.key[2].clone()),
    text("ACCOUNT", 16, 8, |row, _| row.key[0].clone()),
    number("MSGS", 3, |row, options| count(row.messages, options)),
    number("BYTES", 7, |row, options| {
        let bytes = |bytes| number_format::bytes(bytes, options.raw_bytes);
        row.bytes.map_or_else(String::new, bytes)
    }),
    number("MSGS/S", 5, |row, options| {
        let rate = |rate| number_format::rate(rate, options.raw_counts);
        row.rate.map_or_else(|| "-".to_owned(), rate)
    }),
    number("LAG", 2, |row, options| count(row.lag, options)),
    number("UNACKED", 4, |row, options| count(row.unacked, options)),
    number("REDELIVERED", 6, |row, options| {
        count(row.redelivered, options)
    }),
    number("WAITING", 9, |row, options| count(row.waiting, options)),
    text("TROUBLE", 16, 1, |row, _| {
        row.alert
            .as_ref()
            .map(|one| one.kind.clone())
            .unwrap_or_default()
    }),
];

const CLUSTER_COLUMNS: &[Column<StreamRow>] = &[
    text("LEADER", 16, 6, |row, _| {
        row.group.as_ref().map_or("", Group::leader).to_owned()
    }),
    number("REPLICA_LAG", 5, |row, options| {
        count(row.replica_lag, options)
    }),
    text("MISSING", 24, 5, |row, _| {
        row.group
            .as_ref()
            .map(Group::offline_names)
            .unwrap_or_default()
    }),
];

/// New columns go last, because programs read the existing ones by position.
const LEDGER_COLUMNS: &[Column<StreamRow>] =
    &[number("LOST", 5, |row, options| count(row.lost, options))];

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::top::state::tests::options;
    use crate::top::table::Table;

    /// Two streams, and a consumer that has delivered all but two messages.
    pub(in crate::top) fn page(stored: u64) -> Streams {
        let delivered = stored - 2;
        let page = format!(
            r#"{{"streams":2,"consumers":1,"messages":{stored},"bytes":2048,"account_details":[
               {{"id":"ACME","stream_detail":[
                 {{"name":"ORDERS","state":{{"messages":{stored},"bytes":2048,"last_seq":{stored}}},"consumer_detail":[
                   {{"name":"billing","delivered":{{"consumer_seq":{delivered}}},"num_ack_pending":3,
                     "num_redelivered":1,"num_pending":2,"num_waiting":4}}]}},
                 {{"name":"EVENTS","state":{{"messages":0}},"consumer_detail":null}}]}}]}}"#
        );
        serde_json::from_str(&page).unwrap()
    }

    #[test]
    fn a_line_for_each_stream_and_consumer() {
        let before: MessageCounts = page(10)
            .take_rows("a")
            .iter()
            .map(StreamRow::message_count)
            .collect();
        let mut rows = page(30).take_rows("a");
        for row in &mut rows {
            row.set_rate(&before, 2.0);
        }
        let (titles, lines) = Table::from_rows(COLUMNS, &rows, &options()).aligned(None);
        let titles: Vec<&str> = titles.split_whitespace().collect();
        assert_eq!(titles.len(), COLUMNS.len());
        let cells = |line: &String| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<String> = lines.iter().map(cells).collect();
        assert_eq!(
            lines,
            [
                "EVENTS ACME 0 0 0",
                "ORDERS ACME 30 2.0K 10",
                "ORDERS billing ACME 10 2 3 1 4"
            ]
        );
    }

    #[test]
    fn a_cluster_adds_leaders_lag_and_missing_replicas() {
        let page = r#"{"meta_cluster":{"leader":"a"},"account_details":[{"stream_detail":[
            {"name":"FOLLOWED","cluster":{"leader":"b","replicas":[{"name":"b"},{"name":"c","lag":9}]}},
            {"name":"LED","cluster":{"leader":"a","replicas":[{"name":"b","lag":2},{"name":"c","lag":7,"offline":true}]}},
            {"name":"LOST","cluster":{"replicas":[{"name":"b","offline":true},{"name":"c","offline":true}]}}]}]}"#;
        let mut page: Streams = serde_json::from_str(page).unwrap();
        let table = Table::from_rows(&page.columns(), &page.take_rows("a"), &options());
        let added: Vec<_> = table
            .lines
            .iter()
            .map(|cells| &cells[COLUMNS.len()..][..CLUSTER_COLUMNS.len()])
            .collect();
        assert_eq!(
            added,
            [["b", "", ""], ["a", "7", "c"], ["(none)", "", "b,c"]]
        );
    }

    #[test]
    fn alerts_come_first_and_show_in_80_columns() {
        let page = r#"{"account_details":[{"name":"A_LONG_ACCOUNT","stream_detail":[{"name":"A"},
  {"name":"B","troubles":{"":{"level":"warning","kind":"stream_full"}}},
  {"name":"ORDERS_OF_ALL_THE_SHOPS","consumer_detail":[{"name":"a"},{"name":"billing_of_all_the_shops","num_pending":7}],
   "troubles":{"billing_of_all_the_shops":{"level":"critical","kind":"max_ack_pending"}}}]}]}"#;
        let rows = serde_json::from_str::<Streams>(page)
            .unwrap()
            .take_rows("a");
        let order: Vec<String> = rows
            .iter()
            .map(|row| format!("{:.1}{:.1}", row.key[1], row.key[2]))
            .collect();
        assert_eq!(order, ["O", "Ob", "Oa", "B", "A"]);
        let (titles, lines) = Table::from_rows(COLUMNS, &rows, &options()).aligned(Some(80));
        for title in ["STREAM", "CONSUMER", "TROUBLE", "MSGS", "LAG", "UNACKED"] {
            assert!(
                titles.split_whitespace().any(|shown| shown == title),
                "{titles}"
            );
        }
        assert!(
            lines[1].contains("max_ack_pending") && lines[1].len() <= 84,
            "{lines:?}"
        );
    }

    #[test]
    fn a_stream_that_was_created_again_has_no_rate() {
        let before: MessageCounts = page(30)
            .take_rows("a")
            .iter()
            .map(StreamRow::message_count)
            .collect();
        let mut rows = page(10).take_rows("a");
        rows[1].set_rate(&before, 2.0);
        assert_eq!(rows[1].rate, None);
        rows[1].set_rate(&MessageCounts::new(), 2.0);
        assert_eq!(rows[1].rate, None);
    }

    #[test]
    fn names_cannot_send_commands_to_the_terminal() {
        let page = r#"{"account_details":[{"stream_detail":[{"name":"\u001b[2J"}]}]}"#;
        let mut page: Streams = serde_json::from_str(page).unwrap();
        assert_eq!(page.take_rows("a")[0].key[1], "?[2J");
    }
}
