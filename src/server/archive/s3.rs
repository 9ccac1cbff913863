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
const PAGE_SIZE_RANGE: (usize, usize) = (16, 1000);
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
        let encryption = encryption.into_iter();
        Ok(S3Bucket {
            agent: agent_for(&url, options.ca_file.clone())
                .map_err(|reason| format!("The archive cannot use TLS: {reason}"))?,
            signing: Signing::new(options),
            url,
            prefix: options.prefix.clone(),
            encryption: encryption
                .filter_map(|it| Some((it.0, it.1.clone()?)))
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
            Err(Failure::Rejected(it)) if it.is_unsupported() => return Ok(Versioning::Off),
            Err(Failure::Rejected(it)) if it.class() != ErrorClass::Transient => {
                return Ok(Versioning::Denied);
            }
            Err(failure) => return Err(self.error(&call, failure)),
            Ok((_, response_body)) if Page::parse(&response_body).is_none() => {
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
                    Element::Version(it) if ["", "null"].contains(&&*it.version_id) => {}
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

    fn request(&self, call: &S3Request<'_>) -> Result<(u16, Vec<u8>), Error> {
        self.try_with_retries(call, self.attempts)
            .map_err(|failure| self.error(call, failure))
    }

    fn error(&self, call: &S3Request<'_>, failure: Failure) -> Error {
        Error::Unavailable(match failure {
            Failure::NoResponse(reason) => reason,
            Failure::Rejected(rejection) => {
                format!(
                    "{} responded to a {} with {}",
                    self.url,
                    call.method,
                    rejection.text()
                )
            }
        })
    }

    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    fn try_with_retries(
        &self,
        call: &S3Request<'_>,
        attempts: u32,
    ) -> Result<(u16, Vec<u8>), Failure> {
        let mut attempt = 1;
        loop {
            let clock = Clock::start();
            let failure = match self.try_once(call) {
                Err(Failure::Rejected(it)) if it.class() != ErrorClass::Transient => {
                    return Err(Failure::Rejected(it));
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

    fn try_once(&self, call: &S3Request<'_>) -> Result<(u16, Vec<u8>), Failure> {
        let request = self.signed_request(call).map_err(Failure::NoResponse)?;
        let kind = call.method;
        let clock = Clock::start();
        let result = self.send(kind, request, call.body);
        let (status, bytes) = result.as_ref().map_or((0, 0), |(status, response_body)| {
            (*status, call.body.len() + response_body.len())
        });
        self.status.send_modify(|archive_status| {
            let stats = archive_status.requests.entry((kind, status)).or_default();
            stats.count += 1;
            stats.bytes += bytes as u64;
            stats.time += Duration::from_nanos(clock.now().nanos());
        });
        match result {
            Ok((200..300, response_body)) => Ok((status, response_body)),
            // The range starts past the end of the object.
            Ok((416, _)) => Ok((206, Vec::new())),
            Ok((_, response_body)) => Err(Failure::Rejected(ErrorResponse::parse(
                status,
                &response_body,
            ))),
            Err(error) => Err(Failure::NoResponse(format!(
                "{} did not respond to a {kind}: {error}",
                self.url
            ))),
        }
    }

    /// Gets an object. An error is attributed to the object only if the bucket still responds to a
    /// listing.
    fn fetch(&self, name: &str, range: Option<Range<usize>>) -> Result<(u16, Vec<u8>), Error> {
        let target = match self.view {
            VersionView::Current => name.to_owned(),
            // Names are relative to the listed prefix, so the object itself has the empty name.
            _ => match self.versions(name, 1)?.remove("") {
                Some(it) => format!("{name}?versionId={}", escaped(&it.version_id)),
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
            Err(Failure::Rejected(it)) if it.class() == ErrorClass::Missing => {
                return Err(Error::Missing(name.to_owned()));
            }
            Err(failure) => failure,
            Ok(response_body) => return Ok(response_body),
        };
        if self
            .for_each_page(name, "list-type=2&max-keys=1", |_, _| false)
            .is_err()
        {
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
    ) -> Result<(u16, Vec<u8>), ureq::Error> {
        let mut response = match kind {
            "PUT" => {
                // The socket buffer absorbs megabytes at once, and a slow link appears stalled
                // while they drain. Extend the timeout by the time that this may take.
                let stall_timeout = Some(
                    STALL_TIMEOUT
                        + Duration::from_secs(
                            body.len().min(SOCKET_BUFFER_BYTES) as u64 / MIN_BYTES_PER_SECOND,
                        ),
                );
                let request = self.agent.configure_request(request.map(|()| body));
                self.agent.run(
                    request
                        .timeout_per_read(stall_timeout)
                        .timeout_per_write(stall_timeout)
                        .build(),
                )?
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
        Ok((status, response_body))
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
            Error::Unavailable(format!(
                "{} returned a response that is not an S3 listing",
                self.url
            ))
        };
        loop {
            let (_, response_body) = self.request(&S3Request {
                method: "LIST",
                target: &query,
                ..S3Request::default()
            })?;
            let page = Page::parse(&response_body).ok_or_else(invalid_listing)?;
            if !on_page(&page, &prefix) || !page.is_truncated() {
                return Ok(());
            }
            let next = page
                .next_page_params()
                .fold(first_query.clone(), |query, (name, value)| {
                    format!("{query}&{name}={}", escaped(value))
                });
            if next == query || next == first_query {
                return Err(invalid_listing());
            }
            query = next;
        }
    }

    /// Lists the versions that the view selects, for at least `min_count` objects, keyed by their
    /// names after `folder`.
    fn versions(&self, folder: &str, min_count: usize) -> Result<BTreeMap<String, Object>, Error> {
        // The selected version of each name, and whether it is a delete marker. The versions of a
        // key are listed consecutively, newest first.
        let mut versions: BTreeMap<String, (Object, bool)> = BTreeMap::new();
        let options = format!(
            "versions=&max-keys={}",
            min_count.clamp(PAGE_SIZE_RANGE.0, PAGE_SIZE_RANGE.1)
        );
        let mut unfinished_name = None;
        self.for_each_page(folder, &options, |page, prefix| {
            for line in &page.lines {
                let (object, is_marker) = match line {
                    Element::Version(object) => (object, false),
                    Element::DeleteMarker(object) => (object, true),
                    _ => continue,
                };
                let Some(name) = object.key.strip_prefix(prefix) else {
                    continue;
                };
                let selected_time = versions.get(name).map(|it| it.0.modified());
                let time = object.modified();
                let is_newest = object.is_latest;
                let is_selected = match self.view {
                    VersionView::Current => is_newest,
                    VersionView::Undeleted => {
                        !is_marker && selected_time.is_none_or(|it| time <= it)
                    }
                    VersionView::At(at) => {
                        time <= at && selected_time.is_none_or(|it| time > it || is_newest)
                    }
                };
                if is_selected {
                    versions.insert(name.to_owned(), (object.clone(), is_marker));
                }
            }
            // The next page may have more versions of this page's last key.
            let last = page
                .next_page_params()
                .find(|it| it.0 == "key-marker" && page.is_truncated());
            unfinished_name = last
                .and_then(|it| it.1.strip_prefix(prefix))
                .map(str::to_owned);
            // Count the names that are neither deleted (`it.1.1` marks a delete marker) nor
            // unfinished.
            let mut visible = versions
                .iter()
                .filter(|it| !it.1.1 && Some(it.0) != unfinished_name.as_ref());
            min_count == usize::MAX || visible.nth(min_count - 1).is_none()
        })?;
        let visible = versions
            .into_iter()
            .filter(|it| !it.1.1 && Some(&it.0) != unfinished_name.as_ref());
        Ok(visible.map(|(name, (object, _))| (name, object)).collect())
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
        Ok(self.fetch(name, None)?.1)
    }

    fn get_range(&self, name: &str, range: Range<usize>) -> Result<Vec<u8>, Error> {
        Ok(match self.fetch(name, Some(range.clone()))? {
            (206, part) => part,
            // A store may ignore the range.
            (_, object) => {
                object[range.start.min(object.len())..range.end.min(object.len())].to_vec()
            }
        })
    }

    fn list(&self, folder: &str, min_count: usize) -> Result<Vec<ListedObject>, Error> {
        let listed = |name: &str, object: &Object| ListedObject {
            name: name.to_owned(),
            modified: object.modified(),
        };
        if self.view != VersionView::Current {
            let objects = self.versions(folder, min_count)?;
            return Ok(objects.iter().map(|(name, it)| listed(name, it)).collect());
        }
        let mut objects: Vec<ListedObject> = Vec::new();
        let options = format!(
            "list-type=2&max-keys={}",
            min_count.clamp(PAGE_SIZE_RANGE.0, PAGE_SIZE_RANGE.1)
        );
        self.for_each_page(folder, &options, |page, prefix| {
            objects.extend(page.lines.iter().filter_map(|it| match it {
                Element::Contents(it) => Some(listed(it.key.strip_prefix(prefix)?, it)),
                _ => None,
            }));
            // Some stores do not list in name order, in which case all pages are needed.
            objects.len() < min_count || !objects.is_sorted_by_key(|it| &it.name)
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
            let names = page.lines.iter().filter_map(|it| match it {
                Element::CommonPrefixes(it) => it.prefix.strip_prefix(prefix),
                _ => None,
            });
            folders.extend(names.map(|it| it.trim_end_matches('/').to_owned()));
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
            Err(Failure::Rejected(it)) if it.class() == ErrorClass::Missing => Ok(()),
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
    // Amazon's wildcard certificate does not cover a bucket name with a dot.
    let is_virtual_default = options.endpoint.is_none() && !bucket.contains('.');
    let endpoint = options.endpoint.as_ref().unwrap_or(&amazon);
    if options
        .addressing
        .map_or(is_virtual_default, |it| it == Addressing::Virtual)
    {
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
