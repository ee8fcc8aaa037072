//! Adds, lists, tests and mutes the targets that are told about problems.

use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::notify::{DeliveryResult, TestTarget};
use raptor_api::request::ListEvents;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::usable::config_from_sections;
use raptor_machines::config::{NotifyConfig, NotifyTarget};
use raptor_model::notification::NotifyFormat;
use raptor_model::sections::{
    APPS_SECTION, CONFIG_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION,
};
use raptor_model::{
    ClusterRecords, EventKind, FieldChange, Name, Reason, SecretOwner, SecretRecord, SubjectKind,
    Timestamp,
};
use raptor_planner::fields;
use raptor_planner::fields::settings;
use raptor_sys::clock::wall_clock;
use raptor_sys::http::parse_url;
use serde::Serialize;
use serde_json::json;
use zeroize::Zeroizing;

use crate::change::PlannedChange;
use crate::connect::agent::Connection;
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::CommandError;
use crate::journal::{self, AuditEvent};
use crate::secrets;
use crate::session::Session;

/// The longest mute. A forgotten mute must not silence the cluster for ever.
const MAX_MUTE: Duration = Duration::from_hours(30 * 24);

/// The cluster's notification targets, and a connection with which to change them.
pub struct Targets {
    connection: Connection,
    document: ClusterRecords,
    config: NotifyConfig,
}

/// One row of `raptor notify ls`.
#[derive(Debug, Serialize)]
pub struct TargetRow {
    /// The name that the user gave the target.
    pub name: String,
    /// The format of the messages that the target receives.
    pub format: NotifyFormat,
    /// The name of the secret that contains the target's URL.
    pub secret: String,
    /// When the target last accepted a message. Tests and heartbeats do not count.
    pub last_message_at: Option<Timestamp>,
    /// The warning that `raptor status` shows if the last delivery failed.
    pub failure: Option<String>,
    /// When notifications resume, or `None` if the target is not muted.
    pub muted_until: Option<Timestamp>,
}

/// The plan or result of a change to the notification targets. It never contains a URL.
#[derive(Debug, Clone, Serialize)]
pub struct NotifyChange {
    /// A description of the change, such as "remove the notification target ops".
    pub note: String,
}

/// The result of sending a test message to one notification target.
#[derive(Debug, Serialize)]
pub struct TestResult {
    /// The name of the target.
    pub target: String,
    /// Whether the target accepted the message, and if not, why.
    #[serde(flatten)]
    pub result: DeliveryResult,
}

/// A planned change to the notification targets, with the work that writes it.
pub type PlannedNotifyChange<'a> = PlannedChange<'a, NotifyChange, NotifyChange>;

impl Targets {
    /// Reads the notification targets from the cluster's document.
    ///
    /// # Errors
    ///
    /// Fails if the member does not respond.
    pub async fn read(connection: Connection) -> Result<Self, CommandError> {
        let document = connection
            .client
            .sections(&[APPS_SECTION, CONFIG_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION])
            .await?;
        let config = config_from_sections(document.config(), &["notify"]).notify;
        Ok(Self { connection, document, config })
    }

    /// Returns each target with the state of its deliveries.
    ///
    /// # Errors
    ///
    /// Fails if the member does not respond.
    pub async fn list(&self) -> Result<Vec<TargetRow>, CommandError> {
        let request = ListEvents { kind: Some(EventKind::Notification), since: None, limit: None };
        let receipts = self.connection.client.call(&request).await?;
        let muted_until = self.config.muted_until.filter(|until| *until > wall_clock());

        let mut rows = Vec::new();
        for (name, target) in &self.config.targets {
            let last_receipt = receipts.iter().rfind(|receipt| receipt.content.subject == *name);
            let failure = self.connection.status.details.iter().find(|problem| {
                problem.reason == Reason::NotificationFails
                    && problem
                        .subject_names(SubjectKind::NotifyTarget)
                        .any(|failing| failing == name)
            });

            rows.push(TargetRow {
                name: name.clone(),
                format: target.format,
                secret: target.secret.clone(),
                last_message_at: last_receipt.map(|receipt| receipt.time),
                failure: failure.map(|problem| problem.message.clone()),
                muted_until: if target.format == NotifyFormat::Heartbeat {
                    None
                } else {
                    muted_until
                },
            });
        }
        Ok(rows)
    }

