//! Content negotiation for metrics: OpenMetrics, or Prometheus' older text format for scrapers that
//! prefer it, with gzip for scrapers that accept it.
//!
//! Without `Accept` and `Accept-Encoding`, the response is uncompressed OpenMetrics. Invalid
//! headers are ignored.

use super::reply::{ChunkedBody, Reply};
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::HeaderMap;
use hyper::header::{ACCEPT, ACCEPT_ENCODING, HeaderName};
use std::io::Write;
use trunkline_base::encoding::Encoding;

pub(super) const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Converts metrics to the requested format. Other pages are returned unchanged.
pub(super) fn negotiate(mut reply: Reply, headers: &HeaderMap) -> Reply {
    if reply.content_type != OPEN_METRICS {
        return reply;
    }

    let use_prometheus_text = prefers_prometheus_text(headers);
    let is_gzip = accepts_gzip(headers);
    let convert = move |text: Vec<u8>| {
        if use_prometheus_text {
            to_prometheus_text(&String::from_utf8_lossy(&text)).into_bytes()
        } else {
            text
        }
    };
    if use_prometheus_text {
        reply.content_type = PROMETHEUS_TEXT;
    }

    if let Some(ChunkedBody { held_bytes, rest }) = reply.chunks.take() {
        let rest: Box<dyn Iterator<Item = _> + Send> = if is_gzip {
            Box::new(gzip_chunks(rest.map(convert)))
        } else {
            Box::new(rest.map(convert))
        };
        reply.chunks = Some(ChunkedBody { held_bytes, rest });
        reply.is_gzip = is_gzip;
        return reply;
    }

    reply.body = convert(reply.body);
    if is_gzip {
        let (body, applied_encoding) = Encoding::Gzip.apply(reply.body, usize::MAX);
        reply.body = body;
        reply.is_gzip = applied_encoding == Encoding::Gzip;
    }
    reply
}

/// Compresses a sequence of chunks into a single gzip stream.
fn gzip_chunks(mut chunks: impl Iterator<Item = Vec<u8>>) -> impl Iterator<Item = Vec<u8>> {
    let mut encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    std::iter::from_fn(move || {
        let Some(chunk) = chunks.next() else {
            return encoder.take()?.finish().ok();
        };
        let encoder = encoder.as_mut()?;
        encoder
            .write_all(&chunk)
            .expect("writing to a `Vec` cannot fail");
        Some(std::mem::take(encoder.get_mut()))
    })
}

fn prefers_prometheus_text(headers: &HeaderMap) -> bool {
    let quality = |names: &[&str]| quality(headers, ACCEPT, names);
    let open_metrics = quality(&["application/openmetrics-text"]);
    // Count `text/html` too. Browsers display the older format, whereas they only offer to download
    // OpenMetrics.
    let text = quality(&["text/plain", "text/*", "text/html"]);
    let any = quality(&["*/*"]).unwrap_or(0.0);
    text.unwrap_or(any) > open_metrics.unwrap_or(any)
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    quality(headers, ACCEPT_ENCODING, &["gzip"]).is_some_and(|quality| quality > 0.0)
}

/// The highest q-value that `header` assigns to any of `names`, or `None` if it lists none of them.
fn quality(headers: &HeaderMap, header: HeaderName, names: &[&str]) -> Option<f64> {
    let lists = headers.get_all(header);
    let header_values = lists.iter().filter_map(|list| list.to_str().ok());
    let entry_quality = |entry: &str| {
        let mut parts = entry.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let is_match = names
            .iter()
            .any(|candidate| name.eq_ignore_ascii_case(candidate));
        let quality = parts.find_map(|part| part.strip_prefix("q="));
        is_match.then(|| quality.and_then(|text| text.parse().ok()).unwrap_or(1.0))
    };
    header_values
        .flat_map(|list| list.split(','))
        .filter_map(entry_quality)
        .reduce(f64::max)
}

/// Converts OpenMetrics to Prometheus' text format 0.0.4, in which a counter family's name includes
/// `_total` and there is no end marker.
fn to_prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.lines().peekable();
    while let Some(line) = lines.next() {
        if line == "# EOF" {
            break;
        }

        // A family's name depends on its type, which is declared on the line after its help text.
        let type_line = if line.starts_with("# HELP ") {
            lines.peek().copied().unwrap_or(line)
        } else {
            line
        };
        let is_counter = type_line.starts_with("# TYPE ") && type_line.ends_with(" counter");

        // "# HELP " and "# TYPE " have the same length.
        let (keyword, rest) = line.split_at_checked("# TYPE ".len()).unwrap_or((line, ""));
        match rest.split_once(' ') {
            Some((name, rest)) if is_counter => text.extend([keyword, name, "_total ", rest]),
            _ => text.push_str(line),
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    fn asking(header: HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header, HeaderValue::from_static(value))])
    }

    #[test]
    fn scrapers_choose_the_text_format() {
        assert!(!prefers_prometheus_text(&HeaderMap::new()));
        for (accept, use_prometheus_text) in [
            ("*/*", false),
            ("", false),
            ("q=;;,=", false),
            ("text/plain;q=oops", true),
            ("application/openmetrics-text", false),
            ("text/plain", true),
            ("text/plain; version=0.0.4; q=0.5", true),
            // Prometheus 1 and 2.0, and scrapers modelled on them.
            (
                "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited;q=0.7,\
                 text/plain;version=0.0.4;q=0.3,*/*;q=0.1",
                true,
            ),
            // Prometheus 2.42 and 3.
            (
                "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,\
                 text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                false,
            ),
            (
                "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,text/plain;version=1.0.0;q=0.4,\
                 text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
                false,
            ),
            // A browser.
            (
                "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
                true,
            ),
            ("application/json", false),
        ] {
            let is = prefers_prometheus_text(&asking(ACCEPT, accept));
            assert_eq!(is, use_prometheus_text, "{accept}");
        }
    }

    #[test]
    fn metrics_are_compressed_on_request_only() {
        assert!(!accepts_gzip(&HeaderMap::new()));
        for (accept, is_taken) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.1", true),
            ("gzip;q=0", false),
            ("identity", false),
            ("br", false),
        ] {
            let is = accepts_gzip(&asking(ACCEPT_ENCODING, accept));
            assert_eq!(is, is_taken, "{accept}");
        }
    }

    #[test]
    fn the_older_text_names_counters_like_their_samples() {
        let open_metrics = "# HELP a About a a.\n# TYPE a counter\na_total{b=\"a\"} 1\n\
                            # HELP g Now.\n# TYPE g gauge\ng 2.5\n\
                            # TYPE c counter\nc_total 3\n\
                            # HELP h Times.\n# TYPE h histogram\nh_sum 1.0\nh_count 1\nh_bucket{le=\"+Inf\"} 1\n# EOF\n";
        assert_eq!(
            to_prometheus_text(open_metrics),
            "# HELP a_total About a a.\n# TYPE a_total counter\na_total{b=\"a\"} 1\n\
             # HELP g Now.\n# TYPE g gauge\ng 2.5\n\
             # TYPE c_total counter\nc_total 3\n\
             # HELP h Times.\n# TYPE h histogram\nh_sum 1.0\nh_count 1\nh_bucket{le=\"+Inf\"} 1\n"
        );
    }
}
