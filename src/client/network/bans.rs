//! Bans addresses on all members, and records that in the journal.

use std::net::IpAddr;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::bans::{AddBans, BanChange, RemoveBans};
use raptor_machines::operator_logins;
use raptor_model::EventKind;
use raptor_model::display::format_duration;

use crate::error::CommandError;
use crate::journal::{self, AuditEvent};
use crate::session::Session;

/// A request to ban addresses, from the user or from a tool such as fail2ban.
#[derive(Debug, Clone)]
pub struct NewBans {
    /// The addresses to ban.
    pub addresses: Vec<IpAddr>,
    /// How long the bans last.
    pub ttl: Duration,
    /// The reason for the bans, for other operators. It may be empty.
    pub reason: String,
    /// The tool that requests the bans, such as fail2ban, or `None` for the user. A tool's bans are
    /// not recorded in the journal.
    pub source: Option<String>,
}

/// Bans addresses. In a dry run, it only asks the member which addresses it would ban.
///
/// # Errors
///
/// Fails if the ban might lock the user out, or if the member does not respond.
pub async fn add(
    session: &Session,
    client: &ApiClient,
    bans: NewBans,
) -> Result<BanChange, CommandError> {
    let NewBans { addresses, ttl, reason, source } = bans;
    if source.is_none() && operator_logins::is_ssh_client_hidden() {
        let error =
            "cannot determine which address you are logged in from, so this ban could lock you out";
        let hint = "use `sudo --preserve-env=SSH_CONNECTION`, or run raptor on your own computer";
        return Err(CommandError::user(error).with_hint(hint));
    }

    let request = AddBans {
        addresses,
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        reason,
        operator: journal::operator_name(),
        // A tool inherits `SSH_CONNECTION` from whoever started it, perhaps long ago.
        login: if source.is_none() { operator_logins::ssh_client_address() } else { None },
        source,
        dry_run: session.dry_run,
    };
    let change = client.call(&request).await?;

    if !request.dry_run && request.source.is_none() {
        let separator = if request.reason.is_empty() { "" } else { ": " };
        let details = format!(" for {}{separator}{}", format_duration(ttl), request.reason);
        record(session, client, &change.changed, "banned", &details).await;
    }
    Ok(change)
}

/// Lifts bans, or only those of `source`. In a dry run, it only asks the member which bans it would
/// lift.
///
/// # Errors
///
/// Fails if the member does not respond.
pub async fn remove(
    session: &Session,
    client: &ApiClient,
    addresses: Vec<IpAddr>,
    source: Option<String>,
) -> Result<BanChange, CommandError> {
    let request = RemoveBans { addresses, source, dry_run: session.dry_run };
    let change = client.call(&request).await?;
    if !request.dry_run && request.source.is_none() {
        record(session, client, &change.changed, "unbanned", "").await;
    }
    Ok(change)
}

/// Records a change of bans in the journal as one event, however many addresses there are.
async fn record(
    session: &Session,
    client: &ApiClient,
    addresses: &[IpAddr],
    verb: &str,
    details: &str,
) {
    const MAX_LISTED_ADDRESSES: usize = 10;
    let Some(first) = addresses.first() else { return };
    let named: Vec<String> =
        addresses.iter().take(MAX_LISTED_ADDRESSES).map(ToString::to_string).collect();
    let others = addresses.len() - named.len();
    let more = if others == 0 { String::new() } else { format!(" and {others} more") };
    let text = format!("{verb} {}{more}{details}", named.join(", "));
    let event = AuditEvent::new(EventKind::Ban, &first.to_string(), &text);
    journal::record(session, client, vec![event]).await;
}
