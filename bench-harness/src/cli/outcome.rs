//! The result of a run as text for a terminal.

use super::histogram;
use crate::columns::{Row, align, row};
use crate::latency::Histograms;
use crate::record::{Disk, Distribution, GeneratorCost, Latency, Record, ServerCost, Traffic};
use crate::report::quantity::{bytes, cores, count, plain, rate, seconds, time};
use crate::report::{notes, threads, timeline};
use crate::scenario::{Exchange, Work};

/// Formats the full result. `pids` are the server processes.
pub(super) fn text(record: &Record, histograms: Option<&Histograms>, pids: &[u32]) -> String {
    let mut text = heading(record, pids);
    if record.loads.is_empty() {
        text += &load_text(record, histograms);
    } else {
        for load in &record.loads {
            text += &format!("{}\n", title(load));
            text += &load_text(load, None);
            text += &warnings_text(load);
            text.push('\n');
        }
        text += "all loads together\n";
    }

    if let Some(cost) = &record.server_cost {
        text += &server_cost_text(record, cost);
    }
    if let Some(disk_stats) = &record.disk {
        text += &disk_text(disk_stats);
    }
    if let Some(writes) = notes::disk_writes(&[record]) {
        text += &format!("  writes      {writes}\n");
    }
    text += &generator_cost_text(record, &record.generator_cost);
    text + &warnings_text(record)
}

/// Formats the traffic, the latencies and the verdict of one load.
fn load_text(record: &Record, histograms: Option<&Histograms>) -> String {
    let mut text = traffic(record);
    if let Some(latency) = &record.latency {
        text.push('\n');
        text += &latencies(record, latency);
    }
    if let Some(histograms) = histograms {
        text.push('\n');
        text += &histogram::text("corrected", &histograms.corrected);
    }
    text.push('\n');
    text += &format!("  verified    {}\n", verdict(record));
    let problems = timeline::problems(&record.totals().unwrap_or_default());
    if !problems.is_empty() {
        text += &format!("  problems    {problems}\n");
    }
    if let Some(jetstream_verdict) = record.stored.filter(|totals| totals.unacknowledged > 0) {
        text += &format!(
            "  stored      {} messages, including the warm-up; {} of them without an ack\n",
            count(jetstream_verdict.messages),
            count(jetstream_verdict.unacknowledged)
        );
    }
    if let Some(missed) = record.missed_rate() {
        text += &format!("  rate        MISSED: {missed}\n");
    }
    if let Some(slow) = notes::slow_subscribers(&[record]) {
        text += &format!("  slow        {slow}\n");
    }
    text
}

fn warnings_text(record: &Record) -> String {
    let mut text = String::new();
    for warning in &record.warnings {
        text += &format!("  warning: {warning}\n");
    }
    text
}

/// The scenario's name and description.
fn title(record: &Record) -> String {
    let scenario = &record.scenario;
    if scenario.about.is_empty() {
        return scenario.title();
    }
    format!("{}: {}", scenario.title(), scenario.about)
}

fn heading(record: &Record, pids: &[u32]) -> String {
    let pids: Vec<String> = pids.iter().map(ToString::to_string).collect();
    let processes = match &pids[..] {
        [] => String::new(),
        [processes] => format!(" (process {processes})"),
        _ => format!(" (processes {})", pids.join(", ")),
    };
    let interrupted = if record.interrupted {
        ", interrupted"
    } else {
        ""
    };
    format!(
        "{}\n{} at {}{}{processes}, measured {}{interrupted}\n\n",
        title(record),
        record.server.version,
        record.server.address,
        record.server.cluster_note(),
        seconds(record.measured_s)
    )
}

fn traffic(record: &Record) -> String {
    let names = match (record.scenario.exchange, &record.scenario.jetstream) {
        (Exchange::Publish, _) => ["published", "delivered"],
        (Exchange::Request { .. }, None) => ["requested", "answered"],
        (Exchange::Request { .. }, Some(jetstream)) => match jetstream.work {
            Work::Get => ["asked", "found"],
            Work::Put => ["put", "stored"],
            _ => ["published", "stored"],
        },
    };
    let line = |name: &str, traffic: &Traffic| -> Row {
        let bytes_per_s = if record.measured_s > 0.0 {
            traffic.payload_bytes as f64 / record.measured_s
        } else {
            0.0
        };
        vec![
            format!("{name:<10}"),
            count(traffic.messages),
            rate(traffic.messages_per_s),
            format!("{}/s", bytes(bytes_per_s)),
        ]
    };
    align(
        &[
            row(["", "messages", "rate", "payload"]),
            line(names[0], &record.published),
            line(names[1], &record.delivered),
        ],
        "  ",
    )
}

fn latencies(record: &Record, latency: &Latency) -> String {
    let title = match (record.scenario.exchange, &record.scenario.jetstream) {
        (Exchange::Publish, None) => "latency",
        (Exchange::Request { .. }, None) => "round trip",
        (_, Some(jetstream)) => match jetstream.work {
            Work::Publish | Work::Put => "until ack",
            Work::Get => "round trip",
            Work::Fetch => "for a batch",
            Work::Consume | Work::Live | Work::Queue => "latency",
        },
    };
    let line = |name: &str, distribution: &Distribution| -> Row {
        let percentiles = [
            distribution.p50_ns,
            distribution.p90_ns,
            distribution.p99_ns,
            distribution.p999_ns,
            distribution.p9999_ns,
            distribution.max_ns,
        ];
        std::iter::once(format!("{name:<10}"))
            .chain(percentiles.iter().map(|&ns| time(ns as f64)))
            .collect()
    };
    let rows = [
        row([title, "p50", "p90", "p99", "p99.9", "p99.99", "max"]),
        line("corrected", &latency.corrected),
        line("service", &latency.service),
    ];
    align(&rows, "  ")
}

