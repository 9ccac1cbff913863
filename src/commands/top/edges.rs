//! The table of leaf nodes and gateways, and the fields of `/leafz` and `/gatewayz` that it shows.
//! No I/O.

use super::number_format;
use super::sample::{Connection, Traffic, list, text as printed, texts};
use super::state::{Options, Rates};
use super::table::{Column, address, number, text};
use crate::output::sanitize;
use serde::Deserialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// From `/leafz`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Leafz {
    #[serde(deserialize_with = "list")]
    leafs: Vec<Leaf>,
    #[serde(deserialize_with = "list")]
    remotes_down: Vec<DownLink>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Leaf {
    id: u64,
    /// Whether the monitored server is the leaf node of this link, so that the peer is its hub.
    is_spoke: bool,
    pending_size: u64,
    #[serde(flatten)]
    connection: Connection,
}

/// From `/gatewayz`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Gatewayz {
    outbound_gateways: BTreeMap<String, Gateway>,
    inbound_gateways: BTreeMap<String, Vec<Gateway>>,
    #[serde(deserialize_with = "list")]
    gateways_down: Vec<DownLink>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Gateway {
    connection: Connection,
}

/// A leaf node remote or a gateway that is not connected. Only Trunkline reports these.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct DownLink {
    #[serde(deserialize_with = "printed")]
    name: String,
    #[serde(deserialize_with = "printed")]
    account: String,
    #[serde(deserialize_with = "texts")]
    urls: Vec<String>,
    #[serde(deserialize_with = "printed")]
    error: String,
    attempts: u64,
}

/// A row of the table.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct EdgeRow {
    /// The kind of peer.
    kind: &'static str,
    name: String,
    account: String,
    host: String,
    /// `None` while the link is down.
    link: Option<Connection>,
    state: String,
    pub(super) rates: Option<Rates>,
}

/// All rows, and the count of each kind.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Edges {
    pub(super) rows: Vec<EdgeRow>,
    pub(super) leaf_count: usize,
    pub(super) gateway_count: usize,
    pub(super) down_count: usize,
}

impl Edges {
    /// Builds the rows: links that are down first, then gateways, then leaf nodes by descending
    /// message count.
    pub(super) fn new(mut leafz: Leafz, gatewayz: Gatewayz) -> Edges {
        let gateways_down = gatewayz.gateways_down.into_iter();
        let gateways = gateways_down.map(|entry| ("gateway out", entry));
        let remotes = leafz.remotes_down.into_iter().map(|entry| ("hub", entry));
        let mut rows: Vec<EdgeRow> = gateways.chain(remotes).map(EdgeRow::down).collect();
        let down_count = rows.len();

        for (name, entry) in gatewayz.outbound_gateways {
            rows.push(EdgeRow::up("gateway out", sanitize(name), entry.connection));
        }
        for (name, inbound) in gatewayz.inbound_gateways {
            let name = sanitize(name);
            let row = |entry: Gateway| EdgeRow::up("gateway in", name.clone(), entry.connection);
            rows.extend(inbound.into_iter().map(row));
        }
        let gateway_count = rows.len() - down_count;

        // The busiest leaf nodes come first.
        let leaf_count = leafz.leafs.len();
        leafz.leafs.sort_cold_by_key(|leaf| {
            let traffic = leaf.connection.traffic;
            (
                Reverse(traffic.in_msgs.saturating_add(traffic.out_msgs)),
                leaf.id,
            )
        });
        for leaf in leafz.leafs {
            let mut link = leaf.connection;
            link.cid = leaf.id;
            link.pending_bytes = leaf.pending_size;
            let kind = if leaf.is_spoke { "hub" } else { "leaf node" };
            rows.push(EdgeRow::up(kind, link.name.clone(), link));
        }

        Edges {
            rows,
            leaf_count,
            gateway_count,
            down_count,
        }
    }
}

impl EdgeRow {
    fn up(kind: &'static str, name: String, link: Connection) -> EdgeRow {
        EdgeRow {
            kind,
            name,
            account: link.account().to_owned(),
            host: address(&link.ip, link.port),
            link: Some(link),
            state: "up".to_owned(),
            rates: None,
        }
    }

