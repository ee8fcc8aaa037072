//! `raptor drain`

use clap::Args;
use raptor_client::apps::moves::list;
use raptor_client::display::printable;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::drain::{DrainOptions, DrainPlan, Drained, plan_drain};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Text};

/// Move the services of a member to others, such as before a reboot
///
/// A service without data moves as in a rolling update. One with volumes takes them along, stops for some
/// seconds, and loses no write. Those whose data cannot move are listed. Members that run inside the machine
/// are drained too. New services avoid them until `--undo`, which moves nothing back. The drain continues if
/// you interrupt the command.
///
/// The command fails if a moved service does not become ready. It also fails if no other member can run a
/// service without data, and that service then keeps running.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor drain web-1
  raptor ssh web-1 -- sudo reboot
  raptor drain web-1 --undo")]
pub struct DrainArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,

    /// Let services run there again
    #[arg(long)]
    pub undo: bool,

    /// Leave the services with data where they are
    #[arg(long, conflicts_with = "undo")]
    pub leave_data: bool,
}

impl Report for DrainPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.line(&self.request.note);
        for service in &self.moving {
            text.line(format!("move {service} to another member"));
        }
        for service in &self.data.drain.stopping {
            text.line(format!("stop the task of the global service {service}"));
        }
        for (service, why) in &self.data.drain.immovable {
            text.line(format!("cannot move {service}: {}", printable(why)));
        }
        self.data.text(text);
        for service in &self.staying {
            let why = self.data.staying.get(service).map(|why| format!(": {why}"));
            text.line(format!("leave {service} where its data is{}", why.unwrap_or_default()));
        }
    }
}

impl Report for Drained {
    fn text(&self, text: &mut Text) {
        self.data.text(text);
        text.note(self.summary());
        if !self.data.drain.stopping.is_empty() {
            text.note(format!(
                "the tasks of these global services stop on the drained members: {}",
                list(&self.data.drain.stopping)
            ));
        }
        if !self.staying.is_empty() {
            let staying = list(&self.staying);
            text.note(format!("these stay with their data, and stop with the machine: {staying}"));
        }
        for (service, why) in &self.data.staying {
            text.note(format!("{service}: {why}"));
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
    fn member_that_does_not_answer_is_not_called_empty() {
        let drained = Drained {
            moved: ["shop/web".to_owned()].into(),
            node: "web-1".parse().unwrap(),
            staying: BTreeSet::new(),
            data: DataMoves::default(),
            is_undone: false,
            is_silent: true,
        };
        assert!(drained.summary().ends_with("goes on until its agent is back"));
        assert_eq!(drained.exit_status(), ExitStatus::DONE);
    }
}
