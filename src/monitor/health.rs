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
    pub unhealthy_failure: &'a [(String, Unhealthy)],
}

/// A failed health check.
#[derive(Debug)]
pub struct Failure {
    pub(crate) code: StatusCode,
    /// The response's `status` field, unless details were requested.
    pub(crate) status: &'static str,
    pub detail: HealthError,
}

impl Failure {
    pub(crate) fn new(code: StatusCode, kind: &'static str, error: String) -> Failure {
        Failure {
            code,
            status: "error",
            detail: HealthError {
                kind,
                error,
                ..HealthError::default()
            },
        }
    }

    /// A failure of JetStream. `names` holds the account, stream and consumer, in that order, as
    /// far as they apply.
    pub(crate) fn jetstream(
        code: StatusCode,
        kind: &'static str,
        error: String,
        names: &[&str],
    ) -> Failure {
        let name = |index: usize| names.get(index).copied().unwrap_or_default().to_owned();
        let detail = HealthError {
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
            detail,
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
pub fn check_meta_group(report: &CatalogReport, scope: Scope<'_>) -> ControlFlow<Option<Failure>> {
    let code = StatusCode::SERVICE_UNAVAILABLE;

    // Check for a stalled disk first, because it would be the cause of any other failure.
    if !scope.is_meta_only
        && let Some(time) = report.disk_stuck_for
    {
        let text = format!(
            "JetStream's disk has not completed a write for {}s",
            time.as_secs()
        );
        return ControlFlow::Break(Some(Failure::jetstream(code, "JETSTREAM", text, &[])));
    }

    // A server that is standing by, waiting for another server to found the cluster with, counts as
    // healthy. Otherwise Kubernetes would never replace the missing server's pod, which it does
    // only once the other pods are healthy.
    if report.is_standing_by && scope.account.is_empty() {
        return ControlFlow::Break(None);
    }

    let failure = meta_group_failure(report);
    if failure.is_some() || scope.is_meta_only {
        return ControlFlow::Break(failure);
    }

    let mut unplaced = report.unplaced_streams.iter();
    let Some((account, _)) = unplaced.find(|(account, _)| scope.covers_account(account)) else {
        return ControlFlow::Continue(());
    };
    let text = format!(
        "JetStream can not lookup account {}: account missing",
        go_quote(account)
    );
    ControlFlow::Break(Some(Failure::jetstream(code, "ACCOUNT", text, &[account])))
}

/// Finds an account that is still being restored, or else an unhealthy stream.
pub fn check_streams(accounts: &[AccountHealth<'_>], scope: Scope<'_>) -> Option<Failure> {
    if let Some(account) = accounts.iter().find(|account| account.is_restoring) {
        let text = format!(
            "JetStream is still loading the streams of account {}",
            go_quote(account.name)
        );
        let code = StatusCode::SERVICE_UNAVAILABLE;
        return Some(Failure::jetstream(code, "ACCOUNT", text, &[account.name]));
    }

    let mut in_scope = accounts
        .iter()
        .filter(|account| scope.covers_account(account.name));
    in_scope.find_map(|account| {
        let mut streams = account.unhealthy_failure.iter();
        let (stream, reason) = streams.find(|(name, _)| scope.covers_stream(name))?;
        Some(unhealthy_failure(account.name, stream, reason))
    })
}

impl Scope<'_> {
    fn covers_account(&self, name: &str) -> bool {
        self.account.is_empty() || self.account == name
    }

    fn covers_stream(&self, name: &str) -> bool {
        self.stream.is_empty() || name.is_empty() || self.stream == name
    }
}

/// The failure, if this server's replica of the meta group is not current.
fn meta_group_failure(report: &CatalogReport) -> Option<Failure> {
    let text = if report.cluster.leader.is_empty() {
        "JetStream has not established contact with a meta leader"
    } else if report.is_current {
        return None;
    } else if report
        .group
        .as_ref()
        .is_some_and(|group| group.is_catching_up)
    {
        "JetStream is still recovering meta layer"
    } else {
        "JetStream is not current with the meta leader"
    };

    let text = match (&report.alert, &report.awaited_servers) {
        (Some(reason), _) => format!("{text}: {reason}"),
        (None, Some(absent_servers)) => {
            format!("{text}: the cluster is waiting for {absent_servers}")
        }
        (None, None) => text.to_owned(),
    };
    let code = StatusCode::SERVICE_UNAVAILABLE;
    Some(Failure::jetstream(code, "JETSTREAM", text, &[]))
}

/// The failure for a stream that is offline, damaged or not current. An empty `stream` means all
/// streams of the account.
fn unhealthy_failure(account: &str, stream: &str, reason: &Unhealthy) -> Failure {
    let [quoted_account, quoted_stream] = [account, stream].map(go_quote);
    let (kind, subject) = match stream {
        "" => ("ACCOUNT", "Each JetStream stream".to_owned()),
        _ => ("STREAM", format!("JetStream stream {quoted_stream}")),
    };
    let text = match reason {
        Unhealthy::NotCurrent(_) => format!("JetStream stream '{account} > {stream}' {reason}"),
        Unhealthy::Unavailable(_) => format!("{subject} on account {quoted_account} {reason}"),
    };
    let code = StatusCode::SERVICE_UNAVAILABLE;
    Failure::jetstream(code, kind, text, &[account, stream])
}
