//! Routes and handles the requests of the HTTP gateway, which `openapi.json` describes.
//!
//! Invariants
//! - A body is read only after authentication.
//! - A request from a page whose origin is not allowed has no effect. CORS alone would only hide
//!   the response, and browsers attach passwords and certificates automatically.

use super::buckets::Key;
use super::message::{self, Content, ProtocolWord};
use super::reader::ReadSpec;
use super::response::{Failure, JSON, Response, empty, set_header, with_bytes};
use super::session::{ReplyOptions, Session};
use super::{HttpClient, events, keys, replay, statuses};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;
use trunkline_configuration::config::websocket::Origin;

const OPENAPI_SPEC: &str = include_str!("openapi.json");
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// The operation that a request maps to.
enum Route {
    OpenApi,
    Subscribe(ProtocolWord, Option<ProtocolWord>),
    Replay(ReadSpec),
    Keys(ReadSpec),
    Call(Call),
}

/// An operation after which the session can be reused.
enum Call {
    Publish(ProtocolWord),
    Request(ProtocolWord, ReplyOptions),
    Key(Key),
}

pub(super) async fn handle_request(
    request: Request<()>,
    body: &mut Incoming,
    client: &HttpClient,
) -> Response {
    let (head, ()) = request.into_parts();
    let origin = header_text(&head, header::ORIGIN);
    let gateway = client.policy.http_gateway.as_ref();
    let allowed_origins = gateway.map_or(&[][..], |gateway| &gateway.allowed_origins);
    if let Some(origin) = origin
        && !Origin::parse(origin).is_ok_and(|origin| allowed_origins.contains(&origin))
    {
        let failure = Failure::new(StatusCode::FORBIDDEN, "origin not allowed");
        return client.failures.reject(failure);
    }

    let mut response = if origin.is_some() && head.method == Method::OPTIONS {
        preflight(&head)
    } else {
        perform(&head, body, client)
            .await
            .unwrap_or_else(|failure| client.failures.reject(failure))
    };

    if let Some(origin) = origin {
        let names: Vec<&str> = response.headers().keys().map(HeaderName::as_str).collect();
        let names = names.join(", ");
        set_header(&mut response, header::ACCESS_CONTROL_EXPOSE_HEADERS, &names);
        set_header(&mut response, header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let name = header::ACCESS_CONTROL_ALLOW_CREDENTIALS;
        set_header(&mut response, name, "true");
    }
    set_header(&mut response, header::CACHE_CONTROL, "no-store");
    set_header(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response
}

fn preflight(head: &Parts) -> Response {
    let mut response = empty(StatusCode::NO_CONTENT);
    let requested = header_text(head, header::ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_HEADERS, requested),
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            "GET, POST, PUT, DELETE",
        ),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ] {
        set_header(&mut response, name, value);
    }
    response
}

async fn perform(
    head: &Parts,
    body: &mut Incoming,
    client: &HttpClient,
) -> Result<Response, Failure> {
    // A page of another site can embed a URL without sending an `Origin`, and could thereby consume
    // a queue's messages.
    let fetch_site = header_text(head, HeaderName::from_static("sec-fetch-site"));
    if matches!(fetch_site, Some("cross-site" | "same-site"))
        && !head.headers.contains_key(header::ORIGIN)
    {
        let text = "a cross-site request needs an Origin header";
        return Err(Failure::new(StatusCode::FORBIDDEN, text));
    }

    match route(head)? {
        Route::OpenApi => Ok(with_bytes(StatusCode::OK, JSON, OPENAPI_SPEC)),
        Route::Subscribe(pattern, queue) => {
            let session = client.session(&head.headers).await?;
            events::subscribe(session, &pattern, queue.as_ref()).await
        }
        Route::Replay(spec) => {
            replay::replay(head, client.session(&head.headers).await?, spec).await
        }
        Route::Keys(spec) => keys::list(client.session(&head.headers).await?, spec).await,
        Route::Call(call) => {
            let mut session = client.session(&head.headers).await?;
            let response = call.execute(head, body, &mut session).await;
            client.pool.put(&head.headers, session);
            response
        }
    }
}

impl Call {
    async fn execute(
        self,
        head: &Parts,
        body: &mut Incoming,
        session: &mut Session,
    ) -> Result<Response, Failure> {
        let content = Content::read(&head.headers, body, session.info.max_payload).await?;

        match self {
            Call::Publish(subject) => {
                session.publish(&subject, &content).await?;
                Ok(empty(StatusCode::NO_CONTENT))
            }
            Call::Request(subject, options) => {
                let reply = session.request(&subject, &content, &options).await?;
                let reply = reply.ok_or_else(|| {
                    Failure::new(StatusCode::SERVICE_UNAVAILABLE, "no responders").already_counted()
                })?;
                statuses::check_status(&reply)?;
                let status = match message::header(&reply, "Nats-Service-Error") {
                    Some(_) => StatusCode::BAD_GATEWAY,
                    None => statuses::ack_status(&reply.body).unwrap_or(StatusCode::OK),
                };
                Ok(message::to_response(status, reply))
            }
            Call::Key(key) => key.perform(head, content, session).await,
        }
    }
}

