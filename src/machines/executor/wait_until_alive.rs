//! Waits until the members see a new machine whose agent answers.

use std::time::Duration;

use anyhow::{Result, anyhow};
use raptor_api::ApiClient;
use raptor_api::error::chain;
use raptor_model::{Member, NodeId, Status};
use tokio::time::Instant;

use crate::executor::batch::BatchContext;
use crate::executor::failure::WithHint;
use crate::executor::job::MachineToAdd;

/// How long the members may take to see one more machine. The time starts again whenever another member
/// appears, because a busy computer sees many new machines one after the other.
const SEEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two requests.
const SEEN_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the cluster reports the machine as alive and has its facts.
///
/// # Errors
/// The last status, if it takes too long.
pub async fn wait_until_alive(client: &ApiClient, node: NodeId) -> Result<()> {
    wait_while_others_come(client, node, || false).await
}

/// Like [`wait_until_alive`], but the time limit does not run while `are_coming` is true: the machine may
/// only be able to reach the members through newer ones.
pub(super) async fn wait_while_others_come(
    client: &ApiClient,
    node: NodeId,
    are_coming: impl Fn() -> bool,
) -> Result<()> {
    let mut deadline = Instant::now() + SEEN_TIMEOUT;
    let mut most = 0;
    loop {
        let mut count = 0;
        let last = match client.members().await {
            Ok(members) => {
                count = members.iter().filter(|member| is_alive(member)).count();
                match members.iter().find(|member| member.id == node) {
                    Some(member) if is_alive(member) => return Ok(()),
                    Some(member) => format!("its status is {}", member.status),
                    None => "it is not listed".to_owned(),
                }
            }
            Err(error) => chain(&error),
        };
        let now = Instant::now();
        if are_coming() || count > most {
            deadline = now + SEEN_TIMEOUT;
        }
        most = most.max(count);
        if now > deadline {
            let seconds = SEEN_TIMEOUT.as_secs();
            let why = format!("the members do not see it after {seconds} s: {last}");
            return Err(anyhow!(why).context("wait for the members").with_hint(
                "its agent runs, but UDP to the members seems to be blocked; open their UDP port \
                 (4863, or the one in mesh.listen) in both directions",
            ));
        }
        tokio::time::sleep(SEEN_INTERVAL).await;
    }
}

impl BatchContext {
    /// Adds what the driver knows about the cause when the members do not see a machine.
    pub(super) async fn explained(
        &self,
        job: &MachineToAdd,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let Ok(compute) = self.executor.compute(&job.record.compute_type) else { return error };
        match compute.obstacles().await {
            Ok(obstacles) if !obstacles.is_empty() => error.with_hint(obstacles.join("; ")),
            _ => error,
        }
    }
}

/// A machine's facts may arrive a moment after its status.
fn is_alive(member: &Member) -> bool {
    member.status == Status::Alive && member.protocol > 0
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raptor_api::transport::{RawRequest, RawResponse, json_response};
    use raptor_api::{ClientError, Transport};
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::executor::failure::cause;

    const COUNT: u8 = 9;

    /// Members that become visible one by one, `pause` apart.
    struct Slow {
        began: Instant,
        pause: Duration,
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    impl Slow {
        fn member(&self, number: u8) -> Member {
            let is_seen = self.began.elapsed() > self.pause * u32::from(number + 1);
            Member {
                id: node(number),
                name: format!("m{number}").parse().unwrap(),
                address: node(number).address(),
                status: if is_seen { Status::Alive } else { Status::Booting },
                server_type: String::new(),
                build: String::new(),
                protocol: 1,
                dc: "default".parse().unwrap(),
                compute_type: "local".to_owned(),
                endpoints: Vec::new(),
                nat: raptor_model::NatKind::default(),
                via: None,
                rtt_ms: None,
                joined_at: raptor_model::Timestamp::from_millis(0),
                labels: [].into(),
                restarting_for_ms: None,
            }
        }
    }

    #[async_trait::async_trait]
    impl Transport for Slow {
        async fn send(&self, _: RawRequest) -> Result<RawResponse, ClientError> {
            json_response(&(0..COUNT).map(|number| self.member(number)).collect::<Vec<_>>())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_machine_continues_while_others_become_alive() {
        let slow = Slow { began: Instant::now(), pause: SEEN_TIMEOUT / 2 };
        wait_until_alive(&ApiClient::over(Arc::new(slow)), node(COUNT - 1)).await.unwrap();
        let began = Instant::now();
        let standing = ApiClient::over(Arc::new(Slow { began, pause: SEEN_TIMEOUT * 2 }));
        let failure = wait_until_alive(&standing, node(COUNT - 1)).await.unwrap_err();
        assert!(cause(&failure).ends_with("its status is booting"), "{failure:?}");
        assert!(began.elapsed() < SEEN_TIMEOUT * 2);
    }
}