fn verdict(record: &Record) -> String {
    if let Some(reason) = &record.aborted {
        let verdict = &record.verdict;
        return format!("UNKNOWN, with {verdict} so far: {reason}");
    }
    if record.part.is_some() && record.verdict.is_clean() {
        return "unknown until `merge` has the records of both roles".to_owned();
    }
    let jetstream = record.scenario.jetstream.as_ref();
    let has_replies = jetstream.is_some_and(|jetstream| jetstream.work.is_request_reply());
    if let (Some(jetstream), true) = (jetstream, has_replies && record.verdict.is_clean()) {
        return jetstream_verdict(record, jetstream.work);
    }
    let noun = match record.scenario.exchange {
        Exchange::Publish => "deliveries",
        Exchange::Request { .. } => "answers",
    };
    if !record.verdict.is_clean() && record.is_verified() {
        return format!("{}, which --max-errors tolerates", record.verdict);
    }
    if !record.verdict.is_clean() {
        return format!("FAILED: {}", record.verdict);
    }
    if record.scenario.subscribers == 0 {
        return "not applicable: there were no subscribers".to_owned();
    }
    let delivered = count(record.delivered.messages);
    let has_failover = record.totals().is_some_and(|totals| totals.has_failover());
    if record.scenario.verify && jetstream.is_some() && has_failover {
        format!("{delivered} {noun}, including redeliveries: none is missing or damaged")
    } else if record.scenario.verify {
        format!("{delivered} {noun}: each once, in order, undamaged")
    } else {
        format!("{delivered} {noun} counted; order and content not verified")
    }
}

/// Formats the verification result of a JetStream load.
fn jetstream_verdict(record: &Record, work: Work) -> String {
    let delivered = count(record.delivered.messages);
    match (record.scenario.verify, work) {
        (true, Work::Get) => format!("{delivered} values: each is that of its key"),
        (true, Work::Put) => {
            format!("{delivered} acknowledged puts, read back: each key has its last value")
        }
        (true, _) => format!(
            "{delivered} acknowledged messages, read back: each is stored once, in order, undamaged"
        ),
        (false, _) => format!("{delivered} responses counted; the streams were not read"),
    }
}

fn disk_text(disk_text: &Disk) -> String {
    format!(
        "  disk        an fsync takes {}, the slowest took {}\n",
        time(disk_text.flush_ns as f64),
        time(disk_text.flush_slowest_ns as f64)
    )
}

fn server_cost_text(record: &Record, cost: &ServerCost) -> String {
    let unit = match record.scenario.exchange {
        Exchange::Publish => "per message in and out",
        Exchange::Request { .. } if record.scenario.jetstream.is_some() => "per answer",
        Exchange::Request { .. } => "per round trip",
    };
    let mut text = format!(
        "  server      {} {unit} (user {}, system {} in all)\n",
        time(cost.ns_per_message),
        time(cost.user_ns as f64),
        time(cost.system_ns as f64),
    );
    text += &format!(
        "              memory {} before, {} peak; context switches: {} voluntary, {} involuntary\n",
        bytes(cost.memory_before_bytes as f64),
        bytes(cost.memory_peak_bytes as f64),
        count(cost.voluntary_switches),
        count(cost.involuntary_switches),
    );
    if let Some(share) = cost.busiest_shard {
        text += &format!(
            "              the busiest shard took {:.0} % of the time of all shards\n",
            share * 100.0
        );
    }
    if let (Some(share), Some(name)) = (cost.busiest_thread, &cost.busiest_thread_name) {
        text += &format!(
            "              the busiest thread took {:.0} % of its server's time: {name}\n",
            share * 100.0
        );
    }
    text += &threads::text(&cost.threads, "              ");
    if let Some(calls) = cost.system_calls_per_message {
        let per_call = |bytes_per_call: Option<f64>, name: &str| {
            bytes_per_call.map_or_else(String::new, |unit| format!(", {} a {name}", bytes(unit)))
        };
        text += &format!(
            "              {} system calls per message{}{}\n",
            plain(calls),
            per_call(cost.bytes_per_receive, "receive"),
            per_call(cost.bytes_per_send, "send"),
        );
    }
    text
}

fn generator_cost_text(record: &Record, cost: &GeneratorCost) -> String {
    let unit = match record.scenario.exchange {
        Exchange::Publish => "per message",
        Exchange::Request { .. } if record.scenario.jetstream.is_some() => "per answer",
        Exchange::Request { .. } => "per round trip",
    };
    let threads = match cost.threads {
        1 => "1 thread".to_owned(),
        threads => format!("{threads} threads"),
    };
    let cores = if record.generator_cores.is_empty() {
        String::new()
    } else {
        format!(" on {}", cores(&record.generator_cores))
    };
    format!(
        "  generator   {} {unit}, {threads}{cores}, the busiest one {:.0} % of the time\n",
        time(cost.ns_per_message),
        cost.busiest_thread * 100.0
    )
}
