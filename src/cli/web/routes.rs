//! Answers the requests that the guard has let through.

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
use raptor_model::Name;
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

/// How long a request waits for its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter than [`TURN_TIMEOUT`], so that a member that hangs fails no request about another.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(4);

const LOG_TAIL: usize = 200;

/// What may run at once. An SSH tunnel has eight sessions: one for the watch, one for the laps, and six for
/// these, so that no kind of request waits for another kind.
pub struct Limits {
    routes: Limit,
    logs: Limit,
    actions: Limit,
    /// These need no session.
    tabs: Limit,
    simulations: Limit,
}

impl Default for Limits {
    fn default() -> Self {
        let limit = |count, what| Limit { permits: Arc::new(Semaphore::new(count)), what };
        Self {
            routes: limit(1, "questions about routes"),
            logs: limit(3, "open logs"),
            actions: limit(2, "running actions"),
            tabs: limit(64, "open tabs"),
            simulations: limit(2, "running simulations"),
        }
    }
}

impl Limits {
    /// Waits for the turn of a single request that may wait for a member that hangs, such as a graph.
    ///
    /// Such a request borrows the session of a log. Logs never end, so it may also borrow the session of the routes.
    async fn report_turn(&self) -> Result<OwnedSemaphorePermit, ErrorResponse> {
        tokio::select! {
            biased;
            permit = self.logs.turn() => permit,
            permit = self.routes.turn() => permit,
        }
    }
}

struct Limit {
    permits: Arc<Semaphore>,
    what: &'static str,
}

impl Limit {
    async fn turn(&self) -> Result<OwnedSemaphorePermit, ErrorResponse> {
        let permit = timeout(TURN_TIMEOUT, Arc::clone(&self.permits).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!("there are too many {}", self.what);
            ErrorResponse::new(StatusCode::TOO_MANY_REQUESTS, "busy", message)
                .with_hint("close another tab, or try again")
        })
    }
}

#[derive(Deserialize)]
struct Login {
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
    app: String,
}

/// Has either `node` or `app`.
#[derive(Deserialize)]
struct UsageQuery {
    node: Option<Name>,
    app: Option<String>,
    since_s: u64,
}

#[derive(Deserialize)]
struct LogsQuery {
    app: String,
    service: Option<String>,
    #[serde(default)]
    access: bool,
}

pub async fn answer(
    server: Arc<Server>,
    route: Route,
    uri: Uri,
    body: Body,
) -> Result<Response, ErrorResponse> {
    match route {
        Route::Page => file("index.html"),
        Route::Asset => file(uri.path().strip_prefix("/assets/").unwrap_or_default()),
        Route::Login => {
            let Login { secret } = read(body).await?;
            if !lock(&server.links).redeem(&secret, wall_clock()) {
                return Err(unauthorized("this link was used already, or has expired"));
            }
            Ok(Json(json!({ "token": server.guard.token })).into_response())
        }
        Route::Watch => {
            let WatchQuery { laps } = query(&uri)?;
            let permit = server.limits.tabs.turn().await?;
            // The token runs hooks.
            Ok(lines(server.relay.lines(laps && !server.guard.is_read_only), permit))
        }
        Route::Routes => routes(&server, query(&uri)?).await,
        Route::Logs => logs(&server, query(&uri)?).await,
        Route::Snapshots => {
            let AppQuery { app } = query(&uri)?;
            let _permit = server.limits.report_turn().await?;
            let mut list = server.relay.connection()?.client.call(&ListSnapshots).await?;
            list.stores.retain(|store| store.id.app == app);
            Ok(Json(list).into_response())
        }
        Route::Revisions => {
            let AppQuery { app } = query(&uri)?;
            let _permit = server.limits.report_turn().await?;
            Ok(Json(history(&server.relay.connection()?.client, &app).await?).into_response())
        }
        Route::Usage => usage_history(&server, query(&uri)?).await,
        Route::Simulate => {
            let scenario: Scenario = read(body).await?;
            let permit = server.limits.simulations.turn().await?;
            let running = spawn_blocking(move || (simulate(&scenario), permit));
            let (done, _) = running.await.map_err(|error| CommandError::bug(error.to_string()))?;
            Ok(Json(done.map_err(|error| ErrorResponse::invalid(error.to_string()))?)
                .into_response())
        }
        Route::Action => {
            let request = read(body).await?;
            let permit = server.limits.actions.turn().await?;
            let connection = server.relay.connection()?;
            // A tab that closes must not part a change from its event in the journal.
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

async fn routes(
    server: &Server,
    RoutesQuery { from }: RoutesQuery,
) -> Result<Response, ErrorResponse> {
    let _permit = server.limits.routes.turn().await?;
    let connection = server.relay.connection()?;
    let name = from.clone().unwrap_or_else(|| connection.status.name.to_string());
    match timeout(ROUTES_TIMEOUT, connection.client.call(&GetMesh { node: from })).await {
        Ok(view) => Ok(Json(view?).into_response()),
        Err(_) => Err(ErrorResponse::unavailable(format!("{name} does not answer"))),
    }
}

async fn usage_history(server: &Server, query: UsageQuery) -> Result<Response, ErrorResponse> {
    let scope = match (query.node, query.app) {
        (Some(node), None) => Scope::Member(node),
        (None, Some(app)) => Scope::App(app),
        _ => return Err(ErrorResponse::invalid("the request must name either a node or an app")),
    };

    let _permit = server.limits.report_turn().await?;
    let connection = server.relay.connection()?;
    let history = usage::history(&connection, &scope, Duration::from_secs(query.since_s)).await?;
    Ok(Json(history).into_response())
}

async fn logs(
    server: &Server,
    LogsQuery { app, service, access }: LogsQuery,
) -> Result<Response, ErrorResponse> {
    let permit = server.limits.logs.turn().await?;
    let connection = server.relay.connection()?;
    // A log has no heartbeats, so only the watch notices a member that hangs.
    let mut lost = Box::pin(server.relay.lost(Arc::clone(&connection)));
    let request = LogsRequest {
        app,
        service,
        access,
        tail: Some(LOG_TAIL),
        follow: true,
        ..LogsRequest::default()
    };
    let records = tokio::select! {
        records = connection.client.lines(&request) => records?,
        () = &mut lost => return Err(ErrorResponse::unavailable("the connection to the cluster is lost")),
    };
    let records = unfold(records, |mut records| async move {
        let record = records.next().await.ok()??;
        Some((format!("{}\n", json!(record)), records))
    });
    Ok(lines(records.take_until(lost), permit))
}

/// The permit is held until the tab closes the stream.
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
    query.map_err(|error| ErrorResponse::invalid(format!("the request's query: {error}")))
}

async fn read<T: DeserializeOwned>(body: Body) -> Result<T, ErrorResponse> {
    let invalid =
        |why: &dyn std::fmt::Display| ErrorResponse::invalid(format!("the request's body: {why}"));
    let bytes = timeout(BODY_TIMEOUT, to_bytes(body, BODY_SIZE_MAX)).await;
    let bytes = bytes.map_err(|error| invalid(&error))?.map_err(|error| invalid(&error))?;
    serde_json::from_slice(&bytes).map_err(|error| invalid(&error))
}
