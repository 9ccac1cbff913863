//! Latency by percentile: for each server a solid curve (corrected) and a dashed one (service
//! time).
//!
//! The percentiles 90 %, 99 %, 99.9 % and so on are evenly spaced on the x axis, as in
//! HdrHistogram's own plots. The latency axis is logarithmic.

use super::{Picture, VIEWBOX_SIZE, colour, decade_ticks, marker, percent};
use crate::report::quantity::time;
use std::fmt::Write as _;

/// A percentile as its number of nines (0 for 0 %, 1 for 90 %, 2 for 99 %), and its latency in ns.
type Point = (f64, f64);

#[derive(Debug)]
pub(in crate::report) struct Curve<'a> {
    pub label: &'a str,
    /// The index of the server's colour and marker.
    pub slot: usize,
    /// The points, in ascending order of percentile.
    pub corrected: Vec<Point>,
    pub service: Vec<Point>,
}

const HEIGHT: usize = 320;
/// The axis ends at 99.9999 %, because more labels would not fit on a phone. The tables show the
/// maximum.
const NINES_MAX: f64 = 6.0;

pub(in crate::report) fn curves(id: &str, heading: &str, curves: &[Curve<'_>]) -> String {
    let axes = Axes::fit(curves);
    let picture = Picture {
        id,
        class: "curves",
        title: &format!("{heading}: latency by percentile"),
        description: &description(curves),
        height: HEIGHT,
    };
    let mut content = axes.grid();
    let _ = writeln!(
        content,
        "<svg width=\"100%\" height=\"100%\" viewBox=\"0 0 {VIEWBOX_SIZE} {VIEWBOX_SIZE}\" preserveAspectRatio=\"none\">"
    );
    // Draw the dashed curves first, so that the solid one is on top where they coincide.
    for curve in curves {
        let class = format!("{} dashed", colour(curve.slot));
        content.push_str(&axes.line(&curve.service, &class));
    }
    for curve in curves {
        content.push_str(&axes.line(&curve.corrected, &colour(curve.slot)));
    }
    content.push_str("</svg>\n");
    for curve in curves {
        content.push_str(&axes.markers(curve));
    }
    picture.svg(&content)
}

fn description(curves: &[Curve<'_>]) -> String {
    let sentences: Vec<String> = curves
        .iter()
        .filter_map(|curve| {
            let first = curve.corrected.first()?;
            let last = curve.corrected.last()?;
            Some(format!(
                "{} from {} to {}",
                curve.label,
                time(first.1),
                time(last.1)
            ))
        })
        .collect();
    format!(
        "Corrected latency: {}. The table below has the percentiles.",
        sentences.join("; ")
    )
}

/// The ends of both axes. Latencies are decimal logarithms of nanoseconds.
struct Axes {
    max_nines: f64,
    log_ns_min: f64,
    log_ns_max: f64,
}

impl Axes {
    fn fit(curves: &[Curve<'_>]) -> Axes {
        let points = || {
            curves
                .iter()
                .flat_map(|curve| curve.corrected.iter().chain(&curve.service))
        };
        let nines = points().map(|point| point.0).fold(1.0, f64::max);
        let latencies = || points().map(|point| log10_ns(point.1));
        let min = latencies().fold(f64::INFINITY, f64::min);
        let max = latencies().fold(0.0, f64::max);
        // Leave a margin around the curves, even if all latencies are equal.
        let log_ns_min = (min.min(max) - 0.1).max(0.0);
        Axes {
            max_nines: nines.min(NINES_MAX),
            log_ns_min,
            log_ns_max: (max + 0.1).max(log_ns_min + 0.4),
        }
    }

    /// Returns a point's position as fractions of the width and height, from the top left.
    fn position(&self, (nines, ns): Point) -> (f64, f64) {
        let y_fraction = (log10_ns(ns) - self.log_ns_min) / (self.log_ns_max - self.log_ns_min);
        (
            (nines / self.max_nines).clamp(0.0, 1.0),
            1.0 - y_fraction.clamp(0.0, 1.0),
        )
    }

    fn grid(&self) -> String {
        let mut text = String::new();
        for ns in decade_ticks(self.log_ns_min, self.log_ns_max) {
            let y = percent(self.position((0.0, ns)).1);
            let _ = writeln!(
                text,
                "<line class=\"line grid\" x1=\"0\" x2=\"100%\" y1=\"{y}\" y2=\"{y}\"/>\
                 <text class=\"left\" x=\"0\" y=\"{y}\" dx=\"-8\" dy=\"0.35em\">{}</text>",
                time(ns)
            );
        }
        for (nines, name) in self.percentile_ticks() {
            let x = percent(self.position((nines, 1.0)).0);
            let _ = writeln!(
                text,
                "<line class=\"line grid\" x1=\"{x}\" x2=\"{x}\" y1=\"0\" y2=\"100%\"/>\
                 <text class=\"below\" x=\"{x}\" y=\"100%\" dy=\"1.4em\">{name}</text>"
            );
        }
        text.push_str(
            "<text class=\"below\" x=\"50%\" y=\"100%\" dy=\"2.8em\">percentile</text>\n",
        );
        text
    }

    fn percentile_ticks(&self) -> impl Iterator<Item = (f64, &'static str)> {
        const NAMES: [&str; 7] = ["0%", "90%", "99%", "99.9%", "99.99%", "99.999%", "99.9999%"];
        let end = self.max_nines;
        (0..)
            .map(f64::from)
            .zip(NAMES)
            .filter(move |(nines, _)| *nines <= end)
    }

    fn line(&self, points: &[Point], class: &str) -> String {
        let visible = points.iter().filter(|point| point.0 <= self.max_nines);
        let positions = visible.map(|point| self.position(*point));
        let mut path: Vec<(String, String)> = Vec::new();
        for (x, y) in positions {
            let position = (
                format!("{:.1}", x * VIEWBOX_SIZE),
                format!("{:.1}", y * VIEWBOX_SIZE),
            );
            // A horizontal stretch needs only its two ends.
            if let [.., before, last] = &path[..]
                && before.1 == position.1
                && last.1 == position.1
            {
                path.pop();
            }
            path.push(position);
        }
        if path.is_empty() {
            return String::new();
        }
        let path: Vec<String> = path.iter().map(|(x, y)| format!("{x} {y}")).collect();
        format!("<path class=\"line {class}\" d=\"M{}\"/>\n", path.join("L"))
    }

    /// Draws the curve's markers at 0 %, 90 %, 99 % and so on.
    fn markers(&self, curve: &Curve<'_>) -> String {
        let mut text = String::new();
        for (nines, _) in self.percentile_ticks() {
            let nearest = curve.corrected.iter().find(|point| point.0 >= nines - 1e-9);
            if let Some((_, ns)) = nearest {
                let (x, y) = self.position((nines, *ns));
                let _ = writeln!(
                    text,
                    "<svg class=\"mark\" x=\"{}\" y=\"{}\">{}</svg>",
                    percent(x),
                    percent(y),
                    marker(curve.slot)
                );
            }
        }
        text
    }
}

/// Returns the decimal logarithm. A latency of 0 is treated as one nanosecond.
fn log10_ns(ns: f64) -> f64 {
    ns.max(1.0).log10()
}
