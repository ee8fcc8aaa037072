//! Keeps an unreachable member from serving outdated data after a recovery or an eviction.
//!
//! The member's gateway and tasks outlive its agent, and cannot tell a network partition from a
//! recovery. The command therefore closes the ports and stops the tasks itself, without the mesh and
//! the agent.

use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_machines::fence_notice::FenceNotice;
use raptor_machines::fencing::fence;
use raptor_machines::ssh::shell::quote;
use raptor_model::display::printable;
use raptor_model::{Member, Status};
use raptor_sys::wait::announce_if_slow;
use tokio::time::timeout;

use crate::connect::agent::Connection;
use crate::connect::endpoint::Endpoint;
use crate::machines::machine_shell::Target;
use crate::session::Session;

/// How long the login and the delivery may take together. The host is often switched off.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The host of a member that the cluster cannot reach.
pub(crate) struct UnreachableHost(Target);

impl UnreachableHost {
    /// Finds out how to log in to `member`. Returns `None` if the member is alive, because it then
    /// learns everything from the document.
    pub(crate) async fn of(
        session: &Session,
        connection: &Connection,
        member: &Member,
    ) -> Option<Self> {
        if member.status == Status::Alive {
            return None;
        }
        Some(Self(Target::of_member(session, connection, member).await))
    }

    /// Delivers `notice`, and tells the user whether the host may still serve its old data. The
    /// notice is `None` if the cluster did not provide its facts.
    pub(crate) async fn fence(&self, session: &Session, notice: Option<FenceNotice>) {
        let name = &self.0.name;
        let delivery = timeout(TIMEOUT, Box::pin(self.deliver(session, notice)));
        let cause = match announce_if_slow("the old host to stop its tasks", delivery).await {
            Ok(Ok(())) => return session.note(&format!("{name} no longer serves its old data")),
            Ok(Err(cause)) => printable(&cause),
            Err(_) => format!("no response within {} s", TIMEOUT.as_secs()),
        };
        session.alert(&format!(
            "warning: could not stop {name} from serving its old data ({cause}). If {name} is still running, \
             clients that connect to it directly still read and write its old data: switch it off, \
             or remove it from your DNS records and load balancers"
        ));
    }

    async fn deliver(&self, session: &Session, notice: Option<FenceNotice>) -> Result<(), String> {
        let notice = notice.ok_or("the cluster did not respond")?;
        if let Some(Endpoint::Unix(socket)) = &self.0.endpoint
            && let Some(home) = socket.ancestors().nth(2)
        {
            let fenced = fence(&Home::new(home), &notice).await;
            return fenced.map_err(|error| format_error_chain(&error));
        }

        let shell = self.0.open_direct_shell(&session.without_sudo_prompt()).await;
        let shell = shell.ok_or("no SSH login is known")?.map_err(|cause| cause.message)?;
        let json = quote(&serde_json::json!(notice).to_string());
        let script = format!(r#"printf %s {json} | "$binary" --home "$home" agent fence"#);
        shell.run(&script, tokio::io::sink()).await.map_err(|cause| cause.message)
    }
}
