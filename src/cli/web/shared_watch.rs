//! Watches the cluster once on behalf of all browser tabs, because over SSH every stream needs its
//! own session.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, select, unfold};
use futures_util::{Stream, StreamExt as _};
use raptor_api::{AgentStatus, ClientError, WatchRequest, WatchRing, WatchUpdate};
use raptor_client::connect::agent::error::ConnectError;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::cluster_watch::{ClusterWatch, WatchItem};
use raptor_client::connect::contexts::read_contexts;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::journal::operator_name;
use raptor_model::display::printable;
use raptor_model::time::backoff;
use raptor_model::{Name, RELEASE_VERSION};
use raptor_planner::machines::FleetPlan;
use raptor_planner::services::status::AppStatus;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::cli::global_options::GlobalOptions;
use crate::cli::web::board::{Board, EVENTS_KEPT, Topic, encode_update_line};
use crate::cli::web::error_response::ErrorResponse;
use crate::cli::web::overview::Overview;

const HEARTBEAT: &str = "{\"type\":\"heartbeat\"}\n";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// How often to check whether a cluster has been created or destroyed. The check only reads local
/// files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest backoff between attempts to connect. An SSH server may ban a client that fails to
/// log in too often.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The state of the connection to the cluster, as the web UI shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ConnectionState {
    Connecting,
    Connected,
    Reconnecting,
    NoCluster,
}

/// The link between the cluster and the browser tabs. It holds the connection and the latest
/// cluster state.
#[derive(Default)]
pub struct SharedWatch {
    board: watch::Sender<Board>,
    /// The connection to a member, or `None` while no member is reachable.
    connection: watch::Sender<Option<Arc<Connection>>>,
    /// The JSON line for the ring token's latest lap. Each tab that wants laps holds a receiver.
    lap: watch::Sender<String>,
    laps_wanted: Notify,
}

/// The updates that the currently connected member has sent so far. The web UI counts as connected
/// only once every kind of update has arrived, so that it shows nothing from an earlier connection.
#[derive(Default)]
struct ReceivedUpdates {
    status: Option<Box<AgentStatus>>,
    plan: Option<FleetPlan>,
    apps: Option<Vec<AppStatus>>,
    has_members: bool,
}

impl SharedWatch {
    pub fn new(globals: &GlobalOptions, is_read_only: bool) -> Self {
        let shared = Self::default();
        let session = json!({
            "read_only": is_read_only, "operator": operator_name(), "build": RELEASE_VERSION, "command": globals.command_prefix(),
        });
        shared.set(Topic::Session, &session);
        shared.set_state(ConnectionState::Connecting, None, None, None);
        shared
    }

    pub fn connection(&self) -> Result<Arc<Connection>, ErrorResponse> {
        self.connection.borrow().clone().ok_or_else(|| {
            ErrorResponse::unavailable("no member is reachable")
                .with_hint("run `raptor status` to see why")
        })
    }

    /// Returns a future that completes when `connection` is lost or replaced.
    pub fn wait_until_lost(&self, connection: Arc<Connection>) -> impl Future<Output = ()> + use<> {
        let mut current = self.connection.subscribe();
        async move {
            let is_same = |now: &Arc<Connection>| Arc::ptr_eq(now, &connection);
            let _ = current.wait_for(|now| !now.as_ref().is_some_and(is_same)).await;
        }
    }

