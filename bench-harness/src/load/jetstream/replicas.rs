//! Waits until a cluster can place replicated streams, and until they have a leader.
//!
//! During an election, servers drop or reject requests. So each request here is retried on a new
//! connection, and only the last error is reported.

use super::api::Api;
use crate::load::{LoadError, Target, random_tag};
use crate::scenario::jetstream::REPLICAS_MAX;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// The configuration of a file stream without limits, for the subjects `NAME.*`.
pub(crate) fn config(name: &str, replicas: u16) -> Value {
    json!({
        "name": name,
        "subjects": [format!("{name}.*")],
        "storage": "file",
        "retention": "limits",
        "num_replicas": replicas,
    })
}

/// Returns once the cluster has created and deleted a stream with as many replicas as possible.
pub(crate) fn wait_for_placement(
    target: &Target,
    timeout: Duration,
    stop: &AtomicBool,
) -> Result<(), LoadError> {
    let servers = u16::try_from(target.servers().count()).unwrap_or(u16::MAX);
    let name = format!("PROBE_{}", random_tag());
    let config = config(&name, servers.min(REPLICAS_MAX));
    let create = format!("STREAM.CREATE.{name}");
    retry(target, timeout, stop, |api| api.request(&create, &config))?;
    let delete = format!("STREAM.DELETE.{name}");
    retry(target, timeout, stop, |api| {
        match api.request(&delete, &json!({})) {
            // An earlier attempt succeeded, but its response came too late.
            Err(error) if is_stream_not_found(&error) => Ok(()),
            other => other.map(drop),
        }
    })
}

/// Waits until the stream has a leader, and returns the leader's name.
pub(crate) fn wait_for_leader(
    target: &Target,
    stream: &str,
    stop: &AtomicBool,
) -> Result<String, LoadError> {
    let subject = format!("STREAM.INFO.{stream}");
    retry(target, LEADER_TIMEOUT, stop, |api| {
        let info = api.request(&subject, &json!({}))?;
        leader(&info).ok_or_else(|| api.request_error(&subject, NO_LEADER))
    })
}

/// Waits until the leader reports `replicas` current replicas, including itself, and returns the
/// leader's name.
pub(crate) fn wait_until_current(
    target: &Target,
    stream: &str,
    replicas: u16,
    stop: &AtomicBool,
) -> Result<String, LoadError> {
    let subject = format!("STREAM.INFO.{stream}");
    retry(target, LEADER_TIMEOUT, stop, |api| {
        let info = api.request(&subject, &json!({}))?;
        let leader = leader(&info).ok_or_else(|| api.request_error(&subject, NO_LEADER))?;
        match 1 + current_followers(&info) {
            current if current == usize::from(replicas) => Ok(leader),
            current => {
                let message = format!("{current} of {replicas} replicas are current");
                Err(api.request_error(&subject, &message))
            }
        }
    })
}

/// Fails if a replica's server stays offline, so that a run does not wait for it to catch up.
pub(super) fn require_online(
    target: &Target,
    stream: &str,
    stop: &AtomicBool,
) -> Result<(), LoadError> {
    wait_for_leader(target, stream, stop)?;
    let subject = format!("STREAM.INFO.{stream}");
    retry(target, OFFLINE_TIMEOUT, stop, |api| {
        let info = api.request(&subject, &json!({}))?;
        let Some(name) = offline_follower(&info) else {
            return Ok(());
        };
        let message = format!("server {name:?} is offline, and the run needs all of its replicas");
        Err(api.request_error(&subject, &message))
    })
}

/// Moves the server called `name` to the front. The order is unchanged if there is no such server.
pub(super) fn move_to_front(target: &Target, name: &str) -> Result<Target, LoadError> {
    let mut servers = Vec::new();
    for server in target.servers() {
        let position = if Api::open(server)?.server_name() == name {
            0
        } else {
            servers.len()
        };
        servers.insert(position, server.without_cluster());
    }
    Ok(Target::from_servers(servers).expect("a target has a server"))
}

/// Extracts the leader's name from a stream info response.
pub(crate) fn leader(info: &Value) -> Option<String> {
    let name = info["cluster"]["leader"].as_str()?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// Whether the server says that the stream does not exist.
pub(crate) fn is_stream_not_found(error: &LoadError) -> bool {
    matches!(error, LoadError::JetStream { message, .. } if message == "stream not found")
}

fn offline_follower(info: &Value) -> Option<&str> {
    let mut followers = info["cluster"]["replicas"].as_array()?.iter();
    followers.find(|follower| follower["offline"] == true)?["name"].as_str()
}

fn current_followers(info: &Value) -> usize {
    let is_current = |follower: &&Value| {
        follower["current"] == true
            && follower["offline"] != true
            && follower["lag"].as_u64().unwrap_or(0) == 0
    };
    let followers = info["cluster"]["replicas"].as_array();
    followers.map_or(0, |followers| followers.iter().filter(is_current).count())
}

/// Repeats `attempt` on a new connection until it succeeds, `max_wait` elapses, or `stop` is set.
fn retry<T>(
    target: &Target,
    max_wait: Duration,
    stop: &AtomicBool,
    mut attempt: impl FnMut(&mut Api) -> Result<T, LoadError>,
) -> Result<T, LoadError> {
    let start = Instant::now();
    loop {
        // The timeout grows, so a slow cluster gets the time that it needs.
        let timeout = start
            .elapsed()
            .clamp(REQUEST_TIMEOUT_MIN, REQUEST_TIMEOUT_MAX);
        match Api::open(target).and_then(|api| attempt(&mut api.with_timeout(timeout))) {
            Err(_) if start.elapsed() < max_wait && !stop.load(Relaxed) => {
                thread::sleep(RETRY_DELAY)
            }
            other => return other,
        }
    }
}

pub(crate) const NO_LEADER: &str = "the stream has no leader";
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_lags_or_is_offline_is_not_current() {
        let info = json!({ "cluster": { "leader": "a", "replicas": [
            { "name": "b", "current": true },
            { "name": "c", "current": true, "lag": 3 },
            { "name": "d", "current": true, "offline": true },
            { "name": "e", "current": false },
        ]}});
        assert_eq!(leader(&info).as_deref(), Some("a"));
        assert_eq!(current_followers(&info), 1);
        assert_eq!(offline_follower(&info), Some("d"));
        assert_eq!(leader(&json!({ "cluster": { "leader": "" } })), None);
    }
}
