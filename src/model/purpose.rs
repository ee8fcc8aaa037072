//! The table of what a worker may do.
//!
//! A worker may run a modified binary, so the other members enforce these limits. Code that relies
//! on a member does not ask whether that member is a worker. It names the [`Purpose`] for which it
//! needs the member, and [`Role::may`] says whether the member qualifies.

use crate::member::Role;

/// How far workers qualify for a purpose. Full members qualify for every purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workers {
    Never,
    /// Only where a Compose file, which full members have stored, asks for that worker.
    IfGranted,
}

macro_rules! purposes {
    ($($(#[doc = $doc:literal])+ $purpose:ident => $workers:ident,)+) => {
        /// Something for which the cluster relies on a member.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Purpose {
            $($(#[doc = $doc])+ $purpose,)+
        }

        impl Purpose {
            fn workers(self) -> Workers {
                match self {
                    $(Self::$purpose => Workers::$workers,)+
                }
            }
        }
    };
}

purposes! {
    // Running apps.

    /// Run the tasks of a service.
    RunTasks => IfGranted,
    /// Open the published ports of a service.
    PublishPorts => IfGranted,
    /// Decrypt a secret.
    ReadSecrets => IfGranted,
    /// Be believed about the tasks, volumes and Compose projects that it has. A worker could claim
    /// the data of any app, and so get that app's tasks.
    ReportTasksAndData => IfGranted,

    // Controlling the cluster.

    /// Change the document.
    WriteDocument => Never,
    /// Add events to the journal, and pass on those of others.
    WriteJournal => Never,
    /// Add and remove bans.
    ChangeBans => Never,
    /// Admit and evict members.
    AdmitAndEvict => Never,
    /// Run commands on other members, which amounts to root on all of them.
    CommandMembers => Never,
    /// Have raptor's own keys, with which it logs in to machines, orders certificates, writes
    /// backups and sends notifications.
    HoldClusterKeys => Never,
    /// Serve an operator's commands, which believe everything that the connected member says.
    ServeOperator => Never,
    /// Schedule the tasks of all apps.
    Coordinate => Never,
    /// Create and destroy machines.
    ManageMachines => Never,
    /// Run in a privileged container, and so be root on the member that hosts it.
    RunPrivileged => Never,
    /// Run on a spare host. A worker could uninstall itself, and be taken over as a full member.
    UseSpareHost => Never,
    /// Have the name of a former full member, to which Compose files may still refer.
    InheritName => Never,

    // Keeping data for others.

    /// Keep and serve the images, project files and binaries that other members need.
    KeepFiles => Never,
    /// Keep and list the snapshots of volumes.
    KeepSnapshots => Never,
    /// Hand its volumes over, or take over those of another member, without an operator's choice.
    TransferVolumes => Never,
    /// Grant the lease of another member's volumes.
    GrantLeases => Never,
    /// Influence which members keep its snapshots and grant its lease.
    ChooseProtectors => Never,
    /// Send snapshots that others process without limits of time, memory and disk space.
    SendUnlimitedSnapshots => Never,

    // Being believed.

    /// Make others wait for its report, its restart or its upgrade.
    DelayDecisions => Never,
    /// Be believed about the links, clocks and liveness of other members.
    VouchForMembers => Never,
    /// Be believed about the identity, the name and the addresses of its host.
    DescribeHost => Never,
    /// Be believed about its version, its protocol and its architecture.
    ReportVersion => Never,
    /// Have its messages and advice shown as raptor's own.
    AdviseOperator => Never,
    /// Attract the clients of a module, such as Consul or Nomad.
    AnnounceModule => Never,
}

impl Role {
    /// Returns whether a member with this role qualifies for `purpose` without a grant.
    pub fn may(self, purpose: Purpose) -> bool {
        self.may_with_grant(purpose, || false)
    }

    /// Returns whether a member with this role qualifies for `purpose`. `is_granted` is called only
    /// if that depends on what the apps assign to the member.
    pub fn may_with_grant(self, purpose: Purpose, is_granted: impl FnOnce() -> bool) -> bool {
        match (self, purpose.workers()) {
            (Self::Full, _) => true,
            (Self::Worker, Workers::IfGranted) => is_granted(),
            (Self::Worker, Workers::Never) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_opens_only_the_purposes_that_allow_one() {
        assert!(Role::Full.may(Purpose::RunTasks) && Role::Full.may(Purpose::WriteDocument));
        assert!(!Role::Worker.may(Purpose::RunTasks));
        assert!(Role::Worker.may_with_grant(Purpose::RunTasks, || true));
        assert!(!Role::Worker.may_with_grant(Purpose::WriteDocument, || true));
    }
}
