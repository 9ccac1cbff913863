//! A line chart with a linear x axis, for timelines and sweeps.

use super::{Picture, VIEWBOX_SIZE, colour, decade_ticks, marker, percent};
use std::fmt::Write as _;

const HEIGHT: usize = 240;
/// A line with at most this many points gets a marker on every point. A longer line marks only
/// isolated points, which would otherwise be invisible.
const MARKED_POINTS_MAX: usize = 40;
/// About the number of x axis labels that fit on a phone.
const TICKS_MAX: f64 = 5.0;

type Formatter = fn(f64) -> String;

#[derive(Debug)]
pub(in crate::report) struct Line {
    pub label: String,
    /// The index of the line's colour and marker.
    pub slot: usize,
    pub is_dashed: bool,
    /// Pairs of x and y. An unknown y leaves a gap.
    pub points: Vec<(f64, Option<f64>)>,
}

#[derive(Debug)]
pub(in crate::report) struct Chart<'a> {
    pub id: String,
    pub title: &'a str,
    pub x_name: &'a str,
    pub format_x: Formatter,
    pub format_y: Formatter,
    /// Whether the y axis is logarithmic. Otherwise it is linear, and starts at 0.
    pub is_logarithmic: bool,
    pub lines: Vec<Line>,
}

/// The range of an axis, and the values that have a grid line.
struct Axis {
    is_logarithmic: bool,
    low: f64,
    high: f64,
    ticks: Vec<f64>,
}

impl Axis {
    /// From 0 to a round number above `max`, in whole steps of at least `min_step`.
    fn linear(max: f64, min_step: f64) -> Axis {
        let target_step = (max / TICKS_MAX).max(min_step);
        let power = 10_f64.powf(target_step.log10().floor());
        let steps = [1.0, 2.0, 5.0].map(|factor| factor * power);
        let step = steps.into_iter().find(|step| *step >= target_step);
        let step = step.unwrap_or(10.0 * power);
        let high = (max / step).ceil().max(1.0) * step;
        let ticks = (0..=10).map(|number| f64::from(number) * step);
        Axis {
            is_logarithmic: false,
            low: 0.0,
            high,
            ticks: ticks.take_while(|tick| *tick < high + step / 2.0).collect(),
        }
    }

    fn logarithmic(min: f64, max: f64) -> Axis {
        let low = min.max(1.0).log10() - 0.1;
        let high = (max.max(1.0).log10() + 0.1).max(low + 0.4);
        Axis {
            is_logarithmic: true,
            low,
            high,
            ticks: decade_ticks(low, high),
        }
    }

    /// The position of a value, from 0 to 1.
    fn fraction(&self, value: f64) -> f64 {
        let value = if self.is_logarithmic {
            value.max(1.0).log10()
        } else {
            value
        };
        ((value - self.low) / (self.high - self.low)).clamp(0.0, 1.0)
    }
}

