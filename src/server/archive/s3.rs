//! A blocking S3 client for the four requests that the archive needs: PUT, GET, LIST and DELETE.
//!
//! Invariant: every request is confined to the configured prefix.

use super::responses::{Element, ErrorClass, ErrorResponse, Object, Page};
use super::signing::{STALL_TIMEOUT, Signing, agent_for};
use data_encoding::BASE64;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::watch;
use trunkline_archive::{Bucket, Error, ListedObject, content_md5};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::archive::{Addressing, Archive};
use trunkline_monitor::archive_status::ArchiveStatus;
use trunkline_os::clock::Clock;
use ureq::Agent;
use ureq::http::Request;

/// Size limits for objects and for all other responses. Both are far above any legitimate size.
const MAX_OBJECT_BYTES: u64 = 2 << 30;
const MAX_RESPONSE_BYTES: u64 = 16 << 20;
const SOCKET_BUFFER_BYTES: usize = 6 << 20;
const MIN_BYTES_PER_SECOND: u64 = 16 << 10;
const SLOW_ATTEMPT: Duration = Duration::from_secs(10);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum and maximum number of objects requested per page of a listing.
const MIN_PAGE_SIZE: usize = 16;
const MAX_PAGE_SIZE: usize = 1000;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Minimum number of GET attempts before an object is considered unreadable.
const MIN_GET_ATTEMPTS: u32 = 6;

#[derive(Debug)]
pub struct S3Bucket {
    agent: Agent,
    signing: Signing,
    /// The bucket's URL, without a trailing slash.
    url: String,
    prefix: String,
    /// The server-side encryption headers of each PUT.
    encryption: Vec<(&'static str, String)>,
    /// Number of attempts for a request that fails with no response or with a transient error.
    pub attempts: u32,
    pub view: VersionView,
    pub(super) status: watch::Sender<ArchiveStatus>,
}

/// Selects which version of each object to read from a versioned bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionView {
    Current,
    /// The oldest version, even if a delete marker hides it. The archive never reuses a name for
    /// different content.
    Undeleted,
    /// The version that was current at this time, by the bucket's clock.
    At(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Versioning {
    On,
    /// No object has a version, or the service has no such feature.
    Off,
    /// The bucket rejects the listing, usually because these credentials may not list versions.
    Denied,
}

/// One request. `target` is an object name with an optional query, or the query of a listing.
#[derive(Clone, Default)]
struct S3Request<'a> {
    method: &'static str,
    target: &'a str,
    body: &'a [u8],
    range: Option<Range<usize>>,
}

struct S3Response {
    status: u16,
    body: Vec<u8>,
}

/// The version of an object that a [`VersionView`] selects.
struct SelectedVersion {
    object: Object,
    is_delete_marker: bool,
}

/// Why a request's last attempt failed.
enum Failure {
    /// No response was received, for the given reason.
    NoResponse(String),
    Rejected(ErrorResponse),
}

impl S3Bucket {
    /// Creates the client. Sends no request.
    ///
    /// # Errors
    /// If the CA certificates cannot be read.
    pub fn new(options: &Archive) -> Result<S3Bucket, String> {
        let url = bucket_url(options);
        let encryption = [
            (
                "x-amz-server-side-encryption",
                &options.server_side_encryption,
            ),
            (
                "x-amz-server-side-encryption-aws-kms-key-id",
                &options.kms_key_id,
            ),
        ];

        Ok(S3Bucket {
            agent: agent_for(&url, options.ca_file.clone())
                .map_err(|reason| format!("The archive cannot use TLS: {reason}"))?,
            signing: Signing::new(options),
            url,
            prefix: options.prefix.clone(),
            encryption: encryption
                .into_iter()
                .filter_map(|(name, value)| Some((name, value.clone()?)))
                .collect(),
            attempts: 3,
            view: VersionView::Current,
            status: watch::Sender::default(),
        })
    }

