//! Describes the data that the removal of a member would lose, and tells the user how to keep it.

use std::fmt;

use raptor_model::shell::quote_for_hint;
use raptor_model::{AppName, Name};
use serde::{Deserialize, Serialize};

use crate::services::volumes::project_volume_name;

/// One piece of data that may exist only on a leaving member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Loss {
    /// The leaving member that has the data.
    pub member: Name,
    /// The app or module that the data belongs to, if that is known.
    pub app: Option<AppName>,
    /// The name of the data, which is usually a volume name or an absolute path.
    pub data: String,
    /// Why the data would be lost, which also determines the remedy.
    #[serde(flatten)]
    pub reason: LossReason,
}

/// The reason why the removal of a member would lose a piece of data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "snake_case")]
pub enum LossReason {
    /// The member does not respond, or was evicted.
    Unreachable,
    /// The member does not respond, and may have received data that no reachable member has heard
    /// of.
    StaleDocument,
    /// The member responds, but could not list all of its volumes.
    Unlisted,
    /// The data is in use, and no move can take it away.
    Unmovable {
        /// The obstacle to a move, described for the user.
        why: String,
    },
    /// No service uses the data, so no move includes it.
    Unused,
    /// The volume was recovered elsewhere, and the member's later writes are not known to be saved.
    FormerOwner,
    /// The original is unavailable, and no member that stays is known to have an equally recent
    /// copy.
    LastCopy,
    /// Like [`Self::LastCopy`], but no service mounts the volume, so the remedy is `volume restore`
    /// instead of `volume recover`.
    LastCopyOfUnusedVolume,
    /// The member has owned the volume before, and the current files are unavailable.
    LastFiles,
    /// Another member, which `data` names, runs inside the machine of this worker.
    Guest,
    /// No member that stays can store the member's snapshots.
    NoHolder,
    /// The member is a standby that does not respond, so its snapshots cannot be copied.
    UnreachableStandby,
    /// A named snapshot or a fork is on no member that stays.
    OnlySnapshot {
        /// The name of the snapshot or fork.
        snapshot: String,
    },
}

impl Loss {
    /// Returns the loss of whatever data `member` may have received while it was unreachable.
    pub fn of_unknown_data(member: &Name) -> Self {
        Self {
            member: member.clone(),
            app: None,
            data: "unknown data".to_owned(),
            reason: LossReason::StaleDocument,
        }
    }

    /// Names the data and its place, such as `shop_db of shop on web-1`.
    pub fn describe_data(&self) -> String {
        let Self { member, app, data, reason } = self;
        let part = match reason {
            LossReason::FormerOwner | LossReason::LastFiles => "the old files of ".to_owned(),
            LossReason::Guest => "the member ".to_owned(),
            LossReason::LastCopy | LossReason::LastCopyOfUnusedVolume => "the copy of ".to_owned(),
            LossReason::OnlySnapshot { snapshot } => format!("the snapshot {snapshot} of "),
            _ => String::new(),
        };
        let of_app = app.as_ref().map_or_default(|app| format!(" of {app}"));
        format!("{part}{data}{of_app} on {member}")
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { member, data, reason, .. } = self;
        let volume = quote_for_hint(data);
        write!(formatter, "{}: ", self.describe_data())?;

        match reason {
            LossReason::Unreachable => {
                write!(
                    formatter,
                    "{member} is unreachable; bring it back first (`raptor agent start` starts local machines and \
                     containers), or continue from a copy with `raptor volume recover`"
                )
            }
            LossReason::StaleDocument => write!(
                formatter,
                "{member} may have received data that the reachable members do not know about; bring \
                 {member} back first"
            ),
            LossReason::Unlisted => {
                write!(formatter, "{member} cannot list its volumes; run `raptor volume ls` to see why")
            }
            LossReason::Unmovable { why } => write!(formatter, "it cannot move: {why}"),
            LossReason::Unused if data.starts_with('/') => write!(
                formatter,
                "no service uses it, so it does not move; save it with `raptor cp -r {member}:{volume} .`, then \
                 run `raptor volume rm {volume} --node {member}`"
            ),
            LossReason::Unused => write!(
                formatter,
                "no service uses it, so it does not move; save it with `raptor cp -r {member}:PATH .` \
                 (`raptor volume ls` shows the path), then run `raptor volume rm {volume} --node {member}`"
            ),
            LossReason::FormerOwner => write!(
                formatter,
                "they may have writes that the recovered volume lacks; if you still trust {member} and \
                 can reach it, save any data that is not in a fork (see `raptor volume history`), then run \
                 `raptor volume rm {volume} --node {member}`"
            ),
            LossReason::LastCopy => formatter.write_str(
                "the volume is unavailable, and this may be its newest copy; run `raptor volume recover` first",
            ),
            LossReason::LastCopyOfUnusedVolume => write!(
                formatter,
                "the volume is unavailable, and this may be its newest copy; first run `raptor volume \
                 restore {volume} --at latest --node NAME` with a remaining member, or discard the volume \
                 with `raptor volume rm {volume}`"
            ),
            LossReason::LastFiles => write!(
                formatter,
                "the current files are unavailable; bring back their member, run `raptor volume recover`, or \
                 resume from the old files with `raptor volume create {volume} --node {member}`"
            ),
            LossReason::NoHolder => formatter.write_str(
                "no remaining member can store it; add a full member, or bring one back",
            ),
            LossReason::UnreachableStandby => write!(
                formatter,
                "{member} is unreachable, so it cannot be copied; bring {member} back first. The volumes \
                 themselves are not affected"
            ),
            LossReason::Guest => {
                write!(formatter, "it runs inside that machine; destroy it first, which moves its data")
            }
            LossReason::OnlySnapshot { snapshot } => write!(
                formatter,
                "no remaining member has it; save it with `raptor volume restore {volume} --at {name} \
                 --as NEW --node OTHER`, then run `raptor volume forget {volume} {name}` to delete it for \
                 all its volumes",
                name = quote_for_hint(snapshot)
            ),
        }?;

        let is_copy = matches!(reason, LossReason::LastCopy | LossReason::LastCopyOfUnusedVolume);
        if is_copy && self.app.as_ref().is_some_and(|app| *data == project_volume_name(app)) {
            formatter.write_str(
                ". If only one written path is missing, restore it with `raptor volume restore`, or \
                 discard its data by recreating it with `mkdir` on the owner",
            )?;
        }
        Ok(())
    }
}
