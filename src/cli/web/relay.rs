//! Follows the cluster once for all tabs: through SSH each stream costs a session.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, select, unfold};
use futures_util::{Stream, StreamExt as _};
use raptor_api::{AgentStatus, AppStatus, ClientError, Update, WatchRequest, WatchRing};
use raptor_client::connect::agent::{self, ConnectError, Connection};
use raptor_client::connect::cluster_watch::{ClusterWatch, WatchItem};
use raptor_client::connect::contexts::read_contexts;
use raptor_client::display::printable;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::journal::operator;
use raptor_model::time::backoff;
use raptor_model::{BUILD, Name};
use raptor_planner::machines::FleetPlan;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::cli::global_options::GlobalOptions;
use crate::cli::web::board::{Board, EVENTS_KEPT, Topic, line};
use crate::cli::web::error_response::ErrorResponse;
use crate::cli::web::overview::Overview;

const HEARTBEAT: &str = "{\"type\":\"heartbeat\"}\n";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// How often to look whether a cluster has been created or destroyed. That reads only files.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Longest pause between first attempts to connect. An SSH server may ban those who fail to log in too often.
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Connecting,
    Connected,
    Reconnecting,
    NoCluster,
}

#[derive(Default)]
pub struct Relay {
    board: watch::Sender<Board>,
    /// None while no member answers.
    connection: watch::Sender<Option<Arc<Connection>>>,
    /// The line of the latest lap. Each tab that wants laps has a receiver.
    lap: watch::Sender<String>,
    laps_wanted: Notify,
}

/// What the present member has sent. The page is current only when nothing of the one before is left.
#[derive(Default)]
struct Received {
    status: Option<Box<AgentStatus>>,
    plan: Option<FleetPlan>,
    apps: Option<Vec<AppStatus>>,
    has_members: bool,
}

impl Relay {
    pub fn new(globals: &GlobalOptions, is_read_only: bool) -> Self {
        let relay = Self::default();
        let session = json!({
            "read_only": is_read_only, "operator": operator(), "build": BUILD, "command": globals.command(),
        });
        relay.set(Topic::Session, &session);
        relay.set_state(State::Connecting, None, None);
        relay
    }

    pub fn connection(&self) -> Result<Arc<Connection>, ErrorResponse> {
        self.connection.borrow().clone().ok_or_else(|| {
            ErrorResponse::unavailable("no member answers").with_hint("`raptor status` says why")
        })
    }

    /// Ends when `connection` is lost.
    pub fn lost(&self, connection: Arc<Connection>) -> impl Future<Output = ()> + use<> {
        let mut current = self.connection.subscribe();
        async move {
            let is_same = |now: &Arc<Connection>| Arc::ptr_eq(now, &connection);
            let _ = current.wait_for(|now| !now.as_ref().is_some_and(is_same)).await;
        }
    }

    /// The lines for one tab.
    pub fn lines(&self, with_laps: bool) -> BoxStream<'static, String> {
        let mut board = self.board.subscribe();
        board.mark_changed();
        let mut seen = 0;
        let topics = changes(board, move |board| board.take(&mut seen));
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

    /// Keeps the token going round while a tab wants its laps.
    pub async fn follow_laps(&self) -> Infallible {
        loop {
            self.laps_wanted.notified().await;
            while !self.lap.is_closed() {
                if let Ok(connection) = self.connection() {
                    tokio::select! {
                        biased;
                        () = self.lap.closed() => break,
                        () = self.lost(Arc::clone(&connection)) => {}
                        // The watch tells the tabs if the member is gone.
                        _ = self.relay_laps(&connection) => {}
                    }
                }
                sleep(LOOK_INTERVAL).await;
            }
        }
    }

    async fn relay_laps(&self, connection: &Connection) -> Result<(), ClientError> {
        let mut laps = connection.client.lines(&WatchRing::default()).await?;
        while let Some(lap) = laps.next().await? {
            self.lap.send_replace(line(Topic::Lap, &lap));
        }
        Ok(())
    }

    /// Finds a cluster, or waits for one, and follows it.
    pub async fn follow(&self, globals: &GlobalOptions) -> Infallible {
        let mut failures = 0;
        loop {
            match agent::open(globals).await {
                Ok(connection) => {
                    failures = 0;
                    self.follow_cluster(globals, connection).await;
                    self.board.send_modify(Board::clear);
                }
                Err(error) if error.kind() == ErrorKind::Remote => {
                    self.report(globals, State::Connecting, None, &error);
                    failures += 1;
                }
                Err(error) => {
                    self.report(globals, State::NoCluster, None, &error);
                    failures = 0;
                }
            }
            sleep(backoff(LOOK_INTERVAL, PAUSE_MAX, failures)).await;
        }
    }

