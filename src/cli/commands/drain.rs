//! `raptor drain`: moves a member's services and volumes to other members.

use clap::Args;
use raptor_client::apps::moves::join_with_commas;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::drain::{DrainOptions, DrainPlan, Drained, plan_drain};
use raptor_model::display::printable;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText};

/// Move all services off a member for maintenance
///
/// Stateless services move in a rolling update. A service with volumes takes its data along. It
/// stops for a few seconds, but loses no writes. The command lists any services whose data cannot
/// be moved. Members that run inside the same machine are drained too.
///
/// raptor places no new services on a drained member until you run `raptor drain NODE --undo`. The
/// drain continues in the background if you interrupt the command.
///
/// The command fails if a moved service does not become ready. It also fails if no other member can
/// run a stateless service, in which case that service keeps running where it is.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor drain web-1                 Move the services to other members
  raptor ssh web-1 -- sudo reboot    Do the maintenance
  raptor drain web-1 --undo          Let services run on web-1 again")]
pub struct DrainArguments {
    /// Name, ID or unique ID prefix of the member
    pub node: String,

    /// Let services run on the member again (this does not move them back)
    #[arg(long)]
    pub undo: bool,

    /// Move only stateless services, and leave services with data on the member
    #[arg(long, conflicts_with = "undo")]
    pub leave_data: bool,
}

impl Report for DrainPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        text.line(&self.request.note);
        for service in &self.moving {
            text.line(format!("move {service} to another member"));
        }
        for service in &self.data.drain.stopping {
            text.line(format!("stop the task of the global service {service}"));
        }
        for (service, reason) in &self.data.drain.immovable {
            text.line(format!("cannot move {service}: {}", printable(reason)));
        }
        self.data.text(text);
        for service in &self.staying {
            let reason = self.data.staying.get(service).map(|reason| format!(": {reason}"));
            text.line(format!("leave {service} where its data is{}", reason.unwrap_or_default()));
        }
    }
}

impl Report for Drained {
    fn text(&self, text: &mut ReportText) {
        self.data.text(text);
        text.note(self.summary());
        if !self.data.drain.stopping.is_empty() {
            text.note(format!(
                "the tasks of these global services stop on the drained members: {}",
                join_with_commas(&self.data.drain.stopping)
            ));
        }
        if !self.staying.is_empty() {
            let staying = join_with_commas(&self.staying);
            text.note(format!("these services stay with their data, and will stop when the machine stops: {staying}"));
        }
        for (service, reason) in &self.data.staying {
            text.note(format!("{service}: {reason}"));
        }
    }
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: DrainArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let options = DrainOptions {
        node: arguments.node,
        undo: arguments.undo,
        leave_data: arguments.leave_data,
    };
    Ok(plan_drain(globals, options, interrupt).await?.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raptor_client::apps::moves::DataMoves;
    use raptor_client::error::ExitStatus;

    use super::*;

    #[test]
    fn unreachable_member_is_not_called_empty() {
        let drained = Drained {
            moved: ["shop/web".to_owned()].into(),
            node: "web-1".parse().unwrap(),
            staying: BTreeSet::new(),
            data: DataMoves::default(),
            is_undone: false,
            is_silent: true,
        };
        assert!(drained.summary().ends_with("keep running until its agent is back"));
        assert_eq!(drained.exit_status(), ExitStatus::DONE);
    }
}
