//! The conditions of the cluster as a whole: its settings, keys, certificates and backups.

use raptor_model::shell::quote_for_hint;
use raptor_model::{
    Ipv4Range, Name, NodeId, Problem, Reason, Subject, SubjectKind, Timestamp, steps,
};

use crate::problems::CHANGE_RANGE_REMEDY;
use crate::problems::faults::abridged_names;

/// Something that is wrong with the cluster. A `description` comes from the part that has the
/// details, such as the error of a certificate.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum ClusterCondition<'a> {
    /// A merge or a reset has undone a write. `reason` says which.
    WriteUndone {
        reason: Reason,
        subject: &'a Subject,
        description: &'a str,
    },
    /// `command` has the arguments of the raptor command that corrects the setting.
    SettingInvalid {
        path: &'a str,
        description: &'a str,
        command: &'a str,
    },
    Ipv4RangeExhausted {
        range: Ipv4Range,
        members: &'a [Name],
    },
    NotificationsMuted {
        until: Timestamp,
        now: Timestamp,
    },
    CertificateFails {
        host: &'a str,
        description: &'a str,
        is_user_supplied: bool,
    },
    NoSpareImage {
        subjects: &'a [Subject],
        description: &'a str,
        cause: &'a str,
    },

    UnreviewedChanges {
        thief: NodeId,
        name: &'a Name,
        last_path: &'a [String],
    },
    HiddenMember(NodeId),
    ExtraRecoveryKeys {
        count: usize,
    },
    ForeignRecoveryKey {
        key: &'a str,
    },
    SecretStolen {
        secret: &'a Name,
        thief: &'a Name,
        usage: SecretUsage<'a>,
    },

    RestoreUnfinished {
        backup: &'a str,
    },
    BackupFails {
        target: &'a str,
        part: BackupPart,
        cause: &'a str,
    },
    OldBackupsKept {
        target: &'a str,
        part: BackupPart,
        cause: &'a str,
    },
    /// `uploaded_at` is `None` if the target has no volumes yet.
    VolumeBackupLate {
        target: &'a str,
        uploaded_at: Option<Timestamp>,
    },
    BackupLacksVolumes {
        target: &'a str,
    },
}

/// What a stolen secret is for, which decides how it is replaced.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum SecretUsage<'a> {
    /// One of raptor's keys, which `evict --stolen` replaces.
    ClusterKey,
    /// The members replace the secret themselves.
    Managed,
    /// A user has set the secret.
    Shared,
    Variables {
        app: &'a str,
        services: &'a [&'a str],
    },
    ProjectFiles {
        app: &'a str,
    },
    ComposeSecret {
        app: &'a str,
    },
}

/// The two parts of a backup, which succeed or fail separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupPart {
    /// The archive with the cluster's document.
    Archive,
    /// The snapshots of the volumes.
    Volumes,
}

