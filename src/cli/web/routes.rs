//! Responds to the web UI's requests after the guard has authorised them.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::Query;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt as _};
use include_dir::{Dir, include_dir};
use raptor_api::LogsRequest;
use raptor_api::request::GetMesh;
use raptor_api::snapshots::ListSnapshots;
use raptor_client::apps::history::history;
use raptor_client::error::CommandError;
use raptor_client::usage::{self, Scope};
use raptor_mesh::simulator::{Scenario, simulate};
use raptor_model::{AppName, Name, ServiceName};
use raptor_sys::clock::wall_clock;
use raptor_sys::sync::lock;
use raptor_sys::task::{spawn, spawn_blocking};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::cli::web::error_response::ErrorResponse;
use crate::cli::web::guard::{Route, unauthorized};
use crate::cli::web::{Server, actions};

static PAGE: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/src/cli/web/page");

const BODY_SIZE_MAX: usize = 64 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request may wait for a permit from its [`ConcurrencyLimit`].
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for fetching a member's routes. It is shorter than [`PERMIT_TIMEOUT`], so that a
/// hanging member does not make requests about other members fail.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(4);

/// How many past lines of each task a log view starts with.
const LOG_TAIL: usize = 200;

/// The concurrency limits for each kind of request.
///
/// An SSH tunnel has eight sessions. One follows the cluster's state, and one follows the laps of
/// the ring's token. `routes`, `logs` and `actions` divide the other six, so that no kind of
/// request waits for another kind.
pub struct ConcurrencyLimits {
    routes: ConcurrencyLimit,
    logs: ConcurrencyLimit,
    actions: ConcurrencyLimit,
    // Tabs and simulations need no SSH session.
    tabs: ConcurrencyLimit,
    simulations: ConcurrencyLimit,
}

impl Default for ConcurrencyLimits {
    fn default() -> Self {
        let limit =
            |count, what| ConcurrencyLimit { permits: Arc::new(Semaphore::new(count)), what };
        Self {
            routes: limit(1, "requests for routes"),
            logs: limit(3, "open logs"),
            actions: limit(2, "running actions"),
            tabs: limit(64, "open tabs"),
            simulations: limit(2, "running simulations"),
        }
    }
}

impl ConcurrencyLimits {
    /// Acquires a permit for a one-off query, such as the data for a graph, which may block on a
    /// hanging member.
    ///
    /// Such queries have no limit of their own, and take a permit from `logs`. Log streams can hold
    /// all of those forever, so a permit from `routes` is accepted too.
    async fn acquire_for_query(&self) -> Result<OwnedSemaphorePermit, ErrorResponse> {
        tokio::select! {
            biased;
            permit = self.logs.acquire() => permit,
            permit = self.routes.acquire() => permit,
        }
    }
}

/// A limit on how many requests of one kind can run at the same time.
struct ConcurrencyLimit {
    permits: Arc<Semaphore>,
    /// The description of the requests for the error message, such as "open logs".
    what: &'static str,
}

impl ConcurrencyLimit {
    /// Waits for a permit. Fails with status 429 after [`PERMIT_TIMEOUT`].
    async fn acquire(&self) -> Result<OwnedSemaphorePermit, ErrorResponse> {
        let permit = timeout(PERMIT_TIMEOUT, Arc::clone(&self.permits).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!("there are too many {}", self.what);
            ErrorResponse::new(StatusCode::TOO_MANY_REQUESTS, "busy", message)
                .with_hint("close another tab, or try again")
        })
    }
}

#[derive(Deserialize)]
struct LoginBody {
    secret: String,
}

#[derive(Deserialize)]
struct WatchQuery {
    #[serde(default)]
    laps: bool,
}

#[derive(Deserialize)]
struct RoutesQuery {
    from: Option<String>,
}

#[derive(Deserialize)]
struct AppQuery {
    app: AppName,
}

/// The query of `/api/usage`, which must have either `node` or `app`.
#[derive(Deserialize)]
struct UsageQuery {
    node: Option<Name>,
    app: Option<AppName>,
    since_s: u64,
}

#[derive(Deserialize)]
struct LogsQuery {
    app: AppName,
    service: Option<ServiceName>,
    #[serde(default)]
    access: bool,
}

