//! Routes and handles the requests of the HTTP gateway, which `openapi.json` describes.
//!
//! Invariants
//! - A body is read only after authentication.
//! - A request from a page whose origin is not allowed has no effect. CORS alone would only hide
//!   the response, and browsers attach passwords and certificates automatically.

use super::buckets::Key;
use super::message::{self, Content, ProtocolWord};
use super::reader::ReadSpec;
use super::response::{Failure, JSON, Response, empty, set, whole};
use super::session::{ReplyOptions, Session};
use super::{HttpClient, events, keys, refusals, replay};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;
use trunkline_configuration::config::websocket::Origin;

const DESCRIPTION: &str = include_str!("openapi.json");
const TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// The operation that a request maps to.
enum Route {
    Description,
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

pub(super) async fn answer(
    request: Request<()>,
    body: &mut Incoming,
    client: &HttpClient,
) -> Response {
    let (head, ()) = request.into_parts();
    let origin = text(&head, header::ORIGIN);
    let allowed = client
        .policy
        .gateway
        .as_ref()
        .map_or(&[][..], |own| &own.allowed_origins);
    if origin
        .is_some_and(|origin| !Origin::parse(origin).is_ok_and(|origin| allowed.contains(&origin)))
    {
        let failure = Failure::new(StatusCode::FORBIDDEN, "origin not allowed");
        return client.failures.refuse(failure);
    }
    let mut response = if origin.is_some() && head.method == Method::OPTIONS {
        preflight(&head)
    } else {
        perform(&head, body, client)
            .await
            .unwrap_or_else(|failure| client.failures.refuse(failure))
    };
    if let Some(origin) = origin {
        let names: Vec<&str> = response.headers().keys().map(HeaderName::as_str).collect();
        let names = names.join(", ");
        set(&mut response, header::ACCESS_CONTROL_EXPOSE_HEADERS, &names);
        set(&mut response, header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        set(
            &mut response,
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            "true",
        );
    }
    set(&mut response, header::CACHE_CONTROL, "no-store");
    set(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response
}

fn preflight(head: &Parts) -> Response {
    let mut response = empty(StatusCode::NO_CONTENT);
    let wanted = text(head, header::ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
    set(&mut response, header::ACCESS_CONTROL_ALLOW_HEADERS, wanted);
    set(
        &mut response,
        header::ACCESS_CONTROL_ALLOW_METHODS,
        "GET, POST, PUT, DELETE",
    );
    set(&mut response, header::ACCESS_CONTROL_MAX_AGE, "600");
    response
}

async fn perform(
    head: &Parts,
    body: &mut Incoming,
    client: &HttpClient,
) -> Result<Response, Failure> {
    // A page of another site can embed a URL without sending an `Origin`, and could thereby consume
    // a queue's messages.
    let mode = text(head, HeaderName::from_static("sec-fetch-site"));
    if matches!(mode, Some("cross-site" | "same-site"))
        && !head.headers.contains_key(header::ORIGIN)
    {
        return Err(Failure::new(
            StatusCode::FORBIDDEN,
            "a cross-site request needs an Origin header",
        ));
    }
    match route(head)? {
        Route::Description => Ok(whole(StatusCode::OK, JSON, DESCRIPTION)),
        Route::Subscribe(pattern, queue) => {
            events::subscribe(
                client.session(&head.headers).await?,
                &pattern,
                queue.as_ref(),
            )
            .await
        }
        Route::Replay(reading) => {
            replay::replay(head, client.session(&head.headers).await?, reading).await
        }
        Route::Keys(reading) => keys::list(client.session(&head.headers).await?, reading).await,
        Route::Call(call) => {
            let mut session = client.session(&head.headers).await?;
            let response = call.perform(head, body, &mut session).await;
            client.pool.keep(&head.headers, session);
            response
        }
    }
}

impl Call {
    async fn perform(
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
                refusals::check_status(&reply)?;
                let status = match message::header(&reply, "Nats-Service-Error") {
                    Some(_) => StatusCode::BAD_GATEWAY,
                    None => refusals::status_of_ack(&reply.body).unwrap_or(StatusCode::OK),
                };
                Ok(message::shown(status, reply))
            }
            Call::Key(key) => key.perform(head, content, session).await,
        }
    }
}

fn route(head: &Parts) -> Result<Route, Failure> {
    let path = head.uri.path().strip_prefix("/v1/").unwrap_or_default();
    let (kind, rest) = path.split_once('/').unwrap_or((path, ""));
    let only = |methods: &str| {
        if methods.split(", ").any(|method| head.method == method) {
            Ok(())
        } else {
            Err(
                Failure::new(StatusCode::METHOD_NOT_ALLOWED, format!("use {methods}"))
                    .with(header::ALLOW, methods),
            )
        }
    };
    Ok(match kind {
        "openapi.json" => {
            only("GET")?;
            Route::Description
        }
        "publish" => {
            only("POST")?;
            // Rejects any query parameter.
            let [] = arguments(head, [])?;
            Route::Call(Call::Publish(ProtocolWord::literal(&decoded(rest)?)?))
        }
        "request" => {
            only("POST")?;
            Route::Call(Call::Request(
                ProtocolWord::literal(&decoded(rest)?)?,
                reply_options(head)?,
            ))
        }
        "subscribe" => {
            only("GET")?;
            let [queue] = arguments(head, ["queue"])?;
            Route::Subscribe(
                ProtocolWord::pattern(&decoded(rest)?)?,
                queue.as_deref().map(ProtocolWord::literal).transpose()?,
            )
        }
        "replay" => {
            only("GET")?;
            let [from, filter, timeout, prefix] =
                arguments(head, ["from", "filter", "timeout", "inbox_prefix"])?;
            let stream = decoded(rest)?;
            let options = options_of(timeout, prefix)?;
            Route::Replay(replay::reading(
                head,
                &stream,
                from.as_deref(),
                filter.as_deref(),
                options,
            )?)
        }
        "kv" if !rest.contains('/') => {
            only("GET")?;
            let [filter, timeout, prefix] = arguments(head, ["filter", "timeout", "inbox_prefix"])?;
            let options = options_of(timeout, prefix)?;
            Route::Keys(keys::reading(&decoded(rest)?, filter.as_deref(), options)?)
        }
        "kv" => {
            only("GET, PUT, DELETE")?;
            let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
            Route::Call(Call::Key(Key::new(
                &decoded(bucket)?,
                &decoded(key)?,
                reply_options(head)?,
            )?))
        }
        _ => {
            return Err(Failure::new(
                StatusCode::NOT_FOUND,
                "no such path: see /v1/openapi.json",
            ));
        }
    })
}

fn reply_options(head: &Parts) -> Result<ReplyOptions, Failure> {
    let [timeout, prefix] = arguments(head, ["timeout", "inbox_prefix"])?;
    options_of(timeout, prefix)
}

fn options_of(
    timeout: Option<Cow<'_, str>>,
    prefix: Option<Cow<'_, str>>,
) -> Result<ReplyOptions, Failure> {
    let timeout = timeout.map_or(Some(TIMEOUT), |text| parse_duration(&text));
    let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= TIMEOUT_MAX);
    Ok(ReplyOptions {
        timeout: timeout
            .ok_or_else(|| Failure::bad("timeout must be a duration such as 2s, and at most 5m"))?,
        inbox_prefix: ProtocolWord::literal(prefix.as_deref().unwrap_or("_INBOX"))?,
    })
}

/// Extracts the query parameters with the given names. Any other parameter is an error, so that a
/// typo is not silently ignored.
fn arguments<'a, const N: usize>(
    head: &'a Parts,
    names: [&str; N],
) -> Result<[Option<Cow<'a, str>>; N], Failure> {
    let mut values = [const { None }; N];
    for (name, value) in form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()) {
        let place = names.iter().position(|known| *known == name);
        if place.is_none_or(|place| values[place].replace(value).is_some()) {
            return Err(Failure::bad(format!(
                "unknown or repeated argument {name:?}"
            )));
        }
    }
    Ok(values)
}

fn decoded(text: &str) -> Result<Cow<'_, str>, Failure> {
    percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| Failure::bad("the path is not UTF-8"))
}

/// The value of a header. A non-ASCII value is returned as an empty string.
pub(super) fn text(head: &Parts, name: HeaderName) -> Option<&str> {
    head.headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}
