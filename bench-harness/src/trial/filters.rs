//! Filters with a wildcard in the middle, over many retained messages of MQTT.
//!
//! Each site has [`TOPICS_PER_SITE`] topics. `site/+/x` matches one topic of every site.
//! `site/+/alarm` matches a single topic, in the last site, so it measures only the cost of the
//! search.

use super::devices::{options, single, timed};
use super::{Metric, Stage, Trial, Values};
use crate::record::Spread;
use crate::report::quantity::counted;
use crate::scenario::mqtt::Version;
use crate::wire::Wire;
use crate::wire::mqtt::Options;
use std::error::Error;

const EACH: Metric = Metric::new("each_ns", "site/+/x, until the message of each site");
const EACH_CPU: Metric = Metric::new("each_cpu_ns", "CPU for that");
const ONE: Metric = Metric::new("one_ns", "site/+/alarm, until its only message");
const ONE_CPU: Metric = Metric::new("one_cpu_ns", "CPU for that");

/// Number of topics per site.
const TOPICS: usize = 100;
/// Number of subscriptions per filter, each from a new client. The results are their medians.
const SAMPLES: usize = 11;

#[derive(Debug)]
pub struct Filters {
    /// Number of retained messages, rounded up to whole sites.
    pub count: u32,
    pub version: Version,
}

impl Trial for Filters {
    fn about(&self) -> String {
        let messages = counted(self.sites() * TOPICS, "retained message");
        format!(
            "{messages} of {}, read with QoS 0.",
            counted(self.sites(), "site")
        )
    }

    fn figures(&self) -> &'static [Metric] {
        &[EACH, EACH_CPU, ONE, ONE_CPU]
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        let retaining = Options {
            is_retaining: true,
            ..options("sender", self.version, 1)
        };
        let mut sender = single(stage, &retaining)?;
        sender.publish_all((0..self.sites() * TOPICS).map(|number| self.subject(number)))?;
        let (each_ns, each_cpu_ns) = self.read(stage, "x", 0)?;
        let (one_ns, one_cpu_ns) = self.read(stage, "alarm", self.sites() - 1)?;
        stage.cluster.kill(&[0]);
        Ok(vec![
            (EACH, each_ns),
            (EACH_CPU, each_cpu_ns),
            (ONE, one_ns),
            (ONE_CPU, one_cpu_ns),
        ])
    }
}

impl Filters {
    fn sites(&self) -> usize {
        (self.count as usize).div_ceil(TOPICS)
    }

    fn subject(&self, number: usize) -> String {
        match (number / TOPICS, number % TOPICS) {
            (site, 0) => format!("site.{site}.x"),
            (site, 1) if site + 1 == self.sites() => format!("site.{site}.alarm"),
            (site, topic) => format!("site.{site}.value-{topic}"),
        }
    }

    /// Returns the median elapsed time and CPU time for reading the topic `topic_name` of all sites
    /// from `first_site` on.
    fn read(
        &self,
        stage: &Stage<'_>,
        name: &str,
        first: usize,
    ) -> Result<(f64, f64), Box<dyn Error>> {
        let pattern = format!("site.*.{name}");
        let ending = format!(".{name}");
        let number = |_, got: &str| {
            let site = got.strip_prefix("site.")?.strip_suffix(&ending)?;
            site.parse::<usize>().ok()?.checked_sub(first)
        };
        let mut times_ns = Vec::new();
        let mut costs_ns = Vec::new();
        // Keep all clients open, because closing one would cost the server time during the next
        // sample.
        let mut readers = Vec::new();
        for sample in 0..SAMPLES {
            let mut reader = single(
                stage,
                &options(&format!("{name}-{sample}"), self.version, 0),
            )?;
            let ((), lasted_ns, cpu_ns) = timed(stage, || {
                reader.send(0, |wire, out| wire.subscribe(out, 1, &pattern, None))?;
                reader.expect(self.sites() - first, number)
            })?;
            times_ns.push(lasted_ns);
            costs_ns.push(cpu_ns);
            readers.push(reader);
        }
        let median = |each: &[f64]| Spread::of(each).expect("there are samples").median;
        Ok((median(&times_ns), median(&costs_ns)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_site_has_an_x_and_only_the_last_one_an_alarm() {
        let filters = Filters {
            count: 250,
            version: Version::V3,
        };
        let all = (0..filters.sites() * TOPICS).map(|number| filters.subject(number));
        let special: Vec<String> = all.filter(|subject| !subject.contains("value")).collect();
        assert_eq!(
            special,
            ["site.0.x", "site.1.x", "site.2.x", "site.2.alarm"]
        );
    }
}
