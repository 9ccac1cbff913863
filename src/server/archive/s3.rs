//! A blocking S3 client for the four requests that the archive needs: PUT, GET, LIST and DELETE.
//!
//! Invariant: every request is confined to the configured prefix.

use super::responses::{ErrorClass, ErrorResponse, Line, Object, Page};
use super::signing::{SILENCE_MAX, Signing, agent_for};
use data_encoding::BASE64;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::watch;
use trunkline_archive::{Bucket, Error, Listed, content_md5};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::archive::{Addressing, Archive};
use trunkline_monitor::archive_status::ArchiveStatus;
use trunkline_os::clock::Clock;
use ureq::Agent;
use ureq::http::Request;

/// Size limits for objects and for all other responses. Both are far above any legitimate size.
const OBJECT_BYTES_MAX: u64 = 2 << 30;
const ANSWER_BYTES_MAX: u64 = 16 << 20;
const SOCKET_BYTES: usize = 6 << 20;
const BYTES_A_SECOND_MIN: u64 = 16 << 10;
const LATE_AFTER: Duration = Duration::from_secs(10);
const FIRST_RETRY_AFTER: Duration = Duration::from_millis(100);
/// Minimum and maximum number of objects requested per page of a listing.
const PAGE: (usize, usize) = (16, 1000);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Minimum number of GET attempts before an object is considered unreadable.
const OBJECT_ATTEMPTS_MIN: u32 = 6;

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
    pub view: View,
    pub(super) status: watch::Sender<ArchiveStatus>,
}

/// Selects which version of each object to read from a versioned bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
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
struct Call<'a> {
    kind: &'static str,
    target: &'a str,
    body: &'a [u8],
    range: Option<Range<usize>>,
}

/// Why a request's last attempt failed.
enum Failure {
    /// No response was received, for the given reason.
    Silent(String),
    Refused(ErrorResponse),
}

