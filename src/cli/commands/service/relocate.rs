//! `raptor service move`

use clap::Args;
use raptor_api::request::GetSshInfo;
use raptor_api::{DocumentChange, ServiceKind, ServiceReport, TaskReport, WriteRequest};
use serde_json::json;

use crate::cli::commands::service::Service;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::operations::apps::{ServiceSelector, app_path};

/// Options of `service move`.
#[derive(Debug, Args)]
pub struct MoveArguments {
    /// App and service, such as shop/web
    #[arg(value_name = "APP/SERVICE")]
    pub target: ServiceSelector,

    /// Member: name, id or unique prefix of an id
    pub node: String,
}

impl Service<'_> {
    /// Moves a service to another member, and waits until all its tasks are there.
    pub(super) async fn relocate(&self, arguments: MoveArguments) -> Result<ExitStatus, CliError> {
        let (app, service) = arguments.target.find_service(&self.apps)?;
        let member =
            self.connection.client.call(&GetSshInfo { node: arguments.node.clone() }).await?;
        let name = format!("{}/{}", app.app, service.service);
        if service.kind != ServiceKind::Free {
            let error = CliError::user(format!("{name} stays on the member that has its data"));
            return Err(error.with_hint(
                "move its volume with `raptor volume backup` and `raptor volume restore --node MEMBER`",
            ));
        }
        let path = app_path(&app.app, &["moves", &service.service]);
        let change = DocumentChange::Set { path: path.clone(), value: json!(member.node) };
        let is_there = |task: &TaskReport| task.node.as_ref() == Some(&member.name);
        let is_done =
            |now: &ServiceReport| now.ready >= now.replicas && now.tasks.iter().all(is_there);
        let note = format!("move {name} to {}", member.name);
        let done = self.change(app, service, note, change, is_done).await;
        if !self.globals.dry_run {
            // The wish ends with the move, so that a later failure does not bring the service back.
            let changes = vec![DocumentChange::Unset { path }];
            let request = WriteRequest { note: format!("end the move of {name}"), changes };
            self.connection.client.write(&request).await?;
        }
        done
    }
}