    /// Whether the bucket keeps versions of the archive's objects.
    ///
    /// # Errors
    /// If the bucket is throttled or unreachable, which says nothing about its versions.
    pub fn versioning(&self) -> Result<Versioning, Error> {
        let query = format!("prefix={}&versions=&max-keys=1", escaped(&self.prefix));
        let call = S3Request {
            method: "LIST",
            target: &query,
            ..S3Request::default()
        };
        match self.try_with_retries(&call, self.attempts) {
            Err(Failure::Rejected(error)) if error.is_unsupported() => return Ok(Versioning::Off),
            Err(Failure::Rejected(error)) if error.class() != ErrorClass::Transient => {
                return Ok(Versioning::Denied);
            }
            Err(failure) => return Err(self.error(&call, failure)),
            Ok(response) if Page::parse(&response.body).is_none() => {
                return Ok(Versioning::Off);
            }
            Ok(_) => {}
        }

        // Objects from before versioning was enabled have no version id, so keep listing until a
        // page shows one.
        let mut versioning = Versioning::Off;
        self.for_each_page("", "versions=&max-keys=1000", |page, _| {
            for line in &page.lines {
                match line {
                    Element::Version(object) if ["", "null"].contains(&&*object.version_id) => {}
                    Element::Version(_) | Element::DeleteMarker(_) => versioning = Versioning::On,
                    // The service has ignored the parameter, and lists plain objects.
                    Element::Contents(_) => return false,
                    _ => {}
                }
            }
            versioning == Versioning::Off
        })?;
        Ok(versioning)
    }

    fn request(&self, call: &S3Request<'_>) -> Result<S3Response, Error> {
        self.try_with_retries(call, self.attempts)
            .map_err(|failure| self.error(call, failure))
    }

    fn error(&self, call: &S3Request<'_>, failure: Failure) -> Error {
        Error::Unavailable(match failure {
            Failure::NoResponse(reason) => reason,
            Failure::Rejected(rejection) => {
                let S3Request { method, .. } = call;
                let text = rejection.text();
                format!("{} responded to a {method} with {text}", self.url)
            }
        })
    }

    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    fn try_with_retries(&self, call: &S3Request<'_>, attempts: u32) -> Result<S3Response, Failure> {
        let mut attempt = 1;
        loop {
            let clock = Clock::start();
            let failure = match self.try_once(call) {
                Err(Failure::Rejected(error)) if error.class() != ErrorClass::Transient => {
                    return Err(Failure::Rejected(error));
                }
                Err(failure) => failure,
                success => return success,
            };

            // A timeout takes as long as several attempts, so it counts as several.
            let is_slow = Duration::from_nanos(clock.now().nanos()) >= SLOW_ATTEMPT;
            attempt += if is_slow { 3 } else { 1 };
            if attempt > attempts {
                return Err(failure);
            }
            std::thread::sleep(INITIAL_BACKOFF * (1 << (attempt - 2)));
        }
    }

    fn try_once(&self, call: &S3Request<'_>) -> Result<S3Response, Failure> {
        let request = self.signed_request(call).map_err(Failure::NoResponse)?;
        let kind = call.method;
        let clock = Clock::start();
        let result = self.send(kind, request, call.body);

        // A request without a response is counted under status 0.
        let (status, bytes) = result.as_ref().map_or((0, 0), |response| {
            (response.status, call.body.len() + response.body.len())
        });
        self.status.send_modify(|archive_status| {
            let stats = archive_status.requests.entry((kind, status)).or_default();
            stats.count += 1;
            stats.bytes += bytes as u64;
            stats.time += Duration::from_nanos(clock.now().nanos());
        });

        let response = result.map_err(|error| {
            Failure::NoResponse(format!("{} did not respond to a {kind}: {error}", self.url))
        })?;
        match status {
            200..300 => Ok(response),
            // The range starts past the end of the object.
            416 => Ok(S3Response {
                status: 206,
                body: Vec::new(),
            }),
            _ => Err(Failure::Rejected(ErrorResponse::parse(
                status,
                &response.body,
            ))),
        }
    }

