//! Collects metrics before they are encoded: families of samples, in insertion order.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, LabelSetEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;

pub(super) type Labels = Vec<(&'static str, String)>;

/// The labels of a sample: an optional prefix that is shared with other samples, such as a stream's
/// labels, followed by its own.
#[derive(Clone, Debug)]
pub(super) struct SharedLabels(Arc<LabelNode>);

#[derive(Debug)]
struct LabelNode {
    prefix: Option<SharedLabels>,
    own: Labels,
}

/// Number of samples encoded per chunk, which yields up to half a megabyte.
const SAMPLES_PER_CHUNK: usize = 1000;

/// The approximate memory of a sample, including its share of the labels.
const SAMPLE_BYTES: usize = 128;

/// One metric with all its samples.
#[derive(Debug)]
pub(super) struct Family {
    name: String,
    help: String,
    samples: Vec<(SharedLabels, Value)>,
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
        /// The upper bound and the non-cumulative count of each bucket. The last bucket is
        /// unbounded.
        buckets: Vec<(f64, u64)>,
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
        labels: impl Into<SharedLabels>,
        value: Value,
    ) {
        let labels = labels.into();
        // Search from the back, because the family is usually a recent one.
        match self.0.iter_mut().rev().find(|family| family.name == name) {
            Some(family) => family.samples.push((labels, value)),
            None => self.0.push(Family {
                name: name.to_owned(),
                help: help.to_owned(),
                samples: vec![(labels, value)],
            }),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let samples: usize = self.0.iter().map(|family| family.samples.len()).sum();
        samples * SAMPLE_BYTES
    }

    /// Encodes the page in chunks of whole lines. Samples are freed as their chunk is encoded.
    pub(super) fn into_text(self) -> impl Iterator<Item = String> {
        let chunks = self.0.into_iter().flat_map(|mut family| {
            let mut samples = std::mem::take(&mut family.samples).into_iter();
            (0..samples.len().div_ceil(SAMPLES_PER_CHUNK)).map(move |number| {
                let chunk = Family {
                    name: family.name.clone(),
                    help: family.help.clone(),
                    samples: samples.by_ref().take(SAMPLES_PER_CHUNK).collect(),
                };
                // Only a family's first chunk has the `# HELP` and `# TYPE` header.
                chunk.into_text(number == 0)
            })
        });
        chunks.chain(["# EOF\n".to_owned()])
    }
}

impl Family {
    fn into_text(self, with_header: bool) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        encode_registry(&mut text, &registry).expect("writing to a `String` cannot fail");

        if !with_header {
            let header = text
                .split_inclusive('\n')
                .take_while(|line| line.starts_with('#'));
            text.drain(..header.map(str::len).sum::<usize>());
        }
        text
    }
}

impl Collector for Family {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Some((_, first_value)) = self.samples.first() else {
            return Ok(());
        };

        let mut metric =
            encoder.encode_descriptor(&self.name, &self.help, None, first_value.kind())?;
        for (labels, value) in &self.samples {
            let mut sample = metric.encode_family(labels)?;
            match value {
                Value::Count(count) => sample.encode_counter::<NoLabelSet, _, u64>(count, None)?,
                Value::Seconds(seconds) => {
                    sample.encode_counter::<NoLabelSet, _, f64>(seconds, None)?;
                }
                Value::Gauge(value) => sample.encode_gauge(value)?,
                Value::Histogram { sum, buckets } => {
                    let count = buckets.iter().map(|(_, count)| count).sum();
                    sample.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)?;
                }
            }
        }
        Ok(())
    }
}

impl SharedLabels {
    pub(super) fn extended(&self, own: Labels) -> SharedLabels {
        let prefix = Some(self.clone());
        SharedLabels(Arc::new(LabelNode { prefix, own }))
    }
}

impl From<Labels> for SharedLabels {
    fn from(own: Labels) -> SharedLabels {
        SharedLabels(Arc::new(LabelNode { prefix: None, own }))
    }
}

impl EncodeLabelSet for SharedLabels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> Result<(), fmt::Error> {
        if let Some(prefix) = &self.0.prefix {
            prefix.encode(encoder)?;
        }
        self.0.own.encode(encoder)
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

/// Pairs bucket counts with the upper bounds in `finite_bounds`. The last bucket is unbounded.
pub(super) fn buckets(finite_bounds: impl Iterator<Item = f64>, counts: &[u64]) -> Vec<(f64, u64)> {
    let upper_bounds = finite_bounds.chain(std::iter::once(f64::INFINITY));
    upper_bounds.zip(counts.iter().copied()).collect()
}

/// Converts a count to a float, the only number type that Prometheus stores.
#[allow(clippy::cast_precision_loss, reason = "Prometheus keeps nothing else")]
pub(super) fn as_float(value: u64) -> f64 {
    value as f64
}
