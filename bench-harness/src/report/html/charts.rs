//! The line charts of the page: a run over time, and sweeps.

use super::Escaped;
use super::tables;
use crate::record::{Distribution, Point, Record, Scaling, ScalingCase, Sweep, SweepKind};
use crate::report::difference::{P50_LATENCY, P99_LATENCY, THROUGHPUT};
use crate::report::plot::{Chart, Line, swatch};
use crate::report::quantity::{plain, rate, time};
use crate::report::{self, sweep, timeline};
use crate::scenario::Rate;
use crate::timeline::{Counts, Interval};
use std::fmt::Write as _;

/// Draws the rates, problems and latencies of each second. Empty for a run of less than two
/// intervals.
pub(super) fn timeline(id: &str, label: &str, run: &Record) -> String {
    if run.timeline.len() < 2 {
        return String::new();
    }
    // `slot` selects the line's colour and mark. Reference lines use slot 7.
    let line = |label: &str, slot, value: &dyn Fn(&Interval) -> Option<f64>| {
        let point = |interval: &Interval| {
            (
                interval.start_s + interval.duration_s / 2.0,
                value(interval),
            )
        };
        Line {
            label: label.to_owned(),
            slot,
            is_dashed: false,
            points: run.timeline.iter().map(point).collect(),
        }
    };
    let chart = |name: &str, title, format_y, is_logarithmic, lines| Chart {
        id: format!("{name}-{id}"),
        title,
        x_name: "seconds",
        format_x: plain,
        format_y,
        is_logarithmic,
        lines,
    };
    let totals = run.totals().unwrap_or_default();
    let mut rates = Vec::new();
    if let Rate::PerSecond(offered) = run.scenario.rate {
        rates.push(Line {
            is_dashed: true,
            ..line("offered", 7, &|_| Some(offered))
        });
    }
    for (slot, (name, count)) in timeline::flows(run).into_iter().enumerate() {
        rates.push(line(name, slot, &|interval| {
            Some(interval.per_s(count(&interval.counts)))
        }));
    }
    let mut problems = Vec::new();
    for (index, (name, total)) in totals.problems().into_iter().enumerate() {
        let count = |counts: &Counts| counts.problems()[index].1 as f64;
        if total > 0 {
            problems.push(line(name, 3 + index, &|interval| {
                Some(count(&interval.counts))
            }));
        }
    }
    let percentile = |name, slot, pick: fn(&Distribution) -> u64| {
        line(name, slot, &|interval| {
            Some(pick(&interval.latency.as_ref()?.corrected) as f64)
        })
    };
    let latencies = vec![
        percentile("p50", 0, |interval| interval.p50_ns),
        percentile("p99", 1, |interval| interval.p99_ns),
        percentile("max", 2, |interval| interval.max_ns),
    ];
    let mut text = figure(
        &format!("{label}: messages per second. A failover shows as a dip."),
        &chart("rates", "Messages per second over time", rate, false, rates),
    );
    text += &figure(
        &format!(
            "{label}: problems in each second, on a logarithmic scale. Seconds without any have no mark."
        ),
        &chart(
            "problems",
            "Problems over time",
            plain,
            true,
            without_zeros(problems),
        ),
    );
    text += &figure(
        &format!(
            "{label}: corrected latency of the messages that arrived in each second. Lower is better."
        ),
        &chart("latency", "Latency over time", time, true, latencies),
    );
    let table = tables::plain_table(&format!("{label}, each second"), &timeline::rows(run));
    text + &format!("<details>\n<summary>Results per second</summary>\n{table}</details>\n")
}

/// Blanks the zero values, which a logarithmic axis cannot show.
fn without_zeros(mut lines: Vec<Line>) -> Vec<Line> {
    for point in lines.iter_mut().flat_map(|line| &mut line.points) {
        point.1 = point.1.filter(|count| *count > 0.0);
    }
    lines
}

/// The charts and tables of sweeps of one kind, with a line for each sweep.
pub(super) fn sweeps(id: usize, sweeps: &[(String, &Sweep)]) -> String {
    let mut text = match sweeps.first().map(|(_, sweep)| sweep.sweep) {
        None => return String::new(),
        Some(SweepKind::Rate) => rate_chart(id, sweeps),
        Some(SweepKind::Shards) => shard_charts(id, sweeps),
    };
    for (label, sweep) in sweeps {
        text += &tables::plain_table(label, &sweep::rows(sweep));
    }
    text
}

fn lines(sweeps: &[(String, &Sweep)], point: impl Fn(&Point) -> (f64, Option<f64>)) -> Vec<Line> {
    let line = |(slot, (label, sweep)): (usize, &(String, &Sweep))| {
        let measured = sweep.points.iter().filter(|it| !it.records.is_empty());
        Line {
            label: label.clone(),
            slot,
            is_dashed: false,
            points: measured.map(&point).collect(),
        }
    };
    sweeps.iter().enumerate().map(line).collect()
}

