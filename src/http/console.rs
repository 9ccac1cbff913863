//! Handles requests on the console's port: its pages, which the monitor's thread renders, and its
//! login, which is an ordinary WebSocket (docs/decisions/0045).
//!
//! A failed `Host` or `Origin` check gets 403, and is logged. A request without `Origin` passes. A
//! reload applies certificates and `allowed_origins`, but rejects a new address. Lame duck mode
//! closes the port. A login counts towards `max_connections`.
//!
//! Invariant: `Host` and `Origin` are checked before any page is rendered or any session starts.

use super::response::Failure;
use super::{HttpClient, websocket};
use hyper::header::{ALLOW, AUTHORIZATION, HOST, HeaderName, HeaderValue, ORIGIN};
use hyper::{Method, Request, Response, StatusCode};
use std::sync::Arc;
use trunkline_configuration::config::Console;
use trunkline_monitor::relay::Visitor;
use trunkline_monitor::reply::{Reply, ResponseGuard, TEXT};
use trunkline_net::connection_permits::RequestGuard;
use trunkline_net::http_body::HttpBody;
use trunkline_protocols::wire::websocket::Policy;

/// Browsers send no `Origin` when a page embeds a resource. This header makes them withhold the
/// response.
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

pub(super) async fn handle_request(
    request: Request<()>,
    client: &HttpClient,
    console: &Console,
    login_policy: &Arc<Policy>,
    request_guard: RequestGuard,
) -> Response<HttpBody<Option<ResponseGuard>>> {
    let in_flight = &client.in_flight;
    let reject = |status, text: String| {
        client.failures.count_status(status, &text);
        let mut response = in_flight.send(Reply::page(TEXT, text + "\n"));
        *response.status_mut() = status;
        response
    };

    let is_login = websocket::is_upgrade_request(&request);
    let mut response = if let Err(reason) = check_origin(&request, is_login, console) {
        client.log_error(&format!("console request rejected: {reason}"));
        reject(StatusCode::FORBIDDEN, reason)
    } else if is_login {
        let response =
            websocket::handle_upgrade(request, client, login_policy, request_guard).await;
        return response.map(|body| body.map_guard(|()| None));
    } else if ![Method::GET, Method::HEAD].contains(request.method()) {
        let text = "the console's pages are read-only".to_owned();
        let mut response = reject(StatusCode::METHOD_NOT_ALLOWED, text);
        let allowed = HeaderValue::from_static("GET, HEAD");
        response.headers_mut().insert(ALLOW, allowed);
        response
    } else {
        match page(&request, client).await {
            Ok(page) => in_flight.send(page),
            Err(failure) => {
                let mut response = reject(failure.status, failure.text);
                // Forward only an nkey challenge. Any other would make the browser open its own
                // login dialog.
                if let Some((name, challenge)) = failure.header
                    && challenge.starts_with("Nkey")
                    && let Ok(challenge) = HeaderValue::try_from(challenge)
                {
                    response.headers_mut().insert(name, challenge);
                }
                response
            }
        }
    };

    response.body_mut().set_request_guard(request_guard);
    let headers = response.headers_mut();
    headers.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
    response.map(|body| body.map_guard(Some))
}

/// Renders the page for the request's user. Credentials are checked only if the page needs them,
/// because they may be meant for a proxy.
async fn page(request: &Request<()>, client: &HttpClient) -> Result<Reply, Failure> {
    let pages = client.server.console_pages.as_ref();
    let pages = pages.expect("a server with a console port has its pages");
    let Some(credentials) = credentials(request) else {
        return Ok(pages.page(request.uri().clone(), Visitor::Anonymous).await);
    };

    let page = pages.page(request.uri().clone(), Visitor::Unverified).await;
    if page.status != StatusCode::UNAUTHORIZED {
        return Ok(page);
    }

    let account = client.check_login(credentials).await?;
    let visitor = Visitor::User { account };
    Ok(pages.page(request.uri().clone(), visitor).await)
}

/// The request's credentials. The page sends them in a custom header, because a proxy may need
/// `Authorization` for itself.
fn credentials(request: &Request<()>) -> Option<&HeaderValue> {
    let headers = request.headers();
    headers
        .get("nats-authorization")
        .or_else(|| headers.get(AUTHORIZATION))
}

fn check_origin(request: &Request<()>, is_login: bool, console: &Console) -> Result<(), String> {
    // A repeated or non-ASCII header must not be treated as absent.
    let header = |name: HeaderName| {
        let mut values = request.headers().get_all(name).iter();
        let first = values.next()?.to_str().ok();
        match (first, values.next()) {
            (Some(value), None) => Some(value),
            _ => Some(""),
        }
    };

    let authority = request.uri().authority().map(|host| host.as_str());
    let host = authority.or_else(|| header(HOST)).unwrap_or("");
    // Scripts are exempt from the origin check, since they are the same on every server. They
    // therefore load even behind a proxy whose origin is not allowed yet, so that the login page
    // can explain the problem.
    let is_script = !is_login && request.uri().path().ends_with(".js");
    let origin = if is_script { None } else { header(ORIGIN) };
    console.check_request(host, origin)
}