    fn down(labeled_link: (&'static str, DownLink)) -> EdgeRow {
        let (kind, down) = labeled_link;
        EdgeRow {
            kind,
            name: down.name,
            account: down.account,
            host: down.urls.join(","),
            state: match down.error.as_str() {
                "" => "down".to_owned(),
                error => format!("down ({} tries): {error}", down.attempts),
            },
            ..EdgeRow::default()
        }
    }

    /// Returns the link's connection id and traffic counters, if it is up.
    pub(super) fn traffic(&self) -> Option<(u64, Traffic)> {
        self.link.as_ref().map(|link| (link.cid, link.traffic))
    }

    fn count(&self, options: &Options, field: fn(&Connection) -> u64) -> String {
        let cell = |link| number_format::count(field(link), options.raw_counts);
        self.link.as_ref().map(cell).unwrap_or_default()
    }

    fn bytes(&self, options: &Options, field: fn(&Connection) -> u64) -> String {
        let cell = |link| number_format::bytes(field(link), options.raw_bytes);
        self.link.as_ref().map(cell).unwrap_or_default()
    }

    fn rate(&self, options: &Options, field: fn(Rates) -> f64) -> String {
        let cell = |rates| number_format::rate(field(rates), options.raw_counts);
        self.rates.map_or_else(|| "-".to_owned(), cell)
    }
}

/// Each column has a title, a maximum width if it holds text, a rank that decides which columns are
/// dropped on a narrow screen, and a cell formatter.
pub(super) const COLUMNS: &[Column<EdgeRow>] = &[
    text("KIND", 11, 0, |row, _| row.kind.to_owned()),
    text("NAME", 24, 1, |row, _| row.name.clone()),
    text("ACCOUNT", 16, 5, |row, _| row.account.clone()),
    text("HOST", 47, 6, |row, _| row.host.clone()),
    number("SUBS", 9, |row, options| {
        row.count(options, |link| link.subscriptions)
    }),
    number("PENDING", 8, |row, options| {
        row.bytes(options, |link| link.pending_bytes)
    }),
    number("MSGS_TO", 10, |row, options| {
        row.count(options, |link| link.traffic.out_msgs)
    }),
    number("MSGS_FROM", 11, |row, options| {
        row.count(options, |link| link.traffic.in_msgs)
    }),
    number("BYTES_TO", 12, |row, options| {
        row.bytes(options, |link| link.traffic.out_bytes)
    }),
    number("BYTES_FROM", 13, |row, options| {
        row.bytes(options, |link| link.traffic.in_bytes)
    }),
    number("TO/S", 3, |row, options| {
        row.rate(options, |rates| rates.out_msgs)
    }),
    number("FROM/S", 4, |row, options| {
        row.rate(options, |rates| rates.in_msgs)
    }),
    text("RTT", 12, 7, |row, _| {
        row.link
            .as_ref()
            .map(|link| link.rtt.clone())
            .unwrap_or_default()
    }),
    text("STATE", 48, 2, |row, _| row.state.clone()),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::snapshot::tests::{sample, state};
    use crate::top::table::Table;

    fn edges(sum: u64) -> Edges {
        let leafz = format!(
            r#"{{"leafs":[{{"id":5,"name":"idle","account":"A","ip":"::1","port":1,"is_spoke":true}},
               {{"id":6,"name":"\u001b[2J","account":"A","ip":"::1","port":2,"in_msgs":{sum}}}],
               "remotes_down":[{{"account":"B","urls":["h:1"],"error":"no\u0007","attempts":3}}]}}"#
        );
        let gatewayz = r#"{"outbound_gateways":{"we\u001bst":{"connection":{"cid":7,"ip":"h","port":3}}},
            "inbound_gateways":{"west":[{"connection":{"cid":8,"ip":"h","port":4}}]}}"#;
        let leafz = serde_json::from_str(&leafz).unwrap();
        Edges::new(leafz, serde_json::from_str(gatewayz).unwrap())
    }

    #[test]
    fn what_is_down_comes_first_and_all_names_are_printable() {
        let mut state = state();
        state.options.with_edges = true;
        for (seconds, sum) in [(5, 10), (7, 30)] {
            let mut sample = sample(seconds, 0);
            sample.connections.list = Vec::new();
            sample.edges = edges(sum);
            state.update(sample);
        }
        let cells = |line: &String| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<String> = Table::from_state(&state)
            .aligned(None)
            .1
            .iter()
            .map(cells)
            .collect();
        assert_eq!(
            lines,
            [
                "hub B h:1 - - down (3 tries): no?",
                "gateway out we?st h:3 0 0 0 0 0 0 0 0 up",
                "gateway in west h:4 0 0 0 0 0 0 0 0 up",
                "leaf node ?[2J A [::1]:2 0 0 0 30 0 0 0 10 up",
                "hub idle A [::1]:1 0 0 0 0 0 0 0 0 up",
            ]
        );
    }
}