fn rate_chart(id: usize, sweeps: &[(String, &Sweep)]) -> String {
    let achieved = |point: &Point| point.median(sweep::achieved_per_s).unwrap_or_default();
    let p50 = lines(sweeps, |point| {
        (achieved(point), point.median(P50_LATENCY.value))
    });
    let mut all_lines = lines(sweeps, |point| {
        (achieved(point), point.median(P99_LATENCY.value))
    });
    all_lines.extend(p50.into_iter().map(|line| Line {
        label: format!("{}, p50", line.label),
        is_dashed: true,
        ..line
    }));
    let xs = all_lines
        .iter()
        .flat_map(|line| &line.points)
        .map(|point| point.0);
    let max_rate = xs.fold(0.0, f64::max);
    if let Some(limit_ns) = sweeps[0].1.max_p99_ns {
        all_lines.push(Line {
            label: "limit".to_owned(),
            slot: 7,
            is_dashed: true,
            points: vec![(0.0, Some(limit_ns)), (max_rate, Some(limit_ns))],
        });
    }
    let chart = Chart {
        id: format!("sweep-latency-{id}"),
        title: "Latency against throughput",
        x_name: "messages sent per second",
        format_x: rate,
        format_y: time,
        is_logarithmic: true,
        lines: all_lines,
    };
    figure(
        "Corrected p99 latency against the rate that each run achieved. Lower is better.",
        &chart,
    )
}

fn shard_charts(id: usize, sweeps: &[(String, &Sweep)]) -> String {
    let shards = |point: &Point| f64::from(point.shards.unwrap_or_default());
    let chart = |name: &str, title, format_y, lines| Chart {
        id: format!("sweep-{name}-{id}"),
        title,
        x_name: "shards",
        format_x: plain,
        format_y,
        is_logarithmic: false,
        lines,
    };
    let throughput = lines(sweeps, |it| (shards(it), it.median(THROUGHPUT.value)));
    let percent = |point: &Point| Some(point.median(sweep::busiest_thread)? * 100.0);
    let mut shares = lines(sweeps, |it| (shards(it), percent(it)));
    let even_split = lines(&sweeps[..1], |it| (shards(it), Some(100.0 / shards(it))));
    shares.extend(even_split.into_iter().map(|line| Line {
        label: "an even split".to_owned(),
        slot: 7,
        is_dashed: true,
        ..line
    }));
    figure(
        "Throughput against the number of shards. Higher is better.",
        &chart("throughput", "Throughput by shards", rate, throughput),
    ) + &figure(
        "The busiest thread's share of the server's CPU time. It limits what more cores can give.",
        &chart(
            "share",
            "The busiest thread's share",
            |it| format!("{} %", plain(it)),
            shares,
        ),
    )
}

/// The table of all loads, and for each load a chart of its CPU time by shard count.
pub(super) fn scaling(id: usize, result: &Scaling) -> String {
    let mut text = tables::plain_table("Costs per operation", &report::scaling::rows(result));
    let loads = result
        .scaling
        .chunk_by(|left, right| left.load == right.load);
    for (index, cases) in loads.enumerate() {
        let line = |label: &str, slot, figure: fn(&ScalingCase) -> Option<f64>| Line {
            label: label.to_owned(),
            slot,
            is_dashed: false,
            points: cases
                .iter()
                .filter_map(|case| Some((f64::from(case.shards?), figure(case))))
                .collect(),
        };
        let chart = Chart {
            id: format!("scaling-{id}-{index}"),
            title: "CPU time per operation by shards",
            x_name: "shards",
            format_x: plain,
            format_y: time,
            is_logarithmic: false,
            lines: vec![
                line("all threads", 0, ScalingCase::cpu_ns),
                line("the busiest thread", 1, ScalingCase::busiest_ns),
            ],
        };
        let caption = format!(
            "{}: CPU time per operation. Lower is better.",
            cases[0].load
        );
        text += &figure(&caption, &chart);
    }
    text
}

/// A chart with its caption and legend. Empty if there is nothing to draw.
fn figure(caption: &str, chart: &Chart<'_>) -> String {
    let svg = chart.svg();
    if svg.is_empty() {
        return svg;
    }
    let mut legend = String::new();
    for line in &chart.lines {
        let swatch = swatch(line.slot, line.is_dashed);
        let _ = writeln!(legend, "<li>{swatch} {}</li>", Escaped(&line.label));
    }
    format!(
        "<figure>\n<figcaption>{}</figcaption>\n<ul class=\"legend\">\n{legend}</ul>\n{svg}</figure>\n",
        Escaped(caption)
    )
}
