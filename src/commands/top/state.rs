//! The view's state: the last sample, the rates since the previous sample, and the options. No I/O.
//!
//! The server sorts the connections before truncating the list, so the top ones among many
//! thousands are shown. Servers do not track rates, so sorting by rate happens here.

use super::edges::{EdgeRow, Edges};
use super::history::History;
use super::number_format::as_float;
use super::sample::{Connection, Sample, Server, Traffic};
use super::streams::{MessageCounts, StreamRow, Streams};
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::cold::SortCold;

/// Which connections are shown, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) sort: SortKey,
    pub(super) is_reversed: bool,
    /// The maximum number of rows to request from the server.
    pub(super) limit: u32,
    /// Show byte counts with all digits.
    pub(super) raw_bytes: bool,
    /// Show message and subscription counts with all digits, for machine-readable output.
    pub(super) raw_counts: bool,
    pub(super) with_subscriptions: bool,
    /// Show streams and consumers instead of connections.
    pub(super) with_streams: bool,
    /// Show leaf nodes and gateways instead of connections.
    pub(super) with_edges: bool,
    /// Show host names instead of addresses, where known.
    pub(super) with_names: bool,
    /// Show traffic per second instead of totals since the connection was opened.
    pub(super) as_rates: bool,
    /// Limit the sparklines to the last refreshes instead of the whole session.
    pub(super) recent_only: bool,
}

/// Maximum `limit`, since each refresh lays out the whole list.
pub(super) const LIMIT_MAX: u32 = 100_000;

/// The sort order of connections, using nats-top's names where it has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SortKey {
    Cid,
    Start,
    Subs,
    Pending,
    MsgsTo,
    MsgsFrom,
    BytesTo,
    BytesFrom,
    Rate,
    Last,
    Idle,
    Uptime,
    Rtt,
}

impl SortKey {
    pub(super) const ALL: [SortKey; 13] = [
        SortKey::Cid,
        SortKey::Start,
        SortKey::Subs,
        SortKey::Pending,
        SortKey::MsgsTo,
        SortKey::MsgsFrom,
        SortKey::BytesTo,
        SortKey::BytesFrom,
        SortKey::Rate,
        SortKey::Last,
        SortKey::Idle,
        SortKey::Uptime,
        SortKey::Rtt,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            SortKey::Cid => "cid",
            SortKey::Start => "start",
            SortKey::Subs => "subs",
            SortKey::Pending => "pending",
            SortKey::MsgsTo => "msgs_to",
            SortKey::MsgsFrom => "msgs_from",
            SortKey::BytesTo => "bytes_to",
            SortKey::BytesFrom => "bytes_from",
            SortKey::Rate => "rate",
            SortKey::Last => "last",
            SortKey::Idle => "idle",
            SortKey::Uptime => "uptime",
            SortKey::Rtt => "rtt",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<SortKey> {
        Self::ALL.into_iter().find(|key| key.name() == name)
    }

    /// Returns the sort order to request from the server.
    pub(super) fn server_sort(self) -> &'static str {
        match self {
            // Servers cannot sort by rate. Request the most recently active connections, which are
            // the likeliest to have traffic now.
            SortKey::Rate => SortKey::Last.name(),
            key => key.name(),
        }
    }
}

/// Traffic per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Rates {
    pub(super) in_msgs: f64,
    pub(super) out_msgs: f64,
    pub(super) in_bytes: f64,
    pub(super) out_bytes: f64,
}

impl Rates {
    /// Computes the rates between two samples. Returns `None` if no time has passed, or if a
    /// counter decreased, which means that it was reset.
    fn between(before: Traffic, after: Traffic, elapsed: Duration) -> Option<Rates> {
        let seconds = elapsed.as_secs_f64();
        let per_second = |before: u64, after: u64| {
            let delta = after.checked_sub(before)?;
            (seconds > 0.0).then(|| as_float(delta) / seconds)
        };
        Some(Rates {
            in_msgs: per_second(before.in_msgs, after.in_msgs)?,
            out_msgs: per_second(before.out_msgs, after.out_msgs)?,
            in_bytes: per_second(before.in_bytes, after.in_bytes)?,
            out_bytes: per_second(before.out_bytes, after.out_bytes)?,
        })
    }