fn route(head: &Parts) -> Result<Route, Failure> {
    let path = head.uri.path().strip_prefix("/v1/").unwrap_or_default();
    let (kind, rest) = path.split_once('/').unwrap_or((path, ""));
    let require_method = |methods: &str| {
        if methods.split(", ").any(|method| head.method == method) {
            return Ok(());
        }
        let failure = Failure::new(StatusCode::METHOD_NOT_ALLOWED, format!("use {methods}"));
        Err(failure.with_header(header::ALLOW, methods))
    };

    Ok(match kind {
        "openapi.json" => {
            require_method("GET")?;
            Route::OpenApi
        }
        "publish" => {
            require_method("POST")?;
            // Rejects any query parameter.
            let [] = query_params(head, [])?;
            let subject = ProtocolWord::literal(&percent_decode(rest)?)?;
            Route::Call(Call::Publish(subject))
        }
        "request" => {
            require_method("POST")?;
            let subject = ProtocolWord::literal(&percent_decode(rest)?)?;
            Route::Call(Call::Request(subject, reply_options(head)?))
        }
        "subscribe" => {
            require_method("GET")?;
            let [queue] = query_params(head, ["queue"])?;
            let pattern = ProtocolWord::pattern(&percent_decode(rest)?)?;
            let queue = queue.as_deref().map(ProtocolWord::literal).transpose()?;
            Route::Subscribe(pattern, queue)
        }
        "replay" => {
            require_method("GET")?;
            let [from, filter, timeout, prefix] =
                query_params(head, ["from", "filter", "timeout", "inbox_prefix"])?;
            let stream = percent_decode(rest)?;
            let options = parse_options(timeout, prefix)?;
            let spec =
                replay::read_spec(head, &stream, from.as_deref(), filter.as_deref(), options);
            Route::Replay(spec?)
        }
        "kv" if !rest.contains('/') => {
            require_method("GET")?;
            let [filter, timeout, prefix] =
                query_params(head, ["filter", "timeout", "inbox_prefix"])?;
            let options = parse_options(timeout, prefix)?;
            let bucket = percent_decode(rest)?;
            Route::Keys(keys::read_spec(&bucket, filter.as_deref(), options)?)
        }
        "kv" => {
            require_method("GET, PUT, DELETE")?;
            let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
            let bucket = percent_decode(bucket)?;
            let key = Key::new(&bucket, &percent_decode(key)?, reply_options(head)?)?;
            Route::Call(Call::Key(key))
        }
        _ => {
            let text = "no such path: see /v1/openapi.json";
            return Err(Failure::new(StatusCode::NOT_FOUND, text));
        }
    })
}

fn reply_options(head: &Parts) -> Result<ReplyOptions, Failure> {
    let [timeout, prefix] = query_params(head, ["timeout", "inbox_prefix"])?;
    parse_options(timeout, prefix)
}

fn parse_options(
    timeout: Option<Cow<'_, str>>,
    prefix: Option<Cow<'_, str>>,
) -> Result<ReplyOptions, Failure> {
    let timeout = timeout.map_or(Some(DEFAULT_TIMEOUT), |text| parse_duration(&text));
    let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= TIMEOUT_MAX);
    Ok(ReplyOptions {
        timeout: timeout.ok_or_else(|| {
            Failure::bad_request("timeout must be a duration such as 2s, and at most 5m")
        })?,
        inbox_prefix: ProtocolWord::literal(prefix.as_deref().unwrap_or("_INBOX"))?,
    })
}

/// Extracts the query parameters with the given names. Any other parameter is an error, so that a
/// typo is not silently ignored.
fn query_params<'a, const N: usize>(
    head: &'a Parts,
    names: [&str; N],
) -> Result<[Option<Cow<'a, str>>; N], Failure> {
    let mut values = [const { None }; N];
    for (name, value) in form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()) {
        let index = names.iter().position(|expected| *expected == name);
        let Some(index) = index.filter(|&index| values[index].is_none()) else {
            let text = format!("unknown or repeated argument {name:?}");
            return Err(Failure::bad_request(text));
        };
        values[index] = Some(value);
    }
    Ok(values)
}

fn percent_decode(text: &str) -> Result<Cow<'_, str>, Failure> {
    percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| Failure::bad_request("the path is not UTF-8"))
}

/// The value of a header. A non-ASCII value is returned as an empty string.
pub(super) fn header_text(head: &Parts, name: HeaderName) -> Option<&str> {
    head.headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}