    /// Gets an object. An error is attributed to the object only if the bucket still responds to a
    /// listing.
    fn fetch(&self, name: &str, range: Option<Range<usize>>) -> Result<S3Response, Error> {
        let target = match self.view {
            VersionView::Current => name.to_owned(),
            // Names are relative to the listed prefix, so the object itself has the empty name.
            _ => match self.versions(name, 1)?.remove("") {
                Some(object) => format!("{name}?versionId={}", escaped(&object.version_id)),
                None => return Err(Error::Missing(name.to_owned())),
            },
        };

        let call = S3Request {
            method: "GET",
            target: &target,
            range,
            ..S3Request::default()
        };
        let failure = match self.try_with_retries(&call, self.attempts.max(MIN_GET_ATTEMPTS)) {
            Err(Failure::Rejected(error)) if error.class() == ErrorClass::Missing => {
                return Err(Error::Missing(name.to_owned()));
            }
            Err(failure) => failure,
            Ok(response) => return Ok(response),
        };

        let listing = self.for_each_page(name, "list-type=2&max-keys=1", |_, _| false);
        if listing.is_err() {
            return Err(self.error(&call, failure));
        }

        // Retry once, because the bucket may have recovered just before the listing.
        self.try_once(&call).map_err(|failure| {
            let reason = match failure {
                Failure::NoResponse(reason) => reason,
                Failure::Rejected(rejection) => {
                    format!("the bucket responded with {}", rejection.text())
                }
            };
            Error::Rejected(name.to_owned(), reason)
        })
    }

    fn signed_request(&self, call: &S3Request<'_>) -> Result<Request<()>, String> {
        let S3Request { method, target, .. } = *call;
        let mut request = match method {
            "LIST" => Request::get(format!("{}/?{target}", self.url)),
            _ => Request::builder()
                .method(method)
                .uri(format!("{}/{}{target}", self.url, self.prefix)),
        };

        if method == "PUT" {
            // The signature covers this digest, so signing the payload too would add nothing.
            request = request.header("content-md5", BASE64.encode(&content_md5(call.body)));
            for (name, value) in &self.encryption {
                request = request.header(*name, value);
            }
        }
        if let Some(range) = &call.range {
            request = request.header("range", format!("bytes={}-{}", range.start, range.end - 1));
        }

        let request = request
            .header("x-amz-content-sha256", "UNSIGNED-PAYLOAD")
            .body(());
        let (mut head, ()) = request
            .map_err(|error| format!("{} is not a URL: {error}", self.url))?
            .into_parts();
        self.signing.sign(&mut head)?;
        Ok(Request::from_parts(head, ()))
    }

    fn send(
        &self,
        kind: &str,
        request: Request<()>,
        body: &[u8],
    ) -> Result<S3Response, ureq::Error> {
        let mut response = match kind {
            "PUT" => {
                // The socket buffer absorbs megabytes at once, and a slow link appears stalled
                // while they drain. Extend the timeout by the time that this may take.
                let buffered_bytes = body.len().min(SOCKET_BUFFER_BYTES) as u64;
                let drain_time = Duration::from_secs(buffered_bytes / MIN_BYTES_PER_SECOND);
                let request = self
                    .agent
                    .configure_request(request.map(|()| body))
                    .timeout_per_read(Some(STALL_TIMEOUT + drain_time))
                    .timeout_per_write(Some(STALL_TIMEOUT + drain_time))
                    .build();
                self.agent.run(request)?
            }
            _ => self.agent.run(request)?,
        };

        let status = response.status().as_u16();
        let body = response.body_mut();
        let expected = body
            .content_length()
            .unwrap_or(0)
            .min(2 * MAX_RESPONSE_BYTES);
        let mut response_body = Vec::with_capacity(usize::try_from(expected).unwrap_or(0));

        let limit = if matches!((kind, status), ("GET", 200 | 206)) {
            MAX_OBJECT_BYTES
        } else {
            MAX_RESPONSE_BYTES
        };
        body.with_config()
            .limit(limit)
            .reader()
            .read_to_end(&mut response_body)?;
        Ok(S3Response {
            status,
            body: response_body,
        })
    }