    /// Returns the stream of JSON lines for one tab: the current state, followed by changes and
    /// heartbeats.
    pub fn stream_for_tab(&self, with_laps: bool) -> BoxStream<'static, String> {
        let mut board = self.board.subscribe();
        board.mark_changed();
        let mut seen = 0;
        let topics = changes(board, move |board| board.take_changed_lines(&mut seen));
        let heartbeats = futures_util::stream::repeat(()).then(|()| async {
            sleep(HEARTBEAT_INTERVAL).await;
            HEARTBEAT.to_owned()
        });
        let lines = select(topics, heartbeats);
        if with_laps {
            let laps = changes(self.lap.subscribe(), String::clone);
            self.laps_wanted.notify_one();
            return select(lines, laps).boxed();
        }
        lines.boxed()
    }

    /// Keeps the ring's token circulating for as long as any tab wants to see its laps.
    pub async fn follow_ring_laps(&self) -> Infallible {
        loop {
            self.laps_wanted.notified().await;
            while !self.lap.is_closed() {
                if let Ok(connection) = self.connection() {
                    tokio::select! {
                        biased;
                        () = self.lap.closed() => break,
                        () = self.wait_until_lost(Arc::clone(&connection)) => {}
                        // The error can be ignored, because the cluster watch tells the tabs if the
                        // member is gone.
                        _ = self.forward_laps(&connection) => {}
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn forward_laps(&self, connection: &Connection) -> Result<(), ClientError> {
        let mut laps = connection.client.stream_json_lines(&WatchRing::default()).await?;
        while let Some(lap) = laps.next().await? {
            self.lap.send_replace(encode_update_line(Topic::Lap, &lap));
        }
        Ok(())
    }

    /// Connects to the cluster, or waits until a cluster exists, and publishes its state to the
    /// tabs.
    pub async fn connect_and_publish(&self, globals: &GlobalOptions) -> Infallible {
        let mut failures = 0;
        loop {
            match agent::open(globals).await {
                Ok(connection) => {
                    failures = 0;
                    self.follow_cluster(globals, connection).await;
                    self.board.send_modify(Board::clear);
                }
                Err(error) if error.kind() == ErrorKind::Remote => {
                    self.report(globals, ConnectionState::Connecting, None, &error);
                    failures += 1;
                }
                Err(error) => {
                    self.report(globals, ConnectionState::NoCluster, None, &error);
                    failures = 0;
                }
            }
            sleep(backoff(POLL_INTERVAL, BACKOFF_MAX, failures)).await;
        }
    }

    /// Publishes the cluster's updates, reconnecting as needed. Returns when the cluster has been
    /// destroyed.
    async fn follow_cluster(&self, globals: &GlobalOptions, connection: Connection) {
        let mut connection = Arc::new(connection);
        let request = WatchRequest {
            members: true,
            apps: true,
            status: true,
            graph: true,
            events: Some(EVENTS_KEPT),
            presence: true,
            operator: Some(operator_name()),
            activity: Some("ui".to_owned()),
        };
        let mut watch = ClusterWatch::new(globals, Arc::clone(&connection), request);
        let mut received = ReceivedUpdates::default();
        let mut is_lost = false;
        loop {
            let item = tokio::select! {
                item = watch.next() => item,
                () = wait_until_destroyed(globals, &connection.status), if is_lost => return,
            };
            match item {
                WatchItem::Update(update) => self.update(&connection, &mut received, update),
                WatchItem::Connected(found) => {
                    if is_lost {
                        globals.note(&format!("using {}", found.status.name));
                    }
                    connection = found;
                    received = ReceivedUpdates::default();
                    is_lost = false;
                    self.connection.send_replace(Some(Arc::clone(&connection)));
                }
                WatchItem::Lost(error) => {
                    is_lost = true;
                    self.connection.send_replace(None);
                    let cluster = Some(&connection.status.cluster);
                    self.report(globals, ConnectionState::Reconnecting, cluster, &error);
                }
            }
        }
    }

    fn update(&self, connection: &Connection, received: &mut ReceivedUpdates, update: WatchUpdate) {
        match update {
            WatchUpdate::Members(members) => {
                self.set(Topic::Members, &members);
                received.has_members = true;
            }
            WatchUpdate::Apps(mut apps) => {
                for app in &mut apps {
                    connection.fill_in_published_addresses(app);
                }
                self.set(Topic::Apps, &apps);
                received.apps = Some(apps);
            }
            WatchUpdate::Status(status) => received.status = Some(status),
            WatchUpdate::Plan(plan) => received.plan = Some(plan),
            WatchUpdate::Graph(graph) => _ = self.set(Topic::Graph, &graph),
            WatchUpdate::Presence(people) => _ = self.set(Topic::Presence, &people),
            WatchUpdate::Events(events) => self.board.send_modify(|board| board.add_events(events)),
            WatchUpdate::Heartbeat => {}
        }

        if let ReceivedUpdates {
            status: Some(status), plan: Some(plan), apps: Some(apps), ..
        } = &*received
        {
            self.set(Topic::Overview, &Overview::new(status, plan, apps));
            if received.has_members {
                self.set_state(
                    ConnectionState::Connected,
                    Some(&status.cluster),
                    Some(&status.name),
                    None,
                );
            }
        }
    }

    /// Tells the tabs why no member is reachable, and prints the reason on the terminal if it has
    /// changed.
    fn report(
        &self,
        globals: &GlobalOptions,
        state: ConnectionState,
        cluster: Option<&Name>,
        error: &CommandError,
    ) {
        let hint = error.hint().map_or_default(|hint| format!("; {hint}"));
        let message = error.on_one_line() + &hint;
        if self.set_state(state, cluster, None, Some(&message)) {
            globals.note(&printable(&message));
        }
    }

    /// Publishes the state of the connection. Returns `false` if nothing has changed.
    fn set_state(
        &self,
        state: ConnectionState,
        cluster: Option<&Name>,
        member: Option<&Name>,
        message: Option<&str>,
    ) -> bool {
        let data =
            json!({"state": state, "cluster": cluster, "member": member, "message": message});
        self.set(Topic::Connection, &data)
    }

    fn set(&self, topic: Topic, data: &impl Serialize) -> bool {
        self.board.send_if_modified(|board| board.set(topic, data))
    }
}

/// Returns a stream that yields `read(value)` whenever the watched value changes. A slow consumer
/// skips values.
fn changes<T: Send + Sync>(
    receiver: watch::Receiver<T>,
    read: impl FnMut(&T) -> String + Send,
) -> impl Stream<Item = String> + Send {
    unfold((receiver, read), |(mut receiver, mut read)| async move {
        receiver.changed().await.ok()?;
        let text = read(&receiver.borrow_and_update());
        Some((text, (receiver, read)))
    })
}

/// Waits until the home directory no longer knows the cluster. With `--connect`, this never
/// completes.
async fn wait_until_destroyed(globals: &GlobalOptions, status: &AgentStatus) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(contexts) = read_contexts(globals) else { continue };
        let is_known = match contexts.contexts.get(&status.cluster) {
            Some(context) => context.genesis.as_ref().is_none_or(|known| *known == status.genesis),
            None => matches!(agent::no_endpoint_error(globals), ConnectError::AgentNotRunning(_)),
        };
        if !is_known && globals.connect.is_none() {
            return;
        }
    }
}
