//! Checks a machine directly instead of through the mesh: on this computer or through SSH. If an agent
//! answers, it gets the endpoints of the members.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use raptor_api::{BootstrapInfo, BootstrapPeer};
use raptor_machines::config::Home;
use raptor_machines::executor::AgentLocation;
use raptor_machines::ssh::{Host, InstallPaths, OpenSshHost, SshTarget};
use raptor_model::{MachineAccess, MachineRecord, Name, RequestId, Status};
use serde_json::json;

use crate::controller::step_runner::StepRunner;

/// Time limit for one check: a login over a slow network and two answers.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Limit of members whose endpoints are sent.
const PEERS_MAX: usize = 100;

impl StepRunner {
    /// Checks the machine of a request. Fails if no agent of this cluster answers.
    pub(super) async fn probe_over_ssh(
        &self,
        request_id: RequestId,
        record: MachineRecord,
    ) -> Result<()> {
        let visited = tokio::time::timeout(TIMEOUT, self.probe_agent(request_id, record)).await;
        visited.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", TIMEOUT.as_secs())))
    }

    async fn probe_agent(&self, request_id: RequestId, record: MachineRecord) -> Result<()> {
        let compute = self.executor().compute(&record.compute_type)?;
        let found = compute.find(request_id).await?;
        let found = found.filter(|machine| machine.cluster == self.genesis.cluster_id());
        let machine = found.context("its driver does not list it")?;
        let bootstrap = self.bootstrap(record.name.clone()).await?;
        match machine.access {
            Some(MachineAccess::Local { home }) => {
                self.introduce_local(Home::new(home), bootstrap).await
            }
            Some(MachineAccess::Ssh { destination, identity_file, host_keys, .. }) => {
                let title = record.name.to_string();
                // The driver only knows the first host keys. They may have been replaced since.
                let host_keys = match record.access {
                    Some(MachineAccess::Ssh { host_keys: own, .. }) if !own.is_empty() => own,
                    _ => host_keys,
                };
                let login = self.executor().spawned_login(
                    title,
                    request_id,
                    destination,
                    identity_file,
                    host_keys,
                );
                introduce_remote(login, &bootstrap).await
            }
            None => bail!("its driver returns no way to reach it"),
        }
    }

    /// The members that answer, with their endpoints.
    async fn bootstrap(&self, name: Name) -> Result<BootstrapInfo> {
        let members = self.client.members().await?;
        let living = members
            .into_iter()
            .filter(|member| member.status == Status::Alive && !member.endpoints.is_empty());
        let peers =
            living.map(|member| BootstrapPeer { id: member.id, endpoints: member.endpoints });
        let peers = peers.take(PEERS_MAX).collect();
        Ok(BootstrapInfo { genesis: self.genesis.clone(), name, peers })
    }

    async fn introduce_local(&self, home: Home, bootstrap: BootstrapInfo) -> Result<()> {
        // Ignore older messages in the log.
        let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
        let way = AgentLocation::Local { home, log_start };
        let client = self.executor().connector().open(way).await?;
        // An agent of another cluster refuses this.
        Ok(client.introduce(bootstrap).await?)
    }
}

async fn introduce_remote(login: SshTarget, bootstrap: &BootstrapInfo) -> Result<()> {
    let needs_sudo = !login.destination.is_root();
    let host = OpenSshHost::connect(login).await?;
    let layout = InstallPaths::default();
    for (verb, input) in [("status", Vec::new()), ("adopt", json!(bootstrap).to_string().into())] {
        let mut command = layout.agent_command(verb, needs_sudo);
        command.stdin = input;
        let output = host.run(command).await?;
        if output.status != 0 {
            bail!("its agent: {}", output.last_words());
        }
    }
    Ok(())
}