    /// Calls `on_page` with each page of a listing and its prefix, until it returns `false`.
    fn for_each_page(
        &self,
        folder: &str,
        options: &str,
        mut on_page: impl FnMut(&Page, &str) -> bool,
    ) -> Result<(), Error> {
        let prefix = format!("{}{folder}", self.prefix);
        let first_query = format!("prefix={}&{options}", escaped(&prefix));
        let mut query = first_query.clone();
        let invalid_listing = || {
            let text = format!("{} returned a response that is not an S3 listing", self.url);
            Error::Unavailable(text)
        };

        loop {
            let response = self.request(&S3Request {
                method: "LIST",
                target: &query,
                ..S3Request::default()
            })?;
            let page = Page::parse(&response.body).ok_or_else(invalid_listing)?;
            if !on_page(&page, &prefix) || !page.is_truncated() {
                return Ok(());
            }

            let mut next = first_query.clone();
            for (name, value) in page.next_page_params() {
                next += &format!("&{name}={}", escaped(value));
            }
            if next == query || next == first_query {
                return Err(invalid_listing());
            }
            query = next;
        }
    }

    /// Lists the versions that the view selects, for at least `min_count` objects, keyed by their
    /// names after `folder`.
    fn versions(&self, folder: &str, min_count: usize) -> Result<BTreeMap<String, Object>, Error> {
        // The versions of a key are listed consecutively, newest first.
        let mut versions: BTreeMap<String, SelectedVersion> = BTreeMap::new();
        let page_size = min_count.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE);
        let options = format!("versions=&max-keys={page_size}");
        let mut unfinished_name = None;
        self.for_each_page(folder, &options, |page, prefix| {
            for line in &page.lines {
                let (object, is_delete_marker) = match line {
                    Element::Version(object) => (object, false),
                    Element::DeleteMarker(object) => (object, true),
                    _ => continue,
                };
                let Some(name) = object.key.strip_prefix(prefix) else {
                    continue;
                };

                let selected_time = versions.get(name).map(|version| version.object.modified());
                let time = object.modified();
                let is_selected = match self.view {
                    VersionView::Current => object.is_latest,
                    VersionView::Undeleted => {
                        !is_delete_marker && selected_time.is_none_or(|selected| time <= selected)
                    }
                    VersionView::At(at) => {
                        let is_newer = selected_time.is_none_or(|selected| time > selected);
                        time <= at && (is_newer || object.is_latest)
                    }
                };
                if is_selected {
                    let version = SelectedVersion {
                        object: object.clone(),
                        is_delete_marker,
                    };
                    versions.insert(name.to_owned(), version);
                }
            }

            // The next page may have more versions of this page's last key.
            unfinished_name = page
                .next_page_params()
                .find(|(name, _)| *name == "key-marker" && page.is_truncated())
                .and_then(|(_, key)| key.strip_prefix(prefix))
                .map(str::to_owned);

            // Continue until `min_count` names are neither deleted nor unfinished.
            let mut visible = versions.iter().filter(|(name, version)| {
                !version.is_delete_marker && Some(*name) != unfinished_name.as_ref()
            });
            min_count == usize::MAX || visible.nth(min_count - 1).is_none()
        })?;

        if let Some(name) = unfinished_name {
            versions.remove(&name);
        }
        Ok(versions
            .into_iter()
            .filter(|(_, version)| !version.is_delete_marker)
            .map(|(name, version)| (name, version.object))
            .collect())
    }
}

impl Bucket for S3Bucket {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let call = S3Request {
            method: "PUT",
            target: name,
            body: bytes,
            range: None,
        };
        self.request(&call).map(drop)
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Error> {
        Ok(self.fetch(name, None)?.body)
    }

