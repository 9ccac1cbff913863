//! A horizontal bar chart of one metric in one case (a scenario at one rate), with a bar per
//! server. The bar shows the median, and a thin line over it shows the range of the rounds.

use super::{Escaped, Picture, colour, percent};
use crate::record::Spread;
use crate::report::quantity::ABSENT;
use std::fmt::Write as _;

#[derive(Debug)]
pub(in crate::report) struct Bars<'a> {
    pub id: &'a str,
    /// The title of the case.
    pub heading: &'a str,
    /// What the bars show, such as `delivered messages per second`.
    pub metric: &'a str,
    pub format: fn(f64) -> String,
    pub bars: Vec<Bar<'a>>,
}

#[derive(Debug)]
pub(in crate::report) struct Bar<'a> {
    pub label: &'a str,
    /// The index of the server's colour.
    pub slot: usize,
    pub value: Option<Spread>,
}

const ROW_HEIGHT: usize = 30;
const BAR_HEIGHT: usize = 18;
/// Length of the longest bar, as a fraction of the width. The rest is for its value.
const MAX_BAR_LENGTH: f64 = 0.72;
/// Maximum label length. The tables show the full name.
const MAX_LABEL_CHARS: usize = 18;

impl Bars<'_> {
    pub(in crate::report) fn svg(&self) -> String {
        let picture = Picture {
            id: self.id,
            class: "bars",
            title: &format!("{}: {}", self.heading, self.metric),
            description: &self.description(),
            height: ROW_HEIGHT * self.bars.len(),
        };
        let rows = self.bars.iter().enumerate();
        let mut content: String = rows.map(|(row, bar)| self.row(row, bar)).collect();
        content.push_str("<line class=\"line muted\" x1=\"0\" x2=\"0\" y1=\"0\" y2=\"100%\"/>\n");
        picture.svg(&content)
    }

    fn row(&self, row: usize, bar: &Bar<'_>) -> String {
        let middle = ROW_HEIGHT * row + ROW_HEIGHT / 2;
        let mut text = format!(
            "<text class=\"left\" x=\"0\" y=\"{middle}\" dx=\"-8\" dy=\"0.35em\">{}</text>",
            Escaped(&truncate_label(bar.label))
        );
        let (end, number) = match bar.value {
            None => (0.0, ABSENT.to_owned()),
            Some(value) => {
                let _ = write!(
                    text,
                    "<rect class=\"fill {}\" x=\"0\" y=\"{}\" width=\"{}\" height=\"{BAR_HEIGHT}\"/>",
                    colour(bar.slot),
                    middle - BAR_HEIGHT / 2,
                    percent(self.length(value.median)),
                );
                text.push_str(&self.range(value, middle));
                let end = self.length(value.median.max(value.greatest));
                (end, (self.format)(value.median))
            }
        };
        let _ = writeln!(
            text,
            "<text x=\"{}\" y=\"{middle}\" dx=\"8\" dy=\"0.35em\">{}</text>",
            percent(end),
            Escaped(&number)
        );
        text
    }

    /// Draws the range as a line with a whisker at each end.
    fn range(&self, value: Spread, middle: usize) -> String {
        let min = self.length(value.least);
        let max = self.length(value.greatest);
        if min >= max {
            return String::new();
        }
        let min = percent(min);
        let max = percent(max);
        let line = |from: &str, to: &str, half_height: usize| {
            format!(
                "<line class=\"line text\" x1=\"{from}\" x2=\"{to}\" y1=\"{}\" y2=\"{}\"/>",
                middle - half_height,
                middle + half_height
            )
        };
        line(&min, &max, 0) + &line(&min, &min, 4) + &line(&max, &max, 4)
    }

    /// Returns the length of a bar, as a fraction of the width.
    fn length(&self, value: f64) -> f64 {
        let values = self.bars.iter().filter_map(|bar| bar.value);
        let max = values
            .map(|value| value.greatest.max(value.median))
            .fold(0.0, f64::max);
        if max > 0.0 {
            MAX_BAR_LENGTH * (value / max).clamp(0.0, 1.0)
        } else {
            0.0
        }
    }

    fn description(&self) -> String {
        let sentences: Vec<String> = self.bars.iter().map(|bar| self.sentence(bar)).collect();
        sentences.join("; ")
    }

    fn sentence(&self, bar: &Bar<'_>) -> String {
        let label = bar.label;
        match bar.value {
            None => format!("{label} not measured"),
            Some(value) if value.least < value.greatest => format!(
                "{label} {} ({} to {})",
                (self.format)(value.median),
                (self.format)(value.least),
                (self.format)(value.greatest)
            ),
            Some(value) => format!("{label} {}", (self.format)(value.median)),
        }
    }
}

fn truncate_label(label: &str) -> String {
    if label.chars().count() <= MAX_LABEL_CHARS {
        return label.to_owned();
    }
    let prefix: String = label.chars().take(MAX_LABEL_CHARS - 1).collect();
    format!("{}…", prefix.trim_end())
}