/// Handles an authorised request for `route`.
pub async fn respond(
    server: Arc<Server>,
    route: Route,
    uri: Uri,
    body: Body,
) -> Result<Response, ErrorResponse> {
    match route {
        Route::Page => file("index.html"),
        Route::Asset => file(uri.path().strip_prefix("/assets/").unwrap_or_default()),
        Route::Login => {
            let LoginBody { secret } = read(body).await?;
            if !lock(&server.links).redeem(&secret, wall_clock()) {
                return Err(unauthorized("this link has already been used, or has expired"));
            }
            Ok(Json(json!({ "token": server.guard.token })).into_response())
        }
        Route::Watch => {
            let WatchQuery { laps } = query(&uri)?;
            let permit = server.limits.tabs.acquire().await?;
            // A read-only web UI gets no laps, because the ring's token runs hooks.
            Ok(lines(server.watch.stream_for_tab(laps && !server.guard.is_read_only), permit))
        }
        Route::Routes => routes(&server, query(&uri)?).await,
        Route::Logs => logs(&server, query(&uri)?).await,
        Route::Snapshots => {
            let AppQuery { app } = query(&uri)?;
            let _permit = server.limits.acquire_for_query().await?;
            let mut list = server.watch.connection()?.client.call(&ListSnapshots).await?;
            list.repositories.retain(|repository| repository.id.app == app);
            Ok(Json(list).into_response())
        }
        Route::Revisions => {
            let AppQuery { app } = query(&uri)?;
            let _permit = server.limits.acquire_for_query().await?;
            Ok(Json(history(&server.watch.connection()?.client, &app).await?).into_response())
        }
        Route::Usage => usage_history(&server, query(&uri)?).await,
        Route::Simulate => {
            let scenario: Scenario = read(body).await?;
            let permit = server.limits.simulations.acquire().await?;
            let running = spawn_blocking(move || (simulate(&scenario), permit));
            let (done, _) = running.await.map_err(|error| CommandError::bug(error.to_string()))?;
            Ok(Json(done.map_err(|error| ErrorResponse::invalid(error.to_string()))?)
                .into_response())
        }
        Route::Action => {
            let request = read(body).await?;
            let permit = server.limits.actions.acquire().await?;
            let connection = server.watch.connection()?;
            // Run the action on its own task, so that closing the tab cannot cancel it between
            // making a change and recording the change in the journal.
            let running = spawn(async move {
                (actions::perform(&server.globals, &connection, request).await, permit)
            });
            let (done, _) = running.await.map_err(|error| CommandError::bug(error.to_string()))?;
            Ok(Json(done?).into_response())
        }
    }
}

fn file(path: &str) -> Result<Response, ErrorResponse> {
    let file = PAGE.get_file(path).ok_or_else(ErrorResponse::not_found)?;
    let content_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Ok(([(CONTENT_TYPE, content_type)], file.contents()).into_response())
}

async fn routes(server: &Server, query: RoutesQuery) -> Result<Response, ErrorResponse> {
    let RoutesQuery { from } = query;
    let _permit = server.limits.routes.acquire().await?;
    let connection = server.watch.connection()?;
    let name = from.clone().unwrap_or_else(|| connection.status.name.to_string());
    match timeout(ROUTES_TIMEOUT, connection.client.call(&GetMesh { node: from })).await {
        Ok(view) => Ok(Json(view?).into_response()),
        Err(_) => Err(ErrorResponse::unavailable(format!("{name} is not responding"))),
    }
}

async fn usage_history(server: &Server, query: UsageQuery) -> Result<Response, ErrorResponse> {
    let scope = match (query.node, query.app) {
        (Some(node), None) => Scope::Member(node),
        (None, Some(app)) => Scope::App(app),
        _ => return Err(ErrorResponse::invalid("the request must name either a node or an app")),
    };

    let _permit = server.limits.acquire_for_query().await?;
    let connection = server.watch.connection()?;
    let history = usage::history(&connection, &scope, Duration::from_secs(query.since_s)).await?;
    Ok(Json(history).into_response())
}

async fn logs(server: &Server, query: LogsQuery) -> Result<Response, ErrorResponse> {
    let LogsQuery { app, service, access } = query;
    let permit = server.limits.logs.acquire().await?;
    let connection = server.watch.connection()?;
    // A log stream has no heartbeats, so only the cluster watch notices a hanging member.
    let mut lost = Box::pin(server.watch.wait_until_lost(Arc::clone(&connection)));
    let request = LogsRequest {
        app,
        service,
        access,
        tail: Some(LOG_TAIL),
        follow: true,
        ..LogsRequest::default()
    };
    let records = tokio::select! {
        records = connection.client.stream_json_lines(&request) => records?,
        () = &mut lost => return Err(ErrorResponse::unavailable("the connection to the cluster was lost")),
    };
    let records = unfold(records, |mut records| async move {
        let record = records.next().await.ok()??;
        Some((format!("{}\n", json!(record)), records))
    });
    Ok(lines(records.take_until(lost), permit))
}

/// Streams `lines` as newline-delimited JSON, and holds `permit` until the tab closes the stream.
fn lines(
    lines: impl Stream<Item = String> + Send + 'static,
    permit: OwnedSemaphorePermit,
) -> Response {
    let body = Body::from_stream(lines.map(move |text| {
        let _held = &permit;
        Ok::<_, Infallible>(text)
    }));
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, ErrorResponse> {
    let query = Query::try_from_uri(uri).map(|Query(query)| query);
    query.map_err(|error| ErrorResponse::invalid(format!("invalid query string: {error}")))
}

async fn read<T: DeserializeOwned>(body: Body) -> Result<T, ErrorResponse> {
    let invalid = |cause: &dyn std::fmt::Display| {
        ErrorResponse::invalid(format!("invalid request body: {cause}"))
    };
    let bytes = timeout(BODY_TIMEOUT, to_bytes(body, BODY_SIZE_MAX)).await;
    let bytes = bytes.map_err(|error| invalid(&error))?.map_err(|error| invalid(&error))?;
    serde_json::from_slice(&bytes).map_err(|error| invalid(&error))
}
