//! The summary lines above the table, in nats-top's format. No I/O.

use super::alerts;
use super::number_format;
use super::state::{Options, Rates, State};

/// Formats the server's status and traffic. Empty before the first sample.
pub(super) fn server(state: &State) -> Vec<String> {
    let Some(server) = state.server() else {
        return Vec::new();
    };

    let mut first_line = format!("NATS server version {}", server.version);
    if !server.trunkline.is_empty() {
        first_line = format!("Trunkline {} ({first_line})", server.trunkline);
    }
    first_line.push_str(&format!(
        "  {}  (uptime: {})",
        server.server_name, server.uptime
    ));

    let Options {
        raw_bytes,
        raw_counts,
        ..
    } = state.options;
    let rates = state.rates();
    let direction = |name: &str, msgs: u64, bytes: u64, select: fn(Rates) -> (f64, f64)| {
        let (msgs_rate, bytes_rate) = match rates.map(select) {
            Some((msgs, bytes)) => (
                number_format::rate(msgs, raw_counts),
                number_format::byte_rate(bytes, raw_bytes),
            ),
            None => ("-".to_owned(), "-".to_owned()),
        };
        format!(
            "  {name:4} Msgs: {}  Bytes: {}  Msgs/Sec: {msgs_rate}  Bytes/Sec: {bytes_rate}",
            number_format::count(msgs, raw_counts),
            number_format::bytes(bytes, raw_bytes),
        )
    };

    let traffic = server.traffic;
    vec![
        first_line,
        format!("Server: {}", server.server_id),
        format!(
            "  Load: CPU: {:.1}%  Memory: {}  Slow Consumers: {}  Subscriptions: {}",
            server.cpu,
            number_format::bytes(server.mem, raw_bytes),
            number_format::count(server.slow_consumers, raw_counts),
            number_format::count(server.subscriptions, raw_counts),
        ),
        direction("In:", traffic.in_msgs, traffic.in_bytes, |rates| {
            (rates.in_msgs, rates.in_bytes)
        }),
        direction("Out:", traffic.out_msgs, traffic.out_bytes, |rates| {
            (rates.out_msgs, rates.out_bytes)
        }),
    ]
}

/// Formats the line between the summary and the table, which lists the alerts that concern none of
/// the listed streams and consumers.
pub(super) fn unassigned_alerts(state: &State) -> String {
    alerts::line(&state.stream_totals().troubles)
}

/// Formats the heading of the current table.
pub(super) fn table_heading(state: &State) -> String {
    if state.options.with_edges {
        edges_heading(state)
    } else if state.options.with_streams {
        streams_heading(state)
    } else {
        connections_heading(state)
    }
}

fn edges_heading(state: &State) -> String {
    let edges_heading = state.edges();
    format!(
        "Leaf nodes: {}  Gateway links: {}  Down: {}",
        edges_heading.leaf_count, edges_heading.gateway_count, edges_heading.down_count
    )
}

fn streams_heading(state: &State) -> String {
    let totals = state.stream_totals();
    if totals.disabled {
        return "The server has no JetStream".to_owned();
    }
    let options = &state.options;
    let mut line = format!(
        "Streams: {}  Consumers: {}  Messages: {}  Bytes: {}",
        totals.count,
        totals.consumers,
        number_format::count(totals.messages, options.raw_counts),
        number_format::bytes(totals.bytes, options.raw_bytes),
    );
    if let Some(meta_group) = &totals.catalog {
        line.push_str(&format!("  Meta leader: {}", meta_group.leader()));
        let missing = meta_group.offline_names();
        if !missing.is_empty() {
            line.push_str(&format!("  Missing: {missing}"));
        }
    }
    line + &alerts::flush_times(&totals.disks)
}

/// Formats the total number of connections, and how many of them are shown.
fn connections_heading(state: &State) -> String {
    let total = state.connections_total();
    match u64::try_from(state.rows().len()) {
        Ok(visible) if visible < total => format!("Connections: {total}  ({visible} shown)"),
        _ => format!("Connections: {total}"),
    }
}
