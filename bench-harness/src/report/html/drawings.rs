//! The page's bar charts and latency percentile curves, with captions and legends. A chart without
//! data is omitted.

use super::Escaped;
use crate::record::Spread;
use crate::report::digest::{Case, Part, Series, latency_curve};
use crate::report::plot::{Bar, Bars, Curve, curves, swatch};
use crate::report::quantity::{bytes, rate, time};
use std::fmt::Write as _;

/// A metric that is drawn as bars for all cases.
pub(super) struct BarMetric {
    pub(super) id: &'static str,
    pub(super) heading: &'static str,
    description: &'static str,
    caption: &'static str,
    format: fn(f64) -> String,
    value: fn(&Series<'_>) -> Option<Spread>,
}

pub(super) const BAR_METRICS: [BarMetric; 3] = [
    BarMetric {
        id: "throughput",
        heading: "Throughput",
        description: "delivered messages per second",
        caption: "Delivered messages per second. More is better. With a fixed rate, equal bars mean that the servers kept up.",
        format: rate,
        value: |series| series.delivered_per_s(),
    },
    BarMetric {
        id: "cpu",
        heading: "CPU per message",
        description: "CPU time of the server per message",
        caption: "CPU time of the server (user and system) per message in or out, or per request. Less is better.",
        format: time,
        value: |series| series.server_ns_per_message(),
    },
    BarMetric {
        id: "memory",
        heading: "Memory per idle connection",
        description: "memory of the server per idle connection",
        caption: "How much the server's memory grew, divided by the idle connections. Less is better.",
        format: bytes,
        value: |series| series.memory_per_connection_bytes(),
    },
];

impl BarMetric {
    pub(super) fn bars(&self, part_number: usize, part: &Part<'_>) -> String {
        let mut panels = String::new();
        for (index, case) in (1..).zip(&part.cases) {
            let value_of = |series: &Series<'_>| (self.value)(series);
            if case.series.iter().all(|series| value_of(series).is_none()) {
                continue;
            }
            let bars = Bars {
                id: &format!("{}-{part_number}-{index}", self.id),
                heading: &case.title(),
                metric: self.description,
                format: self.format,
                bars: case
                    .series
                    .iter()
                    .map(|series| Bar {
                        label: &series.label,
                        slot: series.style_index,
                        value: value_of(series),
                    })
                    .collect(),
            };
            let _ = write!(
                panels,
                "<div>\n<p>{}</p>\n{}</div>\n",
                Escaped(&case.title()),
                bars.svg()
            );
        }
        if panels.is_empty() {
            return String::new();
        }
        let ranges = if part.cases.iter().any(Case::has_rounds) {
            " A bar is the median of the rounds, the thin line on it their range."
        } else {
            ""
        };
        format!(
            "<figure>\n<figcaption>{}{ranges} Each case has its own scale.</figcaption>\n\
             <div class=\"panels\">\n{panels}</div>\n</figure>\n",
            self.caption
        )
    }
}

/// The latency curves of one case.
pub(super) fn latency(id: &str, case: &Case<'_>) -> String {
    let latency_curves: Vec<Curve<'_>> = case
        .series
        .iter()
        .filter_map(|series| {
            Some(Curve {
                label: &series.label,
                slot: series.style_index,
                corrected: latency_curve(series.corrected.as_ref()?),
                service: series
                    .service
                    .as_ref()
                    .map(latency_curve)
                    .unwrap_or_default(),
            })
        })
        .collect();
    if latency_curves.is_empty() {
        return String::new();
    }
    let mut legend = String::new();
    for line in &latency_curves {
        let _ = writeln!(
            legend,
            "<li>{} {}</li>",
            swatch(line.slot, false),
            Escaped(line.label)
        );
    }
    let rounds = if case.has_rounds() {
        " of all rounds"
    } else {
        ""
    };
    format!(
        "<figure>\n<figcaption>Latency{rounds} by percentile. Lower is better. \
         Solid: from the time at which a message should have been sent (corrected). \
         Dashed: from the time at which it was sent (service time).\
         </figcaption>\n<ul class=\"legend\">\n{legend}</ul>\n{}</figure>\n",
        curves(&format!("curves-{id}"), &case.title(), &latency_curves)
    )
}
