//! Connects request types with their handlers. A handler gets the parsed request and returns its answer;
//! only this file knows how both look in HTTP.

use std::convert::Infallible;

use axum::body::{Body, to_bytes};
use axum::extract::{Query, RawPathParams, Request as HttpRequest};
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Json, Router};
use futures_util::{Stream, StreamExt as _};
use hyper_util::rt::TokioIo;
use raptor_api::transport::escape;
use raptor_api::{AgentError, BODY_SIZE_MAX, JsonLines, Request, UpgradedStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::mpsc;

use crate::AgentContext;
use crate::handle::{Command, ReplySender};
use crate::net::tcp_forward::carry;

/// Builds a router. Its requests must carry the [`AgentContext`] as an extension.
#[derive(Default)]
pub(super) struct Routes(Router);

impl Routes {
    pub(super) fn into_router(self) -> Router {
        // Builds each route once, instead of for every request.
        self.0.with_state(())
    }

    /// A route that is not part of the typed API.
    pub(super) fn plain(self, path: &str, route: MethodRouter) -> Self {
        Self(self.0.route(path, route))
    }

    /// A request that the event loop answers.
    pub(super) fn command<R>(self, command: fn(R, ReplySender<R::Answer>) -> Command) -> Self
    where
        R: Request<Answer: Serialize + Send>,
    {
        self.json(move |agent, request: R| async move {
            agent.handle().ask(|reply| command(request, reply)).await
        })
    }

    pub(super) fn json<R, F>(
        self,
        handler: impl Fn(AgentContext, R) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request<Answer: Serialize>,
        F: Future<Output = Result<R::Answer, AgentError>> + Send,
    {
        self.raw(move |agent, request: R, _| async move {
            Ok(Json(handler(agent, request).await?).into_response())
        })
    }

    /// The answer is one line of JSON for each item of the handler's stream.
    pub(super) fn lines<R, T, S, F>(
        self,
        handler: impl Fn(AgentContext, R) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request<Answer = JsonLines<T>>,
        T: Serialize,
        S: Stream<Item = T> + Send + 'static,
        F: Future<Output = Result<S, AgentError>> + Send,
    {
        self.raw(move |agent, request: R, _| async move {
            let lines = handler(agent, request).await?.map(|item| {
                let mut line = serde_json::to_vec(&item).unwrap_or_default();
                line.push(b'\n');
                Ok::<_, Infallible>(line)
            });
            Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
        })
    }

    /// The caller's connection is joined with the handler's stream.
    pub(super) fn upgrade<R, F>(
        self,
        handler: impl Fn(AgentContext, R) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request<Answer = UpgradedStream>,
        F: Future<Output = Result<UpgradedStream, AgentError>> + Send,
    {
        self.raw(move |agent, request: R, http| async move {
            upgrade(http, R::PROTOCOL, handler(agent, request).await?)
        })
    }

    /// The handler makes the response itself. It also gets the HTTP request, in which the body of a `PUT` is
    /// still unread.
    pub(super) fn raw<R, F>(
        self,
        handler: impl Fn(AgentContext, R, HttpRequest) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request,
        F: Future<Output = Result<Response, AgentError>> + Send,
    {
        let route = move |Extension(agent): Extension<AgentContext>,
                          fields: RawPathParams,
                          mut http: HttpRequest| async move {
            let answer = async move {
                let request = Fields::read(&fields, &mut http).await?.parse()?;
                handler(agent, request, http).await
            };
            answer.await.unwrap_or_else(error_response)
        };
        // The filter has every standard method.
        let method = MethodFilter::try_from(R::METHOD).unwrap_or(MethodFilter::GET);
        self.plain(R::PATH, on(method, route))
    }
}

/// The fields of a request, including those in its path.
enum Fields {
    Query(Uri),
    Json(Vec<u8>),
}

impl Fields {
    async fn read(in_path: &RawPathParams, http: &mut HttpRequest) -> Result<Self, AgentError> {
        if matches!(*http.method(), Method::GET | Method::HEAD | Method::PUT) {
            let mut pairs: Vec<String> =
                http.uri().query().map(str::to_owned).into_iter().collect();
            pairs.extend(in_path.iter().map(|(name, value)| format!("{name}={}", escape(value))));
            let uri = format!("/?{}", pairs.join("&")).parse();
            return uri.map(Self::Query).map_err(|error| invalid("query", &error));
        }
        let body = to_bytes(std::mem::take(http.body_mut()), BODY_SIZE_MAX).await;
        let body = body.map_err(|error| invalid("body", &error))?;
        if in_path.iter().next().is_none() {
            return Ok(Self::Json(body.into()));
        }
        let mut fields: Map<String, Value> = if body.is_empty() {
            Map::new()
        } else {
            serde_json::from_slice(&body).map_err(|error| invalid("body", &error))?
        };
        fields.extend(in_path.iter().map(|(name, value)| (name.to_owned(), value.into())));
        Ok(Self::Json(Value::Object(fields).to_string().into()))
    }

    fn parse<R: DeserializeOwned>(self) -> Result<R, AgentError> {
        let json = match &self {
            // A request without fields is a unit struct, which serde only reads from `null`.
            _ if size_of::<R>() == 0 => b"null".as_slice(),
            Self::Json(json) => json,
            Self::Query(uri) => {
                let query = Query::try_from_uri(uri).map_err(|error| invalid("query", &error));
                return query.map(|Query(request)| request);
            }
        };
        serde_json::from_slice(json).map_err(|error| invalid("body", &error))
    }
}

fn invalid(part: &str, error: &dyn std::fmt::Display) -> AgentError {
    AgentError::Invalid(format!("the request's {part}: {error}"))
}

pub(super) fn error_response(error: AgentError) -> Response {
    (error.status(), Json(error)).into_response()
}

pub(super) fn stream_of<T: Send>(mut items: mpsc::Receiver<T>) -> impl Stream<Item = T> + Send {
    futures_util::stream::poll_fn(move |context| items.poll_recv(context))
}

/// Answers with status 101 and copies bytes between the caller and `stream`.
fn upgrade(
    mut http: HttpRequest,
    protocol: &'static str,
    stream: UpgradedStream,
) -> Result<Response, AgentError> {
    if http.headers().get(UPGRADE).is_none_or(|value| value != protocol) {
        return Err(AgentError::Invalid(format!("this path needs `Upgrade: {protocol}`")));
    }
    let upgrade = hyper::upgrade::on(&mut http);
    tokio::spawn(async move {
        if let Ok(upgraded) = upgrade.await {
            // Either end may close at any time, so an error has no meaning.
            let _ = carry(TokioIo::new(upgraded), stream).await;
        }
    });
    let headers = [(CONNECTION, "Upgrade"), (UPGRADE, protocol)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}
