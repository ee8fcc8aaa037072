//! `[USER@]NODE`, as `ssh`, `exec` and `cp` take it.

use raptor_api::ApiClient;
use raptor_model::shell::hint_argument;
use raptor_model::{Member, Selector};

use crate::display::printable;
use crate::error::CommandError;
use crate::remote_program;

pub fn split_user(word: &str) -> (Option<&str>, &str) {
    word.rsplit_once('@').map_or((None, word), |(user, node)| (Some(user), node))
}

/// By its name, or by a prefix of its id that is too long to be a word by chance.
pub fn find_member<'m>(members: &'m [Member], name: &str) -> Result<&'m Member, CommandError> {
    let selector = name.parse::<Selector>().unwrap_or_default();
    let found: Vec<&Member> = members.iter().filter(|it| selector.names_subject(*it)).collect();
    let known = members.iter().map(|member| member.name.as_str());
    if let [member] = found[..] {
        return Ok(member);
    }
    let error = CommandError::unknown("member", name, known, "`raptor members` lists all members");
    // Only a hint: members in different networks may have the same address.
    let address = name.parse::<std::net::IpAddr>().ok();
    let has_address = |member: &&Member| member.endpoints.iter().any(|it| Some(it.ip()) == address);
    Err(match members.iter().find(has_address) {
        Some(Member { name, .. }) => {
            error.with_hint(format!("the member {name} has this address; write its name instead"))
        }
        None => error,
    })
}

/// Refuses a user other than the agent's, so that nothing runs as root that was meant for somebody else.
pub async fn check_user(
    client: &ApiClient,
    node: &str,
    user: Option<&str>,
) -> Result<(), CommandError> {
    let Some(user) = user else { return Ok(()) };
    let (argv, mut own) = (vec!["id".to_owned(), "-un".to_owned()], Vec::new());
    remote_program::run_with(client, node, argv, tokio::io::empty(), &mut own, &mut Vec::new())
        .await?;
    let own = printable(&String::from_utf8_lossy(&own));
    if own == user {
        return Ok(());
    }
    Err(CommandError::user(format!("the agent of {node} works as the user {own}, not as {user}"))
        .with_hint(format!(
            "leave out `{user}@`; `raptor ssh {node} su - {}` changes the user",
            hint_argument(user)
        )))
}