impl Chart<'_> {
    /// Renders the chart. Returns an empty string if there is no point to draw.
    pub(in crate::report) fn svg(&self) -> String {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let y_values = || {
            points()
                .filter_map(|point| point.1)
                .filter(|y| y.is_finite())
        };
        let Some(max) = y_values().reduce(f64::max) else {
            return String::new();
        };
        let x = Axis::linear(points().map(|point| point.0).fold(0.0, f64::max), 1.0);
        let y = if self.is_logarithmic {
            Axis::logarithmic(y_values().fold(max, f64::min), max)
        } else {
            Axis::linear(max, 1.0)
        };
        let mut content = self.grid(&x, &y);
        let _ = writeln!(
            content,
            "<svg width=\"100%\" height=\"100%\" viewBox=\"0 0 {VIEWBOX_SIZE} {VIEWBOX_SIZE}\" preserveAspectRatio=\"none\">"
        );
        for line in &self.lines {
            content.push_str(&line.path(&x, &y));
        }
        content.push_str("</svg>\n");
        for line in self.lines.iter().filter(|line| !line.is_dashed) {
            content.push_str(&line.markers(&x, &y));
        }
        let picture = Picture {
            id: &self.id,
            class: "curves",
            title: self.title,
            description: "The table below has the figures of this chart.",
            height: HEIGHT,
        };
        picture.svg(&content)
    }

    fn grid(&self, x: &Axis, y: &Axis) -> String {
        let mut text = String::new();
        for &tick in &y.ticks {
            let position = percent(1.0 - y.fraction(tick));
            let _ = writeln!(
                text,
                "<line class=\"line grid\" x1=\"0\" x2=\"100%\" y1=\"{position}\" y2=\"{position}\"/>\
                 <text class=\"left\" x=\"0\" y=\"{position}\" dx=\"-8\" dy=\"0.35em\">{}</text>",
                (self.format_y)(tick)
            );
        }
        for &tick in &x.ticks {
            let position = percent(x.fraction(tick));
            let _ = writeln!(
                text,
                "<line class=\"line grid\" x1=\"{position}\" x2=\"{position}\" y1=\"0\" y2=\"100%\"/>\
                 <text class=\"below\" x=\"{position}\" y=\"100%\" dy=\"1.4em\">{}</text>",
                (self.format_x)(tick)
            );
        }
        let _ = writeln!(
            text,
            "<text class=\"below\" x=\"50%\" y=\"100%\" dy=\"2.8em\">{}</text>",
            self.x_name
        );
        text
    }
}

impl Line {
    /// The runs of consecutive known points.
    fn segments(&self) -> impl Iterator<Item = &[(f64, Option<f64>)]> {
        let segments = self.points.split(|point| point.1.is_none());
        segments.filter(|segment| !segment.is_empty())
    }

    fn path(&self, x: &Axis, y: &Axis) -> String {
        let mut path = String::new();
        for segment in self.segments() {
            for (index, point) in segment.iter().enumerate() {
                let command = if index == 0 { 'M' } else { 'L' };
                let x_pos = x.fraction(point.0) * VIEWBOX_SIZE;
                let y_pos = (1.0 - y.fraction(point.1.unwrap_or_default())) * VIEWBOX_SIZE;
                let _ = write!(path, "{command}{x_pos:.1} {y_pos:.1}");
            }
        }
        if path.is_empty() {
            return path;
        }
        let dashed = if self.is_dashed { " dashed" } else { "" };
        let colour = colour(self.slot);
        format!("<path class=\"line {colour}{dashed}\" d=\"{path}\"/>\n")
    }

    fn markers(&self, x: &Axis, y: &Axis) -> String {
        let is_short = self.points.len() <= MARKED_POINTS_MAX;
        let marked = self
            .segments()
            .filter(|segment| is_short || segment.len() == 1);
        let mut text = String::new();
        for point in marked.flatten() {
            let _ = writeln!(
                text,
                "<svg class=\"mark\" x=\"{}\" y=\"{}\">{}</svg>",
                percent(x.fraction(point.0)),
                percent(1.0 - y.fraction(point.1.unwrap_or_default())),
                marker(self.slot)
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_linear_axis_ends_at_a_round_number() {
        assert_eq!(
            Axis::linear(9.5, 1.0).ticks,
            [0.0, 2.0, 4.0, 6.0, 8.0, 10.0]
        );
        assert_eq!(
            Axis::linear(1300.0, 1.0).ticks,
            [0.0, 500.0, 1000.0, 1500.0]
        );
        assert_eq!(Axis::linear(0.0, 1.0).ticks, [0.0, 1.0]);
    }

    #[test]
    fn an_unknown_value_leaves_a_gap() {
        let line = Line {
            label: String::new(),
            slot: 0,
            is_dashed: false,
            points: vec![(0.0, Some(0.0)), (0.5, None), (1.0, Some(1.0))],
        };
        let axis = Axis::linear(1.0, 1.0);
        assert!(
            line.path(&axis, &axis)
                .contains("d=\"M0.0 1000.0M1000.0 0.0\"")
        );
    }
}
