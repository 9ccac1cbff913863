//! A sweep as a table and a conclusion, for the terminal and for the Markdown and HTML pages.

use super::difference::{CPU_PER_MESSAGE, Metric, P50_LATENCY, P99_LATENCY, THROUGHPUT};
use super::quantity::{ABSENT, percent, plain, pluralize, rate, time};
use crate::columns::{Row, row};
use crate::record::{Point, Record, Sweep, SweepKind};

/// The publishes per second that succeeded.
pub(super) fn achieved_per_s(record: &Record) -> Option<f64> {
    let totals = record.totals().unwrap_or_default();
    if totals.rejected + totals.timed_out > 0 && record.measured_s > 0.0 {
        return Some(totals.acknowledged as f64 / record.measured_s);
    }
    Some(record.published.messages_per_s)
}

pub(super) fn busiest_thread(record: &Record) -> Option<f64> {
    record.server_cost.as_ref()?.busiest_thread
}

/// A row of headings, then a row for each point. The last column has remarks.
pub(crate) fn rows(sweep: &Sweep) -> Vec<Row> {
    let headings = match sweep.sweep {
        SweepKind::Rate => row([
            "offered",
            "achieved",
            "p50",
            "p99",
            "CPU per message",
            "remarks",
        ]),
        SweepKind::Shards => row([
            "shards",
            "throughput",
            "speed-up",
            "busiest thread",
            "CPU per message",
            "remarks",
        ]),
    };
    let base = sweep
        .points
        .first()
        .and_then(|it| it.median(THROUGHPUT.value));
    let text =
        |value: Option<f64>, unit: fn(f64) -> String| value.map_or_else(|| ABSENT.to_owned(), unit);
    let point_row = |point: &Point| {
        let metric = |metric: Metric| text(point.median(metric.value), metric.format);
        let mut row = match sweep.sweep {
            SweepKind::Rate => vec![
                text(point.rate_per_s, rate),
                text(point.median(achieved_per_s), rate),
                metric(P50_LATENCY),
                metric(P99_LATENCY),
            ],
            SweepKind::Shards => {
                let speed_up = point.median(THROUGHPUT.value).zip(base);
                vec![
                    text(point.shards.map(f64::from), plain),
                    metric(THROUGHPUT),
                    text(speed_up.map(|(throughput, base)| throughput / base), |it| {
                        format!("{it:.2}")
                    }),
                    text(point.median(busiest_thread), percent),
                ]
            }
        };
        row.extend([metric(CPU_PER_MESSAGE), remarks(point)]);
        row
    };
    let mut rows = vec![headings];
    rows.extend(sweep.points.iter().map(point_row));
    rows
}

fn remarks(point: &Point) -> String {
    let limited = point
        .records
        .iter()
        .filter(|it| it.generator_cost.was_bottleneck);
    let is_limited = 2 * limited.count() > point.records.len();
    let remarks = [
        // Use only the first line, because an error may be followed by the server's log.
        point.miss.as_deref().and_then(|miss| miss.lines().next()),
        point.sharing.as_deref(),
        is_limited.then_some("limited by the load generator"),
    ];
    remarks.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Returns whether the sweep's result is good, and a summary in a sentence or two.
pub(crate) fn conclusion(sweep: &Sweep) -> (bool, String) {
    let (mut passed, mut text) = match sweep.sweep {
        SweepKind::Rate => rate_conclusion(sweep),
        SweepKind::Shards => shard_conclusion(sweep),
    };
    let failed = sweep
        .records()
        .filter(|it| it.verdict.has_violations())
        .count();
    if failed > 0 {
        passed = false;
        text += &format!(" {} failed verification.", pluralize(failed, "run"));
    }
    if sweep.interrupted {
        passed = false;
        text += " The sweep was interrupted.";
    }
    (passed, text)
}

fn rate_conclusion(sweep: &Sweep) -> (bool, String) {
    let condition = match sweep.max_p99_ns {
        Some(limit_ns) => format!("sustained with a p99 of at most {}", time(limit_ns)),
        None => "sustained".to_owned(),
    };
    let Some(highest) = sweep.highest_per_s else {
        return (false, format!("No rate was {condition}."));
    };
    let mut text = format!("The highest rate {condition} is {}.", rate(highest));
    let is_limited = |run: &Record| run.generator_cost.was_bottleneck && run.verdict.is_clean();
    match sweep.points.iter().find(|it| it.rate_per_s > Some(highest)) {
        None => text += " No higher rate was tried.",
        Some(next) if next.records.iter().any(is_limited) => {
            text += " Above it, the load generator was a limit, so the server may sustain more.";
        }
        Some(_) => {}
    }
    (true, text)
}

fn shard_conclusion(sweep: &Sweep) -> (bool, String) {
    let first_sharing_cores = sweep.points.iter().find(|point| point.sharing.is_some());
    match first_sharing_cores.and_then(|point| point.shards) {
        None => (true, "Each shard had a core of its own.".to_owned()),
        Some(shards) => {
            let text = format!(
                "From {} on, the shards share cores, so their throughput does not show how the \
                 server scales. The busiest thread's share still shows how evenly it divides its work.",
                pluralize(shards.into(), "shard")
            );
            (false, text)
        }
    }
}