impl S3Bucket {
    /// Creates the client. Sends no request.
    ///
    /// # Errors
    /// If the CA certificates cannot be read.
    pub fn new(options: &Archive) -> Result<S3Bucket, String> {
        let url = url_of(options);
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
                .map_err(|why| format!("The archive cannot use TLS: {why}"))?,
            signing: Signing::new(options),
            url,
            prefix: options.prefix.clone(),
            encryption: encryption
                .filter_map(|it| Some((it.0, it.1.clone()?)))
                .collect(),
            attempts: 3,
            view: View::Current,
            status: watch::Sender::default(),
        })
    }

    /// Whether the bucket keeps versions of the archive's objects.
    ///
    /// # Errors
    /// If the bucket is throttled or unreachable, which says nothing about its versions.
    pub fn versioning(&self) -> Result<Versioning, Error> {
        let query = format!("prefix={}&versions=&max-keys=1", escaped(&self.prefix));
        let call = Call {
            kind: "LIST",
            target: &query,
            ..Call::default()
        };
        match self.try_with_retries(&call, self.attempts) {
            Err(Failure::Refused(it)) if it.is_unsupported() => return Ok(Versioning::Off),
            Err(Failure::Refused(it)) if it.meaning() != ErrorClass::Passing => {
                return Ok(Versioning::Denied);
            }
            Err(failure) => return Err(self.error(&call, failure)),
            Ok((_, answer)) if Page::read(&answer).is_none() => return Ok(Versioning::Off),
            Ok(_) => {}
        }
        // Objects from before versioning was enabled have no version id, so keep listing until a
        // page shows one.
        let mut versioning = Versioning::Off;
        self.pages("", "versions=&max-keys=1000", |page, _| {
            for line in &page.lines {
                match line {
                    Line::Version(it) if ["", "null"].contains(&&*it.version_id) => {}
                    Line::Version(_) | Line::DeleteMarker(_) => versioning = Versioning::On,
                    // The service has ignored the parameter, and lists plain objects.
                    Line::Contents(_) => return false,
                    _ => {}
                }
            }
            versioning == Versioning::Off
        })?;
        Ok(versioning)
    }

    fn request(&self, call: &Call<'_>) -> Result<(u16, Vec<u8>), Error> {
        self.try_with_retries(call, self.attempts)
            .map_err(|failure| self.error(call, failure))
    }

    fn error(&self, call: &Call<'_>, failure: Failure) -> Error {
        Error::Unavailable(match failure {
            Failure::Silent(why) => why,
            Failure::Refused(refusal) => {
                format!(
                    "{} responded to a {} with {}",
                    self.url,
                    call.kind,
                    refusal.text()
                )
            }
        })
    }

    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    fn try_with_retries(&self, call: &Call<'_>, attempts: u32) -> Result<(u16, Vec<u8>), Failure> {
        let mut attempt = 1;
        loop {
            let clock = Clock::start();
            let failure = match self.try_once(call) {
                Err(Failure::Refused(it)) if it.meaning() != ErrorClass::Passing => {
                    return Err(Failure::Refused(it));
                }
                Err(failure) => failure,
                success => return success,
            };
            // A timeout takes as long as several attempts, so it counts as several.
            let is_late = Duration::from_nanos(clock.now().nanos()) >= LATE_AFTER;
            attempt += if is_late { 3 } else { 1 };
            if attempt > attempts {
                return Err(failure);
            }
            std::thread::sleep(FIRST_RETRY_AFTER * (1 << (attempt - 2)));
        }
    }

    fn try_once(&self, call: &Call<'_>) -> Result<(u16, Vec<u8>), Failure> {
        let request = self.signed(call).map_err(Failure::Silent)?;
        let kind = call.kind;
        let clock = Clock::start();
        let result = self.send(kind, request, call.body);
        let (status, bytes) = result.as_ref().map_or((0, 0), |(status, answer)| {
            (*status, call.body.len() + answer.len())
        });
        self.status.send_modify(|all| {
            let sums = all.requests.entry((kind, status)).or_default();
            sums.count += 1;
            sums.bytes += bytes as u64;
            sums.time += Duration::from_nanos(clock.now().nanos());
        });
        match result {
            Ok((200..300, answer)) => Ok((status, answer)),
            // The range starts past the end of the object.
            Ok((416, _)) => Ok((206, Vec::new())),
            Ok((_, answer)) => Err(Failure::Refused(ErrorResponse::read(status, &answer))),
            Err(error) => Err(Failure::Silent(format!(
                "{} did not respond to a {kind}: {error}",
                self.url
            ))),
        }
    }

    /// Gets an object. An error is attributed to the object only if the bucket still responds to a
    /// listing.
    fn fetch(&self, name: &str, range: Option<Range<usize>>) -> Result<(u16, Vec<u8>), Error> {
        let target = match self.view {
            View::Current => name.to_owned(),
            // Names are relative to the listed prefix, so the object itself has the empty name.
            _ => match self.versions(name, 1)?.remove("") {
                Some(it) => format!("{name}?versionId={}", escaped(&it.version_id)),
                None => return Err(Error::Missing(name.to_owned())),
            },
        };
        let call = Call {
            kind: "GET",
            target: &target,
            range,
            ..Call::default()
        };
        let failure = match self.try_with_retries(&call, self.attempts.max(OBJECT_ATTEMPTS_MIN)) {
            Err(Failure::Refused(it)) if it.meaning() == ErrorClass::Missing => {
                return Err(Error::Missing(name.to_owned()));
            }
            Err(failure) => failure,
            Ok(answer) => return Ok(answer),
        };
        if self
            .pages(name, "list-type=2&max-keys=1", |_, _| false)
            .is_err()
        {
            return Err(self.error(&call, failure));
        }
        // Retry once, because the bucket may have recovered just before the listing.
        self.try_once(&call).map_err(|failure| {
            let why = match failure {
                Failure::Silent(why) => why,
                Failure::Refused(refusal) => {
                    format!("the bucket responded with {}", refusal.text())
                }
            };
            Error::Refused(name.to_owned(), why)
        })
    }

    fn signed(&self, call: &Call<'_>) -> Result<Request<()>, String> {
        let Call { kind, target, .. } = *call;
        let mut request = match kind {
            "LIST" => Request::get(format!("{}/?{target}", self.url)),
            _ => Request::builder()
                .method(kind)
                .uri(format!("{}/{}{target}", self.url, self.prefix)),
        };
        if kind == "PUT" {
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
                let silence = Some(
                    SILENCE_MAX
                        + Duration::from_secs(
                            body.len().min(SOCKET_BYTES) as u64 / BYTES_A_SECOND_MIN,
                        ),
                );
                let request = self.agent.configure_request(request.map(|()| body));
                self.agent.run(
                    request
                        .timeout_per_read(silence)
                        .timeout_per_write(silence)
                        .build(),
                )?
            }
            _ => self.agent.run(request)?,
        };
        let status = response.status().as_u16();
        let body = response.body_mut();
        let expected = body.content_length().unwrap_or(0).min(2 * ANSWER_BYTES_MAX);
        let mut answer = Vec::with_capacity(usize::try_from(expected).unwrap_or(0));
        let limit = if matches!((kind, status), ("GET", 200 | 206)) {
            OBJECT_BYTES_MAX
        } else {
            ANSWER_BYTES_MAX
        };
        body.with_config()
            .limit(limit)
            .reader()
            .read_to_end(&mut answer)?;
        Ok((status, answer))
    }

    /// Calls `on_page` with each page of a listing and its prefix, until it returns `false`.
    fn pages(
        &self,
        folder: &str,
        options: &str,
        mut take: impl FnMut(&Page, &str) -> bool,
    ) -> Result<(), Error> {
        let prefix = format!("{}{folder}", self.prefix);
        let first = format!("prefix={}&{options}", escaped(&prefix));
        let mut query = first.clone();
        let no_list = || {
            Error::Unavailable(format!(
                "{} returned a response that is not an S3 listing",
                self.url
            ))
        };
        loop {
            let (_, answer) = self.request(&Call {
                kind: "LIST",
                target: &query,
                ..Call::default()
            })?;
            let page = Page::read(&answer).ok_or_else(no_list)?;
            if !take(&page, &prefix) || !page.is_truncated() {
                return Ok(());
            }
            let next = page.markers().fold(first.clone(), |query, (name, value)| {
                format!("{query}&{name}={}", escaped(value))
            });
            if next == query || next == first {
                return Err(no_list());
            }
            query = next;
        }
    }

    /// Lists the versions that the view selects, for at least `min_count` objects, keyed by their
    /// names after `folder`.
    fn versions(&self, folder: &str, enough: usize) -> Result<BTreeMap<String, Object>, Error> {
        // The selected version of each name, and whether it is a delete marker. The versions of a
        // key are listed consecutively, newest first.
        let mut all: BTreeMap<String, (Object, bool)> = BTreeMap::new();
        let options = format!("versions=&max-keys={}", enough.clamp(PAGE.0, PAGE.1));
        let mut unfinished = None;
        self.pages(folder, &options, |page, prefix| {
            for line in &page.lines {
                let (object, is_marker) = match line {
                    Line::Version(object) => (object, false),
                    Line::DeleteMarker(object) => (object, true),
                    _ => continue,
                };
                let Some(name) = object.key.strip_prefix(prefix) else {
                    continue;
                };
                let known = all.get(name).map(|it| it.0.modified());
                let time = object.modified();
                let is_newest = object.is_latest;
                let is_shown = match self.view {
                    View::Current => is_newest,
                    View::Undeleted => !is_marker && known.is_none_or(|it| time <= it),
                    View::At(at) => time <= at && known.is_none_or(|it| time > it || is_newest),
                };
                if is_shown {
                    all.insert(name.to_owned(), (object.clone(), is_marker));
                }
            }
            // The next page may have more versions of this page's last key.
            let last = page
                .markers()
                .find(|it| it.0 == "key-marker" && page.is_truncated());
            unfinished = last
                .and_then(|it| it.1.strip_prefix(prefix))
                .map(str::to_owned);
            // Count the names that are neither deleted (`it.1.1` marks a delete marker) nor
            // unfinished.
            let mut shown = all
                .iter()
                .filter(|it| !it.1.1 && Some(it.0) != unfinished.as_ref());
            enough == usize::MAX || shown.nth(enough - 1).is_none()
        })?;
        let shown = all
            .into_iter()
            .filter(|it| !it.1.1 && Some(&it.0) != unfinished.as_ref());
        Ok(shown.map(|(name, (object, _))| (name, object)).collect())
    }
}

