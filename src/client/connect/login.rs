//! Resolves the `[USER@]NODE` argument of `ssh`, `exec` and `cp`.

use raptor_api::ApiClient;
use raptor_model::display::printable;
use raptor_model::shell::quote_for_hint;
use raptor_model::{Member, Selector};

use crate::error::CommandError;
use crate::remote_program;

/// Splits `[USER@]NODE` into the optional user and the member.
pub(crate) fn split_user(word: &str) -> (Option<&str>, &str) {
    word.rsplit_once('@').map_or((None, word), |(user, node)| (Some(user), node))
}

/// Finds a member by its name or by a prefix of its id. A very short prefix does not match, because
/// it could be an ordinary word.
///
/// # Errors
///
/// Fails unless exactly one member matches.
pub fn find_member<'m>(members: &'m [Member], name: &str) -> Result<&'m Member, CommandError> {
    let selector = name.parse::<Selector>().unwrap_or_default();
    let found: Vec<&Member> =
        members.iter().filter(|member| selector.selects_by_name(*member)).collect();
    let known = members.iter().map(|member| member.name.as_str());
    if let [member] = found[..] {
        return Ok(member);
    }

    let error = CommandError::unknown_name(
        "member",
        name,
        known,
        "run `raptor members` to list the members",
    );
    // An address only leads to a hint, because members in different networks may have the same
    // address.
    let address = name.parse::<std::net::IpAddr>().ok();
    let has_address =
        |member: &&Member| member.endpoints.iter().any(|endpoint| Some(endpoint.ip()) == address);
    Err(match members.iter().find(has_address) {
        Some(Member { name, .. }) => {
            error.with_hint(format!("the member {name} has this address; write its name instead"))
        }
        None => error,
    })
}

/// Fails if `user` is not the user that the agent of `node` runs as, so that a command that was
/// meant for another user does not run as root.
pub(crate) async fn check_agent_runs_as(
    client: &ApiClient,
    node: &str,
    user: Option<&str>,
) -> Result<(), CommandError> {
    let Some(user) = user else { return Ok(()) };

    let argv = vec!["id".to_owned(), "-un".to_owned()];
    let mut stdout = Vec::new();
    remote_program::run_without_terminal(
        client,
        node,
        argv,
        tokio::io::empty(),
        &mut stdout,
        &mut Vec::new(),
    )
    .await?;
    let own = printable(&String::from_utf8_lossy(&stdout));
    if own == user {
        return Ok(());
    }
    Err(CommandError::user(format!("the agent of {node} runs as the user {own}, not as {user}"))
        .with_hint(format!(
            "leave out `{user}@`, or switch users with `raptor ssh {node} su - {}`",
            quote_for_hint(user)
        )))
}