    fn get_range(&self, name: &str, range: Range<usize>) -> Result<Vec<u8>, Error> {
        let S3Response { status, body } = self.fetch(name, Some(range.clone()))?;
        if status == 206 {
            return Ok(body);
        }

        // The store has ignored the range, and sent the whole object.
        Ok(body[range.start.min(body.len())..range.end.min(body.len())].to_vec())
    }

    fn list(&self, folder: &str, min_count: usize) -> Result<Vec<ListedObject>, Error> {
        let listed = |name: &str, object: &Object| ListedObject {
            name: name.to_owned(),
            modified: object.modified(),
        };
        if self.view != VersionView::Current {
            let objects = self.versions(folder, min_count)?;
            return Ok(objects
                .iter()
                .map(|(name, object)| listed(name, object))
                .collect());
        }

        let mut objects: Vec<ListedObject> = Vec::new();
        let page_size = min_count.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE);
        let options = format!("list-type=2&max-keys={page_size}");
        self.for_each_page(folder, &options, |page, prefix| {
            objects.extend(page.lines.iter().filter_map(|line| match line {
                Element::Contents(object) => Some(listed(object.key.strip_prefix(prefix)?, object)),
                _ => None,
            }));
            // Some stores do not list in name order, in which case all pages are needed.
            objects.len() < min_count || !objects.is_sorted_by_key(|object| &object.name)
        })?;
        Ok(objects)
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let options = match self.view {
            VersionView::Current => "list-type=2&delimiter=%2F",
            VersionView::Undeleted | VersionView::At(_) => "versions=&delimiter=%2F",
        };
        let mut folders = Vec::new();
        self.for_each_page(folder, options, |page, prefix| {
            let names = page.lines.iter().filter_map(|line| match line {
                Element::CommonPrefixes(child) => child.prefix.strip_prefix(prefix),
                _ => None,
            });
            folders.extend(names.map(|name| name.trim_end_matches('/').to_owned()));
            true
        })?;
        folders.sort_cold();
        folders.dedup();
        Ok(folders)
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        let call = S3Request {
            method: "DELETE",
            target: name,
            ..S3Request::default()
        };
        match self.try_with_retries(&call, self.attempts) {
            Err(Failure::Rejected(error)) if error.class() == ErrorClass::Missing => Ok(()),
            result => result
                .map(drop)
                .map_err(|failure| self.error(&call, failure)),
        }
    }
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn bucket_url(options: &Archive) -> String {
    let Archive { bucket, region, .. } = options;
    let domain_suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    let amazon = format!("https://s3.{region}.amazonaws.com{domain_suffix}");
    let endpoint = options.endpoint.as_ref().unwrap_or(&amazon);

    let is_virtual = match options.addressing {
        Some(addressing) => addressing == Addressing::Virtual,
        // Amazon's wildcard certificate does not cover a bucket name with a dot.
        None => options.endpoint.is_none() && !bucket.contains('.'),
    };
    if is_virtual {
        endpoint.replacen("://", &format!("://{bucket}."), 1)
    } else {
        format!("{endpoint}/{bucket}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_follows_the_region_and_the_name() {
        let url = |bucket: &str, region: &str| {
            bucket_url(&Archive {
                bucket: bucket.into(),
                region: region.into(),
                ..Archive::default()
            })
        };
        assert_eq!(
            url("b", "eu-west-1"),
            "https://b.s3.eu-west-1.amazonaws.com"
        );
        assert_eq!(
            url("a.b", "cn-north-1"),
            "https://s3.cn-north-1.amazonaws.com.cn/a.b"
        );
        let other = Archive {
            bucket: "b".into(),
            endpoint: Some("https://store.example:9000".into()),
            addressing: Some(Addressing::Virtual),
            ..Archive::default()
        };
        assert_eq!(bucket_url(&other), "https://b.store.example:9000");
    }
}