    /// Ends when the cluster has been destroyed.
    async fn follow_cluster(&self, globals: &GlobalOptions, connection: Connection) {
        let mut connection = Arc::new(connection);
        let request = WatchRequest {
            members: true,
            apps: true,
            status: true,
            graph: true,
            events: Some(EVENTS_KEPT),
            presence: true,
            operator: Some(operator()),
            activity: Some("ui".to_owned()),
        };
        let mut watch = ClusterWatch::new(globals, Arc::clone(&connection), request);
        let (mut received, mut is_lost) = (Received::default(), false);
        loop {
            let item = tokio::select! {
                item = watch.next() => item,
                () = destroyed(globals, &connection.status), if is_lost => return,
            };
            match item {
                WatchItem::Update(update) => self.update(&connection, &mut received, update),
                WatchItem::Connected(found) => {
                    if is_lost {
                        globals.note(&format!("using {}", found.status.name));
                    }
                    (connection, received, is_lost) = (found, Received::default(), false);
                    self.connection.send_replace(Some(Arc::clone(&connection)));
                }
                WatchItem::Lost(error) => {
                    is_lost = true;
                    self.connection.send_replace(None);
                    let cluster = Some(&connection.status.cluster);
                    self.report(globals, State::Reconnecting, cluster, &error);
                }
            }
        }
    }

    fn update(&self, connection: &Connection, received: &mut Received, update: Update) {
        match update {
            Update::Members(members) => {
                self.set(Topic::Members, &members);
                received.has_members = true;
            }
            Update::Apps(mut apps) => {
                for app in &mut apps {
                    connection.name_places(app);
                }
                self.set(Topic::Apps, &apps);
                received.apps = Some(apps);
            }
            Update::Status(status) => received.status = Some(status),
            Update::Plan(plan) => received.plan = Some(plan),
            Update::Graph(graph) => _ = self.set(Topic::Graph, &graph),
            Update::Presence(people) => _ = self.set(Topic::Presence, &people),
            Update::Events(events) => self.board.send_modify(|board| board.add_events(events)),
            Update::Heartbeat => {}
        }
        if let Received { status: Some(status), plan: Some(plan), apps: Some(apps), .. } =
            &*received
        {
            self.set(Topic::Overview, &Overview::new(status, plan, apps));
            if received.has_members {
                self.set_state(State::Connected, Some((&status.cluster, Some(&status.name))), None);
            }
        }
    }

    /// Tells the tabs and the terminal why no member answers.
    fn report(
        &self,
        globals: &GlobalOptions,
        state: State,
        cluster: Option<&Name>,
        why: &CommandError,
    ) {
        let hint = why.hint().map(|hint| format!("; {hint}")).unwrap_or_default();
        let message = why.on_one_line() + &hint;
        if self.set_state(state, cluster.map(|cluster| (cluster, None)), Some(&message)) {
            globals.note(&printable(&message));
        }
    }

    fn set_state(
        &self,
        state: State,
        names: Option<(&Name, Option<&Name>)>,
        message: Option<&str>,
    ) -> bool {
        let (cluster, member) = names.unzip();
        let data =
            json!({"state": state, "cluster": cluster, "member": member, "message": message});
        self.set(Topic::Connection, &data)
    }

    fn set(&self, topic: Topic, data: &impl Serialize) -> bool {
        self.board.send_if_modified(|board| board.set(topic, data))
    }
}

/// What `read` makes of each change that the stream's reader has time for.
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

/// Ends when this home has forgotten the cluster. One that `--connect` names is waited for.
async fn destroyed(globals: &GlobalOptions, status: &AgentStatus) {
    loop {
        sleep(LOOK_INTERVAL).await;
        let Ok(contexts) = read_contexts(globals) else { continue };
        let is_known = match contexts.contexts.get(&status.cluster) {
            Some(context) => context.genesis.as_ref().is_none_or(|known| *known == status.genesis),
            None => matches!(agent::none(globals), ConnectError::AgentNotRunning(_)),
        };
        if !is_known && globals.connect.is_none() {
            return;
        }
    }
}