impl Bucket for S3Bucket {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let call = Call {
            kind: "PUT",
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
            (_, all) => all[range.start.min(all.len())..range.end.min(all.len())].to_vec(),
        })
    }

    fn list(&self, folder: &str, enough: usize) -> Result<Vec<Listed>, Error> {
        let listed = |name: &str, object: &Object| Listed {
            name: name.to_owned(),
            modified: object.modified(),
        };
        if self.view != View::Current {
            let all = self.versions(folder, enough)?;
            return Ok(all.iter().map(|(name, it)| listed(name, it)).collect());
        }
        let mut all: Vec<Listed> = Vec::new();
        let options = format!("list-type=2&max-keys={}", enough.clamp(PAGE.0, PAGE.1));
        self.pages(folder, &options, |page, prefix| {
            all.extend(page.lines.iter().filter_map(|it| match it {
                Line::Contents(it) => Some(listed(it.key.strip_prefix(prefix)?, it)),
                _ => None,
            }));
            // Some stores do not list in name order, in which case all pages are needed.
            all.len() < enough || !all.is_sorted_by_key(|it| &it.name)
        })?;
        Ok(all)
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let options = match self.view {
            View::Current => "list-type=2&delimiter=%2F",
            View::Undeleted | View::At(_) => "versions=&delimiter=%2F",
        };
        let mut all = Vec::new();
        self.pages(folder, options, |page, prefix| {
            let names = page.lines.iter().filter_map(|it| match it {
                Line::CommonPrefixes(it) => it.prefix.strip_prefix(prefix),
                _ => None,
            });
            all.extend(names.map(|it| it.trim_end_matches('/').to_owned()));
            true
        })?;
        all.sort_cold();
        all.dedup();
        Ok(all)
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        let call = Call {
            kind: "DELETE",
            target: name,
            ..Call::default()
        };
        match self.try_with_retries(&call, self.attempts) {
            Err(Failure::Refused(it)) if it.meaning() == ErrorClass::Missing => Ok(()),
            result => result
                .map(drop)
                .map_err(|failure| self.error(&call, failure)),
        }
    }
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn url_of(options: &Archive) -> String {
    let Archive { bucket, region, .. } = options;
    let domain = if region.starts_with("cn-") { ".cn" } else { "" };
    let amazon = format!("https://s3.{region}.amazonaws.com{domain}");
    // Amazon's wildcard certificate does not cover a bucket name with a dot.
    let is_usual = options.endpoint.is_none() && !bucket.contains('.');
    let endpoint = options.endpoint.as_ref().unwrap_or(&amazon);
    if options
        .addressing
        .map_or(is_usual, |it| it == Addressing::Virtual)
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
            url_of(&Archive {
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
        assert_eq!(url_of(&other), "https://b.store.example:9000");
    }
}