    fn msgs(self) -> f64 {
        self.in_msgs + self.out_msgs
    }
}

/// A row of the connection table.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Row {
    pub(super) connection: Connection,
    /// `None` until the connection has appeared in two samples.
    pub(super) rates: Option<Rates>,
    pub(super) host_name: Option<Rc<str>>,
}

/// The counters of an earlier sample.
#[derive(Debug)]
struct Baseline {
    at: Duration,
    server_id: String,
    server: Traffic,
    connections: HashMap<u64, Traffic>,
    streams: MessageCounts,
}

#[derive(Debug)]
pub(super) struct State {
    /// The URL of the monitoring port.
    pub(super) address: String,
    pub(super) options: Options,
    server: Option<Server>,
    sampled_at: Duration,
    /// The baseline from which rates are computed.
    baseline: Option<Baseline>,
    rates: Option<Rates>,
    pub(super) history: History,
    connections_total: u64,
    rows: Vec<Row>,
    /// The `/jsz` totals. The rows have been moved to `stream_rows`.
    stream_totals: Streams,
    stream_rows: Vec<StreamRow>,
    edges: Edges,
    host_names: HashMap<IpAddr, Rc<str>>,
    /// The error of the last request, if it failed.
    error: Option<String>,
}

impl State {
    /// `interval` is the time between two samples.
    pub(super) fn new(address: String, options: Options, interval: Duration) -> State {
        State {
            address,
            options,
            server: None,
            sampled_at: Duration::ZERO,
            baseline: None,
            rates: None,
            history: History::new(interval),
            connections_total: 0,
            rows: Vec::new(),
            stream_totals: Streams::default(),
            stream_rows: Vec::new(),
            edges: Edges::default(),
            host_names: HashMap::new(),
            error: None,
        }
    }

    /// Applies a new sample.
    pub(super) fn update(&mut self, sample: Sample) {
        let Sample {
            at,
            server,
            connections,
            mut streams,
            mut edges,
        } = sample;

        // A key press triggers an immediate sample, which may come right after the last one. In
        // that case, keep the older baseline for the rates.
        if at.saturating_sub(self.sampled_at) >= RATE_INTERVAL_MIN {
            self.baseline = self.to_baseline();
        }
        // A different server at the same address counts from zero and reuses connection ids.
        self.baseline
            .take_if(|before| before.server_id != server.server_id);

        let before = self.baseline.as_ref();
        let elapsed = before.map_or(Duration::ZERO, |before| at.saturating_sub(before.at));
        self.rates =
            before.and_then(|before| Rates::between(before.server, server.traffic, elapsed));
        if let Some(rates) = self.rates {
            self.history.add(self.sampled_at, at, rates);
        }

        let names = &self.host_names;
        let row = |connection: Connection| Row {
            host_name: host_name(names, &connection),
            rates: before
                .and_then(|before| before.connections.get(&connection.cid))
                .and_then(|before| Rates::between(*before, connection.traffic, elapsed)),
            connection,
        };
        self.rows = connections.list.into_iter().map(row).collect();

        self.stream_rows = streams.take_rows(&server.server_name);
        if let Some(before) = before {
            for row in &mut self.stream_rows {
                row.set_rate(&before.streams, elapsed.as_secs_f64());
            }
        }
        self.stream_totals = streams;

        if self.options.is_reversed {
            edges.rows.reverse();
        }
        edges.rows.truncate(self.options.limit as usize);
        for row in &mut edges.rows {
            row.rates = before
                .zip(row.traffic())
                .and_then(|(before, (id, traffic))| {
                    Rates::between(*before.connections.get(&id)?, traffic, elapsed)
                });
        }
        self.edges = edges;

        if self.options.sort == SortKey::Rate {
            // Rows without a rate sort last.
            let rate = |row: &Row| row.rates.map_or(-1.0, Rates::msgs);
            self.rows
                .sort_cold_by(|left, right| rate(right).total_cmp(&rate(left)));
        }
        if self.options.is_reversed {
            self.rows.reverse();
            self.stream_rows.reverse();
        }
        self.stream_rows.truncate(self.options.limit as usize);

        self.connections_total = connections.total;
        self.server = Some(server);
        self.sampled_at = at;
        self.error = None;
    }

