//! Grants: a user's rights on streams, key-value buckets and object stores.
//!
//! *Control path.* Patterns are validated strings. A user with grants can access JetStream only
//! through its grants. An *asset* here is a stream, a bucket or an object store.

use trunkline_base::subject::{Pattern, has_white_space};

/// The prefix of a JWT tag that encodes a grant.
pub const GRANT_TAG: &str = "trunkline.grant:";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    /// The user's name, which identifies the owner of its consumers. Empty until the user is known.
    pub user: String,
    pub entries: Vec<AssetGrant>,
}

/// One right on the streams, buckets or object stores that match a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssetGrant {
    pub kind: AssetKind,
    /// The asset's name. A trailing `*` matches any suffix.
    pub name: String,
    /// Whether `name` matches case-insensitively. Needed because JWT tools lowercase tags.
    pub ignores_case: bool,
    pub right: Right,
    /// Restricts the grant to these subject patterns, or key patterns for a bucket. Empty means
    /// all.
    pub patterns: Vec<String>,
    /// The text that names this grant when an access decision is explained. It is also the grant's
    /// key in `RuleLocations`.
    pub rule: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssetKind {
    Stream,
    Bucket,
    ObjectStore,
}

/// A right on an asset. No right implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Gets, watchers and ephemeral consumers.
    Read,
    /// Durable consumers, with their acks.
    Consume,
    Write,
    Manage,
}

impl Right {
    pub const ALL: [Right; 4] = [Right::Read, Right::Consume, Right::Write, Right::Manage];

    pub fn name(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Consume => "consume",
            Right::Write => "write",
            Right::Manage => "manage",
        }
    }

    /// Parses the name of a right, ignoring case.
    ///
    /// # Errors
    /// If there is no such right.
    pub fn from_name(name: &str) -> Result<Right, String> {
        let mut rights = Right::ALL.into_iter();
        rights
            .find(|right| right.name().eq_ignore_ascii_case(name))
            .ok_or_else(|| {
                format!(
                    "{name:?} is not a valid right: expected one of read, consume, write and \
                         manage"
                )
            })
    }
}

impl AssetKind {
    pub fn noun(self) -> &'static str {
        match self {
            AssetKind::Stream => "stream",
            AssetKind::Bucket => "bucket",
            AssetKind::ObjectStore => "object store",
        }
    }

    /// Derives the kind of asset and its user-facing name from a stream name.
    pub fn from_stream_name(stream: &str) -> (AssetKind, &str) {
        match (stream.strip_prefix("KV_"), stream.strip_prefix("OBJ_")) {
            (Some(bucket), _) => (AssetKind::Bucket, bucket),
            (_, Some(store)) => (AssetKind::ObjectStore, store),
            _ => (AssetKind::Stream, stream),
        }
    }
}

impl AssetGrant {
    /// Validates the grant.
    ///
    /// # Errors
    /// If the name or a pattern is invalid.
    pub fn check(&self) -> Result<(), String> {
        let name = &self.name;
        let noun = self.kind.noun();
        let stem = name.strip_suffix('*').unwrap_or(name);
        // Replace placeholders first, because a claim's name may contain any character.
        let filled = super::placeholders::expand(stem, &mut |_| Ok("x".to_owned()))?;
        if name.is_empty() || filled.contains(['.', '*', '>']) || has_white_space(filled.as_bytes())
        {
            return Err(format!(
                "{name:?} is not a valid {noun} name: a * is allowed only at the end"
            ));
        }

        match (self.kind, AssetKind::from_stream_name(name)) {
            (
                AssetKind::Stream,
                (kind @ (AssetKind::Bucket | AssetKind::ObjectStore), asset_name),
            ) => {
                let noun = kind.noun();
                return Err(format!(
                    "{name:?} is the {noun} {asset_name:?}: grant it as that"
                ));
            }
            (AssetKind::ObjectStore, _) if !self.patterns.is_empty() => {
                let reason = "chunk subjects do not contain the object's name";
                return Err(format!(
                    "a grant on an object store cannot be narrowed: {reason}"
                ));
            }
            _ => {}
        }

        let is_invalid = |pattern: &&String| {
            has_white_space(pattern.as_bytes()) || Pattern::new(pattern.as_bytes()).is_none()
        };
        match self.patterns.iter().find(is_invalid) {
            Some(pattern) => Err(format!("{pattern:?} is not a valid subject or key")),
            None => Ok(()),
        }
    }

