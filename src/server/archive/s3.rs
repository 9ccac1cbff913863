//! The four requests to a bucket of S3: PUT, GET, LIST and DELETE. All of it may block.
//!
//! Invariants
//! - Each request names the configured prefix.
//! - An error has only the status and the code of an answer, because its body may quote a token.

use super::signing::{SILENCE_MAX, Signing, agent_for};
use data_encoding::BASE64;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::io::Read;
use std::time::Duration;
use tokio::sync::watch;
use trunkline_archive::{Bucket, Error, Listed, content_md5};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::archive::Archive;
use trunkline_monitor::archive_status::ArchiveStatus;
use trunkline_os::clock::Clock;
use ureq::Agent;
use ureq::http::Request;

/// No object of ours comes near this, and no other answer near the second one.
const OBJECT_BYTES_MAX: u64 = 2 << 30;
const ANSWER_BYTES_MAX: u64 = 16 << 20;
const SOCKET_BYTES: usize = 6 << 20;
const BYTES_A_SECOND_MIN: u64 = 16 << 10;
const FIRST_RETRY_AFTER: Duration = Duration::from_millis(100);
/// The objects on a page of a list, at least and at most.
const PAGE: (usize, usize) = (16, 1000);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

#[derive(Debug)]
pub struct S3Bucket {
    agent: Agent,
    signing: Signing,
    /// The URL of the bucket, without a slash at its end.
    url: String,
    prefix: String,
    /// How often a request is tried that gets no answer, or an error of the server.
    pub attempts: u32,
    pub(super) status: watch::Sender<ArchiveStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    is_truncated: bool,
    next_continuation_token: Option<String>,
    #[serde(default)]
    contents: Vec<Object>,
    #[serde(default)]
    common_prefixes: Vec<Folder>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
    last_modified: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Folder {
    prefix: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Refusal {
    code: String,
}

impl S3Bucket {
    /// Makes no request.
    ///
    /// # Errors
    /// If the certificates of the authorities cannot be read.
    pub fn new(options: &Archive) -> Result<S3Bucket, String> {
        let url = url_of(options);
        Ok(S3Bucket {
            agent: agent_for(&url, options.ca_file.clone())
                .map_err(|why| format!("The archive cannot use TLS: {why}"))?,
            signing: Signing::new(options),
            url,
            prefix: options.prefix.clone(),
            attempts: 3,
            status: watch::Sender::default(),
        })
    }

    /// `target` is the name of an object, or the query of a list.
    #[expect(clippy::disallowed_methods, reason = "no shard calls it")]
    fn request(&self, kind: &'static str, target: &str, body: &[u8]) -> Result<Vec<u8>, Error> {
        let mut attempt = 1;
        let (status, answer) = loop {
            let (request, clock) = (
                self.signed(kind, target, body)
                    .map_err(Error::Unavailable)?,
                Clock::start(),
            );
            let result = self.send(kind, request, body);
            let (status, bytes) = result.as_ref().map_or((0, 0), |(status, answer)| {
                (*status, body.len() + answer.len())
            });
            self.status.send_modify(|all| {
                let sums = all.requests.entry((kind, status)).or_default();
                sums.count += 1;
                sums.bytes += bytes as u64;
                sums.time += Duration::from_nanos(clock.now().nanos());
            });
            // A timeout has taken as long as many attempts.
            attempt += if matches!(result, Err(ureq::Error::Timeout(_))) {
                3
            } else {
                1
            };
            if attempt > self.attempts || !matches!(status, 0 | 429 | 500..=504) {
                break result.map_err(|error| {
                    Error::Unavailable(format!("{} gives no answer to a {kind}: {error}", self.url))
                })?;
            }
            std::thread::sleep(FIRST_RETRY_AFTER * (1 << (attempt - 2)));
        };
        if (200..300).contains(&status) {
            return Ok(answer);
        }
        let refusal: Refusal =
            quick_xml::de::from_str(&String::from_utf8_lossy(&answer)).unwrap_or_default();
        let code: String = refusal
            .code
            .chars()
            .filter(char::is_ascii_alphanumeric)
            .take(64)
            .collect();
        Err(match &*code {
            "NoSuchKey" if kind != "PUT" => Error::Missing(target.to_owned()),
            _ => Error::Unavailable(
                format!("{} answers a {kind} with {status} {code}", self.url)
                    .trim_end()
                    .to_owned()
                    + advice(status, &code),
            ),
        })
    }

    fn signed(&self, kind: &str, target: &str, body: &[u8]) -> Result<Request<()>, String> {
        let request = match kind {
            "LIST" => Request::get(format!("{}/?{target}", self.url)),
            _ => Request::builder()
                .method(kind)
                .uri(format!("{}/{}{target}", self.url, self.prefix)),
        };
        // The signature covers this digest, so a second one of the body would add nothing.
        let request = match kind {
            "PUT" => request.header("content-md5", BASE64.encode(&content_md5(body))),
            _ => request,
        };
        let request = request
            .header("x-amz-content-sha256", "UNSIGNED-PAYLOAD")
            .body(());
        let (mut head, ()) = request
            .map_err(|error| format!("{} is no URL: {error}", self.url))?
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
                // The socket's buffer takes megabytes at once, and a narrow link then seems silent.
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
        let (status, body) = (response.status().as_u16(), response.body_mut());
        let expected = body.content_length().unwrap_or(0).min(2 * ANSWER_BYTES_MAX);
        let mut answer = Vec::with_capacity(usize::try_from(expected).unwrap_or(0));
        let limit = if (kind, status) == ("GET", 200) {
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

    /// Gives `take` the pages of a list and their prefix, for as long as it returns `true`.
    fn pages(
        &self,
        folder: &str,
        options: &str,
        mut take: impl FnMut(&Page, &str) -> bool,
    ) -> Result<(), Error> {
        let prefix = format!("{}{folder}", self.prefix);
        let first = format!(
            "list-type=2&prefix={}&{options}",
            utf8_percent_encode(&prefix, ESCAPED)
        );
        let (mut query, no_list) = (first.clone(), || {
            Error::Unavailable(format!(
                "{} answers with something that is no list of S3",
                self.url
            ))
        });
        loop {
            let answer = self.request("LIST", &query, b"")?;
            let page: Page = quick_xml::de::from_str(&String::from_utf8_lossy(&answer))
                .map_err(|_| no_list())?;
            if !take(&page, &prefix) || !page.is_truncated {
                return Ok(());
            }
            let next = page.next_continuation_token.map(|it| {
                format!(
                    "{first}&continuation-token={}",
                    utf8_percent_encode(&it, ESCAPED)
                )
            });
            query = next.filter(|next| *next != query).ok_or_else(no_list)?;
        }
    }
}

impl Bucket for S3Bucket {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.request("PUT", name, bytes).map(drop)
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Error> {
        self.request("GET", name, b"")
    }

    fn list(&self, folder: &str, enough: usize) -> Result<Vec<Listed>, Error> {
        let mut all: Vec<Listed> = Vec::new();
        self.pages(
            folder,
            &format!("max-keys={}", enough.clamp(PAGE.0, PAGE.1)),
            |page, prefix| {
                all.extend(page.contents.iter().filter_map(|it| {
                    let time = it.last_modified.parse::<jiff::Timestamp>().ok();
                    // An object without a date never counts as old.
                    let modified = time
                        .and_then(|it| it.as_nanosecond().try_into().ok())
                        .unwrap_or(u64::MAX);
                    Some(Listed {
                        name: it.key.strip_prefix(prefix)?.to_owned(),
                        modified,
                    })
                }));
                // Some stores list in another order than that of the names.
                all.len() < enough || !all.is_sorted_by_key(|it| &it.name)
            },
        )?;
        Ok(all)
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let mut all = Vec::new();
        self.pages(folder, "delimiter=%2F", |page, prefix| {
            let names = page
                .common_prefixes
                .iter()
                .filter_map(|it| it.prefix.strip_prefix(prefix));
            all.extend(names.map(|it| it.trim_end_matches('/').to_owned()));
            true
        })?;
        all.sort_cold();
        all.dedup();
        Ok(all)
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        match self.request("DELETE", name, b"") {
            Ok(_) | Err(Error::Missing(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn url_of(options: &Archive) -> String {
    let Archive { bucket, region, .. } = options;
    let host = format!(
        "s3.{region}.amazonaws.com{}",
        if region.starts_with("cn-") { ".cn" } else { "" }
    );
    match &options.endpoint {
        Some(endpoint) => format!("{endpoint}/{bucket}"),
        // Amazon's certificate does not cover a name with a dot.
        None if bucket.contains('.') => format!("https://{host}/{bucket}"),
        None => format!("https://{bucket}.{host}"),
    }
}

fn advice(status: u16, code: &str) -> &'static str {
    match (status, code) {
        (_, "NoSuchBucket") => ": create the bucket",
        (_, "RequestTimeTooSkewed") => ": the clock of this machine is wrong",
        (_, "InvalidObjectState") => ": a lifecycle rule has moved the object to cold storage",
        (300..=399, _) | (_, "AuthorizationHeaderMalformed") => {
            ": check the region and the endpoint"
        }
        (507, _) | (_, "QuotaExceeded") => ": the bucket is full",
        (401 | 403, _) => ": check the credentials, and the policy of the bucket",
        _ => "",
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
    }
}
