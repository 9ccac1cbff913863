//! Runs one load on fresh servers of one kind. There is a result only if every message arrived.

use super::Plan;
use super::loads::Load;
use super::site::{Site, SiteOptions};
use crate::cost::ProcessMonitor;
use crate::load::{Fleet, Settings, propagation, random_tag};
use crate::record::{ServerIdentity, ShareSample};
use crate::run::Run;
use crate::scenario::{Length, Rate, Scenario};
use crate::server::Server;
use rustls::ClientConfig;
use rustls::client::Resumption;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// Timeout for the links to come up. A dial may need retries, and the machine may be busy.
pub(crate) const LINK_TIMEOUT: Duration = Duration::from_secs(30);

type SampleResult = Result<ShareSample, Box<dyn Error>>;

/// Takes one sample. The result is invalid if `stop` is set.
pub(super) fn measure(
    plan: &Plan,
    load: Load,
    server: &Server,
    shards: u8,
    stop: &AtomicBool,
) -> Result<ShareSample, String> {
    let options = SiteOptions {
        shards: Some(shards),
        placement: Some(&plan.placement),
        extra_configs: &plan.extra_configs,
        cores: &plan.cores,
    };
    let site = Site::start(&options, load, server).map_err(|error| error.to_string())?;
    let result = match load.scenario() {
        Some(scenario) => measure_messages(plan, scenario, server, &site, stop),
        None => measure_connections(plan.tls_clients as usize, &site, stop),
    };
    result.map_err(|error| format!("{error}\nOutput of the servers:\n{}", site.log()))
}

fn measure_messages(
    plan: &Plan,
    scenario: Scenario,
    server: &Server,
    site: &Site,
    stop: &AtomicBool,
) -> SampleResult {
    let scenario = Scenario {
        rate: plan.rate.unwrap_or(scenario.rate),
        length: Length::Seconds(plan.duration.as_secs_f64()),
        warm_up_s: plan.warm_up.as_secs_f64(),
        ..scenario
    };
    scenario.check()?;
    propagation::wait(&site.target, &random_tag(), LINK_TIMEOUT, stop)?;
    let run = Run {
        scenario: &scenario,
        server: ServerIdentity::new(&server.name, &site.target, Vec::new()),
        target: site.target.clone(),
        pids: &site.pids,
        directory: None,
        is_counting_calls: false,
        settings: &Settings::default(),
    };
    let record = run.measure(&mut |_| {}, stop)?.record;
    if !record.verdict.is_clean() {
        return Err(format!("verification failed: {}", record.verdict).into());
    }
    if record.delivered.messages == 0 {
        return Err("no message was received".into());
    }
    Ok(ShareSample {
        per_s: record.delivered.messages_per_s,
        offered_per_s: match scenario.rate {
            Rate::PerSecond(per_s) => Some(per_s),
            Rate::Saturate => None,
        },
        server_cost: record.server_cost.ok_or(SERVER_EXITED)?,
    })
}

/// Measures a TLS reconnect storm. A freshly started server has no TLS sessions to resume, so every
/// handshake is a full one.
fn measure_connections(count: usize, site: &Site, stop: &AtomicBool) -> SampleResult {
    let mut target = site.target.clone();
    let tls = target.tls.as_mut().expect("the server has a certificate");
    let mut config = ClientConfig::clone(&tls.config);
    config.resumption = Resumption::disabled();
    tls.config = Arc::new(config);

    let subject = |client: usize| format!("clients.{client}");
    let mut monitor = ProcessMonitor::new(site.pids[0])?;
    let start = Instant::now();
    monitor.on_measurement_start();
    let mut fleet = Fleet::open_nats(&target, (0..count).map(subject), stop)?;
    let elapsed = start.elapsed();
    monitor.on_measurement_end();

    fleet.publish_each((0..count).map(subject))?;
    fleet.expect_messages(count, |client, received| {
        (received == subject(client)).then_some(client)
    })?;
    Ok(ShareSample {
        per_s: count as f64 / elapsed.as_secs_f64(),
        offered_per_s: None,
        server_cost: monitor.cost(count as u64, None).ok_or(SERVER_EXITED)?,
    })
}

const SERVER_EXITED: &str = "a server exited";
