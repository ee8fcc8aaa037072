//! The machine-readable codes of problems, grouped by [`ProblemKind`].

use serde::{Deserialize, Serialize};

use crate::problem::ProblemKind;

/// Defines [`Reason`] and [`Reason::kind`] from one list, so that each reason has exactly one kind.
macro_rules! reasons {
    ($($kind:ident: [$($(#[$attribute:meta])* $reason:ident),+ $(,)?])+) => {
        /// The machine-readable code of a problem, which is more specific than its [`ProblemKind`].
        /// Unlike the message, the reason stays the same for as long as the problem lasts.
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(rename_all = "snake_case")]
        pub enum Reason {
            $($($(#[$attribute])* $reason,)+)+
        }

        impl Reason {
            /// Returns the category that this reason belongs to.
            pub fn kind(self) -> ProblemKind {
                match self {
                    $($(Self::$reason)|+ => ProblemKind::$kind,)+
                }
            }
        }
    };
}

reasons! {
    Theft: [
        /// A stolen member has made changes that no user has reviewed.
        UnreviewedChanges,
        /// A member's record in the document is damaged. An attacker could have done that to hide
        /// the member.
        HiddenMember,
        /// A stolen member knows the current value of a secret.
        SecretStolen,
        /// The cluster has more recovery keys than expected.
        ExtraRecoveryKeys,
        /// The cluster has a recovery key that the user's host lacks.
        ForeignRecoveryKey,
    ]
    Member: [
        /// A member has been unreachable for so long that it counts as failed.
        MemberFailed,
        /// A member is unreachable, but does not count as failed yet.
        MemberSuspect,
        /// A member has left, because its agent has stopped.
        MemberLeft,
        /// A member was shut down or is restarting.
        MemberRestarting,
        /// A member has joined, but has not been seen yet.
        MemberNotSeen,
        /// A member has failed, and another machine has replaced it.
        MemberReplaced,
        /// The member that reports this reaches no other member.
        MemberIsolated,
        /// A member repeatedly loses contact with the other members.
        MemberFlapping,
        /// Another machine uses the member's key.
        MemberCopied,
        /// A worker reaches no full member.
        NoFullMember,
        /// A member's facts are rejected, for example because it has too many labels.
        FactsRejected,
        /// An agent has restarted after a panic.
        AgentPanicked,
        /// An agent keeps restarting after panics.
        AgentKeepsPanicking,
        /// `doctor` has found that a member's agent is not running, or hangs.
        AgentDown,
        /// `doctor` cannot log in to a member.
        LoginFails,
        /// `doctor` has found the same SSH host key on two machines.
        HostKeyShared,
    ]
    Disk: [
        /// A member's disk is full.
        DiskFull,
        /// A member's disk has little free space left.
        DiskNearlyFull,
        /// A member cannot write the latest changes to its disk.
        ChangesNotSaved,
    ]
    Engine: [
        /// Docker does not respond on a member that needs it.
        EngineUnreachable,
        /// `doctor` has found a container engine that raptor cannot use.
        EngineUnsupported,
    ]
    Clock: [
        /// A member's clock differs from the clocks of its neighbours by over a minute.
        ClockSkewed,
        /// When the agent started, its clock was behind the time of its previous run.
        ClockSetBack,
        /// The other members delay applying a member's changes to the document, because their
        /// timestamps are in the future.
        ChangesDatedAhead,
    ]
    Network: [
        /// A member cannot create the mesh interface.
        InterfaceMissing,
        /// A member cannot configure the mesh interface.
        InterfaceNotConfigured,
        /// Unencrypted traffic to mesh addresses is not blocked.
        PlaintextNotBlocked,
        /// Hosts outside the mesh can reach a member's mesh address without a key.
        MeshAddressExposed,
        /// A routing rule sends the traffic for members past the mesh interface.
        RoutingRuleConflict,
        /// A member's firewall blocks the traffic from other members.
        FirewallBlocksMesh,
        /// A local network overlaps the IPv4 range of the mesh.
        Ipv4RangeOverlaps,
        /// A member has no IPv4 address, because the range is used up.
        Ipv4RangeExhausted,
        /// The agent's DNS server cannot listen.
        DnsServerFailed,
        /// The rules that redirect DNS queries to the agent cannot be installed.
        DnsRedirectFailed,
        /// Another process keeps replacing `/etc/resolv.conf`.
        ResolvConfReplaced,
        /// The original `/etc/resolv.conf` could not be restored.
        ResolvConfNotRestored,
        /// The setting `mesh.parent` names no usable member.
        ParentUnusable,
        /// The router has not mapped the agent's UDP port.
        PortNotMapped,
        /// `doctor` has found that a member lacks a direct link to other members.
        LinkMissing,
        /// `doctor` has found a link that carries only small packets.
        MtuSmall,
        /// `doctor` has found that a machine cannot resolve one of its own names.
        NameNotResolved,
    ]
    Document: [
        /// A member has not received the cluster's document yet.
        DocumentNotReceived,
        /// A member's stored document was damaged, and has been repaired.
        DocumentRepaired,
        /// A member cannot parse a record of the document, and leaves the record alone.
        RecordUnreadable,
        /// A concurrent change on another member has replaced a value.
        ChangeOverwritten,
        /// A member was reset to an earlier state, or two machines use its key.
        MemberReverted,
    ]
    Journal: [
        /// A member's journal may lack events.
        JournalIncomplete,
    ]
    Configuration: [
        /// A setting of the cluster has an invalid value.
        SettingInvalid,
        /// A member's own configuration file is invalid.
        LocalFileInvalid,
        /// Stricter `accept` settings in the configuration file are not in effect until the agent
        /// is restarted.
        AcceptNotApplied,
    ]
    Upgrade: [
        /// An upgrade has stopped because of a failure.
        UpgradeStopped,
        /// An upgrade has not reached all members yet.
        UpgradeUnfinished,
        /// A member runs an older version of raptor than other members.
        VersionOlder,
        /// `doctor` has found that a member runs another version than the user's host.
        VersionDiffers,
    ]
    Fleet: [
        /// A scaling rule has fewer machines than it requires.
        RuleNotMet,
        /// If one of a scaling rule's machines failed, no other member could create a replacement.
        RuleCannotReplace,
        /// An automatic change to the fleet is blocked.
        FleetWaits,
        /// Every attempt to create or destroy a machine fails.
        FleetStepFails,
        /// A machine has expired, but has not been destroyed.
        MachineOverdue,
        /// A member was evicted, but its machine still exists.
        MachineEvicted,
    ]
    Deploy: [
        /// No revision of an app has ever become ready.
        NeverReady,
        /// The last deploy of an app has failed, and was rolled back.
        RolledBack,
        /// The coordinator has not received a deploy.
        DeployUnattended,
        /// The deploy that should take over a Docker Compose project has failed.
        TakeoverFailed,
        /// Compose's containers could not be started again after a failed takeover.
        ComposeNotRestored,
        /// Compose's containers are still running beside the app.
        ComposeStillRuns,
    ]
    Volume: [
        /// The member that owns a volume is unreachable.
        OwnerUnreachable,
        /// A volume is missing on its owner.
        VolumeMissing,
        /// No snapshot of a volume can be made.
        VolumeNotCopied,
        /// The snapshots of a volume lack some of its paths.
        VolumePartlyCopied,
        /// The copy on a standby is too old, or the last attempts to renew it have failed.
        CopyBehind,
        /// No other host has a snapshot of a moved or recovered volume yet.
        NewOwnerNotCopied,
        /// Fewer standbys than requested are on other hosts than the owner.
        TooFewStandbys,
        /// A backup target has newer data of a volume than any reachable member.
        BackupIsNewer,
        /// Some of the data of a snapshot is lost.
        SnapshotDamaged,
        /// A snapshot repository is damaged.
        RepositoryDamaged,
        /// A member cannot read its snapshot repositories.
        RepositoriesUnreadable,
        /// A former owner had diverging writes, which are kept as a fork.
        ForkKept,
        /// A fork has been restored, and is still stored.
        ForkRestored,
        /// A former owner cannot save its diverging writes as a fork.
        ForkNotSaved,
        /// The member that kept a fork was removed, so the fork's writes may exist only in the old
        /// volume.
        ForkLost,
        /// A former owner may have writes that the current data lacks.
        OldVolumeHasWrites,
        /// An app has been removed, but its volumes have not been deleted yet.
        DeletionPending,
        /// An error on the owner affects its failover lease.
        LeaseFails,
        /// An owner's lease has expired, so its tasks must not run.
        LeaseExpired,
        /// A volume with automatic failover would not fail over now.
        CannotFailOver,
        /// The witness is on the owner's host, so no failover is possible if that host dies.
        WitnessBesideOwner,
        /// Two apps mount one host path, but only one of them uses its copy in raptor's storage.
        HostDirectorySplit,
        /// One zone has two of the owner, the standby and the witness, so its loss would stop the app.
        ZoneStopsApp,
        /// The standby has no unpacked copy, so a failover would take long.
        ColdStandby,
    ]
    Service: [
        /// No task of the service is ready.
        ServiceDown,
        /// A service has some ready tasks, but fewer than it should.
        TooFewReady,
        /// A service that has listened on a port before no longer does.
        StoppedListening,
        /// A member lacks the runtime plug-in that a service needs.
        PluginMissing,
    ]
    Task: [
        /// A task keeps exiting and restarting.
        TaskRestarts,
        /// A task cannot be stopped.
        TaskNotStopped,
        /// A member cannot read the state of an app's processes.
        ProcessesUnreadable,
    ]
    Job: [
        /// The last finished run of a job has failed.
        JobFailed,
        /// A run of a job has started, but no member saw it finish.
        JobOutcomeUnknown,
        /// A job could not begin at its last scheduled time.
        JobMissed,
        /// A scheduled run was skipped, because the previous run had not finished.
        JobSkipped,
        /// A user has paused the schedule of a job.
        JobPaused,
    ]
    Port: [
        /// Another process uses a published port.
        PortTaken,
        /// Two services publish the same port, host name and path.
        PortConflict,
        /// A member without root cannot open a port below 1024.
        PortDenied,
        /// A port cannot be opened for another reason, for example because the member lacks its
        /// address.
        PortFailed,
        /// The secret of a route's `basic_auth` has no valid logins.
        LoginsUnusable,
        /// A port is closed to the internet, because no user has agreed to open it.
        PortAwaitsConsent,
        /// A member's firewall blocks a published port.
        FirewallBlocksPort,
        /// A member's gateway does not work, so its published ports may be down.
        GatewayFailed,
        /// A gateway could not drop its root privileges.
        GatewayIsRoot,
        /// Containers are not blocked from the cloud's metadata service.
        MetadataReachable,
        /// A task does not see the real addresses of its clients.
        ClientAddressHidden,
        /// A task can resolve only the names of the containers on its own machine.
        NamesOnlyLocal,
    ]
    Certificate: [
        /// An order of a certificate has failed.
        CertificateFailed,
        /// A member cannot respond to ACME challenges.
        ChallengesNotServed,
        /// A member cannot serve HTTPS.
        HttpsNotServed,
    ]
    Image: [
        /// Only one member has an image, because the spare copy has failed or is slow.
        NoSpareImage,
        /// Some members cannot take over a service, because its image does not exist for their CPU
        /// architecture.
        ArchitectureMissing,
    ]
    Spread: [
        /// One member or host runs several replicas that another could take.
        ReplicasUneven,
    ]
    Backup: [
        /// A backup of the cluster's state has failed.
        BackupFailed,
        /// A backup of volumes has failed.
        VolumeBackupFailed,
        /// The upload of a backup of volumes is overdue.
        VolumeBackupLate,
        /// A backup target gets no volumes, and nobody has decided that.
        BackupLacksVolumes,
        /// Old backups of the cluster's state could not be deleted.
        OldBackupsKept,
        /// Old backups of volumes could not be deleted.
        OldVolumeBackupsKept,
        /// The restore of a backup has not finished.
        RestoreUnfinished,
        /// `doctor` has found no recent backup.
        BackupOld,
        /// `doctor` has found that nobody has confirmed a copy of the recovery key.
        RecoveryKeyNotSaved,
    ]
    Bans: [
        /// A member cannot block the banned addresses.
        BansNotEnforced,
        /// A member cannot unblock addresses whose ban has ended.
        BansNotLifted,
        /// A member cannot write the list of bans to its disk.
        BansNotSaved,
        /// A member's stored list of bans was lost.
        BanListLost,
        /// The list of bans has reached its size limit.
        BanListFull,
        /// A member cannot read the log of failed logins.
        LoginsUnread,
    ]
    Notify: [
        /// Messages cannot be delivered to a notification target.
        NotificationFails,
        /// A user has muted the notifications.
        NotificationsMuted,
    ]
    Module: [
        /// A module reports that it is unhealthy.
        ModuleUnhealthy,
        /// A module does not work because Docker does not respond.
        ModuleLacksEngine,
        /// A module has stopped reporting its health.
        ModuleSilent,
    ]
    Unknown: [
        /// A client has lost the connection to its agent, so the state of the cluster is unknown.
        AgentUnreachable,
        /// The state of the apps is unknown, because the coordinator is slow or unreachable.
        AppsUnknown,
        /// The state of the machines could not be determined in time.
        MachinesUnknown,
        /// A member does not report its tasks.
        TasksUnknown,
        /// A member ignores the coordinator's orders, because the coordinator has not received that
        /// member's changes to the document.
        OrdersIgnored,
        /// `doctor` could not collect the evidence for a check.
        NotChecked,
        /// A newer version uses a reason that this version does not know.
        #[default]
        #[serde(other)]
        Unknown,
    ]
}

impl Reason {
    /// Returns whether the members among the problem's subjects have run before, and are
    /// unreachable now.
    pub fn is_outage(self) -> bool {
        matches!(
            self,
            Self::MemberFailed | Self::MemberSuspect | Self::MemberLeft | Self::MemberRestarting
        )
    }

    /// Returns whether such a problem is only visible on the affected member. The coordinator does
    /// not record it in the journal.
    ///
    /// Either that member cannot reach the others, or they already know the cause, which is a wrong
    /// clock.
    pub fn is_reported_locally(self) -> bool {
        matches!(
            self,
            Self::MemberIsolated
                | Self::FactsRejected
                | Self::DocumentNotReceived
                | Self::DocumentRepaired
                | Self::ClockSetBack
                | Self::ChangesDatedAhead
        )
    }
}