    /// The counters of the last sample.
    fn to_baseline(&self) -> Option<Baseline> {
        let server = self.server.as_ref()?;
        let id_and_traffic = |row: &Row| (row.connection.cid, row.connection.traffic);
        // Leaf node and gateway links can share the map, because they get their ids from the same
        // sequence as connections.
        let links = self.edges.rows.iter().filter_map(EdgeRow::traffic);
        Some(Baseline {
            at: self.sampled_at,
            server_id: server.server_id.clone(),
            server: server.traffic,
            connections: self.rows.iter().map(id_and_traffic).chain(links).collect(),
            streams: self
                .stream_rows
                .iter()
                .map(StreamRow::message_count)
                .collect(),
        })
    }

    /// Records a failed request. The last values stay on the screen.
    pub(super) fn set_error(&mut self, reason: String) {
        self.error = Some(reason);
    }

    pub(super) fn add_host_names(&mut self, names: Vec<(IpAddr, String)>) {
        let names = names.into_iter();
        self.host_names
            .extend(names.map(|(address, name)| (address, name.into())));
        for row in &mut self.rows {
            row.host_name = host_name(&self.host_names, &row.connection);
        }
    }

    pub(super) fn server(&self) -> Option<&Server> {
        self.server.as_ref()
    }

    pub(super) fn rates(&self) -> Option<Rates> {
        self.rates
    }

    pub(super) fn connections_total(&self) -> u64 {
        self.connections_total
    }

    pub(super) fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(super) fn stream_totals(&self) -> &Streams {
        &self.stream_totals
    }

    pub(super) fn streams(&self) -> &[StreamRow] {
        &self.stream_rows
    }

    pub(super) fn edges(&self) -> &Edges {
        &self.edges
    }

    /// The number of rows in the current table.
    pub(super) fn row_count(&self) -> usize {
        if self.options.with_edges {
            self.edges.rows.len()
        } else if self.options.with_streams {
            self.stream_rows.len()
        } else {
            self.rows.len()
        }
    }

    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }
}

fn host_name(names: &HashMap<IpAddr, Rc<str>>, connection: &Connection) -> Option<Rc<str>> {
    if names.is_empty() {
        return None;
    }
    let address = connection.ip.parse().ok()?;
    names.get(&address).cloned()
}