impl ClusterCondition<'_> {
    /// Returns the problem that the cluster has in this condition.
    #[allow(clippy::too_many_lines, reason = "it is a table with one entry for each condition")]
    pub fn into_problem(self) -> Problem {
        let of_target = |target: &str| [Subject::new(SubjectKind::BackupTarget, target)];

        match self {
            Self::WriteUndone { reason, subject, description } => {
                let remedy = steps!["check that this is what you intended", "the warning expires after a day"];
                Problem::new(reason, [subject.clone()], description, remedy).into_warning()
            }
            Self::SettingInvalid { path, description, command } => {
                let subjects = [Subject::new(SubjectKind::Setting, path)];
                Problem::with_command(Reason::SettingInvalid, subjects, description, command, "fixes it")
            }
            Self::Ipv4RangeExhausted { range, members } => Problem::new(
                Reason::Ipv4RangeExhausted,
                members.iter().map(Subject::member),
                format!("the range {range} is used up, so {} got no IPv4 address", abridged_names(members)),
                steps!["{CHANGE_RANGE_REMEDY}", "in a wider range, the members keep their addresses"],
            )
            .into_warning(),
            Self::NotificationsMuted { until, now } => {
                let message = format!("notifications are muted until {}", until.format_hour_and_minute(now));
                Problem::with_command(Reason::NotificationsMuted, [], message, "notify mute off", "unmutes them").into_warning()
            }
            Self::CertificateFails { host, description, is_user_supplied } => {
                let subjects = [Subject::new(SubjectKind::Host, host)];
                let problem = Problem::with_command(Reason::CertificateFailed, subjects, description, "service certificates", "shows more");
                if is_user_supplied {
                    return problem;
                }
                problem.then("check that the name resolves to a member and that port 80 is open")
            }
            Self::NoSpareImage { subjects, description, cause } => Problem::with_command(
                Reason::NoSpareImage,
                subjects.to_vec(),
                format!("{description} {cause}"),
                "image ls",
                "shows which members have the image",
            )
            .then("raptor retries automatically")
            .into_warning(),

            Self::UnreviewedChanges { thief, name, last_path } => Problem::with_command(
                Reason::UnreviewedChanges,
                [Subject::member(name)],
                format!(
                    "the stolen member {name} has made changes that nobody has acknowledged, most recently to {}",
                    last_path.join(".")
                ),
                &format!("evict --stolen {}", thief.short()),
                "lists the changes",
            )
            .then("check them, and then run it again with `--acknowledge`"),
            Self::HiddenMember(node) => {
                let node = node.short();
                let message = format!(
                    "the record of the member {node} is damaged, possibly by an attacker who wants to hide that \
                     member"
                );
                let command = format!("evict --stolen {node} --dry-run");
                Problem::with_command(Reason::HiddenMember, [Subject::member(&node)], message, &command, "lists what it wrote")
            }
            Self::ExtraRecoveryKeys { count } => Problem::with_command(
                Reason::ExtraRecoveryKeys,
                [],
                format!("the cluster has {count} recovery keys, and each can decrypt all secrets and backups"),
                "secret recovery",
                "lists the keys that your computer does not have",
            )
            .into_warning(),
            Self::ForeignRecoveryKey { key } => Problem::new(
                Reason::ForeignRecoveryKey,
                [Subject::new(SubjectKind::RecoveryKey, key)],
                format!("this computer lacks the recovery key {key}, which decrypts all secrets and backups"),
                "run `raptor config log --all` to see who added it, or `raptor secret recovery --new` to replace it",
            )
            .into_warning(),
            Self::SecretStolen { secret, thief, usage } => stolen_secret(secret, thief, usage),

            Self::RestoreUnfinished { backup } => Problem::new(
                Reason::RestoreUnfinished,
                [],
                format!("the restore of the backup {backup} has not finished"),
                "if `raptor restore` was interrupted, run it again with that backup",
            ),
            Self::BackupFails { target, part, cause } => {
                let (reason, noun) = match part {
                    BackupPart::Archive => (Reason::BackupFailed, "backup"),
                    BackupPart::Volumes => (Reason::VolumeBackupFailed, "backup of volumes"),
                };
                let message = format!("the {noun} to {target} failed: {cause}");
                Problem::with_command(reason, of_target(target), message, "backup", "tries again")
                    .then("if that fails, correct the target or its credentials")
            }
            Self::OldBackupsKept { target, part, cause } => {
                let reason = match part {
                    BackupPart::Archive => Reason::OldBackupsKept,
                    BackupPart::Volumes => Reason::OldVolumeBackupsKept,
                };
                let message = format!("old backups in {target} could not be deleted: {cause}");
                Problem::new(reason, of_target(target), message, "allow raptor to delete files in that target").into_warning()
            }
            Self::VolumeBackupLate { target, uploaded_at } => {
                let state = match uploaded_at {
                    Some(at) => format!("the volumes in {target} are from {} UTC", at.format_date_time()),
                    None => format!("{target} has no volumes yet"),
                };
                let message = format!("{state}: their upload has not finished");
                Problem::new(Reason::VolumeBackupLate, of_target(target), message, "wait, or raise `volumes.max_rate`")
                    .into_warning_if(uploaded_at.is_none())
            }
            Self::BackupLacksVolumes { target } => Problem::with_command(
                Reason::BackupLacksVolumes,
                of_target(target),
                format!("the backups in {target} contain no volumes"),
                &format!("config set {} true", quote_for_hint(format!("backup.targets.{target}.volumes"))),
                "adds them",
            )
            .then("set it to false to back up only the configuration"),
        }
    }
}

fn stolen_secret(secret: &Name, thief: &Name, usage: SecretUsage<'_>) -> Problem {
    let subjects = [Subject::new(SubjectKind::Secret, secret), Subject::member(thief)];
    let knows = |what: &str| format!("the stolen member {thief} knows {what}");
    let the_secret = format!("the secret {secret}");
    let rotate = format!("secret rotate {secret}");
    let with_command = |command: &str, effect| {
        Problem::with_command(
            Reason::SecretStolen,
            subjects.clone(),
            knows(&the_secret),
            command,
            effect,
        )
    };
    let of_app = |app: &str, what: &str, remedy| {
        let subjects = subjects.iter().cloned().chain([Subject::app(app)]);
        Problem::new(Reason::SecretStolen, subjects, knows(what), remedy)
    };

    match usage {
        SecretUsage::ClusterKey => with_command(&format!("evict --stolen {thief}"), "replaces it"),
        SecretUsage::Managed => {
            with_command("service certificates", "says why the members have not replaced it yet")
        }
        SecretUsage::Shared => {
            with_command(&rotate, "stores the new value").then("change it where it is used, too")
        }
        SecretUsage::Variables { app, services } => of_app(
            app,
            &format!("the variables and commands of {app}/{}", services.join(", ")),
            steps!["change its passwords and deploy it", "if it has none, run `raptor {rotate}`"],
        ),
        SecretUsage::ProjectFiles { app } => of_app(
            app,
            &format!("the project files of {app}"),
            steps!["change and deploy any passwords in them", "then run `raptor {rotate}`"],
        ),
        SecretUsage::ComposeSecret { app } => {
            of_app(app, &the_secret, steps!["change it, and deploy {app}"])
        }
    }
}
