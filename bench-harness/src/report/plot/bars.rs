//! A horizontal bar chart of one metric in one case (a scenario at one rate), with a bar per
//! server. The bar shows the median, and a thin line over it shows the range of the rounds.

use super::{Picture, Text, colour, percent};
use crate::record::Spread;
use crate::report::quantity::ABSENT;
use std::fmt::Write as _;

#[derive(Debug)]
pub(in crate::report) struct Bars<'a> {
    pub id: &'a str,
    /// The title of the case.
    pub heading: &'a str,
    /// What the bars show, such as `delivered messages per second`.
    pub figure: &'a str,
    pub unit: fn(f64) -> String,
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
const LONGEST: f64 = 0.72;
/// Maximum label length. The tables show the full name.
const LABEL_CHARACTERS: usize = 18;

impl Bars<'_> {
    pub(in crate::report) fn svg(&self) -> String {
        let picture = Picture {
            id: self.id,
            class: "bars",
            title: &format!("{}: {}", self.heading, self.figure),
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
            Text(&shortened(bar.label))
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
                (end, (self.unit)(value.median))
            }
        };
        let _ = writeln!(
            text,
            "<text x=\"{}\" y=\"{middle}\" dx=\"8\" dy=\"0.35em\">{}</text>",
            percent(end),
            Text(&number)
        );
        text
    }

    /// Draws the range as a line with a whisker at each end.
    fn range(&self, value: Spread, middle: usize) -> String {
        let least = self.length(value.least);
        let greatest = self.length(value.greatest);
        if least >= greatest {
            return String::new();
        }
        let least = percent(least);
        let greatest = percent(greatest);
        let line = |from: &str, to: &str, above: usize| {
            format!(
                "<line class=\"line text\" x1=\"{from}\" x2=\"{to}\" y1=\"{}\" y2=\"{}\"/>",
                middle - above,
                middle + above
            )
        };
        line(&least, &greatest, 0) + &line(&least, &least, 4) + &line(&greatest, &greatest, 4)
    }

    /// Returns the length of a bar, as a fraction of the width.
    fn length(&self, value: f64) -> f64 {
        let values = self.bars.iter().filter_map(|bar| bar.value);
        let greatest = values
            .map(|value| value.greatest.max(value.median))
            .fold(0.0, f64::max);
        if greatest > 0.0 {
            LONGEST * (value / greatest).clamp(0.0, 1.0)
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
                (self.unit)(value.median),
                (self.unit)(value.least),
                (self.unit)(value.greatest)
            ),
            Some(value) => format!("{label} {}", (self.unit)(value.median)),
        }
    }
}

fn shortened(label: &str) -> String {
    if label.chars().count() <= LABEL_CHARACTERS {
        return label.to_owned();
    }
    let kept: String = label.chars().take(LABEL_CHARACTERS - 1).collect();
    format!("{}…", kept.trim_end())
}