    /// Whether the grant applies to `stream`. Internal streams start with `$`, and never match a
    /// trailing `*`.
    pub fn applies_to(&self, stream: &str) -> bool {
        let (kind, name) = AssetKind::from_stream_name(stream);
        let (expected, actual) = match self.name.strip_suffix('*') {
            Some(stem) if !name.starts_with('$') => (stem, name.get(..stem.len())),
            _ => (&*self.name, Some(name)),
        };
        let is_same = |actual: &str| {
            if self.ignores_case {
                actual.eq_ignore_ascii_case(expected)
            } else {
                actual == expected
            }
        };
        kind == self.kind && actual.is_some_and(is_same)
    }
}

impl Grants {
    /// Parses the grants in a JWT's tags, such as
    /// `trunkline.grant:stream:ORDERS:read+write:a.>`. Returns `None` if no tag is a grant.
    ///
    /// # Errors
    /// If a grant tag is malformed. The caller must reject the user, who would otherwise be
    /// unrestricted.
    pub fn from_tags(tags: &[String]) -> Result<Option<Grants>, String> {
        let mut grants: Option<Grants> = None;
        for tag in tags {
            let is_grant_prefix = |it: &&str| it.eq_ignore_ascii_case(GRANT_TAG);
            if let Some(prefix) = tag.get(..GRANT_TAG.len()).filter(is_grant_prefix) {
                let entries = &mut grants.get_or_insert_default().entries;
                let parsed = parse_tag(tag, &tag[prefix.len()..]);
                entries.extend(parsed.map_err(|reason| format!("tag {tag:?}: {reason}"))?);
            }
        }
        Ok(grants)
    }
}

fn parse_tag(tag: &str, text: &str) -> Result<Vec<AssetGrant>, String> {
    let mut parts = text.splitn(4, ':');
    let (Some(kind), Some(name), Some(rights)) = (parts.next(), parts.next(), parts.next()) else {
        return Err(format!("expected {GRANT_TAG}KIND:NAME:RIGHTS"));
    };
    let kind = match kind {
        "stream" => AssetKind::Stream,
        "bucket" => AssetKind::Bucket,
        "object_store" => AssetKind::ObjectStore,
        _ => return Err(format!("{kind:?} is not stream, bucket or object_store")),
    };
    let patterns: Vec<String> = parts.map(str::to_owned).collect();
    let parse_grant = |right: &str| {
        let parse_grant = AssetGrant {
            kind,
            name: name.to_owned(),
            ignores_case: !name.contains(|c: char| c.is_ascii_uppercase()),
            right: Right::from_name(right)?,
            patterns: patterns.clone(),
            rule: format!("the tag {tag:?}"),
        };
        parse_grant.check().map(|()| parse_grant)
    };
    rights.split('+').map(parse_grant).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_tag(text: &str) -> Result<Vec<AssetGrant>, String> {
        let tags = ["other".to_owned(), format!("{GRANT_TAG}{text}")];
        Grants::from_tags(&tags).map(|grants| grants.expect("a tag is a grant").entries)
    }

    #[test]
    fn names_select_streams_of_their_kind() {
        for (tag, stream, applies_to) in [
            ("stream:orders:read", "ORDERS", true),
            ("stream:Orders:read", "ORDERS", false),
            ("stream:ord*:read", "ORDERS", true),
            ("stream:ord*:read", "OR", false),
            ("stream:*:read", "KV_a", false),
            ("stream:kv_a:read", "KV_a", false),
            ("stream:*:read", "$MQTT_keeper", false),
            ("bucket:a:read", "KV_a", true),
            ("bucket:a:read", "OBJ_a", false),
            ("object_store:*:read", "OBJ_a", true),
        ] {
            assert_eq!(
                of_tag(tag).expect("valid")[0].applies_to(stream),
                applies_to,
                "{tag}"
            );
        }
    }

    #[test]
    fn a_tag_that_is_not_understood_is_an_error() {
        assert_eq!(Grants::from_tags(&["grant:x".to_owned()]), Ok(None));
        assert_eq!(
            of_tag("stream:a:read+write:b:c.>").expect("valid")[1].patterns,
            ["b:c.>"]
        );
        for bad in [
            "",
            "stream:a",
            "queue:a:read",
            "stream:a:",
            "stream:a.b:read",
            "stream:KV_a:read",
            "stream:a:read:",
            "stream:a:read:b..c",
            "object_store:a:read:b",
        ] {
            assert!(of_tag(bad).is_err(), "{bad}");
        }
    }
}
