//! A connection to an agent, and what it knows about its machine.

use raptor_api::{ANY_ADDRESS, AgentStatus, ApiClient, AppStatus, member_overview};
use raptor_model::Member;

use crate::cli::connect::endpoint::Endpoint;
use crate::cli::error::CliError;

/// A connection to an agent that answers.
#[derive(Debug)]
pub struct Connection {
    /// Client of the agent's API.
    pub client: ApiClient,
    /// The agent's first answer.
    pub status: AgentStatus,
    /// The endpoint that answered.
    pub endpoint: Endpoint,
    /// Members that answer this computer too, if members have lost each other.
    pub parted: Vec<Self>,
}

impl Connection {
    /// Puts an address of the machine whose agent answered in the place of [`ANY_ADDRESS`], so that a person
    /// reaches the published ports there.
    pub fn name_places(&self, app: &mut AppStatus) {
        let host = match &self.endpoint {
            Endpoint::Unix(_) => "127.0.0.1",
            Endpoint::Ssh(way) => &way.destination.host,
            Endpoint::Spawned { destination, .. } => &destination.host,
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        for place in app.services.iter_mut().flat_map(|service| &mut service.published) {
            *place = place.replacen(ANY_ADDRESS, &host, 1);
        }
    }

    /// The member that `word` refers to: a name, an id, or a unique prefix of an id.
    ///
    /// # Errors
    /// The agent does not answer, or there is no such member.
    pub async fn member(&self, word: &str) -> Result<Member, CliError> {
        let members = self.client.members().await?;
        let found = member_overview::find(&members, word).cloned();
        found.map_err(|error| {
            CliError::user(error.to_string()).with_hint("`raptor members` lists all members")
        })
    }
}
