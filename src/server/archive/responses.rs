//! Parses S3 responses: listings, and the classification of errors. No I/O.
//!
//! Invariant: an error contains only a response's status and code, because its body may quote a
//! token.

use serde::Deserialize;

/// A page of `ListObjectsV2` or of `ListObjectVersions`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Page {
    /// The child elements, in order. A list is needed because `Version` and `DeleteMarker` elements
    /// can be interleaved.
    #[serde(rename = "$value", default)]
    pub(super) lines: Vec<Element>,
}

#[derive(Deserialize)]
pub(super) enum Element {
    IsTruncated(bool),
    NextContinuationToken(String),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    Contents(Object),
    Version(Object),
    DeleteMarker(Object),
    CommonPrefixes(Folder),
    #[serde(other)]
    Other,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Object {
    pub(super) key: String,
    last_modified: String,
    #[serde(default)]
    pub(super) version_id: String,
    #[serde(default)]
    pub(super) is_latest: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Folder {
    pub(super) prefix: String,
}

/// An error response.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ErrorResponse {
    #[serde(skip)]
    status: u16,
    code: String,
}

/// The class of an error, according to S3's list of error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorClass {
    /// Transient: a retry may succeed.
    Transient,
    Missing,
    /// Permanent. It may concern one object or the whole bucket.
    Permanent,
}

impl Page {
    pub(super) fn parse(body: &[u8]) -> Option<Page> {
        let page: Page = quick_xml::de::from_str(&String::from_utf8_lossy(body)).ok()?;
        let is_truncation_flag = |line: &Element| matches!(line, Element::IsTruncated(_));
        // Every real listing has `IsTruncated`. Without it, this is some other XML document.
        page.lines.iter().any(is_truncation_flag).then_some(page)
    }

    pub(super) fn is_truncated(&self) -> bool {
        let mut lines = self.lines.iter();
        lines.any(|line| matches!(line, Element::IsTruncated(true)))
    }

    /// The query parameters that request the next page.
    pub(super) fn next_page_params(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let markers = self.lines.iter().filter_map(|line| match line {
            Element::NextContinuationToken(text) => Some(("continuation-token", &**text)),
            Element::NextKeyMarker(text) => Some(("key-marker", &**text)),
            Element::NextVersionIdMarker(text) => Some(("version-id-marker", &**text)),
            _ => None,
        });
        markers.filter(|(_, value)| !value.is_empty())
    }
}

impl Object {
    /// The modification time, in nanoseconds since the Unix epoch. It is `u64::MAX` if the date is
    /// invalid, so that the object never counts as old.
    pub(super) fn modified(&self) -> u64 {
        let time = self.last_modified.parse::<jiff::Timestamp>().ok();
        time.and_then(|time| time.as_nanosecond().try_into().ok())
            .unwrap_or(u64::MAX)
    }
}

impl ErrorResponse {
    pub(super) fn parse(status: u16, body: &[u8]) -> ErrorResponse {
        let parsed: ErrorResponse =
            quick_xml::de::from_str(&String::from_utf8_lossy(body)).unwrap_or_default();
        let code = parsed
            .code
            .chars()
            .filter(|c| c.is_ascii_alphanumeric() || *c == '.');
        ErrorResponse {
            status,
            code: code.take(64).collect(),
        }
    }

    /// Whether the service lacks the requested feature.
    pub(super) fn is_unsupported(&self) -> bool {
        matches!(self.status, 405 | 501)
    }

    pub(super) fn class(&self) -> ErrorClass {
        match (self.status, &*self.code) {
            (_, "NoSuchKey" | "NoSuchVersion") => ErrorClass::Missing,
            (_, "RequestTimeout" | "IncompleteBody" | "BadDigest" | "OperationAborted")
            | (_, "ExpiredToken" | "TokenRefreshRequired")
            | (_, "KMS.ThrottlingException" | "ThrottlingException") => ErrorClass::Transient,
            (501 | 505 | 507, _) => ErrorClass::Permanent,
            // Proxies have their own codes, such as 520 and 524.
            (408 | 429 | 500..=599, _) => ErrorClass::Transient,
            _ => ErrorClass::Permanent,
        }
    }

    /// Formats the status and the code, with advice for the operator.
    pub(super) fn text(&self) -> String {
        let advice = match (self.status, &*self.code) {
            (_, "NoSuchBucket") => ": create the bucket",
            (_, "RequestTimeTooSkewed") => ": the clock of this machine is wrong",
            (_, "InvalidObjectState") => ": a lifecycle rule has moved the object to cold storage",
            (_, code) if code.starts_with("KMS.") => ": check the KMS key, and who may use it",
            (300..=399, _) | (_, "AuthorizationHeaderMalformed") => {
                ": check the region and the endpoint"
            }
            (507, _) | (_, "QuotaExceeded") => ": the bucket is full",
            (401 | 403, _) => ": check the credentials, and the policy of the bucket",
            _ => "",
        };
        let status = format!("{} {}", self.status, self.code);
        format!("{}{advice}", status.trim_end())
    }
}
