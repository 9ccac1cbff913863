//! The response to `$SYS.REQ.USER.INFO`: a user's own name, account and permissions.

use serde::Serialize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use trunkline_configuration::model::{Permissions, SubjectRules};

#[derive(Debug, Serialize)]
pub(super) struct UserInfo<'a> {
    pub(super) user: &'a str,
    pub(super) account: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) account_name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) user_name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) permissions: Option<PermissionsJson>,
    /// Nanoseconds until the user's token expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires: Option<i64>,
}

/// The time from `now` to the Unix time `expires_at`, in nanoseconds and truncated to whole
/// seconds. `None` if that is zero.
pub(super) fn nanos_until(expires_at: Duration, now: SystemTime) -> Option<i64> {
    let remaining = expires_at.saturating_sub(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    let nanos = Duration::from_secs(remaining.as_secs()).as_nanos();
    (nanos > 0).then(|| i64::try_from(nanos).unwrap_or(i64::MAX))
}

/// Permissions in nats-server's format.
#[derive(Debug, Serialize)]
pub(super) struct PermissionsJson {
    publish: Subjects,
    subscribe: Subjects,
    #[serde(skip_serializing_if = "Option::is_none")]
    responses: Option<Responses>,
}

#[derive(Debug, Serialize)]
struct Subjects {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allow: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deny: Vec<String>,
}

/// The limits on a user's responses. `ttl` is in nanoseconds. In both fields, -1 means unlimited.
#[derive(Debug, Serialize)]
struct Responses {
    max: i64,
    ttl: i64,
}

impl From<Permissions> for PermissionsJson {
    fn from(permissions: Permissions) -> PermissionsJson {
        let responses = permissions.responses.map(|limits| Responses {
            max: limits.max.map_or(-1, i64::from),
            ttl: limits.expires.map_or(-1, |expires| {
                i64::try_from(expires.as_nanos()).unwrap_or(i64::MAX)
            }),
        });
        PermissionsJson {
            publish: permissions.publish.into(),
            subscribe: permissions.subscribe.into(),
            responses,
        }
    }
}

impl From<SubjectRules> for Subjects {
    fn from(rules: SubjectRules) -> Subjects {
        Subjects {
            allow: rules.allow.unwrap_or_default(),
            deny: rules.deny,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::model::AllowResponses;

    #[test]
    fn permissions_have_nats_servers_format() {
        let mut permissions = Permissions {
            publish: SubjectRules {
                allow: Some(vec!["a".to_owned()]),
                deny: vec!["a.b".to_owned()],
            },
            responses: Some(AllowResponses {
                max: Some(1),
                expires: Some(Duration::from_secs(120)),
            }),
            ..Permissions::default()
        };
        let shown = |permissions: &Permissions| {
            let info = UserInfo {
                user: "u",
                account: "A",
                account_name: "",
                user_name: "",
                permissions: Some(permissions.clone().into()),
                expires: None,
            };
            serde_json::to_string(&info).expect("plain data")
        };
        assert_eq!(
            shown(&permissions),
            r#"{"user":"u","account":"A","permissions":{"publish":{"allow":["a"],"deny":["a.b"]},"subscribe":{},"responses":{"max":1,"ttl":120000000000}}}"#
        );
        permissions.responses = Some(AllowResponses {
            max: None,
            expires: None,
        });
        assert!(shown(&permissions).contains(r#""responses":{"max":-1,"ttl":-1}"#));
    }
}