    /// Plans to add the target `name`, or to replace it. Without a `format`, the URL's host selects
    /// one.
    ///
    /// # Errors
    ///
    /// Fails if `url` is not an HTTP URL, or if another secret has the name that the URL needs.
    pub async fn plan_add<'a>(
        self,
        session: &'a Session,
        name: &Name,
        url: Zeroizing<String>,
        format: Option<NotifyFormat>,
    ) -> Result<PlannedNotifyChange<'a>, CommandError> {
        let parsed = parse_url(&url).map_err(|error| {
            CommandError::usage(format!("the URL of {name} is not valid: {error}"))
                .with_hint("write it as https://ntfy.sh/TOPIC")
        })?;
        let format = format.or_else(|| guess_format(parsed.host_str()?)).unwrap_or_else(|| {
            session.note(
                "notifications will be sent in raptor's JSON format; for your own ntfy server, add \
                     `--format ntfy`",
            );
            NotifyFormat::Json
        });

        let secret = url_secret(name)?;
        let is_replaced = self.config.targets.contains_key(name.as_str());
        if fields::secret(secret.as_str()).exists(&self.document)
            && !self.owns_secret(name, &secret)
        {
            let message =
                format!("the URL of {name} needs the secret {secret}, which is already in use");
            return Err(CommandError::user(message).with_hint("choose another name for the target"));
        }

        let note = format!("the URL of the notification target {name}");
        let select = fields::secret(secret.as_str()).select().get(&self.document);
        let record =
            SecretRecord { select: select.unwrap_or_default(), note, ..SecretRecord::default() };
        let store_url = secrets::encrypted_change(
            session,
            &self.connection,
            &self.document,
            &secret,
            record,
            || Ok(url),
        )
        .await?;

        let target = NotifyTarget { format, secret: secret.to_string() };
        let set_target =
            fields::setting(&settings::notify_target(name.as_str())).set(&json!(target));
        let verb = if is_replaced { "replace" } else { "add" };
        let note = format!("{verb} the notification target {name} ({format})");
        Ok(self.plan(session, note, vec![store_url, set_target]))
    }

    /// Plans to remove the target `name`, together with the secret that `raptor notify add` has
    /// stored for it.
    ///
    /// # Errors
    ///
    /// Fails if there is no such target.
    pub fn plan_remove<'a>(
        self,
        session: &'a Session,
        name: &Name,
    ) -> Result<PlannedNotifyChange<'a>, CommandError> {
        let target = fields::setting(&settings::notify_target(name.as_str()));
        // An invalid target, which the members ignore, can be removed too.
        if !target.exists(&self.document) {
            return Err(self.unknown(name));
        }

        let mut changes = vec![target.unset()];
        if let Ok(secret) = url_secret(name)
            && self.owns_secret(name, &secret)
        {
            changes.push(fields::secret(secret.as_str()).unset());
        }
        Ok(self.plan(session, format!("remove the notification target {name}"), changes))
    }

    /// Plans to send no messages for `duration`. Zero ends a mute.
    ///
    /// # Errors
    ///
    /// Fails if `duration` is longer than 30 days.
    pub fn plan_mute(
        self,
        session: &Session,
        duration: Duration,
    ) -> Result<PlannedNotifyChange<'_>, CommandError> {
        if duration > MAX_MUTE {
            return Err(CommandError::usage("notifications can be muted for at most 30 days")
                .with_hint("run `raptor notify rm NAME` to remove a target"));
        }

        let now = wall_clock();
        let mut until = now.after(duration);
        let mut note = format!("mute notifications until {}", until.format_hour_and_minute(now));
        if duration.is_zero() {
            // The time stays in the configuration, so that what happened during the mute is not
            // sent afterwards.
            until = self.config.muted_until.unwrap_or_default().min(now);
            "unmute notifications".clone_into(&mut note);
        }

        let change = fields::setting(&settings::notify_muted_until()).set(&json!(until));
        Ok(self.plan(session, note, vec![change]))
    }

    /// Plans to send a test message to the target `name`, or to all targets.
    ///
    /// # Errors
    ///
    /// Fails if there is no such target, or none at all. A failed delivery is part of the result.
    pub fn plan_test<'a>(
        self,
        name: Option<&Name>,
    ) -> Result<PlannedChange<'a, NotifyChange, Vec<TestResult>>, CommandError> {
        let names: Vec<String> = match name {
            Some(name) if self.config.targets.contains_key(name.as_str()) => vec![name.to_string()],
            Some(name) => return Err(self.unknown(name)),
            None => self.config.targets.keys().cloned().collect(),
        };
        if names.is_empty() {
            return Err(CommandError::user("there are no notification targets")
                .with_hint("run `raptor notify add NAME URL` to add one"));
        }

        let plan = NotifyChange { note: format!("send a test message to {}", names.join(", ")) };
        Ok(PlannedChange::new(plan, async move {
            let tests = names.into_iter().map(|name| test_target(&self.connection.client, name));
            join_all(tests).await.into_iter().collect()
        }))
    }

    /// Returns whether `secret` holds the URL of the target `name`, and nothing else needs it.
    fn owns_secret(&self, name: &Name, secret: &Name) -> bool {
        let own_use = settings::notify_target(name.as_str()).join("secret").to_string();
        fields::secret(secret.as_str()).owner().get(&self.document) == Some(SecretOwner::User)
            && secrets::users_of(&self.document, secret) == [own_use]
    }

    fn unknown(&self, name: &Name) -> CommandError {
        let known = self.config.targets.keys().map(String::as_str);
        CommandError::unknown_name(
            "notification target",
            name.as_str(),
            known,
            "run `raptor notify ls` to list the targets",
        )
    }

    /// Returns the planned change that writes `changes` and records `note` in the journal.
    fn plan(
        self,
        session: &Session,
        note: String,
        changes: Vec<FieldChange>,
    ) -> PlannedNotifyChange<'_> {
        let change = NotifyChange { note: note.clone() };
        PlannedChange::new(change.clone(), async move {
            warn_if_cut_off(session, &self.connection);
            let event = AuditEvent::config_change(&note);
            self.connection.client.write_document(&WriteRequest { note, changes }).await?;
            journal::record(session, &self.connection.client, vec![event]).await;
            Ok(change)
        })
    }
}

