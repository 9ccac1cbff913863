//! Handles an HTTP request. *Control path.*

use super::exposition::negotiate;
use super::pages;
use super::path::{PathMatch, resolve};
use super::query::Query;
use super::reply::{Rejection, Reply, ResponseBody, TEXT};
use super::site::Site;
use hyper::body::Incoming;
use hyper::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CONNECTION, HOST, HeaderValue, ORIGIN, VARY};
use hyper::{Method, Request, Response, StatusCode, Version};

impl Site {
    /// Responds to a request. As in nats-server, the method is ignored.
    pub(super) async fn handle_request(
        &self,
        request: &Request<Incoming>,
    ) -> Response<ResponseBody> {
        let uri = request.uri();
        if request.method() == Method::OPTIONS && uri.path() == "*" {
            // `OPTIONS *` is a liveness probe. Go's server responds in the same way.
            return self.in_flight.send(Reply::page(TEXT, ""));
        }
        if request.headers().get_all(HOST).iter().count() < 2
            && let Some(host) = host_of(request)
            && let Err(reason) = self.access.check_host(host)
        {
            return self.in_flight.send(Reply {
                status: StatusCode::FORBIDDEN,
                ..Reply::page(TEXT, reason + "\n")
            });
        }

        let path_match = if has_single_host(request) {
            resolve(uri.path(), &self.base_path, |path| {
                pages::find(&self.routes, path)
            })
        } else {
            PathMatch::Invalid
        };
        let reply = match path_match {
            PathMatch::Page(path) => {
                let query = Query::parse(uri.query().unwrap_or_default());
                let page = self.page(path, &query).await;
                negotiate(page.unwrap_or_else(Reply::from), request.headers())
            }
            PathMatch::Redirect(path) => match uri.query() {
                Some(query) => Reply::redirect(&format!("{path}?{query}")),
                None => Reply::redirect(&path),
            },
            PathMatch::NotFound => Rejection::NotFound("404 page not found\n").into(),
            PathMatch::Invalid => Rejection::BadRequest("400 Bad Request".to_owned()).into(),
        };

        let is_unavailable = reply.status == StatusCode::SERVICE_UNAVAILABLE;
        let mut response = self.in_flight.send(reply);
        if is_unavailable && request.version() < Version::HTTP_2 {
            // Close the connection, to free it for another client.
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }

        if let Some(origin) = request.headers().get(ORIGIN)
            && origin
                .to_str()
                .is_ok_and(|text| self.access.allows_origin(text))
        {
            let headers = response.headers_mut();
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            headers.insert(VARY, HeaderValue::from_static("origin"));
        }
        response
    }
}

/// The host that the request names. Browsers always name one.
fn host_of<T>(request: &Request<T>) -> Option<&str> {
    if request.version() == Version::HTTP_2
        && let Some(authority) = request.uri().authority()
    {
        return Some(authority.as_str());
    }
    Some(request.headers().get(HOST)?.to_str().unwrap_or("?"))
}

/// Returns `false` for an HTTP/1.1 request without exactly one `Host` header. With two, different
/// parsers could interpret the request differently. Other HTTP versions always pass.
fn has_single_host<T>(request: &Request<T>) -> bool {
    request.version() != Version::HTTP_11 || request.headers().get_all(HOST).iter().count() == 1
}