/// Minimum interval for computing meaningful rates. `-d` cannot be set this low.
const RATE_INTERVAL_MIN: Duration = Duration::from_millis(50);

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::top::sample::Connections;

    pub(in crate::top) fn options() -> Options {
        Options {
            sort: SortKey::Cid,
            is_reversed: false,
            limit: 1024,
            raw_bytes: false,
            raw_counts: false,
            with_subscriptions: false,
            with_streams: false,
            with_edges: false,
            with_names: false,
            as_rates: false,
            recent_only: false,
        }
    }

    fn state() -> State {
        State::new(String::new(), options(), Duration::from_secs(1))
    }

    fn traffic(sum: u64) -> Traffic {
        Traffic {
            in_msgs: sum,
            out_msgs: 2 * sum,
            in_bytes: 100 * sum,
            out_bytes: 200 * sum,
        }
    }

    fn sample(seconds: u64, server_id: &str, sum: u64, connections: &[(u64, u64)]) -> Sample {
        let connection = |&(cid, sum): &(u64, u64)| {
            let mut connection = Connection::default();
            connection.cid = cid;
            connection.traffic = traffic(sum);
            connection
        };
        Sample {
            at: Duration::from_secs(seconds),
            server: Server {
                server_id: server_id.to_owned(),
                traffic: traffic(sum),
                ..Server::default()
            },
            connections: Connections {
                total: 99,
                list: connections.iter().map(connection).collect(),
            },
            streams: Streams::default(),
            edges: Edges::default(),
        }
    }

    fn msgs_in(state: &State) -> Vec<(u64, Option<f64>)> {
        let rate = |row: &Row| (row.connection.cid, row.rates.map(|rates| rates.in_msgs));
        state.rows().iter().map(rate).collect()
    }

    #[test]
    fn rates_are_differences_over_the_time_between_samples() {
        let mut state = state();
        state.update(sample(10, "NA", 100, &[(5, 50), (7, 0)]));
        assert_eq!(state.rates(), None);
        assert_eq!(msgs_in(&state), [(5, None), (7, None)]);
        state.update(sample(12, "NA", 300, &[(5, 60), (9, 40)]));
        let rates = state.rates().unwrap();
        assert_eq!((rates.in_msgs, rates.out_msgs), (100.0, 200.0));
        assert_eq!((rates.in_bytes, rates.out_bytes), (10_000.0, 20_000.0));
        assert_eq!(msgs_in(&state), [(5, Some(5.0)), (9, None)]);
        assert_eq!(state.connections_total(), 99);
    }

    #[test]
    fn another_server_and_restarted_counters_have_no_rates() {
        let mut state = state();
        state.update(sample(1, "NA", 100, &[(5, 50)]));
        state.update(sample(2, "NB", 200, &[(5, 60)]));
        assert_eq!((state.rates(), msgs_in(&state)), (None, vec![(5, None)]));
        state.update(sample(3, "NB", 100, &[(5, 59)]));
        assert_eq!((state.rates(), msgs_in(&state)), (None, vec![(5, None)]));
    }

    #[test]
    fn rates_of_an_early_sample_are_differences_to_the_sample_before_the_last() {
        let mut state = state();
        let sample_at = |millis, sum| Sample {
            at: Duration::from_millis(millis),
            ..sample(0, "NA", sum, &[(5, sum)])
        };
        state.update(sample_at(1000, 100));
        state.update(sample_at(1001, 900));
        assert_eq!(state.rates(), None, "there is no sample before the last");
        state.update(sample_at(3001, 1100));
        assert_eq!(state.rates().unwrap().in_msgs, 100.0);
        state.update(sample_at(3049, 1100));
        let rate = 200.0 / 2.048;
        assert_eq!(state.rates().unwrap().in_msgs, rate);
        assert_eq!(msgs_in(&state), [(5, Some(rate))]);
        state.update(sample_at(3099, 1150));
        assert_eq!(state.rates().unwrap().in_msgs, 1000.0);
    }

    #[test]
    fn the_last_stats_stay_while_the_server_does_not_answer() {
        let mut state = state();
        state.set_error("connection refused".to_owned());
        assert_eq!(
            (state.server(), state.error()),
            (None, Some("connection refused"))
        );
        state.update(sample(1, "NA", 100, &[(5, 50)]));
        assert_eq!(state.error(), None);
        state.set_error("gone".to_owned());
        assert_eq!(state.rows().len(), 1);
        // The rate covers the whole outage.
        state.update(sample(11, "NA", 200, &[(5, 60)]));
        assert_eq!(state.rates().unwrap().in_msgs, 10.0);
    }

    #[test]
    fn the_server_sorts_unless_the_order_is_by_rate() {
        let mut state = state();
        let update_twice = |state: &mut State| {
            state.update(sample(1, "NA", 0, &[(3, 10), (1, 0), (2, 0)]));
            state.update(sample(2, "NA", 0, &[(3, 10), (1, 5), (2, 7), (4, 900)]));
            state.rows().iter().map(|row| row.connection.cid).collect()
        };
        let cids: Vec<u64> = update_twice(&mut state);
        assert_eq!(cids, [3, 1, 2, 4]);
        state.options.is_reversed = true;
        let cids: Vec<u64> = update_twice(&mut state);
        assert_eq!(cids, [4, 2, 1, 3]);
        state.options.is_reversed = false;
        state.options.sort = SortKey::Rate;
        let cids: Vec<u64> = update_twice(&mut state);
        assert_eq!(cids, [2, 1, 3, 4], "unknown rates come last");
    }

    #[test]
    fn sort_keys_are_found_by_their_names() {
        for key in SortKey::ALL {
            assert_eq!(SortKey::from_name(key.name()), Some(key));
        }
        assert_eq!(SortKey::from_name("CID"), None);
        assert_eq!(SortKey::Rate.server_sort(), "last");
        assert_eq!(SortKey::MsgsTo.server_sort(), "msgs_to");
    }
}
