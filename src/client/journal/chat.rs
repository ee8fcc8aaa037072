//! Sends and receives notes for as long as a chat is open, through any member that responds.

use std::time::Duration;

use raptor_api::request::ListEvents;
use raptor_api::{ApiClient, ClientError, WatchRequest};
use raptor_model::{Event, EventKind, NewEvent};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::connect::agent::Connection;
use crate::connect::cluster_watch::ClusterWatch;
use crate::error::CommandError;
use crate::journal::{feed, operator_name};
use crate::session::Session;

/// The number of past notes that are shown when the chat opens.
const HISTORY_LENGTH: usize = 100;

/// How long sending a note is retried while no member is reachable.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A chat that the user has just joined.
pub struct JoinedChat {
    /// The most recent notes in the journal, to show before the new ones.
    pub history: Vec<Event>,
    /// Delivers new notes and the users who are present. It may repeat notes of `history`.
    pub watch: ClusterWatch,
    /// Sends the user's own notes.
    pub sender: NoteSender,
}

/// Reads the latest notes, and announces the user to the others.
///
/// # Errors
///
/// Fails if the member does not respond.
pub async fn join(session: &Session, connection: Connection) -> Result<JoinedChat, CommandError> {
    let filter =
        ListEvents { kind: Some(EventKind::Note), since: None, limit: Some(HISTORY_LENGTH) };
    let history = feed::list(session, &connection, &filter).await?;
    let sender = NoteSender { client: watch::Sender::new(connection.client.clone()) };

    let request = WatchRequest {
        events: Some(HISTORY_LENGTH),
        presence: true,
        operator: Some(operator_name()),
        activity: Some("chat".to_owned()),
        ..WatchRequest::default()
    };
    Ok(JoinedChat { history, watch: ClusterWatch::new(session, connection, request), sender })
}

/// Sends notes through the member that the chat's watch uses.
pub struct NoteSender {
    client: watch::Sender<ApiClient>,
}

impl NoteSender {
    /// Sends further notes through `client`, including a note that is waiting for a response.
    pub fn switch_to(&self, client: ApiClient) {
        self.client.send_replace(client);
    }

    /// Sends `note` until a member confirms it. The journal stores the note only once, because the
    /// note has an id.
    ///
    /// # Errors
    ///
    /// Fails if the member rejects the note, or if no member responds for a minute.
    pub async fn send(&self, note: &NewEvent) -> Result<Event, ClientError> {
        let mut clients = self.client.subscribe();
        let started = Instant::now();
        loop {
            let client = clients.borrow_and_update().clone();
            let attempt = async {
                let written = client.call(note).await;
                if written.as_ref().is_err_and(ClientError::is_agent_gone)
                    && started.elapsed() < SEND_TIMEOUT
                {
                    sleep(RETRY_INTERVAL).await;
                    return None;
                }
                Some(written)
            };
            tokio::select! {
                written = attempt => if let Some(written) = written { return written },
                // The watch notices a member that hangs sooner than the request does.
                _ = clients.changed() => {}
            }
        }
    }
}