async fn test_target(client: &ApiClient, target: String) -> Result<TestResult, CommandError> {
    let result = client.call(&TestTarget { target: target.clone(), is_forwarded: false }).await?;
    Ok(TestResult { target, result })
}

/// Returns the name of the secret that stores the URL of `target`.
fn url_secret(target: &Name) -> Result<Name, CommandError> {
    let name = format!("notify-{target}").parse();
    name.map_err(|_| CommandError::usage(format!("the name {target} is too long for a target")))
}

/// Returns the message format that a well-known `host` expects, or `None` for other hosts.
fn guess_format(host: &str) -> Option<NotifyFormat> {
    let is_in = |domain: &str| host == domain || host.ends_with(&format!(".{domain}"));
    if is_in("slack.com") {
        Some(NotifyFormat::Slack)
    } else if is_in("discord.com") || is_in("discordapp.com") {
        Some(NotifyFormat::Discord)
    } else if host.starts_with("ntfy.") {
        Some(NotifyFormat::Ntfy)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_known_hosts_select_their_format() {
        for (host, format) in [
            ("ntfy.sh", Some(NotifyFormat::Ntfy)),
            ("ntfy.example.org", Some(NotifyFormat::Ntfy)),
            ("hooks.slack.com", Some(NotifyFormat::Slack)),
            ("discord.com", Some(NotifyFormat::Discord)),
            ("notslack.com", None),
            ("10.0.0.7", None),
        ] {
            assert_eq!(guess_format(host), format, "{host}");
        }
    }
}
