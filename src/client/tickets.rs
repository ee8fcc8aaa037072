//! Creates and revokes the tickets with which machines join.

use raptor_api::request::RevokeTicket;
use raptor_api::{ApiClient, IssuedTicket, TicketRequest};
use raptor_model::Purpose;

use crate::error::CommandError;
use crate::machines::first_remote;
use crate::session::Session;

/// Makes the connected member issue a ticket, with which another machine can join the cluster.
///
/// # Errors
///
/// Fails if the member rejects the request, or does not respond.
pub async fn create(
    session: &Session,
    client: &ApiClient,
    request: &TicketRequest,
) -> Result<IssuedTicket, CommandError> {
    let ticket = client.call(request).await?;
    if request.role.may(Purpose::CommandMembers) {
        first_remote::warn_if_first_remote(session, &client.members().await.unwrap_or_default());
    }
    Ok(ticket)
}

/// Revokes the ticket `id`.
///
/// # Errors
///
/// Fails if there is no such ticket.
pub async fn revoke(client: &ApiClient, id: &str) -> Result<(), CommandError> {
    let revoked = client.call(&RevokeTicket { id: id.to_owned() }).await;
    revoked.map_err(|error| {
        CommandError::from(error).with_hint("run `raptor ticket ls` to list the valid tickets")
    })
}
