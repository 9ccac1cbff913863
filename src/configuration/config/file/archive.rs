//! Parses the `jetstream.archive` block.
//!
//! *Control path.* No I/O. Errors never quote a URL, because it may contain a password.

use super::{Field, Reader};
use crate::config::archive::{Addressing, Archive, CredentialSource};
use crate::config::duration::parse_duration;
use crate::model::Secret;
use std::net::Ipv4Addr;
use std::time::Duration;

const SECONDS_PER_HOUR: u64 = 3600;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Archive {
    let mut archive = Archive::default();
    let children = reader.fields("jetstream_archive", field.map());
    for child in &children {
        if let Err(requirement) = set_field(&mut archive, child) {
            reader.error(
                child.position(),
                format!("the {} of the archive {requirement}", child.key),
            );
        }
    }

    let has_field = |name: &str| children.iter().any(|child| child.name() == name);
    if !has_field("url") {
        reader.error(
            field.position(),
            "the archive needs a url, such as s3://backups/nats",
        );
    } else if !has_field("region") && !has_field("endpoint") {
        let reason = "the archive needs the region of its bucket, or the endpoint of a store other than Amazon S3";
        reader.error(field.position(), reason);
    }

    let encryption = archive
        .server_side_encryption
        .as_deref()
        .unwrap_or_default();
    if archive.kms_key_id.is_some() && !encryption.starts_with("aws:kms") {
        let reason = r#"the kms_key_id of the archive needs server_side_encryption: "aws:kms""#;
        reader.error(field.position(), reason);
    }

    // In `scheme://host`, the host follows three separators.
    let endpoint = archive.endpoint.as_deref();
    if archive.addressing == Some(Addressing::Virtual)
        && let Some(host) = endpoint.and_then(|url| url.split(['/', ':']).nth(3))
        && (host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok())
    {
        let reason =
            "the addressing_style virtual needs an endpoint with a name, not an IP address";
        reader.error(field.position(), reason);
    }
    archive
}

fn set_field(archive: &mut Archive, child: &Field<'_>) -> Result<(), &'static str> {
    let text = child.text().trim();
    match child.name() {
        "url" => {
            let requirement = "must be like s3://bucket/prefix, with letters, digits and . _ - between the slashes";
            let path = text
                .strip_prefix("s3://")
                .map(|path| path.trim_end_matches('/'))
                .filter(|path| path.split('/').all(is_safe_segment))
                .ok_or(requirement)?;
            let mut names = path.split('/');
            archive.bucket = names.next().unwrap_or_default().to_owned();
            archive.prefix = names.flat_map(|name| [name, "/"]).collect();
        }
        "region" if !is_safe_segment(text) => return Err("must be a name such as eu-central-1"),
        "region" => archive.region = text.to_owned(),
        "endpoint" => {
            let requirement =
                "must be like https://host or http://host:9000, without a user or a query";
            let url = text.trim_end_matches('/');
            let rest = url
                .strip_prefix("https://")
                .or_else(|| url.strip_prefix("http://"));
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:[]/".contains(c);
            if !rest.is_some_and(|rest| rest.chars().all(is_allowed)) {
                return Err(requirement);
            }
            archive.endpoint = Some(url.to_owned());
        }
        "addressing_style" => {
            archive.addressing = Some(match &*text.to_lowercase() {
                "path" => Addressing::Path,
                "virtual" => Addressing::Virtual,
                _ => return Err("must be path or virtual"),
            })
        }
        "server_side_encryption" => {
            let mut methods = ["AES256", "aws:kms", "aws:kms:dsse"].into_iter();
            let method = methods.find(|method| method.eq_ignore_ascii_case(text));
            let method = method.ok_or(r#"must be "AES256", "aws:kms" or "aws:kms:dsse""#)?;
            archive.server_side_encryption = Some(method.to_owned());
        }
        "kms_key_id" if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) => {
            return Err("must be the id, the alias or the ARN of a key");
        }
        "kms_key_id" => archive.kms_key_id = Some(text.to_owned()),
        "ca_file" => archive.ca_file = Some(text.into()),
        "credentials" => {
            archive.credentials = match &*text.to_lowercase() {
                "environment" => CredentialSource::Environment,
                "web_identity" => CredentialSource::WebIdentity,
                "container" => CredentialSource::Container,
                "instance" => CredentialSource::Instance,
                _ => return Err("must be environment, web_identity, container or instance"),
            }
        }
        "key" if text.is_empty() => {
            return Err("is empty. If it comes from a variable, set that variable");
        }
        "key" => archive.key = Some(Secret::new(text)),
        "interval" => {
            archive.interval =
                parse_bounded_duration(text, 1, SECONDS_PER_HOUR).ok_or("must be from 1s to 1h")?
        }
        "history" => {
            let history =
                parse_bounded_duration(text, 24 * SECONDS_PER_HOUR, 36_500 * 24 * SECONDS_PER_HOUR);
            archive.history = history.ok_or("must be from 1d to 36500d, in days or hours")?;
        }
        _ => child.unreachable_type(),
    }
    Ok(())
}

/// Whether `text` is a path segment that needs no URL escaping and cannot escape the prefix.
fn is_safe_segment(text: &str) -> bool {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
    !["", ".", ".."].contains(&text) && text.chars().all(is_allowed)
}

/// Parses a Go duration or a number of days (`7d`), which must be from `min` to `max` seconds.
fn parse_bounded_duration(text: &str, min: u64, max: u64) -> Option<Duration> {
    let duration = match text.strip_suffix('d') {
        Some(days) => Duration::from_secs(
            days.parse::<u64>()
                .ok()?
                .checked_mul(24 * SECONDS_PER_HOUR)?,
        ),
        None => parse_duration(text)?,
    };
    (min..=max)
        .contains(&duration.as_secs())
        .then_some(duration)
}
