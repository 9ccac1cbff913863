//! The JetStream health rules of `/healthz`. They do no I/O, so that the simulator can apply them
//! too.

use hyper::StatusCode;
use serde::Serialize;
use std::ops::ControlFlow;
use trunkline_base::go_text::go_quote;
use trunkline_jetstream::cluster::report::CatalogReport;
use trunkline_jetstream::host::Unhealthy;

/// What a health check covers. An empty name matches all.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scope<'a> {
    pub account: &'a str,
    pub stream: &'a str,
    /// In a cluster, check only the meta group.
    pub is_meta_only: bool,
}

/// What the shards report about the streams of an account.
#[derive(Clone, Copy, Debug)]
pub struct AccountHealth<'a> {
    pub name: &'a str,
    pub is_restoring: bool,
    /// Stream names with reasons. An empty name stands for all streams.
    pub unhealthy: &'a [(String, Unhealthy)],
}

/// A failed health check.
#[derive(Debug)]
pub struct Failure {
    pub(crate) code: StatusCode,
    /// The response's `status` field, unless details were requested.
    pub(crate) status: &'static str,
    pub fault: HealthError,
}

impl Failure {
    pub(crate) fn new(code: StatusCode, kind: &'static str, error: String) -> Failure {
        Failure {
            code,
            status: "error",
            fault: HealthError {
                kind,
                error,
                ..HealthError::default()
            },
        }
    }

    /// A failure of JetStream. `names` holds the account, stream and consumer, in that order, as
    /// far as they apply.
    pub(crate) fn of_jetstream(
        code: StatusCode,
        kind: &'static str,
        error: String,
        names: &[&str],
    ) -> Failure {
        let name = |place: usize| names.get(place).copied().unwrap_or_default().to_owned();
        let fault = HealthError {
            kind,
            account: name(0),
            stream: name(1),
            consumer: name(2),
            error,
        };
        let status = "unavailable";
        Failure {
            code,
            status,
            fault,
        }
    }
}

#[derive(Debug, Default, Serialize)]
pub struct HealthError {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    stream: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    consumer: String,
    pub error: String,
}

/// Checks a clustered server's meta group. `Break` carries the verdict, where `None` means healthy.
/// `Continue` leaves the verdict to [`check_streams`].
pub fn check_catalog(report: &CatalogReport, scope: Scope<'_>) -> ControlFlow<Option<Failure>> {
    let code = StatusCode::SERVICE_UNAVAILABLE;
    // Check for a stalled disk first, because it would be the cause of any other failure.
    if let Some(time) = report.disk_stuck_for.filter(|_| !scope.is_meta_only) {
        let text = format!(
            "JetStream's disk has not completed a write for {}s",
            time.as_secs()
        );
        return ControlFlow::Break(Some(Failure::of_jetstream(code, "JETSTREAM", text, &[])));
    }
    // A server that is standing by, waiting for another server to found the cluster with, counts as
    // healthy. Otherwise Kubernetes would never replace the missing server's pod, which it does
    // only once the other pods are healthy.
    if report.is_standing_by && scope.account.is_empty() {
        return ControlFlow::Break(None);
    }
    let failure = catalog(report);
    if failure.is_some() || scope.is_meta_only {
        return ControlFlow::Break(failure);
    }
    let mut accounts = report.unplaced.iter().map(|(account, _)| account.as_str());
    let Some(account) = accounts.find(|it| scope.has_account(it)) else {
        return ControlFlow::Continue(());
    };
    let text = format!(
        "JetStream can not lookup account {}: account missing",
        go_quote(account)
    );
    ControlFlow::Break(Some(Failure::of_jetstream(
        code,
        "ACCOUNT",
        text,
        &[account],
    )))
}

/// Finds an account that is still being restored, or else an unhealthy stream.
pub fn check_streams(accounts: &[AccountHealth<'_>], scope: Scope<'_>) -> Option<Failure> {
    if let Some(account) = accounts.iter().find(|it| it.is_restoring) {
        let text = format!(
            "JetStream is still loading the streams of account {}",
            go_quote(account.name)
        );
        let code = StatusCode::SERVICE_UNAVAILABLE;
        return Some(Failure::of_jetstream(
            code,
            "ACCOUNT",
            text,
            &[account.name],
        ));
    }
    let mut covered = accounts.iter().filter(|it| scope.has_account(it.name));
    covered.find_map(|account| {
        let mut streams = account.unhealthy.iter();
        let (stream, why) = streams.find(|(name, _)| scope.has_stream(name))?;
        Some(unhealthy(account.name, stream, why))
    })
}

impl Scope<'_> {
    fn has_account(&self, name: &str) -> bool {
        self.account.is_empty() || self.account == name
    }

    fn has_stream(&self, name: &str) -> bool {
        self.stream.is_empty() || name.is_empty() || self.stream == name
    }
}

/// The failure, if this server's replica of the meta group is not current.
fn catalog(report: &CatalogReport) -> Option<Failure> {
    let text = match &report.group {
        _ if report.cluster.leader.is_empty() => {
            "JetStream has not established contact with a meta leader"
        }
        _ if report.is_current => return None,
        Some(group) if group.is_catching_up => "JetStream is still recovering meta layer",
        _ => "JetStream is not current with the meta leader",
    };
    let text = match (&report.trouble, &report.awaited) {
        (Some(why), _) => format!("{text}: {why}"),
        (None, Some(absent)) => format!("{text}: the cluster is waiting for {absent}"),
        (None, None) => text.to_owned(),
    };
    let code = StatusCode::SERVICE_UNAVAILABLE;
    Some(Failure::of_jetstream(code, "JETSTREAM", text, &[]))
}

/// The failure for a stream that is offline, damaged or not current. An empty `stream` means all
/// streams of the account.
fn unhealthy(account: &str, stream: &str, why: &Unhealthy) -> Failure {
    let [of_account, of_stream] = [account, stream].map(go_quote);
    let (kind, subject) = match stream {
        "" => ("ACCOUNT", "Each JetStream stream".to_owned()),
        _ => ("STREAM", format!("JetStream stream {of_stream}")),
    };
    let text = match why {
        Unhealthy::NotCurrent(_) => format!("JetStream stream '{account} > {stream}' {why}"),
        Unhealthy::Unavailable(_) => format!("{subject} on account {of_account} {why}"),
    };
    let code = StatusCode::SERVICE_UNAVAILABLE;
    Failure::of_jetstream(code, kind, text, &[account, stream])
}
