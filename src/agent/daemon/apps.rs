//! Starts the scheduler, the task manager and the volume controllers once the cluster has an app.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_model::{ClusterId, NodeId};
use raptor_runtime::{Runtimes, TaskError};
use raptor_store::secrets::Vault;
use raptor_sys::clock::wall_clock;
use raptor_sys::docker::DockerClient;
use raptor_sys::os::has_cap_net_admin;
use raptor_sys::retry::{Backoff, retry_forever};
use tokio::sync::mpsc;

use crate::hooks::HookQueue;
use crate::ingress::docker_user::DockerUserMonitor;
use crate::ingress::service_names::ServiceNames;
use crate::scheduler::coordinator::Coordinator;
use crate::server::context::AgentContext;
use crate::tasks::handle::{LocalTasks, TasksHandle};
use crate::tasks::logs::{AccessLogs, PreviousLogs};
use crate::tasks::manager::{ManagerParts, TaskManager};
use crate::tasks::project_directory::{ProjectCleaner, ProjectDirectories};
use crate::tasks::takeover::{TakeoverController, Takeovers};
use crate::tasks::task_spec::TaskPreparer;
use crate::volumes;

/// The delay between attempts to open the container and process runtimes.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

const ORDER_QUEUE: usize = 16;

/// Runs all controllers that are only needed in a cluster with apps.
pub struct AppController {
    home: Home,
    cluster: ClusterId,
    me: NodeId,
    context: AgentContext,
    vault: Arc<Vault>,
    apps: TasksHandle,
    hooks: HookQueue,
}

impl AppController {
    pub(crate) fn new(context: AgentContext, hooks: HookQueue) -> Self {
        Self {
            home: context.home().clone(),
            cluster: context.cluster().id(),
            me: context.me(),
            vault: Arc::clone(context.vault()),
            apps: context.tasks().clone(),
            hooks,
            context,
        }
    }

    pub async fn run(self) {
        // Most members never get an app. The directory exists if an earlier agent may have left
        // tasks behind.
        if !self.home.services_directory().exists() {
            self.apps.view.wait_for_apps(|apps| !apps.is_empty()).await;
        }

        let coordinator = Coordinator {
            me: self.me,
            cluster: self.cluster,
            link: self.context.member_link(),
            scheduler: self.context.scheduler().clone(),
            view: self.apps.view.clone(),
            clock: self.apps.clock,
            hooks: self.hooks.clone(),
            vault: Arc::clone(&self.vault),
            term: None,
        };
        let volumes = self.context.volume_context();
        tokio::join!(
            self.context.controller_driver().run(coordinator),
            self.manage_tasks(),
            volumes::run(&volumes)
        );
    }

    async fn manage_tasks(&self) {
        let Self { home, cluster, me, apps, .. } = self;
        let open = || ready(self.open_runtimes());
        let log = |error: TaskError, _| {
            tracing::error!(error = %format_error_chain(&error), "services cannot run on this member");
        };
        let runtimes = retry_forever(Backoff::constant(RETRY_INTERVAL), open, log).await;

        let previous_logs = PreviousLogs::new(home.services_directory().join("previous-logs"));
        if let Err(error) = previous_logs.prune(wall_clock()) {
            tracing::warn!(%error, "cannot delete the old logs of removed tasks");
        }

        let notes = home.services_directory();
        let engine = DockerClient::new(self.context.host().docker_binary());
        let takeovers = Takeovers::new(*me, *cluster, notes, apps.clone(), engine);
        let projects = ProjectDirectories::new(home);
        let parts = ManagerParts {
            takeovers: Arc::clone(&takeovers),
            me: *me,
            socket: home.socket_file(),
            apps: apps.clone(),
            hooks: self.hooks.clone(),
            preparer: TaskPreparer {
                cluster: *cluster,
                home: home.clone(),
                projects: projects.clone(),
                vault: Arc::clone(&self.vault),
            },
            guard: self.context.data_guard().clone(),
            names: ServiceNames::new(
                &home.gateway_directory(),
                Arc::clone(&runtimes.docker),
                *cluster,
            ),
        };
        let gateway = self.context.host().gateway(home, *cluster, *me);
        let (orders, queue) = mpsc::channel(ORDER_QUEUE);
        let local = apps.local.get_or_init(|| LocalTasks {
            cluster: *cluster,
            orders,
            runtimes,
            gateway,
            previous_logs,
            access_logs: AccessLogs { gateway: home.gateway_directory(), owner: me.to_string() },
        });

        let mut docker_user = None;
        if self.context.host().has_firewall() && has_cap_net_admin() {
            let rules = Arc::clone(&apps.port_rules);
            docker_user =
                Some(DockerUserMonitor::start(self.context.cluster().clone(), rules).await);
        }

        let driver = self.context.controller_driver();
        tokio::join!(
            async {
                if let Some(monitor) = docker_user {
                    driver.run(monitor).await;
                }
            },
            driver.run(TaskManager::new(parts, local, queue)),
            async {
                // A takeover stops the containers of the machine's owner.
                if apps.accept.tasks {
                    driver
                        .run(TakeoverController {
                            takeovers,
                            cluster: self.context.cluster().clone(),
                        })
                        .await;
                }
            },
            driver.run(ProjectCleaner::new(projects, apps.clone()))
        );
    }

    fn open_runtimes(&self) -> Result<Runtimes, TaskError> {
        let host = self.context.host();
        let process = host.open_process_runtime(&self.home)?;
        let docker = self
            .context
            .images()
            .docker_runtime(&self.home.docker_settings(host.docker_binary(), self.me));
        Ok(Runtimes { process, docker: Arc::new(docker) })
    }
}
