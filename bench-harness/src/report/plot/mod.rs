//! The charts of the HTML page, as SVG without scripts.
//!
//! Horizontal positions are percentages, and all other sizes are pixels. So a chart fills the page,
//! and its text has the same size on a wide screen and on a phone. Colours are classes in
//! `page.css`.

mod bars;
mod curves;
mod lines;

pub(super) use bars::{Bar, Bars};
pub(super) use curves::{Curve, curves};
pub(super) use lines::{Chart, Line};

use super::html::Escaped;

/// Number of distinct series colours. Further series reuse them with a different marker.
const COLOURS: usize = 8;
/// Size of the SVG `viewBox` in which lines are drawn. It stretches with the page.
const VIEWBOX_SIZE: f64 = 1000.0;
/// A logarithmic axis that spans at least this many decades has grid lines only at the powers of
/// ten.
const DECADES_WITH_STEPS: f64 = 3.0;

/// A drawing with its texts for screen readers.
struct Picture<'a> {
    /// Unique on the page.
    id: &'a str,
    class: &'static str,
    title: &'a str,
    description: &'a str,
    height: usize,
}

impl Picture<'_> {
    fn svg(&self, content: &str) -> String {
        let id = self.id;
        format!(
            "<svg class=\"{}\" height=\"{}\" role=\"img\" aria-labelledby=\"{id}-title {id}-desc\">\n\
             <title id=\"{id}-title\">{}</title>\n<desc id=\"{id}-desc\">{}</desc>\n{content}</svg>\n",
            self.class,
            self.height,
            Escaped(self.title),
            Escaped(self.description),
        )
    }
}

/// Returns the CSS class with the colour of the series whose index is `slot`.
fn colour(slot: usize) -> String {
    format!("s{}", slot % COLOURS)
}

/// Formats a fraction of the width or height as a percentage.
fn percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}

/// The values with a grid line on a logarithmic axis, whose ends are given as decimal logarithms.
fn decade_ticks(lowest: f64, highest: f64) -> Vec<f64> {
    let steps: &[f64] = match highest - lowest {
        decades if decades < 0.9 => &[1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 7.0],
        decades if decades < DECADES_WITH_STEPS => &[1.0, 2.0, 5.0],
        _ => &[1.0],
    };
    let powers = (0..20).map(|power| 10_f64.powi(power));
    powers
        .flat_map(|unit| steps.iter().map(move |step| unit * step))
        .filter(|value| (lowest..=highest).contains(&value.log10()))
        .collect()
}

/// Returns a series' marker. Its shape distinguishes series for readers who cannot see the colours.
fn marker(slot: usize) -> String {
    // A circle, a square, a triangle, a diamond and an inverted triangle.
    let shape = match slot % 5 {
        0 => "M-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0z",
        1 => "M-4-4h8v8h-8z",
        2 => "M0-5l5 9h-10z",
        3 => "M0-6l6 6-6 6-6-6z",
        _ => "M0 5l5-9h-10z",
    };
    format!("<path class=\"fill {}\" d=\"{shape}\"/>", colour(slot))
}

/// The line and the mark of a series for a legend. The text beside it says the same, so screen
/// readers skip it.
pub(super) fn swatch(slot: usize, is_dashed: bool) -> String {
    let (style, mark) = if is_dashed {
        (" dashed", String::new())
    } else {
        ("", marker(slot))
    };
    format!(
        "<svg class=\"swatch\" viewBox=\"-14 -7 28 14\" aria-hidden=\"true\">\
         <path class=\"line {}{style}\" d=\"M-14 0h28\"/>{mark}</svg>",
        colour(slot),
    )
}
