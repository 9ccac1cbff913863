//! Alerts for certificates, and for the JWTs of operators and loaded accounts, that expire soon.

use super::rules::Alert;
use crate::context::MonitorContext;
use crate::events::pluralize;

const DAY_SECONDS: i64 = 86_400;
/// How long before the expiry an alert is raised, and when it becomes critical.
const WARNING_SECONDS: i64 = 30 * DAY_SECONDS;
const CRITICAL_SECONDS: i64 = 7 * DAY_SECONDS;
/// A short-lived certificate raises them only when this fraction of its lifetime is left. Automatic
/// renewal usually starts at a third.
const WARNING_DIVISOR: i64 = 4;
const CRITICAL_DIVISOR: i64 = 8;

pub(super) fn alerts(context: &MonitorContext) -> Vec<Alert> {
    let state = &context.server_state;
    let now = i64::try_from(context.unix_seconds()).unwrap_or(i64::MAX);
    let mut alerts = Vec::new();

    for (listener, expiry) in &state.certificate_expiries {
        // Replacing a CA takes steps on every server and client, however short its lifetime is.
        let (noun, start) = if expiry.is_authority {
            ("CA certificate", None)
        } else {
            ("certificate", Some(expiry.not_before))
        };
        if let Some(mut alert) = expiry_alert("certificate", start, expiry.not_after, now) {
            alert.text += &format!(": its file is {}", expiry.file.display());
            let server = &state.info.server_name;
            alerts.push(alert.about(format!("The {noun} of {server} for {listener}")));
        }
    }

    for token in tokens(context) {
        // A JWT gets a new issue time with each edit, so that does not tell its lifetime.
        if let Some(alert) = expiry_alert("token", None, token.expires, now) {
            let alert = alert.about(format!("The token of {} {}", token.kind, token.name));
            alerts.push(match token.account {
                Some(account) => alert.for_stream(account, "", ""),
                None => alert,
            });
        }
    }
    alerts
}

/// A JWT that expires.
pub(crate) struct ExpiringToken<'a> {
    pub(crate) kind: &'static str,
    pub(crate) name: &'a str,
    pub(crate) key: &'a str,
    account: Option<&'a str>,
    /// In Unix seconds.
    pub(crate) expires: i64,
}

pub(crate) fn tokens(context: &MonitorContext) -> Vec<ExpiringToken<'_>> {
    let mut tokens = Vec::new();
    let trust = context.server_state.options.trust();
    for operator in trust.iter().flat_map(|trust| &trust.operators) {
        tokens.push(ExpiringToken {
            kind: "operator",
            name: &operator.base.name,
            key: &operator.base.subject,
            account: None,
            expires: operator.base.expires,
        });
    }
    for (_, account) in context.accounts() {
        if let Some(token) = &account.token {
            tokens.push(ExpiringToken {
                kind: "account",
                name: account.display_name(),
                key: &account.name,
                account: Some(&account.name),
                expires: token.claims.base.expires,
            });
        }
    }
    // 0 means that a token never expires.
    tokens.retain(|token| token.expires != 0);
    tokens
}

fn expiry_alert(kind: &'static str, start: Option<i64>, end: i64, now: i64) -> Option<Alert> {
    let lifetime = start.map_or(i64::MAX, |start| end.saturating_sub(start));
    let left = end.saturating_sub(now);
    let text = match left.div_euclid(DAY_SECONDS) {
        ..0 => "has expired".to_owned(),
        0 => "expires within a day".to_owned(),
        days => format!("expires in {}", pluralize(days.unsigned_abs(), "day")),
    };

    if left < CRITICAL_SECONDS.min(lifetime / CRITICAL_DIVISOR) {
        Some(Alert::critical(kind, text))
    } else if left < WARNING_SECONDS.min(lifetime / WARNING_DIVISOR) {
        Some(Alert::warning(kind, text))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_counts_whole_days() {
        for (left, expected) in [
            (-1, "has expired"),
            (DAY_SECONDS - 1, "expires within a day"),
            (DAY_SECONDS, "expires in 1 day"),
            (2 * DAY_SECONDS, "expires in 2 days"),
        ] {
            let alert = expiry_alert("token", None, left, 0).expect("an alert");
            assert_eq!(alert.text, expected);
        }
    }
}
