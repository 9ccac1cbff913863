//! Metrics before they are written as text: families of samples, in the order in which they were
//! added.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::fmt;
use std::sync::Arc;

pub(super) type Labels = Vec<(&'static str, String)>;

/// One metric with all its samples.
#[derive(Debug)]
pub(super) struct Family {
    name: String,
    help: String,
    samples: Vec<(Arc<Labels>, Value)>,
}

/// The value of a sample. All samples of a family have the same variant.
#[derive(Debug)]
pub(super) enum Value {
    /// A counter.
    Count(u64),
    /// A counter of seconds.
    Seconds(f64),
    Gauge(f64),
    Histogram {
        sum: f64,
        /// The upper end of each class, and its count without the classes below. The last class has
        /// no end.
        classes: Vec<(f64, u64)>,
    },
}

/// All families.
#[derive(Debug, Default)]
pub(super) struct Families(Vec<Family>);

impl Families {
    /// Adds a sample to the family of that name.
    pub(super) fn add(
        &mut self,
        name: &str,
        help: &str,
        labels: impl Into<Arc<Labels>>,
        value: Value,
    ) {
        let labels = labels.into();
        // Usually it is one of the last.
        match self.0.iter_mut().rev().find(|family| family.name == name) {
            Some(family) => family.samples.push((labels, value)),
            None => self.0.push(Family {
                name: name.to_owned(),
                help: help.to_owned(),
                samples: vec![(labels, value)],
            }),
        }
    }
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for family in &self.0 {
            let Some((_, first)) = family.samples.first() else {
                continue;
            };
            let mut metric =
                encoder.encode_descriptor(&family.name, &family.help, None, first.kind())?;
            for (labels, value) in &family.samples {
                let mut sample = metric.encode_family(&**labels)?;
                match value {
                    Value::Count(count) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(count, None)?
                    }
                    Value::Seconds(seconds) => {
                        sample.encode_counter::<NoLabelSet, _, f64>(seconds, None)?;
                    }
                    Value::Gauge(value) => sample.encode_gauge(value)?,
                    Value::Histogram { sum, classes } => {
                        let count = classes.iter().map(|(_, count)| count).sum();
                        sample.encode_histogram::<NoLabelSet>(*sum, count, classes, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl Value {
    fn kind(&self) -> MetricType {
        match self {
            Value::Count(_) | Value::Seconds(_) => MetricType::Counter,
            Value::Gauge(_) => MetricType::Gauge,
            Value::Histogram { .. } => MetricType::Histogram,
        }
    }
}

/// Combines counts with the upper ends in `steps`. The last class has no end.
pub(super) fn classes(steps: impl Iterator<Item = f64>, counts: &[u64]) -> Vec<(f64, u64)> {
    let ends = steps.chain(std::iter::once(f64::INFINITY));
    ends.zip(counts.iter().copied()).collect()
}

/// Prometheus stores every number as a float.
#[allow(clippy::cast_precision_loss, reason = "Prometheus keeps nothing else")]
pub(super) fn figure(value: u64) -> f64 {
    value as f64
}
